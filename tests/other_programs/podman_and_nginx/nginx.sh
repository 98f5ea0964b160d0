#!/usr/bin/env bash
# Uses a node through a real nginx with the lines of the manual: `tests/other_programs/podman_and_nginx/nginx.sh PROGRAM`.
set -euo pipefail
source "$(dirname "$0")/common.sh"
PATH=$PATH:/usr/sbin
hash nginx 2>/dev/null || skip "nginx: apt-get install nginx"
# shellcheck disable=SC2016 # the backticks are Markdown
lines=$(sed -nE 's/^\|.*\| `(.*;)` \|$/\1/p' "$(dirname "$0")/../../../docs/operations/console.md")
isolate "${1:?name the flockwork program}"

cat >nginx.conf <<END
daemon off;
user nobody $(id -gn nobody);
pid nginx.pid;
events {}
http {
    access_log off;
    $(for kind in client_body proxy fastcgi uwsgi scgi; do echo "${kind}_temp_path $kind;"; done)
    server {
        listen 127.0.0.1:8080;
        location /flockwork/ { $lines }
    }
}
END
start_node --docker off
nginx -p "$HOME" -c nginx.conf -e stderr &
token=$(flockwork token create visitor --role admin 2>/dev/null | grep -o 'fwt_[a-z0-9]*')
readonly BASE=http://127.0.0.1:8080/flockwork

# ask PATH [OPTION...]
ask() {
    curl -fsS --no-buffer --max-time 300 -H 'Host: hub.example' -H 'Origin: http://hub.example' \
        --user ":$token" "$BASE$1" "${@:2}"
}

eventually prints '<html' ask /
expect "a visitor needs a token" 401 "$(curl -s -o /dev/null -w '%{http_code}' $BASE/v1/jobs)"

# By default nginx ends a request after 60 s of silence.
quiet=$(flockwork submit -o id -- sh -c "echo first; until [ -e $HOME/seen ]; do sleep 0.2; done; sleep 70; echo last")
ask "/v1/jobs/$quiet/logs?follow=true" >followed &
following=$!
ask "/v1/jobs/$quiet/wait?timeout=300" >waited &
waiting=$!
eventually test -s followed
expect "output arrives while the job runs" first "$(<followed)"
touch seen

job=$(flockwork submit -o id --own-dir --out plots -- sh -c 'mkdir -p plots/a; echo curve | tee plots/loss.csv "plots/a/ü %2F?#{+"')
flockwork wait "$job" >/dev/null
for path in plots%2Floss.csv plots%2Fa%2F%C3%BC%20%252F%3F%23%7B%2B; do
    expect "the link to $path works" curve "$(ask "/v1/jobs/$job/files/$path")"
done

for header in 'Transfer-Encoding:' 'Transfer-Encoding: chunked'; do
    head -c 20M /dev/urandom >large
    file=$(ask /v1/files -H "$header" -H 'Content-Type: application/octet-stream' --data-binary @large |
        python3 -c 'import json, sys; print(json.load(sys.stdin)["id"])')
    expect "20 MiB pass both ways ($header)" "$(cksum <large)" "$(ask "/v1/files/$file" | cksum)"
done

wait "$following"
expect "output continues after a long silence" "first last" "$(xargs <followed)"
wait "$waiting"
expect "a long wait gets its answer" 1 "$(grep -cm 1 '"state": *"succeeded"' waited)"

#!/usr/bin/env bash
# Runs and stops jobs in a real Podman with a storage of its own: `tests/other_programs/podman_and_nginx/podman.sh PROGRAM`.
set -euo pipefail
source "$(dirname "$0")/common.sh"
hash podman catatonit busybox 2>/dev/null || skip "Podman: apt-get install podman catatonit busybox-static"
isolate "${1:?name the flockwork program}"

export CONTAINERS_CONF=$HOME/containers.conf CONTAINERS_STORAGE_CONF=$HOME/storage.conf
cat >containers.conf <<END
[containers]
default_ulimits = ["nofile=1024:1024", "nproc=4096:4096"]
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
lock_type = "file"
tmp_dir = "$HOME/libpod"
[network]
network_config_dir = "$HOME/networks"
END
cat >storage.conf <<END
[storage]
driver = "vfs"
graphroot = "$HOME/storage"
runroot = "$HOME/run"
END
mkdir -p image/bin
cp "$(command -v busybox)" image/bin/sh
ln -s sh image/bin/sleep
tar -C image -cf image.tar .
{
    podman import image.tar box:TERM && podman import --change 'STOPSIGNAL SIGUSR1' image.tar box:USR1 &&
        podman run --rm --pull never --init --network host box:TERM sleep 0
} >probe.log 2>&1 || skip "Podman runs no container here: $(tail -n 1 probe.log)"
trap 'podman rm --all --force --time 0 >/dev/null' EXIT
podman system service --time 0 "unix://$HOME/socket" 2>podman.log &
eventually test -S socket
start_node --docker "unix://$HOME/socket"

# submit SIGNAL SCRIPT: uses the image with this stop signal.
submit() {
    flockwork submit -o id --image "localhost/box:$1" --pull never -- sh -c "$2"
}

# outcome JOB: prints the state, the exit code and the number of attempts.
outcome() {
    flockwork wait --timeout 300 "$1" >/dev/null 2>&1 || true
    flockwork job -o json "$1" |
        python3 -c 'import json, sys; job = json.load(sys.stdin); print(job["state"], job["exit_code"], len(job["attempts"]))'
}

# begin SIGNAL CODE: starts a job whose first attempt exits with the code as soon as it gets the signal.
begin() {
    job=$(submit "$1" "[ \$FLOCKWORK_ATTEMPT = 1 ] || exit 0; trap 'echo saved; exit $2' $1; echo ready; sleep 600 & wait")
    eventually prints ready flockwork logs "$job"
}

good=()
for number in {1..24}; do
    good+=("$(submit USR1 "sleep $((number % 3))")")
done
outcomes=$(for id in "${good[@]}"; do outcome "$id"; done | sort | uniq -c | xargs)
expect "good jobs succeed in their first attempt" "24 succeeded 0 1" "$outcomes"
expect "a failure keeps its code" "failed 3 1" "$(outcome "$(submit TERM 'exit 3')")"

for stop in TERM:0 USR1:0 USR1:1; do
    begin "${stop%:*}" "${stop#*:}"
    podman stop --latest >/dev/null
    expect "a job runs again after podman stop ($stop)" "succeeded 0 2" "$(outcome "$job")"
    expect "it has got the signal of its image" "ready saved" "$(flockwork logs --attempt 1 "$job" | xargs)"
done

begin USR1 0
podman kill --signal USR1 --latest >/dev/null
expect "a signal alone is no stop" "succeeded 0 1" "$(outcome "$job")"

begin TERM 0
flockwork cancel "$job" >/dev/null
expect "cancel ends a job" cancelled "$(outcome "$job" | cut -d ' ' -f 1)"
expect "no container is left" "" "$(podman ps --all --quiet)"

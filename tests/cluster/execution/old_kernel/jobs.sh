#!/bin/sh
# Runs the usual jobs from an empty directory, and checks what returns. The arguments are options for each job.
# shellcheck disable=SC2016 # the shell of the job expands it
set -eux

# Files go in and out, and no link leads out of the job's directory.
mkdir data
(cd data && seq 300 | xargs touch && echo weights >first)
echo notes >input
code=0
flockwork run "$@" --in input --data data --out model --out etc/passwd --out spelled/best -- sh -ec '
    mkdir model other
    cat input data/first | tee model/best >other/best
    if echo changed >data/first; then exit 1; fi
    ln -s ../other/best model/inside
    ln -s other spelled
    ln -s /etc etc
    ln -s /etc/passwd model/absolute
    ln -s ../../../../../../../../../../../../etc/passwd model/relative
    seq 500000 >"$FLOCKWORK_RESULT_FILE"' || code=$?
test "$code" = 125
flockwork fetch last --to got || test $? = 125
test "$(find got ! -type d | sort | xargs)" = "got/model/best got/model/inside got/spelled/best"
for file in got/*/*; do cat input data/first | cmp - "$file"; done
id=$(flockwork job last -o id)
test "$(curl -fsS "$FLOCKWORK_ADDR/v1/jobs/$id/result" | cksum)" = "$(seq 500000 | cksum)"

mkdir project
cd project
echo one >text
flockwork run "$@" --sync --mem 100MiB -- sh -c 'echo two >>text'
test "$(xargs <text)" = "one two"

code=0
flockwork run "$@" --own-dir --timeout 1s -- sleep 600 || code=$?
test "$code" = 124

id=$(flockwork submit "$@" --own-dir -- sh -c 'echo before; until [ -e go ]; do sleep 0.1; done; rm kept && echo after')
until flockwork exec "$id" -- touch kept; do sleep 0.1; done
flockwork restart --all
# The end of the job can end this command.
flockwork exec "$id" -- touch go || :
flockwork wait "$id"
test "$(flockwork logs "$id" | xargs)" = "before after"

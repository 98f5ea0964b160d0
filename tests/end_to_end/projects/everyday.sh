#!/usr/bin/env bash
# Runs each line of everyday.txt in a login shell and in jobs with --project: `tests/end_to_end/projects/everyday.sh [FLOCKWORK]`.
#
# The jobs run as the user of the node, isolated, and with --os-user. All must succeed, and print what the shell prints.
# Needs root, cc, make, Git, OpenSSH, /usr/bin/python3, and python3 with venv and PyPI. Otherwise the exit code is 77.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
dir='' flockwork='' # the next line sets both
# shellcheck source=/dev/null
source "$here/../../common/local_cluster.sh"

skip() {
    echo "skipped: everyday commands in jobs, because $1"
    exit 77
}
{ [[ $(id -u) == 0 ]] && unshare --mount true; } || skip "it needs root and namespaces"
type cc make git ssh script /usr/bin/python3 >/dev/null || skip "a program is missing"
# The jobs of other users have their own /tmp.
tools=$(mktemp -d /var/cache/flockwork-test-XXXXXX)
trap 'stop_cluster; rm -rf "$dir" "$tools"' EXIT
chmod 755 "$tools"
/usr/bin/python3 -m venv --without-pip "$tools"
{
    python3 -m venv "$dir/venv" && "$dir/venv/bin/pip" --python "$tools" install -q pip 'numpy==2.*' uv==0.14.1 &&
        "$tools/bin/pip" download -q --dest "$tools/wheels" setuptools
} || skip "pip cannot install its packages"
variables=("PATH=$tools/bin:/usr/bin:/bin" LC_ALL=C {PIP,UV}_FIND_LINKS="$tools/wheels" PIP_NO_INDEX=1 UV_OFFLINE=1)

mkdir -p "$dir/project/package" && cd "$dir/project"
seq 3 -1 1 >rows.csv && ln -s rows.csv link
printf '#include <stdio.h>\nint main(void) { puts("hello"); }\n' >hello.c
printf '#!/bin/sh\necho script\n' >run.sh && chmod 755 run.sh
echo 'print("installed")' >package/__main__.py
printf '[project]\nname = "package"\nversion = "1"\n[build-system]\nrequires = ["setuptools"]\n' >pyproject.toml

# The paths of the nodes are too long for a socket.
export USER=root LOGNAME=root HOME=$dir XDG_STATE_HOME=$dir/state TMPDIR=$dir/a-directory-with-a-name-as-long-as-that-of-some-homes
mkdir "$TMPDIR"
start_cluster --slots 1
declare -A tokens
tokens[isolated]=$("$flockwork" token create isolated --role submit -o id)
tokens[named]=$("$flockwork" token create named --role submit --os-user daemon -o id)

failures=0 runs=0
while IFS= read -r line <&3; do
    rm -rf "$dir/copy" && cp -a . "$dir/copy"
    expected=$(cd "$dir/copy" && env -i HOME="$dir" USER=root LOGNAME=root bash -lc 'exec env "$@"' - "${variables[@]}" \
        bash -c "$line" </dev/null 2>"$dir/errors") || { echo "the shell fails: $line" && cat "$dir/errors" && exit 1; }
    for user in node isolated named; do
        runs=$((runs + 1))
        if ! found=$(env ${tokens[$user]:+"FLOCKWORK_TOKEN=${tokens[$user]}"} "$flockwork" run --project --timeout 5m \
            "${variables[@]/#/--env=}" -- bash -ec "$line" </dev/null 2>"$dir/errors") || [[ $found != "$expected" ]]; then
            printf '%s: %s\nexpected: %s\nfound: %s\n' "$user" "$line" "$expected" "$found"
            tail -n 8 "$dir/errors"
            failures=$((failures + 1))
        fi
    done
done 3<"$here/everyday.txt"
echo "$((runs - failures)) of $runs jobs gave the result of the shell"
((failures == 0))

#!/usr/bin/env bash
# Runs the sweep of the manual as a user does: from a laptop that has a token, and shares no files with three nodes.
#
# - The laptop and the nodes have network and mount namespaces of their own. Each side has its files in its own /mnt.
# - The nodes have flockwork, uv, Python and a directory of wheels. One of them is killed during the first sweep.
# - The second sweep has two more rows, and runs only these. A third one follows a `fetch`, and runs nothing.
#
# Usage: tests/end_to_end/projects/sweep.sh [FLOCKWORK]. Without the path of a program, the debug build is made and used.
# Needs root, iproute2, /usr/bin/python3, and python3 with venv and PyPI. If something is missing, a line that begins with
# "skipped:" says so, and the exit code is 77.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)

skip() {
    echo "skipped: the sweep from a laptop, because $1"
    exit 77
}

if [[ ${1:-} != --inside ]]; then
    dir='' flockwork='' # the next line sets both
    # shellcheck source=/dev/null
    source "$here/../../common/local_cluster.sh"
    [[ -x /usr/bin/python3 && -d /mnt ]] || skip "there is no /usr/bin/python3 or no /mnt"
    unshare --mount --net --pid --fork ip link add one type veth peer name other ||
        skip "it needs root, iproute2, namespaces and veth"
    { python3 -m venv "$dir/venv" && "$dir/venv/bin/pip" install --quiet --disable-pip-version-check uv==0.14.1; } ||
        skip "uv cannot be installed with python3 -m venv and pip"
    # The originals may be below /mnt, which the namespaces cover.
    cp -r "$dir/venv/bin/uv" "$here" "$here/../../common/laptop_and_nodes.sh" "$here/../../../docs/guide/sync.md" "$dir"
    cp "$flockwork" "$dir/flockwork"
    cd "$dir"
    # All processes end with the namespace.
    timeout --kill-after=5 600 unshare --mount --net --pid --fork --kill-child --mount-proc \
        env -i PATH=/mnt/bin:/usr/sbin:/usr/bin:/sbin:/bin bash projects/sweep.sh --inside
    exit
fi

laptop='' # create_laptop sets it
# shellcheck source=/dev/null
source ./laptop_and_nodes.sh

# laptop SCRIPT: runs a line of shell code in the project's directory on the laptop.
laptop() {
    HOME=/mnt/home nsenter --target "$laptop" --mount --net sh -ec "cd /mnt/project; $1"
}

# on_node NAME ARGUMENT...: runs flockwork on the machine of a node, as the owner of the node.
on_node() {
    HOME=/mnt/$1 flockwork --addr "127.0.0.1:${ports[$1]}" "${@:2}"
}

create_laptop 'mkdir /mnt/bin; cp flockwork /mnt/bin; cp -r projects/example /mnt/project'
mkdir /mnt/bin /mnt/wheels
cp flockwork uv /mnt/bin
python3 - <<'END'
import zipfile

with zipfile.ZipFile("/mnt/wheels/fitting-1-py3-none-any.whl", "w") as wheel:
    wheel.writestr("fitting.py", "def loss(lr, seed):\n    return lr + seed\n")
    wheel.writestr("fitting-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: fitting\nVersion: 1\n")
    wheel.writestr("fitting-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
    wheel.writestr("fitting-1.dist-info/RECORD", "fitting.py,,\n")
END
chmod -R a+rX /mnt

declare -A ports=([a]=7070 [b]=7072 [c]=7074)
join=()
for name in a b c; do
    mkdir -m 755 "/mnt/$name"
    # Job control keeps the default reaction to SIGINT.
    set -m
    HOME=/mnt/$name flockwork node --name "$name" --slots 2 --docker off --data-dir "/mnt/$name/data" "${join[@]}" \
        --listen "10.9.0.1:$((ports[$name] + 1))" --http "0.0.0.0:${ports[$name]}" --advertise 10.9.0.1 \
        >"/mnt/$name.log" 2>&1 &
    set +m
    nodes+=($!)
    await "node $name is ready" on_node "$name" nodes
    join=(--join "$(on_node a invite 2>/dev/null | grep -o 'fwi_[^ ]*')")
done
are_all_alive() { [[ $(on_node a nodes | grep -c ' alive  *serving ') == 3 ]]; }
await "all nodes serve" are_all_alive
laptop "$(on_node a token create ana --role submit 2>/dev/null | grep -o 'fwt_[^ ]*' | sed 's/.*/echo & | flockwork login/')"

laptop 'head -c 9000000 /dev/urandom >corpus.bin; echo KEY=secret >.env; mkdir .venv; touch .venv/pyvenv.cfg
    printf "lr,seed\n0.5,1\n0.5,2\n0.5,3\n0.25,1\n0.25,2\n0.25,3\n" >params.csv'
[[ ! -e /mnt/project ]] && laptop 'test ! -e /mnt/a' || exit 1
# Only the nodes have the wheels, so the laptop cannot have the active environment of the manual.
submit=$(grep '^flockwork submit --project --table' sync.md | sed 's/ -- python / -- uv run /')
results=$(grep '^flockwork results last' sync.md)

echo "--- the first sweep, while node a is killed: $submit"
laptop "$submit" &
waiting=$!
# Only the processes of this namespace are in /proc. uv gives this variable to the program that it starts.
has_started() {
    local file
    for file in /proc/[0-9]*/environ; do
        grep -qz '^FLOCKWORK_NODE=a$' "$file" && grep -qz '^VIRTUAL_ENV=' "$file" && return 0
    done
    return 1
}
has_stopped() { ! has_started; }
await "a task runs on node a" has_started
kill -KILL "${nodes[0]}"
await "the tasks of node a have ended" has_stopped
touch /mnt/go
wait "$waiting"
laptop "$results; cat results.csv" | tee first.csv

echo "--- two more rows"
laptop "printf '0.125,1\n0.125,2\n' >>params.csv; $submit"
laptop "$results; cat results.csv" | tee second.csv

echo "--- after a fetch"
laptop "flockwork fetch last; $submit"
laptop "$results; cat results.csv" >third.csv

python3 projects/check.py "$(laptop 'sha256sum corpus.bin' | cut -d' ' -f1)" first.csv second.csv third.csv

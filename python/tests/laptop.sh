#!/usr/bin/env bash
# Uses the wheel without the program as a user does: from a laptop that has a token, and shares no files with two nodes.
#
# - The laptop and the nodes have network and mount namespaces of their own. Each side has its files in its own /mnt.
# - The laptop has a new environment with the wheel, and a project. The nodes have flockwork and Python, but no flockrun.
#
# Usage: python/tests/laptop.sh FLOCKWORK [WHEEL]. Without the path of a wheel, one is built. PYTHON names a Python with pip.
# Needs root, iproute2, /usr/bin/python3 and PyPI. If something is missing, a line that begins with "skipped:" says so, and
# the exit code is 77.
set -euo pipefail

skip() {
    echo "skipped: the Python package on a laptop, because $1"
    exit 77
}

if [[ ${1:-} != --inside ]]; then
    here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
    [[ -d /mnt ]] || skip "there is no /mnt"
    unshare --mount --net --pid --fork ip link add one type veth peer name other ||
        skip "it needs root, iproute2, namespaces and veth"
    dir=$(mktemp -d)
    trap 'rm -rf "$dir"' EXIT
    { /usr/bin/python3 -c 'import sys; sys.exit(sys.version_info < (3, 10))' &&
        /usr/bin/python3 -m venv --without-pip "$dir/venv"; } || skip "it needs Python 3.10 or later in /usr/bin"
    wheel=${2:-$("$here/../../packaging/build-pure-wheel" "$dir")}
    "${PYTHON:-python3}" -m pip --python "$dir/venv/bin/python" --quiet --disable-pip-version-check \
        install --no-compile "$wheel"
    # The originals may be below /mnt, which the namespaces cover.
    cp "$1" "$dir/flockwork"
    cp "$here/laptop.sh" "$here/../../tests/common/laptop_and_nodes.sh" "$dir"
    cd "$dir"
    # All processes end with the namespace.
    timeout --kill-after=5 200 unshare --mount --net --pid --fork --kill-child --mount-proc \
        env -i PATH=/mnt/bin:/usr/sbin:/usr/bin:/sbin:/bin bash laptop.sh --inside
    exit
fi

laptop='' # create_laptop sets it
# shellcheck source=/dev/null
source ./laptop_and_nodes.sh

# laptop SCRIPT: runs a line of shell code in the project's directory on the laptop. Only its environment is in PATH.
laptop() {
    HOME=/mnt/home nsenter --target "$laptop" --mount --net sh -ec "cd /mnt/project; PATH=/mnt/venv/bin; $1"
}

on_node() {
    HOME=/mnt/a flockwork --addr 127.0.0.1:7070 "$@"
}

mkdir -p project/physics
echo 'KEY=secret' >project/.env
echo '9.81' >project/gravity.txt
cat >project/physics/falling.py <<'END'
from pathlib import Path

def depth(seconds):
    return float(Path("gravity.txt").read_text()) * seconds**2 / 2
END
cat >project/main.py <<'END'
import os

import flockrun
from flockrun.program import installed_program

def fall(seconds):
    from physics import falling

    return falling.depth(seconds), os.environ["FLOCKWORK_NODE"], os.path.exists(".env") or os.path.exists("/mnt/venv")

assert installed_program() is None
with flockrun.Executor(project=".") as executor:
    depths, nodes, leaks = zip(*executor.map(fall, range(3)))
    assert depths == (0, 4.905, 19.62) and set(nodes) <= {"a", "b"} and not any(leaks), (depths, nodes, leaks)
    large = os.urandom(5 << 20)
    assert executor.submit(bytes.upper, large).result() == large.upper()
with flockrun.Client() as client:
    script = "cat gravity.txt; cp more out"
    job = client.submit(["sh", "-c", script], project=".", files_in={"more": client.store(b"x")}, files_out=["out"])
    assert list(job.logs(follow=True)) == ["9.81\n"]
    assert job.wait().read_file("out") == b"x"
print("the function has run on", *sorted(set(nodes)))
END

create_laptop 'mv venv project /mnt'
install -D flockwork /mnt/bin/flockwork
rm flockwork

join=() port=7070
for name in a b; do
    mkdir -m 755 "/mnt/$name"
    # Job control keeps the default reaction to SIGINT.
    set -m
    HOME=/mnt/$name flockwork node --name "$name" --slots 2 --docker off --data-dir "/mnt/$name/data" "${join[@]}" \
        --listen "10.9.0.1:$((port + 1))" --http "0.0.0.0:$port" --advertise 10.9.0.1 >"/mnt/$name.log" 2>&1 &
    set +m
    nodes+=($!)
    await "node a is ready" on_node nodes
    join=(--join "$(on_node invite 2>/dev/null | grep -o 'fwi_[^ ]*')") port=$((port + 2))
done
are_all_alive() { [[ $(on_node nodes | grep -c ' alive  *serving ') == 2 ]]; }
await "all nodes serve" are_all_alive

token=$(on_node token create ana --role submit -o id)
knows_token() { HOME=/mnt/b FLOCKWORK_TOKEN=$token flockwork --addr 10.9.0.1:7072 nodes; }
await "node b knows the token" knows_token
laptop "echo $token | python -m flockrun login"
laptop "python main.py"
laptop "python -m flockrun logout; test ! -e /mnt/home/.local/state/flockwork/login"

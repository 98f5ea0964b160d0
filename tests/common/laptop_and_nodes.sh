# shellcheck shell=bash
# Separates a laptop from the machine of some nodes, for a script that runs as root in new mount, network and PID namespaces.
#
# - The script stays on the machine of the nodes, 10.9.0.1, and adds their process ids to `nodes`.
# - The laptop, 10.9.0.2, has the namespaces of the process `laptop`. Each side has its files in its own /mnt.

nodes=()
finish() {
    local code=$?
    ((code == 0)) || tail -n 20 /mnt/*.log
    # A node removes its control groups when it stops.
    kill -INT "${nodes[@]}" 2>/dev/null || true
    wait "${nodes[@]}" 2>/dev/null || true
    exit "$code"
}
trap finish EXIT

# await WHAT COMMAND...: repeats a command until it succeeds.
await() {
    local deadline=$((SECONDS + 120))
    until "${@:2}" >/dev/null 2>&1; do
        ((SECONDS < deadline)) || { echo "error: waited in vain until $1" >&2 && exit 1; }
        sleep 0.2
    done
}

# create_laptop SCRIPT: the script fills the laptop's /mnt from the current directory.
create_laptop() {
    unshare --mount --net sh -ec "mount -t tmpfs laptop /mnt; mkdir /mnt/home; $1
        touch laptop-is-ready; exec sleep infinity" &
    laptop=$!
    await "the laptop has its files" test -e laptop-is-ready

    mount -t tmpfs -o mode=755 nodes /mnt
    ip link set lo up
    ip link add nodes type veth peer name laptop netns "$laptop"
    ip address add 10.9.0.1/24 dev nodes
    ip link set nodes up
    nsenter --target "$laptop" --net sh -ec 'ip link set lo up; ip address add 10.9.0.2/24 dev laptop; ip link set laptop up'
}

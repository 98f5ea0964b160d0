# shellcheck shell=bash
# Gives the checks with Podman and nginx a directory, a node, and a network of their own.

skip() {
    echo "skipped: $1"
    exit 77
}

# isolate PROGRAM: restarts the script in new namespaces, whose processes and mounts end with it.
isolate() {
    if [[ $$ != 1 ]]; then
        unshare --net --pid --fork --mount-proc ip link set lo up 2>/dev/null || skip "$0 needs root, namespaces and ip"
        dir=$(mktemp -d)
        trap 'rm -rf "$dir"' EXIT
        chmod 755 "$dir"
        mkdir "$dir/bin"
        cp "$1" "$dir/bin/flockwork"
        env -i HOME="$dir" PATH="$dir/bin:$PATH" LANG=C.UTF-8 \
            timeout --foreground --signal KILL 900 unshare --net --pid --kill-child --mount-proc "$0" "$1"
        exit
    fi
    ip link set lo up
    cd "$HOME" || exit 1
}

# eventually COMMAND...
eventually() {
    local deadline=$((SECONDS + 90))
    until "$@" >/dev/null 2>&1; do
        ((SECONDS < deadline)) || { echo "FAILED: $*" >&2 && exit 1; }
        sleep 0.3
    done
}

# prints TEXT COMMAND...
prints() {
    [[ $("${@:2}") == *"$1"* ]]
}

# expect CASE EXPECTED GOT
expect() {
    [[ $3 == "$2" ]] || { echo "FAILED: $1: expected '$2', got '$3'" >&2 && exit 1; }
    echo "ok: $1"
}

# start_node OPTION...
start_node() {
    flockwork node --data-dir "$HOME/node" --slots 8 "$@" >node.log 2>&1 &
    eventually prints serving flockwork nodes
}

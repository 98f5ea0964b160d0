# Starts and stops a local cluster, for the scripts that source this file.
#
# - `flockwork` is then the program: the first argument of the script, or the debug build, which is made.
# - `dir` is a temporary directory. It is removed at the end of the script, after the cluster has stopped.

tests=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
flockwork=${1:-}
if [[ -z $flockwork ]]; then
    (cd "$tests" && cargo build --locked --bin flockwork)
    flockwork=$tests/../target/debug/flockwork
fi
flockwork=$(realpath "$flockwork")
dir=$(mktemp -d)
cluster=
trap 'stop_cluster; rm -rf "$dir"' EXIT

# Starts three nodes with these options of `flockwork up`. Then $dir/cluster.json has their addresses and process ids.
start_cluster() {
    rm -f "$dir/cluster.json"
    # Job control gives the cluster its own process group, and therefore the default reaction to SIGINT.
    set -m
    HOME=$dir "$flockwork" up --nodes 3 "$@" -o json >"$dir/cluster.json" 2>"$dir/up.log" &
    cluster=$!
    set +m
    until [[ -s $dir/cluster.json ]]; do
        kill -0 "$cluster" 2>/dev/null || { cat "$dir/up.log" >&2; exit 1; }
        sleep 0.1
    done
}

stop_cluster() {
    [[ -n $cluster ]] || return 0
    kill -INT "$cluster" 2>/dev/null || true
    wait "$cluster" || true
    cluster=
}

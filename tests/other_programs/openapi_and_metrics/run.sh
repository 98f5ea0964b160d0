#!/usr/bin/env bash
# Checks what other programs read from a node, with the tools that they use:
#
# - /openapi.json: openapi-spec-validator accepts it, and a client that openapi-python-client generates from it works.
# - /metrics: promtool accepts it.
# - examples/monitoring: promtool accepts the alerts, and a Prometheus server has data for the whole dashboard. It also
#   reads the nodes over HTTPS.
# - `flockwork traces` follows OTLP, and the scripts in examples/autoscale work. Their partners are stand-ins.
#
# Usage: tests/other_programs/openapi_and_metrics/run.sh [FLOCKWORK]. Without the path of a program, the debug build is made and used.
# Needs python3 with venv and pip, and the Debian package prometheus. If something is missing, its checks are
# skipped, a line that begins with "skipped:" says so, and the exit code is 77.
set -euo pipefail
if ! command -v python3 >/dev/null; then
    echo "skipped: /openapi.json and /metrics, because there is no python3"
    exit 77
fi
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
source "$here/../../common/local_cluster.sh"
skipped=0
skip() {
    echo "skipped: $1"
    skipped=77
}

if python3 -m venv "$dir/venv" && "$dir/venv/bin/pip" install --quiet --disable-pip-version-check -r "$here/requirements.txt"
then
    has_python=1
    export PATH=$dir/venv/bin:$PATH
else
    has_python=
    skip "/openapi.json, because python3 -m venv or pip install failed"
fi

start_cluster
nodes=$(grep -o '"http_addr":"[^"]*"' "$dir/cluster.json" | cut -d'"' -f4)
first=${nodes%%$'\n'*}
get() {
    python3 -c 'import sys, urllib.request as r; sys.stdout.buffer.write(r.urlopen(sys.argv[1], timeout=30).read())' \
        "http://$1$2"
}

if [[ $has_python ]]; then
    get "$first" /openapi.json >"$dir/openapi.json"
    openapi-spec-validator "$dir/openapi.json"
    openapi-python-client generate --fail-on-warning --path "$dir/openapi.json" --output-path "$dir/client"
    PYTHONPATH=$dir/client python3 "$here/client.py" $nodes
fi
if command -v promtool >/dev/null; then
    for node in $nodes; do
        get "$node" /metrics | promtool check metrics
    done
    echo "promtool accepts the metrics of all nodes"
    (cd "$here/../../../examples/monitoring" && promtool check rules alerts.yml && promtool test rules alerts.test.yml)
else
    skip "/metrics, because there is no promtool (Debian package prometheus)"
fi
with_cluster() { # with_cluster SCRIPT ARGUMENT...
    HOME=$dir FLOCKWORK_ADDR=${nodes//$'\n'/,} python3 "$here/$1" "$flockwork" "${@:2}"
}
with_cluster otlp.py
if command -v prometheus >/dev/null; then
    with_cluster prometheus_https.py "$dir"
    with_cluster monitoring.py "$dir"
else
    skip "the dashboard and HTTPS, because there is no prometheus (Debian package prometheus)"
fi
# A node of the first cluster may have been killed.
stop_cluster
start_cluster
nodes=$(grep -o '"http_addr":"[^"]*"' "$dir/cluster.json" | cut -d'"' -f4)
with_cluster autoscale_hooks.py
exit $skipped

#!/bin/bash
# Starts three nodes with one seed address, cuts their network, submits a job to each side, and watches them converge.
# It needs flockwork and curl in PATH. Node N listens on the loopback address $NET.N.
set -euo pipefail
NET=${NET:-127.0.40}
export FLOCKWORK_ADDR=$NET.1:7170
dir=$(mktemp -d)
trap 'kill $(jobs -p) || true; wait; rm -r "$dir"' EXIT

# verdict N TEXT: waits until the verdict of node N contains TEXT, and prints it.
verdict() {
    local found deadline=$((SECONDS + 90))
    until found=$(curl -s "$NET.$1:7170/debug/convergence" | grep -o '"verdict":{[^}]*}' | grep "$2"); do
        ((SECONDS < deadline)) || { echo "node-$1 does not say $2" && tail "$dir"/*.log && exit 1; }
        sleep 0.2
    done
    echo "node-$1: $found"
}

# run N TEXT: submits `echo TEXT` to node N, waits for the job, and prints its id.
run() {
    local id
    id=$(curl -fsS "$NET.$1:7170/v1/jobs" -H 'Content-Type: application/json' -d '{"command": ["echo", "'"$2"'"]}' | cut -d'"' -f4)
    curl -fsS -o /dev/null "$NET.$1:7170/v1/jobs/$id/wait?timeout=60s"
    echo "$id"
}

echo "== start three nodes"
for n in 1 2 3; do
    # `flockwork cut` needs --enable-fault-injection. Never use that option where real work is done.
    flockwork node --seed "$NET.1:7171" --name "node-$n" --listen "$NET.$n:7171" --http "$NET.$n:7170" \
        --data-dir "$dir/$n" --profile local --enable-fault-injection >"$dir/$n.log" 2>&1 &
done
for n in 1 2 3; do verdict $n 'all 3 nodes agree'; done

echo "== cut off node-3, and run a job on each side"
flockwork cut node-3 >/dev/null
for n in 1 3; do verdict $n '"split"'; done
large=$(run 1 'from the large side')
small=$(run 3 'from the small side')

echo "== heal the network, and read each job on the other side"
flockwork heal >/dev/null
for n in 1 2 3; do verdict $n '"converged"'; done
curl -fsS "$NET.3:7170/v1/jobs/$large/logs"
curl -fsS "$NET.1:7170/v1/jobs/$small/logs"

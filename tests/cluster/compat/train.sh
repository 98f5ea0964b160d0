#!/bin/sh
# `train.sh LIMIT_FILE` works up to the epoch in that file, and waits there for a higher one. It ends after epoch 9.
# Each epoch leaves a row in the log and a frame. The model improves up to epoch 6, and is written slowly after the state.
set -eu
epoch=$(cat state 2>/dev/null || echo 0)
echo "starts at $epoch"
while [ "$epoch" -lt 9 ]; do
    until [ "$epoch" -lt "$(cat "$1")" ]; do sleep 0.2; done
    epoch=$((epoch + 1))
    echo "$epoch" >>log
    echo "$epoch" >"frame-$epoch"
    echo "$epoch" >state
    [ "$epoch" -gt 6 ] || {
        printf 'model '
        [ $((epoch % 3)) != 0 ] || sleep 3
        echo "$epoch"
    } >best
done

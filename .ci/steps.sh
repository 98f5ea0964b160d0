# shellcheck shell=bash
# Runs the steps of .ci/run and .ci/long, and prints their summary. The caller sets TIME_LIMIT_SECONDS for all steps together.
#
# - All steps run, even if one fails.
# - A step that exits with 77 has skipped checks, and none has failed.

export CI=true CARGO_TERM_COLOR=never
export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0} # no step builds the same code twice
export PATH=$PATH:$PWD/target/tools/bin          # from .ci/install

logs=$(mktemp -d) || exit 1
readonly logs
trap 'rm -rf "$logs"' EXIT

# step NAME COMMAND...: runs a step, and adds its result to the summary. Its output is also in $logs/NAME.
step() {
    local name=$1 begun=$SECONDS left=$((TIME_LIMIT_SECONDS - SECONDS)) code skipped outcome=ok
    shift
    printf '\n=== %s: %s\n' "$name" "$*"
    { ((left > 0)) && timeout --kill-after=10 "$left" "$@"; } 2>&1 | tee "$logs/$name"
    code=${PIPESTATUS[0]}
    # Scripts and tests/common/skip.rs print the first form, and pytest the second.
    skipped=$(sed -nE 's/^(skipped:|SKIPPED( \[[0-9]+\])?) /    skipped: /p' "$logs/$name" | sort -u)
    if ((code != 0 && code != 77)); then
        outcome=FAILED
    elif ((code == 77)) || [[ -n $skipped ]]; then
        outcome=partial
    fi
    printf '%-10s %-7s %4d s%s\n' "$name" "$outcome" $((SECONDS - begun)) "${skipped:+$'\n'$skipped}" >>"$logs/summary"
}

# beside COMMAND...: runs a step, or a function with steps, beside the next ones. `finish` prints the output.
beside() {
    "$@" >"$(mktemp "$logs/beside.XXXXXX")" 2>&1 &
}

# when_idle COMMAND...: for `beside`. The command gets only the CPU time that the tests with real nodes leave.
when_idle() {
    renice -n 19 -p "$BASHPID" >/dev/null
    "$@"
}

# finish [LINE...]: waits for all steps, prints the summary with these lines, and fails if a step has failed.
finish() {
    wait
    find "$logs" -name 'beside.*' -exec cat {} \; -delete
    printf '\n=== results of the tests\n'
    # With the command that replays each failed simulation, and what its checkers found.
    grep -ahE -d skip '^(test result:|error:|test .* FAILED$|cargo run .*--seed|    at [0-9])|^ +(Running|Doc-tests) ' "$logs"/*
    printf '\n=== summary, after %d s\n' "$SECONDS"
    cat "$logs/summary"
    printf '%s\n' "$@"
    if grep -qE '^[^ ]+ +FAILED' "$logs/summary"; then
        echo "a step has failed"
        return 1
    fi
    echo "no step has failed"
}

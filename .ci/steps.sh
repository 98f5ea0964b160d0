# shellcheck shell=bash disable=SC2034 # the callers use the variables
# Runs the steps of .ci/run and .ci/long, and prints their summary. The caller sets TIME_LIMIT_SECONDS for all steps together.
#
# - All steps run, even if one fails. If the caller has arguments, only the steps with those names run.
# - A step that exits with 77 has skipped checks, and none has failed.
# - If the caller sets PASSED_STEPS to a directory, the steps that pass are noted there. See .ci/passed_steps.sh.

# Incremental builds have files of their own. On a developer's machine, the steps therefore keep the setting of
# `cargo test`, and reuse its build. A CI service builds only once, which is faster without that cache.
[[ -z ${CI:-} ]] || export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0}
export CI=true CARGO_TERM_COLOR=never
export PATH=$PATH:$PWD/target/tools/bin # from .ci/install

logs=$(mktemp -d) || exit 1
readonly logs
trap 'rm -rf "$logs"' EXIT
touch "$logs"/{summary,names,times}
export TEST_TIMES_FILE=$logs/times # see tests/cluster/harness/admission.rs
export IGNORED_TESTS_FILE=$logs/ignored # see .ci/tiers.py
selected=("$@")
source .ci/passed_steps.sh

is_selected() {
    [[ ${#selected[@]} == 0 || " ${selected[*]} " == *" $1 "* ]]
}

# step NAME COMMAND...: runs a step, and adds its result to the summary. Its output is also in $logs/NAME.
step() {
    local name=$1 begun=$SECONDS left=$((TIME_LIMIT_SECONDS - SECONDS)) code skipped outcome=ok
    local TIMEFORMAT='%0U %0S' user system
    shift
    echo "$name" >>"$logs/names"
    is_selected "$name" || return 0
    if passed_earlier "$name" "$@"; then
        printf '%-18s passed earlier, with the same sources\n' "$name" >>"$logs/summary"
        return 0
    fi
    forget_pass "$name"
    printf '\n=== %s: %s\n' "$name" "$*"
    { time { ((left > 0)) && timeout --kill-after=10 "$left" "$@" 2>&1; }; } 2>"$logs/$name.cpu" | tee "$logs/$name"
    code=${PIPESTATUS[0]}
    read -r user system < <(tail -n 1 "$logs/$name.cpu")
    # Scripts and tests/common/skip.rs print the first form, and pytest the second.
    skipped=$(sed -nE 's/^(skipped:|SKIPPED( \[[0-9]+\])?) /    skipped: /p' "$logs/$name" | sort -u)
    if ((code != 0 && code != 77)); then
        outcome=FAILED
    elif ((code == 77)) || [[ -n $skipped ]]; then
        outcome=partial
    fi
    [[ $outcome != ok ]] || note_pass "$name" "$@"
    printf '%-18s %-7s %4d s %5d CPU s%s\n' "$name" "$outcome" $((SECONDS - begun)) $((user + system)) \
        "${skipped:+$'\n'$skipped}" >>"$logs/summary"
    [[ $outcome != FAILED ]]
}

# build_step NAME USERS COMMAND...: a step that makes programs for the steps USERS, or for `all`. It runs whenever one of
# them is selected, also if it has passed earlier, because other commands may have replaced the programs since then.
build_step() {
    local name=$1 users=$2 user
    shift 2
    for user in $users; do
        if [[ $user == all ]] || is_selected "$user"; then
            is_selected "$name" || selected+=("$name")
        fi
    done
    forget_pass "$name"
    step "$name" "$@" || distrust_programs "$users"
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
    local name
    wait
    for name in "${selected[@]}"; do
        if ! grep -qxF -- "$name" "$logs/names"; then
            echo "$name FAILED: no such step. The steps are: $(sort "$logs/names" | xargs)" >>"$logs/summary"
        fi
    done
    find "$logs" -name 'beside.*' -exec cat {} \; -delete
    printf '\n=== results of the tests\n'
    # With the command that replays each failed simulation, and what its checkers found.
    grep -ahE -d skip '^(test result:|error:|test .* FAILED$|cargo (run .*|simulate )--seed|    at [0-9])|^ +(Running|Doc-tests) ' "$logs"/* |
        sed -E '/^ +Running /N; /test result: ok\. 0 passed; 0 failed; 0 ignored/d' # programs of which no test was selected
    printf '\n=== slowest tests with real nodes\n'
    # The second list is that of pytest's --durations.
    { cat "$logs/times" && grep -ahE -d skip '^[0-9.]+s call ' "$logs"/*; } | sort -rn |
        awk 'NR <= 15 { printf "%4d s  %s\n", $1, $3 }'
    # A CI service may keep only the end of the output, so the first messages of failed tests stand here again.
    if grep -qE '^[^ ]+ +FAILED' "$logs/summary"; then
        printf '\n=== failures\n'
        grep -ahE -d skip -A 3 "^thread '.* panicked at " "$logs"/* | sed -nE 's/^(.{250}).+(.{250})$/\1 ... \2/; 1,14p'
        # Scripts have no such form. Their last lines name the cause.
        while read -r name _; do
            grep -aqs ' panicked at ' "$logs/$name" || tail -n 25 "$logs/$name" | cut -c 1-300 | sed "s/^/$name: /"
        done < <(grep -E '^[^ ]+ +FAILED ' "$logs/summary")
    fi
    printf '\n=== summary, after %d s\n' "$SECONDS"
    cat "$logs/summary"
    if ((${#selected[@]} > 0)); then
        echo "left out: all steps but ${selected[*]}"
    fi
    .ci/tiers.py left-out "$logs"/*
    printf '%s\n' "$@"
    if grep -qE '^[^ ]+ +FAILED' "$logs/summary"; then
        echo "a step has failed"
        return 1
    fi
    echo "no step has failed"
}

# shellcheck shell=bash disable=SC2154 # steps.sh sets `logs`
# Remembers which steps have passed, so that `.ci/long --continue` can skip them. It does nothing without PASSED_STEPS.
#
# - A pass holds for one command and for one content of the sources, whether they are committed or not.
# - A step that has failed, skipped checks or been interrupted leaves no pass, and removes an earlier one.
# - No pass is noted if the sources differ from those of the build, or if the build has failed.

# Prints a checksum of the name, the permissions and the content of each file that Git does not ignore.
checksum_of_sources() {
    local file files=()
    while IFS= read -r -d '' file; do
        [[ ! -f $file ]] || files+=("$file")
    done < <(git ls-files -z --cached --others --exclude-standard | LC_ALL=C sort -zu)
    ((${#files[@]} > 0)) || return 1
    { rustc --version && stat -c %a -- "${files[@]}" && sha256sum -- "${files[@]}"; } | sha256sum
}

sources=
if [[ -n ${PASSED_STEPS:-} ]]; then
    mkdir -p "$PASSED_STEPS" && sources=$(checksum_of_sources) || sources=
fi

# describe_pass COMMAND...
describe_pass() {
    # Each run has another directory for its logs.
    printf '%s\n' "$sources" "${@//"$logs"/LOGS}"
}

# passed_earlier NAME COMMAND...: succeeds only if the caller has set CONTINUES.
passed_earlier() {
    [[ -n ${CONTINUES:-} && -n $sources && -f $PASSED_STEPS/$1 && $(<"$PASSED_STEPS/$1") == "$(describe_pass "${@:2}")" ]]
}

# forget_pass NAME
forget_pass() {
    [[ -z $sources ]] || rm -f "$PASSED_STEPS/$1"
}

# distrust_programs USERS: after a failed build, these steps, or `all`, may test a program of other sources.
distrust_programs() {
    xargs -n 1 <<<"$1" >>"$logs/distrusted"
}

# note_pass NAME COMMAND...
note_pass() {
    # A step can outlast an interrupted script. Its log is gone then, and with it the lines about skipped checks.
    [[ -n $sources && -f $logs/$1 ]] || return 0
    ! grep -qsxF -e all -e "$1" "$logs/distrusted" || return 0
    if [[ $(checksum_of_sources) == "$sources" ]]; then
        describe_pass "${@:2}" >"$PASSED_STEPS/$1"
    else
        echo "note: the sources have changed during this run, so --continue will repeat the step $1"
    fi
}

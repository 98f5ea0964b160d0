#!/usr/bin/env bash
# Finds or installs Snakemake on a node, and starts runner.py. software.py gives the arguments.
readonly precommand=$1 submitter_python=$2 python_version=$3 environment=$FLOCKWORK_CACHE_DIR/snakemake/$4
readonly packages=("${@:6}") runner=$PWD/plugin/runner.py
read -ra indirect <<<"$5"
set --
eval "$precommand" || exit

# The node's PATH comes first, so that `python` in a rule is the node's own, with its packages.
start_with() {
    PATH=$PATH:${1%/*} exec "$1" -P "$runner"
}

add() {
    "$uv" pip install --quiet --compile-bytecode --python "$environment" "${packages[@]}" "$@"
}

# A package that only a library has loaded may be missing from the index, and the workflow may not need it.
add_available() {
    add || return
    for package in "${indirect[@]}"; do
        add "$package" || true
    done
}

install() {
    [[ ! -e $environment/complete ]] || return 0
    rm -rf "$environment" &&
        "$uv" venv --quiet --no-project --python "$python_version" "$environment" &&
        { add "${indirect[@]}" || add_available; } &&
        sync --file-system "$environment" && touch "$environment/complete"
}

[[ ! -e $environment/complete ]] || start_with "$environment/bin/python"

own_python=$(command -v python3)
if snakemake=$(command -v snakemake) && snakemake=$(realpath "$snakemake") && [[ -x ${snakemake%/*}/python ]]; then
    own_python=${snakemake%/*}/python
fi
has_packages='import sys, importlib.metadata as m
wanted = (package.partition("==") for package in sys.argv[1:])
sys.exit(any(version not in ("", m.version(name).split("+")[0]) for name, _, version in wanted))'
start_if_installed() {
    for python in "$submitter_python" "$own_python"; do
        if "$python" -c "$has_packages" "$@" 2>/dev/null; then
            start_with "$python"
        fi
    done
}

start_if_installed "${packages[@]}" "${indirect[@]%%==*}"
if uv=$(PATH=$PATH:$HOME/.local/bin command -v uv); then
    mkdir -p "${environment%/*}" && (flock 9 && install) 9>"$environment.lock" && start_with "$environment/bin/python"
fi
start_if_installed "${packages[@]}"
if [[ -n $uv ]]; then
    echo "uv on node $FLOCKWORK_NODE cannot install ${packages[*]}" >&2
    exit 1
fi
[[ -z $snakemake ]] || start_with "$own_python"
echo "node $FLOCKWORK_NODE has neither uv nor Snakemake in its PATH: install one of them there" >&2
exit 127

#!/usr/bin/env bash
# Finds or installs Snakemake on a node, and starts runner.py. software.py gives the arguments.
readonly precommand=$1 submitter_python=$2 python_version=$3 environment=$FLOCKWORK_CACHE_DIR/snakemake/$4
readonly packages=("${@:5}") runner=$PWD/plugin/runner.py
set --
eval "$precommand" || exit

start_with() {
    PATH=${1%/*}:$PATH exec "$1" -P "$runner"
}

install() {
    [[ ! -e $environment/complete ]] || return 0
    rm -rf "$environment" &&
        "$uv" venv --quiet --no-project --python "$python_version" "$environment" &&
        "$uv" pip install --quiet --compile-bytecode --python "$environment" "${packages[@]}" &&
        sync --file-system "$environment" && touch "$environment/complete"
}

[[ ! -e $environment/complete ]] || start_with "$environment/bin/python"

own_python=$(command -v python3)
if snakemake=$(command -v snakemake) && snakemake=$(realpath "$snakemake") && [[ -x ${snakemake%/*}/python ]]; then
    own_python=${snakemake%/*}/python
fi
has_packages='import sys, importlib.metadata as m
sys.exit(any(m.version(name).split("+")[0] != version for name, version in (p.split("==") for p in sys.argv[1:])))'
for python in "$submitter_python" "$own_python"; do
    if "$python" -c "$has_packages" "${packages[@]}" 2>/dev/null; then
        start_with "$python"
    fi
done

if uv=$(PATH=$PATH:$HOME/.local/bin command -v uv); then
    mkdir -p "${environment%/*}" && (flock 9 && install) 9>"$environment.lock" && start_with "$environment/bin/python"
    echo "uv on node $FLOCKWORK_NODE cannot install ${packages[*]}" >&2
    exit 1
fi
[[ -z $snakemake ]] || start_with "$own_python"
echo "node $FLOCKWORK_NODE has neither uv nor Snakemake in its PATH: install one of them there" >&2
exit 127

#!/usr/bin/env bash
# Runs `--precommand` on a node, and starts runner.py with a Python that has Snakemake. executor.py gives the arguments.
readonly precommand=$1 users_python=$2 python_version=$3 version=$4 runner=$PWD/plugin/runner.py
set --
eval "$precommand" || exit
[[ -z ${FLOCKWORK_ENVIRONMENT-} ]] || exec "$FLOCKWORK_ENVIRONMENT/bin/python" -P "$runner"

# No environment has travelled. The node prefers the user's version of Snakemake to another one that it has.
snakemake=$(command -v snakemake) && snakemake=$(realpath "$snakemake")
for python in "$users_python" ${snakemake:+"${snakemake%/*}/python"} python3; do
    found=$("$python" -c 'from importlib.metadata import version; print(version("snakemake"))' 2>/dev/null) || continue
    [[ $found != "$version" ]] || exec "$python" -P "$runner"
    other_python=${other_python-$python}
done
if uv=$(PATH=$PATH:$HOME/.local/bin command -v uv); then
    # shellcheck disable=SC2016 # the inner shell takes uv's environment out of the PATH of the rules
    exec "$uv" run --quiet --no-project --compile-bytecode --python "$python_version" --with "snakemake==$version" \
        sh -c 'python=$(command -v python); PATH=$0 exec "$python" -P "$1"' "$PATH" "$runner"
fi
[[ -z ${other_python-} ]] || exec "$other_python" -P "$runner"
echo "node $FLOCKWORK_NODE has neither uv nor Snakemake in its PATH, and your environment was not sent" >&2
exit 127

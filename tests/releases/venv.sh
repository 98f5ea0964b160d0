#!/usr/bin/env bash
# Makes a Python environment with the package of a source tree: `tests/releases/venv.sh DIR SOURCE PROGRAM`.
#
# The package is linked and not installed, because a wheel would need another build of the program.
set -euo pipefail
venv=$1 source=$2 program=$3

python3 -m venv "$venv"
"$venv/bin/pip" install --quiet --disable-pip-version-check -r "$(dirname "${BASH_SOURCE[0]}")/requirements.txt"
packages=$("$venv/bin/python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')
echo "$source/python" >"$packages/flockrun.pth"
ln --symbolic --force "$program" "$venv/bin/flockwork"

#!/usr/bin/env bash
# Builds an earlier release from the history, and prints its directory: `tests/releases/build.sh VERSION`.
#
# - The directory has `source`, the program `flockwork`, and `venv` if the release has a Python package.
# - The build is a debug build that shares its dependencies with that of this checkout. It is made once.
# - With `--source` after the version, nothing is built, and the directory needs to have only `source`.
# - With `--optimized` after the version, it is a release build in a directory of its own.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

version=${1:?usage: tests/releases/build.sh VERSION [--source | --optimized]}
commit=$(cat "tests/releases/$version/commit")
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
dir=$target/releases/$version-${commit:0:12}
profile=dev output=debug build_dir=$target
if [[ ${2:-} == --optimized ]]; then
    dir+=-optimized
    profile=release output=release build_dir=$dir/target
fi
mkdir -p "$dir"
exec 9>"$dir/lock" # several tests need a release at the same time
flock 9

if [[ ! -d $dir/source ]]; then
    if ! git cat-file -e "$commit^{commit}" 2>/dev/null; then
        echo "error: release $version is commit $commit, which this checkout lacks: git fetch --unshallow" >&2
        exit 1
    fi
    mkdir -p "$dir/unpacking"
    git archive "$commit" | tar --extract --directory "$dir/unpacking"
    mv "$dir/unpacking" "$dir/source"
fi
if [[ ${2:-} != --source && ! -e $dir/is-built ]]; then
    # Only the finished program goes to the target directory, so it does not replace the program of this checkout.
    CARGO_BUILD_BUILD_DIR=$build_dir CARGO_TARGET_DIR=$dir/target CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false \
        cargo build --locked --profile "$profile" --manifest-path "$dir/source/Cargo.toml" --bin flockwork >&2
    cp "$dir/target/$output/flockwork" "$dir/flockwork"
    if [[ -d $dir/source/python ]]; then
        tests/releases/venv.sh "$dir/venv" "$dir/source" "$dir/flockwork" >&2
    fi
    touch "$dir/is-built"
fi
echo "$dir"

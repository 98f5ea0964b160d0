# shellcheck shell=bash
# Builds a packaged program, and a root directory with an old C library for it, for the scripts that source this file.
#
# - Required: Linux on x86_64 with user namespaces, iproute2, a static busybox, and micromamba for conda-forge's glibc.
#   If something is missing, the script says so and exits with 77.
# - Builds and downloads stay in target/portable, so the packages in target/packages are left alone.
# - `dir` is a temporary directory. It is removed at the end of the script.

readonly GLIBC=2.17
repository=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../../..")
dir=$(mktemp -d)
readonly repository dir cache=$repository/target/portable
trap 'rm -rf --one-file-system "$dir"' EXIT

skip() {
    echo "skipped: tests/platforms/portable/${0##*/}: $1"
    exit 77
}

# isolated COMMAND...: the command reaches no network, and its processes and mounts end with it.
isolated() {
    timeout --foreground --signal=KILL 600 unshare --map-root-user --mount --net --pid --fork --kill-child --mount-proc "$@"
}

# from_conda NAME PACKAGE...: installs the packages into $cache/NAME, once.
from_conda() {
    local prefix=$cache/$1
    shift
    [[ ! -e $prefix/complete ]] || return 0
    command -v micromamba >/dev/null || skip "micromamba is missing"
    timeout 600 micromamba create --yes --quiet --no-deps --prefix "$prefix" --override-channels --channel conda-forge "$@" ||
        skip "cannot install $* from conda-forge"
    touch "$prefix/complete"
}

# create_root MACHINE: fills $dir/root with glibc for that processor, and with this machine's busybox.
create_root() {
    local root=$dir/root busybox
    [[ $(uname -m) == x86_64 ]] || skip "this machine is no x86_64"
    isolated ip link set lo up || skip "user namespaces or iproute2 are missing"
    if ! busybox=$(command -v busybox) || ldd "$busybox" >/dev/null 2>&1; then
        skip "a static busybox is missing"
    fi
    from_conda "glibc-$GLIBC-$1" "sysroot_linux-${1#x86_}=$GLIBC"
    mkdir -p "$root"/{bin,dev,lib64,proc,root,tmp}
    cp -a "$cache/glibc-$GLIBC-$1/$1-conda-linux-gnu/sysroot"/lib64/*.so* "$root/lib64"
    ln -s lib64 "$root/lib"
    cp "$busybox" "$root/bin/busybox"
    isolated chroot "$root" /bin/busybox --install -s /bin
}

# install_program MACHINE [BINARY]: puts the binary into $dir/root. The default is that of a new, unoptimized archive.
install_program() {
    if [[ -n ${2:-} ]]; then
        cp "$2" "$dir/root/bin/flockwork"
    else
        CARGO_TARGET_DIR=$cache BUILD_PROFILE=${BUILD_PROFILE:-dev} "$repository/packaging/build" "$1"
        tar --extract --no-same-owner --directory "$dir/root" --strip-components=1 --file "$cache"/packages/flockwork-*-"$1".tar.gz
    fi
}

# in_root COMMAND...: runs a command in $dir/root.
in_root() {
    chroot "$dir/root" /bin/env -i PATH=/bin HOME=/root "$@"
}

# run_trial: runs the caller's function `trial` in isolation, in $dir.
run_trial() {
    isolated env -i PATH="$PATH" HOME="$dir" bash -euo pipefail -c "$(declare -p dir GLIBC && declare -f); enter_trial"
}

enter_trial() {
    cd "$dir" || exit 1
    ip link set lo up
    mount --rbind /dev root/dev
    mount --rbind /proc root/proc
    # The nodes are killed at the end, and would leave their control groups behind.
    mount -t tmpfs none /sys/fs/cgroup
    trial
}

# expect WHAT EXPECTED COMMAND...: the command must succeed, and print the expected text.
expect() {
    local what=$1 expected=$2 output
    shift 2
    if ! output=$("$@") || [[ $output != "$expected" ]]; then
        echo "error: $what: \`$*\` should succeed with \"$expected\", and printed \"$output\"" >&2
        exit 1
    fi
    echo "ok after $SECONDS s: $what"
}

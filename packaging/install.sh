#!/bin/sh
# Installs flockwork for you (below ~/.local), or for all users if root runs it (below /usr/local).
#
# - Required: Linux, tar, gzip, sha256sum, and curl or wget. Also glibc @GLIBC@ or later, unless the program is static.
# - PREFIX names another directory.
# - FLOCKWORK_DOWNLOADS names another address or directory with the archive and its SHA-256 file.
# - The shell runs nothing until it has read the whole script, so an interrupted download does no harm.
set -eu

# `packaging/build` fills in both values.
version=@VERSION@
downloads=${FLOCKWORK_DOWNLOADS:-@DOWNLOADS@}

fail() {
    echo "error: $1" >&2
    exit 1
}

# Writes a file of the release to standard output.
download() {
    case $downloads in
    *://*)
        if command -v curl >/dev/null; then
            curl --fail --silent --show-error --location --proto-redir =https "$downloads/$1"
        elif command -v wget >/dev/null; then
            wget -q -O - "$downloads/$1"
        else
            fail "curl or wget is needed"
        fi
        ;;
    *) cat "$downloads/$1" ;;
    esac
}

main() {
    machine=$(uname -m)
    [ "$(uname -s)" = Linux ] || fail "there is no package for $(uname -s); build flockwork from source"
    case $machine in
    x86_64 | aarch64) ;;
    *) fail "there is no package for $machine, only for x86_64 and aarch64; build flockwork from source" ;;
    esac
    if [ "$(id -u)" = 0 ]; then
        prefix=${PREFIX:-/usr/local}
    else
        prefix=${PREFIX:-$HOME/.local}
    fi
    archive=flockwork-$version-$machine.tar.gz
    if [ -z "$downloads" ]; then
        downloads=$(dirname "$0")
        [ -e "$downloads/$archive" ] || fail "$archive is not beside this script; FLOCKWORK_DOWNLOADS names its address"
    fi

    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    download "$archive" >"$work/$archive" || fail "cannot download $archive from $downloads"
    download "$archive.sha256" >"$work/sha256" || fail "cannot download $archive.sha256 from $downloads"
    (cd "$work" && sha256sum -c sha256 >/dev/null 2>&1) ||
        fail "$archive is damaged: its SHA-256 is not the one in $archive.sha256. Nothing was installed"

    # A program that does not run must not replace an installed one. It is tried here, because /tmp may forbid programs.
    mkdir -p "$prefix/bin"
    trial=$(mktemp "$prefix/bin/.flockwork.XXXXXX")
    trap 'rm -rf "$work" "$trial"' EXIT
    tar -xzOf "$work/$archive" "${archive%.tar.gz}/bin/flockwork" >"$trial"
    chmod 700 "$trial"
    installed=$("$trial" --version) ||
        fail "the program of $archive does not run in $prefix/bin. Unless it is static, it needs glibc @GLIBC@ or later. Nothing was installed"
    rm "$trial"
    tar -xzof "$work/$archive" -C "$prefix" --strip-components=1
    echo "installed $installed in $prefix/bin"
    if [ "$(command -v flockwork)" != "$prefix/bin/flockwork" ]; then
        echo "Your shell does not find it there yet. Type this, and add it to your ~/.profile:"
        echo "  export PATH=\"$prefix/bin:\$PATH\""
    fi
    echo "Try it:"
    echo "  flockwork up -d"
    echo "  flockwork run -- echo hello"
}

main

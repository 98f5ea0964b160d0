#!/usr/bin/env bash
# Compares `flockwork parallel` with GNU parallel on the command lines of cases.txt and files.txt.
#
# Usage: tests/other_programs/parallel/run.sh [FLOCKWORK [TEXT]]. Without the path of a program, the debug build is made and used. With
# TEXT, only the lines that contain it run.
# Debian's packages of GNU parallel and of its CSV module are extracted into a temporary directory. If that fails, a line
# that begins with "skipped:" says so, and the exit code is 77. The same holds if files.txt lacks root, sshd or rsync.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
dir='' flockwork='' # the next line sets both
# shellcheck source=/dev/null
source "$here/../../common/local_cluster.sh"

extract() {
    (cd "$dir" && timeout 120 apt-get download -qq parallel libtext-csv-perl 2>/dev/null &&
        dpkg -x parallel_*.deb gnu && dpkg -x libtext-csv-perl_*.deb gnu)
}
if ! { extract || { timeout 120 apt-get update -qq && extract; }; }; then
    echo "skipped: the comparison with GNU parallel, because apt-get cannot download it"
    exit 77
fi
export PERL5LIB=$dir/gnu/usr/share/perl5
if ! "$dir/gnu/usr/bin/parallel" --version | sed -n 1p; then
    echo "skipped: the comparison with GNU parallel, because it does not start; it needs the package perl"
    exit 77
fi
unset "${!FLOCKWORK_@}" "${!XDG_@}"
start_cluster --slots 8
FLOCKWORK_ADDR=$(grep -o '"http_addr":"[^"]*' "$dir/cluster.json" | cut -d'"' -f4 | paste -sd,) \
    python3 "$here/compare.py" "$flockwork" "$dir/gnu/usr/bin/parallel" "${2:-}"

//! Recognizes the tasks of `flockwork parallel`, whose notes name other options than those of a submit.

use flockwork_model::array::shell_line::PARALLEL_NUMBER_VARIABLE;
use flockwork_model::notes::OptionNames;
use flockwork_model::spec::Spec;

/// Creates and enters the directory `$1` unless the node has started the task there, and runs the other arguments.
///
/// A node also avoids a path that another user has prepared in a directory like `/tmp`. The script must not enter it either.
pub const ENTER_DIR: &str = r#"[ . -ef "$1" ] || (
    mkdir -p "$1" || exit
    while [ "$1" != "$(dirname "$1")" ]; do
        if [ -n "$(find -H "$(dirname "$1")" -prune -perm -0002)" ]; then
            find "$1" -prune ! -user 0 ! -user "$(id -u)" | sed 's/$/ belongs to another user/' | grep . >&2 && exit 1
        fi
        set -- "$(dirname "$1")"
    done
) && cd "$1" || exit 255; shift; exec "$@""#;

/// The options with which notes about the tasks are worded.
pub(crate) const OPTION_NAMES: OptionNames =
    OptionNames { files_out: "--return", how_to_keep: "`--return FILE` keeps a file", memory: Some("--mem") };

/// Whether `parallel` has submitted this job.
pub(crate) fn is_of_parallel(spec: &Spec) -> bool {
    spec.env.contains_key(PARALLEL_NUMBER_VARIABLE)
}

/// Whether the task creates and enters the directory of `--wd` itself.
pub(crate) fn enters_other_directory(spec: &Spec) -> bool {
    is_of_parallel(spec) && spec.command.iter().any(|word| word == ENTER_DIR)
}

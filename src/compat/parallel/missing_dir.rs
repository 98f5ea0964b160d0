//! Submits the tasks of `parallel` by the [rule for the current directory](flockwork_run::submit::current_dir).
//!
//! A task with a stored block of `--pipe` has no `cwd`, because it starts beside that block. A script enters the directory.

use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};

use flockwork_client::http::Client;
use flockwork_client::output::error::Failure;
use flockwork_client::session::Session;
use flockwork_model::array::fill_text;
use flockwork_model::id::ObjectId;
use flockwork_model::spec::Spec;
use flockwork_run::submit::current_dir::{is_on_no_node, path_in_scripts};
use flockwork_run::submit::send::submit_one;

use super::task::Task;

/// Runs the arguments after the directory `$1`. Elsewhere than in that directory, it fails if they leave files.
const REFUSE_LEFT_FILES: &str = r#"if [ . -ef "$1" ]; then shift; exec "$@"; fi
trap : TERM; (shift; exec "$@"); code=$?
left=$(find . ! -type d ! -name .flockwork-block | sed -n '1,5s/^../ /p; 6s/.*/ .../p' | tr -d '\n')
say="flockwork: task $PARALLEL_SEQ ran in an empty directory, because $FLOCKWORK_NODE lacks $1"
if [ -n "$left" ]; then
    printf '%s\n' "$say. These files did not return:$left; --sync brings them back, and so does --trc FILE" >&2
    [ "$code" != 0 ] || code=125
elif [ "$code" != 0 ]; then printf '%s\n' "$say" >&2; fi
exit "$code""#;

/// The position of the directory in the command of a task with a stored block: `SHELL -c SCRIPT SHELL DIR`.
const DIR_ARGUMENT: usize = 4;

/// Saves each further block the round trip for the same refusal.
static IS_ON_NO_NODE: AtomicBool = AtomicBool::new(false);

/// Submits the array of these tasks, and returns its id.
pub(super) async fn submit(
    session: &Session,
    client: &Client,
    mut spec: Spec,
    tasks: &[Rc<Task>],
) -> Result<ObjectId, Failure> {
    let send = async |spec: &mut Spec| submit_one(session, client, spec).await.map(|job| job.view.id);
    let Some(origin) = &mut spec.cwd_origin else { return send(&mut spec).await };
    let named = path_in_scripts(tasks.iter().map(|task| task.command.as_str()));
    // The script would enter any directory with that path, so only the nodes that have the right one may get the task.
    origin.needed_for = named.clone().or_else(|| origin.path.as_ref().map(|_| ".".to_owned()));
    let can_run_without = named.is_none() && origin.path.is_some();
    if !(can_run_without && IS_ON_NO_NODE.load(Ordering::Relaxed)) {
        match send(&mut spec).await {
            Err(refusal) if is_on_no_node(&refusal) && can_run_without => IS_ON_NO_NODE.store(true, Ordering::Relaxed),
            Err(refusal) if is_on_no_node(&refusal) => return Err(refusal.with_hint(
                "add --sync to send it and get the results back, or `--wd ...` to start in an empty one; `--wd .` uses a \
                 node's own copy at this path",
            )),
            submitted => return submitted,
        }
    }
    spec.cwd_origin = None;
    ".".clone_into(&mut spec.command[DIR_ARGUMENT]);
    send(&mut spec).await
}

/// Prepares a task that enters the current directory itself. `dir` is its path as a text of an array, with escaped braces.
pub(super) fn enter_without_cwd(spec: &mut Spec, shell: &str, dir: &str) {
    if let Some(origin) = &mut spec.cwd_origin {
        origin.path = Some(fill_text(dir, "", ""));
    }
    spec.command.splice(..0, [shell, "-c", REFUSE_LEFT_FILES, shell, dir].map(str::to_owned));
}

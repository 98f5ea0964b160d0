//! `DirCheck` lets tasks run in empty directories if no node has the current one, as over ssh.
//!
//! - If any node may have the directory, the tasks need it. They then move on from a node that lacks it.
//! - A task that leaves files in its empty directory fails, because the node deletes them.

use std::cell::Cell;

use flockwork_model::array::{fill_text, with_literal_braces};
use flockwork_model::spec::Spec;
use flockwork_views::CHECK_CWD_HEADER;

use crate::client::Client;
use crate::output::error::Failure;
use crate::session::Session;
use crate::submit::send::{SubmittedJob, submit_all, submit_with_check};

/// Runs the arguments after the directory `$1`. Elsewhere than in that directory, it fails if they leave files.
///
/// A task with a stored block has no `cwd`, so its node cannot say that the directory was missing.
const REFUSE_LEFT_FILES: &str = r#"if [ . -ef "$1" ]; then shift; exec "$@"; fi
trap : TERM; (shift; exec "$@"); code=$?
left=$(find . ! -type d ! -name .flockwork-block | sed -n '1,5s/^../ /p; 6s/.*/ .../p' | tr -d '\n')
say="flockwork: task $PARALLEL_SEQ ran in an empty directory, because $FLOCKWORK_NODE lacks $1"
if [ -n "$left" ]; then
    printf '%s\n' "$say. These files are lost:$left; --sync brings them back, and so does --trc FILE" >&2
    [ "$code" != 0 ] || code=126
elif [ "$code" != 0 ] && [ -e .flockwork-block ]; then printf '%s\n' "$say" >&2; fi
exit "$code""#;

#[derive(Debug, Default)]
pub(super) struct DirCheck {
    /// Whether all nodes lack the directory. The first submit finds that out.
    is_missing: Cell<Option<bool>>,
}

impl DirCheck {
    /// Submits an array. `shell` reads the syntax of `sh`.
    pub(super) async fn submit(
        &self,
        session: &Session,
        client: &Client,
        mut spec: Spec,
        shell: &str,
    ) -> Result<Vec<SubmittedJob>, Failure> {
        let needed = if spec.cwd_optional { None } else { spec.cwd.as_deref().map(|dir| fill_text(dir, "", "")) };
        if needed.is_some() && self.is_missing.get().is_none() {
            match submit_with_check(session, client, vec![serde_json::to_value(&spec)?], &|_| Ok(()), true).await {
                Err(refusal) if refusal.field.as_deref() == Some(CHECK_CWD_HEADER) => self.is_missing.set(Some(true)),
                submitted => return submitted.inspect(|_| self.is_missing.set(Some(false))),
            }
        }
        if let (Some(dir), Some(true)) = (needed, self.is_missing.get()) {
            refuse_left_files(&mut spec, shell, &with_literal_braces(&dir));
            spec.cwd = Some(dir);
            spec.cwd_optional = true;
        }
        submit_all(session, client, vec![serde_json::to_value(spec)?], &|_| Ok(())).await
    }
}

/// `dir` is a text of an array, in which the nodes replace placeholders.
pub(super) fn refuse_left_files(spec: &mut Spec, shell: &str, dir: &str) {
    spec.command.splice(..0, [shell, "-c", REFUSE_LEFT_FILES, shell, dir].map(str::to_owned));
}

//! `flockwork submit` sends jobs to the cluster, one or many at a time. `run` and the commands of `compat` share its parts.

pub mod args;
mod awaited_files;
mod calling_shell;
pub mod context;
pub mod current_dir;
pub mod doubts;
mod file_defaults;
mod flow_file;
mod flows;
pub mod idle_slots;
pub mod job_options;
mod line_jobs;
mod lines;
pub mod long_lists;
pub mod piped_input;
pub mod replace;
pub mod run;
pub mod send;
mod spec_file;
mod spec_sources;
mod submission;
pub mod submitted_from;
mod task_dirs;
mod terminal_job;
pub(crate) mod warnings;

use flockwork_client::jobs::watcher::Watcher;
use flockwork_client::output::error::{Outcome, exit};
use flockwork_client::output::render::note;
use flockwork_client::session::Session;

use self::args::SubmitArgs;
pub use self::lines::ListOrigin;
use self::submission::Submission;

pub async fn submit(session: &Session, args: &SubmitArgs) -> Outcome {
    let mut submission = Box::pin(Submission::prepare(session, args.clone())).await?;
    if submission.specs.is_empty() {
        note("nothing to submit: the input is empty");
        return Ok(exit::SUCCESS);
    }
    if args.dry_run {
        return submission.print();
    }
    let client = submission.client()?;
    let mut watcher = Watcher::for_jobs(&client, submission.watched_jobs()).await;
    let accepted = watcher.during(Box::pin(submission.send(&client))).await?;
    Box::pin(submission.finish(watcher, accepted)).await
}

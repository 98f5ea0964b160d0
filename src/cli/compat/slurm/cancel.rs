//! `scancel` cancels jobs, or single tasks of arrays.

use std::collections::BTreeSet;

use clap::{CommandFactory, Parser};

use super::job_rows::{Selection, SlurmState, read};
use super::listing::user;
use super::numbers::{JobName, with_numbers};
use super::options::{ParseError, parse};
use super::values::signal;
use crate::cli::jobs::cancel_and_retry::cancel_all;
use crate::cli::output::error::{Failure, exit};
use crate::cli::session::Session;

/// The signals that end a job. SIGKILL follows in any case if the job does not end.
const ENDING_SIGNALS: [i32; 3] = [2, 9, 15];

/// The options of `scancel`.
#[derive(Debug, Clone, Parser)]
#[command(name = "scancel", version, about = "Cancel jobs", no_binary_name = true, infer_long_args = true)]
struct ScancelArgs {
    /// Numbers of jobs (N), or of tasks (N_3 or N_[1-5])
    jobs: Vec<JobName>,
    #[arg(short, long, alias = "jobname")]
    name: Option<String>,
    #[arg(short = 't', long)]
    state: Option<String>,
    #[arg(short, long)]
    user: Option<String>,
    /// Cancel the jobs of this user
    #[arg(long)]
    me: bool,
    #[arg(short, long, value_parser = signal)]
    signal: Option<i32>,
    #[arg(short, long, hide = true)]
    batch: bool,
    #[arg(short, long, hide = true)]
    full: bool,
    #[arg(short = 'Q', long, hide = true)]
    quiet: bool,
    #[arg(short, long, hide = true)]
    verbose: bool,
    #[arg(short = 'M', long, hide = true)]
    clusters: Option<String>,
}

pub(super) async fn scancel(session: &Session, arguments: Vec<String>) -> Result<u8, ParseError> {
    let args: ScancelArgs = parse(ScancelArgs::command(), arguments)?;
    if args.signal.is_some_and(|signal| !ENDING_SIGNALS.contains(&signal)) {
        return Err(Failure::usage("--signal must be TERM, INT or KILL: other signals cannot be sent to a job").into());
    }
    let client = session.client()?;
    let users = args.user.clone().or_else(|| args.me.then(user));
    let is_selection = args.name.is_some() || args.state.is_some() || users.is_some();
    let names: Vec<String> = if is_selection {
        let by_user = users.is_some();
        let selection = Selection { jobs: args.jobs.clone(), names: args.name, users, only_open: true };
        let states = args.state.as_deref().map(SlurmState::read_list);
        let rows = read(&client, &selection).await?;
        let rows = rows.into_iter().filter(|row| states.as_ref().is_none_or(|states| states.contains(&row.state)));
        // Jobs of other commands of flockwork have no user of Slurm.
        let rows = rows.filter(|row| !by_user || !row.user.is_empty());
        // Most tasks of a waiting array do not exist yet, so the array itself is cancelled.
        let are_whole = args.state.is_none() && args.jobs.is_empty();
        let names = rows.map(|row| if are_whole { row.number.to_string() } else { row.id() });
        let names: BTreeSet<String> = names.collect();
        let names = names.iter().map(|name| name.parse::<JobName>()).collect::<Result<Vec<_>, _>>();
        names.map_err(Failure::internal)?.iter().flat_map(JobName::path_names).collect()
    } else {
        args.jobs.iter().flat_map(JobName::path_names).collect()
    };
    if names.is_empty() && !is_selection {
        return Err(
            Failure::usage("name the jobs by their numbers, or select them with --name, --state or --me").into()
        );
    }
    let refused = cancel_all(&client, &names, "scancel").await?;
    match refused.into_iter().next() {
        Some(failure) => Err(with_numbers(failure, &args.jobs).into()),
        None => Ok(exit::SUCCESS),
    }
}

//! `scancel` cancels jobs or single tasks of arrays, or sends a signal to them.

use std::collections::BTreeSet;
use std::path::Path;

use clap::{CommandFactory, Parser};
use flockwork_client::http::Client;
use flockwork_client::jobs::cancelling::cancel_all;
use flockwork_client::output::error::{Failure, Kind, exit};
use flockwork_client::output::render::{printable, write_stderr};
use flockwork_client::session::Session;
use flockwork_client::settings::os_user::user;
use flockwork_model::job::JobState;
use futures_util::{StreamExt, stream};

use super::numbers::{JobName, job_names, split_list, with_numbers};
use super::options::{ParseError, parse};
use super::queries::host_lists::host_names;
use super::queries::job_rows::{JobRow, Selection, find, read};
use super::queries::states::SlurmState;
use super::signals::{self, Receivers};
use super::values::signal;

/// How many jobs get a signal at the same time.
const MAX_CONCURRENT_SIGNALS: usize = 64;

/// The options of `scancel`.
#[derive(Debug, Clone, Parser)]
#[command(
    name = "scancel",
    version,
    about = "Cancel jobs, or send a signal to them",
    no_binary_name = true,
    infer_long_args = true,
    args_override_self = true
)]
struct ScancelArgs {
    /// Numbers of jobs (N), or of tasks (N_3 or N_[1-5])
    jobs: Vec<String>,
    /// Only jobs with these names
    #[arg(short, long, alias = "jobname")]
    name: Option<String>,
    /// Only jobs in this state: PENDING or RUNNING
    #[arg(short = 't', long)]
    state: Option<String>,
    /// Only the jobs of this user
    #[arg(short, long)]
    user: Option<String>,
    /// Only your jobs
    #[arg(long)]
    me: bool,
    /// Only jobs of this partition
    #[arg(short, long)]
    partition: Option<String>,
    /// Only jobs on these nodes
    #[arg(short = 'w', long)]
    nodelist: Option<String>,
    /// Send this signal to the processes that srun has started. KILL cancels the job
    #[arg(short, long, value_parser = signal)]
    signal: Option<i32>,
    /// Send the signal only to the shell of the script
    #[arg(short, long)]
    batch: bool,
    /// Send the signal to the script and all its processes
    #[arg(short, long)]
    full: bool,
    /// Accept numbers of jobs that have ended or do not exist
    #[arg(short = 'Q', long)]
    quiet: bool,
    #[arg(short, long, hide = true)]
    verbose: bool,
    #[arg(short = 'M', long, hide = true)]
    clusters: Option<String>,
}

impl ScancelArgs {
    /// Whether an option selects by a value that only jobs of `sbatch` and `srun` have.
    fn is_only_for_slurm_jobs(&self) -> bool {
        self.user.is_some() || self.me || self.partition.is_some() || self.nodelist.is_some()
    }

    fn has_filter(&self) -> bool {
        self.is_only_for_slurm_jobs() || self.name.is_some() || self.state.is_some()
    }
}

pub(super) async fn scancel(session: &Session, arguments: Vec<String>) -> Result<u8, ParseError> {
    let args: ScancelArgs = parse(ScancelArgs::command(), arguments)?;
    let jobs = job_names(&args.jobs)?;
    if jobs.is_empty() && !args.has_filter() {
        let message = "name the jobs by their numbers, or select them with --name, --state or --me";
        return Err(Failure::usage(message).into());
    }
    let mut named = args.jobs.iter().flat_map(|list| split_list(list));
    if let Some(step) = named.find(|job| job.contains('.') && !job.ends_with(".batch")) {
        return Err(Failure::usage(format!("{step} is a step, and only whole jobs can be named")).into());
    }
    let client = session.client()?;
    let mut failures = match args.signal.filter(|signal| *signal != rustix::process::Signal::KILL.as_raw()) {
        Some(signal) => send_signal(&client, &args, &jobs, signal).await?,
        None => cancel_all(&client, &names_to_cancel(&client, &args, &jobs).await?, "scancel").await?,
    };
    failures.retain(|failure| !args.quiet || failure.kind != Kind::NotFound);
    let Some(last) = failures.pop() else { return Ok(exit::SUCCESS) };
    for failure in failures {
        write_stderr(&format!("scancel: error: {}\n", printable(&with_numbers(failure, &jobs).message)));
    }
    Err(with_numbers(last, &jobs).into())
}

/// Returns the jobs and tasks that have not ended, and that the arguments select.
async fn selected(client: &Client, args: &ScancelArgs, jobs: &[JobName]) -> Result<Vec<JobRow>, Failure> {
    let states = args.state.as_deref().map(SlurmState::read_list).transpose()?;
    let selection = Selection {
        jobs: jobs.to_vec(),
        names: args.name.clone(),
        users: args.user.clone().or_else(|| args.me.then(user)),
        partitions: args.partition.clone(),
        nodes: args.nodelist.as_deref().map(host_names).transpose()?,
        only_open: true,
        ended_since: None,
        with_details: false,
    };
    let mut rows = read(client, &selection).await?;
    rows.retain(|row| {
        states.as_ref().is_none_or(|states| states.contains(&row.state))
            && !(args.is_only_for_slurm_jobs() && row.user.is_empty())
            // A schedule is in a state also between its runs.
            && !(row.is_schedule && args.state.is_some())
    });
    Ok(rows)
}

/// Returns the names under which nodes know the jobs to cancel.
async fn names_to_cancel(client: &Client, args: &ScancelArgs, jobs: &[JobName]) -> Result<Vec<String>, Failure> {
    if !args.has_filter() {
        return Ok(jobs.iter().flat_map(JobName::path_names).collect());
    }
    // One cancel ends an array with all its tasks.
    let are_whole = args.state.is_none() && args.nodelist.is_none() && jobs.is_empty();
    let rows = selected(client, args, jobs).await?;
    let names: BTreeSet<String> =
        rows.iter().map(|row| if are_whole { row.number.to_string() } else { row.id() }).collect();
    Ok(job_names(&Vec::from_iter(names))?.iter().flat_map(JobName::path_names).collect())
}

/// Sends a signal to the selected jobs that run. Returns why some jobs did not get it.
async fn send_signal(
    client: &Client,
    args: &ScancelArgs,
    jobs: &[JobName],
    signal: i32,
) -> Result<Vec<Failure>, Failure> {
    let receivers = match (args.full, args.batch || args.jobs.iter().any(|job| job.ends_with(".batch"))) {
        (true, _) => Receivers::All,
        (false, true) => Receivers::Script,
        (false, false) => Receivers::Steps,
    };
    let rows = selected(client, args, jobs).await?;
    let (running, waiting): (Vec<_>, Vec<_>) = rows.iter().partition(|row| row.state != SlurmState::Pending);
    let mut failures = Vec::new();
    let named = args.jobs.iter().flat_map(|list| split_list(list)).zip(jobs).filter(|_| !args.has_filter());
    for (text, job) in named {
        let is_among = |rows: &[&JobRow]| {
            rows.iter().flat_map(|row| (*row).clone().split()).any(|row| job.includes(row.number, row.task()))
        };
        if !is_among(&running) {
            failures.push(if is_among(&waiting) {
                Failure::new(Kind::Refused, format!("job {text} got no signal: it has not started"))
            } else {
                Failure::new(Kind::NotFound, format!("Kill job error on job id {text}: Invalid job id specified"))
            });
        }
    }
    let send = async |row: &JobRow| {
        // A node that does not answer says nothing about the job.
        let is_running = async || {
            let job = find(client, &row.job_id).await;
            job.map_or(true, |job| job.is_some_and(|job| job.state == JobState::Running))
        };
        let sent = if row.user.is_empty() {
            Err(Failure::new(Kind::Refused, "only jobs of sbatch and srun can get one"))
        } else {
            signals::send(Path::new(&row.dir), &row.job_id, (signal, receivers), is_running).await
        };
        sent.err().map(|why| Failure { message: format!("job {} got no signal: {}", row.id(), why.message), ..why })
    };
    let refused: Vec<_> = stream::iter(running).map(send).buffered(MAX_CONCURRENT_SIGNALS).collect().await;
    Ok(failures.into_iter().chain(refused.into_iter().flatten()).collect())
}

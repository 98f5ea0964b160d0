//! `scontrol` describes jobs, nodes and partitions, changes and holds jobs, and lets a job begin again.

use clap::{CommandFactory, Parser};
use flockwork_client::output::error::{Failure, Outcome};
use flockwork_client::output::render::printable;
use flockwork_client::session::Session;
use flockwork_client::signals::caught::CaughtSignals;
use flockwork_model::array::MAX_TASKS;
use flockwork_run::pod;

use super::host_lists::{host_list, host_names};
use super::job_details::{stderr_path, stdout_path};
use super::job_rows::{JobRow, Selection, read, time_text};
use super::listing::{MIN_JOB_AGE, unknown_job, with_load_errors, with_user_id};
use super::partitions::{node_lines, partition_lines, partitions, present_nodes};
use super::table::{or_null, print};
use crate::slurm::batch::JobIdentity;
use crate::slurm::batch_job::NO_REQUEUE_VARIABLE;
use crate::slurm::names::CLUSTER_NAME;
use crate::slurm::numbers::job_names;
use crate::slurm::options::{ParseError, parse};
use crate::slurm::values::clock_text;

/// The arguments of `scontrol`.
#[derive(Debug, Clone, Parser)]
#[command(
    name = "scontrol",
    version,
    about = "Show jobs, nodes, partitions or settings, or change jobs",
    no_binary_name = true,
    infer_long_args = true,
    args_override_self = true
)]
struct ScontrolArgs {
    /// Print one line for each job, node or partition
    #[arg(short, long)]
    oneliner: bool,
    #[arg(short = 'M', long, hide = true)]
    clusters: Option<String>,
    #[arg(short, long, aliases = ["hide", "local"], hide = true)]
    all: bool,
    #[arg(short, long, hide = true)]
    details: bool,
    #[arg(short = 'Q', long, hide = true)]
    quiet: bool,
    /// show config, show job [N], show node [NAME], show partition [NAME], show hostnames [LIST], show hostlist NAMES,
    /// ping, requeue N, hold N, release N, or update JobId=N NAME=VALUE...
    #[arg(required = true)]
    words: Vec<String>,
}

pub(crate) async fn scontrol(session: &Session, arguments: Vec<String>) -> Result<u8, ParseError> {
    let args: ScontrolArgs = parse(ScontrolArgs::command(), arguments)?;
    // `show job=17` is `show job 17`. The two first words may have capitals.
    let mut words: Vec<String> = args.words.iter().flat_map(|word| word.splitn(2, '=')).map(str::to_owned).collect();
    words.iter_mut().take(2).for_each(|word| word.make_ascii_lowercase());
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let show = |entries: Vec<Vec<String>>| {
        let (between, end) = if args.oneliner { (" ", "") } else { ("\n   ", "\n") };
        let text =
            |lines: &Vec<String>| lines.iter().map(|line| printable(line)).collect::<Vec<_>>().join(between) + end;
        print(session, &entries.iter().map(text).collect::<Vec<_>>())
    };
    let outcome = match words.as_slice() {
        ["show", "config"] => print(session, &config()),
        ["show", "hostnames" | "hostname"] => {
            let missing = |_| Failure::usage("name a list of nodes: SLURM_JOB_NODELIST is not set");
            print(session, &host_names(&std::env::var("SLURM_JOB_NODELIST").map_err(missing)?)?)
        }
        ["show", "hostnames" | "hostname", list] => print(session, &host_names(list)?),
        ["show", "hostlist", list] => print(session, &[host_list(&host_names(list)?)]),
        ["show", "job" | "jobs" | "jobid", jobs @ ..] => {
            with_load_errors(job_entries(session, jobs).await.and_then(show))
        }
        ["show", "node" | "nodes" | "nodename", lists @ ..] => {
            let (names, mut nodes) = (host_names(&lists.join(","))?, present_nodes(&session.client()?).await?);
            if let Some(unknown) = names.iter().find(|name| nodes.iter().all(|node| node.name != **name)) {
                return Err(Failure::usage(format!("Node {unknown} not found")).into());
            }
            nodes.retain(|node| names.is_empty() || names.contains(&node.name));
            show(nodes.iter().map(node_lines).collect())
        }
        ["show", "part" | "partition" | "partitions" | "partitionname", names @ ..] => {
            let wanted = Some(names.join(",")).filter(|names| !names.is_empty());
            let partitions = partitions(&present_nodes(&session.client()?).await?, wanted.as_deref());
            if let (Some(unknown), true) = (wanted, partitions.is_empty()) {
                return Err(Failure::usage(format!("Partition {unknown} not found")).into());
            }
            show(partitions.iter().map(|(name, nodes)| partition_lines(name, nodes)).collect())
        }
        ["ping"] => {
            present_nodes(&session.client()?).await?;
            print(session, &[format!("Slurmctld(primary) at {CLUSTER_NAME} is UP")])
        }
        [verb @ ("hold" | "uhold" | "release"), jobs @ ..] if !jobs.is_empty() => super::changes::hold(session, jobs, *verb != "release").await,
["update", ..] => super::changes::update(session, &args.words[1..]).await,
["requeue", jobs @ ..] if !jobs.is_empty() => requeue(jobs).await,
        _ => Err(Failure::usage(format!("`scontrol {}` is not supported", args.words.join(" ")))
            .with_hint("possible are: show config, job, node, partition, hostnames and hostlist; ping; requeue, hold, release and update")),
    };
    Ok(outcome?)
}

/// Lets the job that calls this begin again. Scripts do this when their time limit is near, after they have saved their
/// work.
async fn requeue(jobs: &[&str]) -> Outcome {
    let own = JobIdentity::of_this_job().map(|identity| job_names(&[identity.name()])).transpose()?.unwrap_or_default();
    for job in jobs {
        if !matches!((job_names(&[job])?.as_slice(), own.as_slice()), ([named], [own]) if named.is_same_as(own)) {
            return Err(Failure::usage(format!("a job can only requeue itself, and this is not job {job}"))
                .with_hint("`flockwork retry ID` runs an ended job again"));
        }
    }
    if std::env::var_os(NO_REQUEUE_VARIABLE).is_some() {
        return Err(Failure::usage("Requested operation is presently disabled: the job has --no-requeue"));
    }
    // The node's SIGTERM for the job can arrive before its answer, and callers check the exit code.
    let _caught = CaughtSignals::new()?;
    pod::requeue().await
}

/// The settings that programs ask for.
fn config() -> Vec<String> {
    let settings = [
        ("ClusterName", CLUSTER_NAME.to_owned()),
        ("MaxArraySize", (MAX_TASKS + 1).to_string()),
        ("MinJobAge", format!("{} sec", MIN_JOB_AGE.as_secs())),
        ("SLURM_VERSION", format!("flockwork {}", env!("CARGO_PKG_VERSION"))),
    ];
    settings.map(|(name, value)| format!("{name:<23} = {value}")).to_vec()
}

/// Returns the lines about each of these jobs, or else about all that have not ended.
async fn job_entries(session: &Session, jobs: &[&str]) -> Result<Vec<Vec<String>>, Failure> {
    let selection =
        Selection { jobs: job_names(jobs)?, only_open: jobs.is_empty(), with_details: true, ..Selection::default() };
    let rows = read(&session.client()?, &selection).await?;
    match (rows.is_empty(), jobs.is_empty()) {
        (true, true) => Ok(vec![vec!["No jobs in the system".to_owned()]]),
        (true, false) => Err(unknown_job()),
        (false, _) => Ok(rows.iter().map(job_lines).collect()),
    }
}

fn job_lines(row: &JobRow) -> Vec<String> {
    let array = row.tasks_text().map(|tasks| format!(" ArrayJobId={} ArrayTaskId={tasks}", row.number));
    let time = |at| time_text(at, "Unknown");
    let limit = row.time_limit.map_or_else(|| "UNLIMITED".to_owned(), clock_text);
    let (requeue, processes) = (u8::from(row.may_requeue), row.details.processes());
    let mut lines = vec![
        format!("JobId={}{} JobName={}", row.plain_id(), array.unwrap_or_default(), row.name),
        format!("UserId={}", with_user_id(&row.user)),
        format!("Priority={} Account=(null) QOS=(null)", row.priority),
        format!(
            "JobState={} Reason={} Dependency={}",
            row.state.names().0,
            row.reason,
            or_null(&row.details.dependency)
        ),
        format!("Requeue={requeue} Restarts={} ExitCode={}:{}", row.restarts, row.exit_code, row.signal),
        format!("RunTime={} TimeLimit={limit}", clock_text(row.elapsed())),
        format!("SubmitTime={}", time(row.submitted_at)),
        format!("StartTime={} EndTime={}", time(row.started_at.or(row.starts_by)), time(row.expected_end())),
        format!("Partition={}", row.partition),
        format!("NodeList={}", row.nodes),
    ];
    lines.extend((!row.nodes.is_empty()).then(|| format!("BatchHost={}", row.batch_host())));
    lines.extend([
        format!(
            "NumNodes={} NumCPUs={} NumTasks={processes} CPUs/Task={}",
            row.node_count,
            row.all_cpus(),
            (row.all_cpus() / u64::from(processes.max(1))).max(1)
        ),
        format!("TRES={}", row.resources_text()),
        format!("MinCPUsNode={} MinMemoryNode={}", row.cpus, row.memory_text()),
        format!("Command={}", or_null(&row.details.command)),
        format!("WorkDir={}", row.dir),
        // Programs split the output at spaces.
        format!("SystemComment={}", or_null(&row.explanation.replace([' ', '='], "_"))),
        format!("StdErr={}", stderr_path(row)),
        "StdIn=/dev/null".to_owned(),
        format!("StdOut={}", stdout_path(row)),
    ]);
    lines
}

//! `flockwork up --detach` starts the local cluster in the background, and `flockwork down` stops it.
//!
//! - `up --detach` starts `up --in-background` as another process, prints what that process reports, and ends.
//! - The background process has its own session, so it does not end with the terminal.
//! - Its messages go to a file in the state directory of the user, because the nodes may run for longer than the
//!   terminal.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::process::Stdio;

use clap::Args;
use flockwork_client::http::Client;
use flockwork_client::output::error::{Failure, Kind, Outcome, exit};
use flockwork_client::output::question;
use flockwork_client::output::render::{note, printable, shortened, write_stderr};
use flockwork_client::session::Session;
use flockwork_client::signals::interrupts::Interrupts;
use flockwork_io::procfs;
use flockwork_model::file::listed;
use rustix::io::Errno;
use rustix::process::{Pid, Signal};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use super::up::{ReadyCluster, UpArgs};

/// The arguments of `flockwork down`.
#[derive(Debug, Args)]
pub struct DownArgs {
    /// Do not ask before deleting results that nobody has fetched
    #[arg(short, long)]
    yes: bool,
}

/// Starts the background process, and returns when its cluster is ready.
pub(crate) async fn start(session: &Session, args: &UpArgs) -> Outcome {
    let mut interrupts = Interrupts::listen()?;
    let cannot = |error: std::io::Error| Failure::internal(format!("cannot start the background process: {error}"));
    let mut command = Command::new(std::env::current_exe().map_err(cannot)?);
    command.args(["up", "--in-background", "--config", "/dev/null", "--output", "json"]);
    command.args(["--nodes", &args.nodes.to_string()]);
    if let Some(dir) = &args.dir {
        command.arg("--dir").arg(dir);
    }
    if let Some(slots) = args.slots {
        command.args(["--slots", &slots.to_string()]);
    }
    if let Some(max) = args.max {
        command.args(["--max", &max.to_string()]);
    }
    if let Some(idle) = args.idle {
        command.arg("--idle").arg(flockwork_model::time::duration::format(idle));
    }
    if let Some(gpus) = &args.gpus {
        command.args(["--gpus", &gpus.to_string()]);
    }
    for (name, number) in &args.resources {
        command.args(["--resource", &format!("{name}={number}")]);
    }
    if args.enable_fault_injection {
        command.arg("--enable-fault-injection");
    }
    let (messages, file) = session.state.create_cluster_log().map_err(|error| {
        Failure::internal(format!("cannot create the file for messages of the background process: {error}"))
    })?;
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(file);
    let mut child = command.spawn().map_err(cannot)?;
    let Some(stdout) = child.stdout.take() else {
        return Err(Failure::internal("the output of the background process is not connected"));
    };
    let mut report = String::new();
    let mut reader = BufReader::new(stdout);
    tokio::select! {
        read = reader.read_line(&mut report) => drop(read.map_err(cannot)?),
        () = interrupts.next() => {
            if let Some(pid) = child.id().and_then(|pid| Pid::from_raw(pid.cast_signed())) {
                // The process may have ended by itself.
                let _ = rustix::process::kill_process(pid, Signal::TERM);
            }
            child.wait().await.map_err(cannot)?;
            return Ok(exit::CANCELLED);
        }
    };
    // After an error, the exit code and the report are still correct.
    write_stderr(&std::fs::read_to_string(&messages).unwrap_or_default());
    if report.is_empty() {
        let status = child.wait().await.map_err(cannot)?;
        let code = status.code().and_then(|code| u8::try_from(code).ok()).filter(|code| *code != exit::SUCCESS);
        return code.ok_or_else(|| Failure::internal(format!("the background process ended with {status}")));
    }
    let ready: ReadyCluster = serde_json::from_str(&report)?;
    ready.print(session.printer, args)?;
    Ok(exit::SUCCESS)
}

/// Moves this process into a session of its own, so that signals of the terminal do not reach it.
pub(super) fn leave_terminal() -> Result<(), Failure> {
    let left = rustix::process::setsid();
    left.map(drop).map_err(|error| Failure::internal(format!("cannot leave the terminal: {error}")))
}

/// Whether the process `pid` of this machine has `file` open. A lock alone can be held on another machine, where the id
/// means another process.
fn has_open(pid: i32, file: &File) -> bool {
    let (Ok(wanted), Some(process)) = (file.metadata(), procfs::pid(pid.cast_unsigned())) else { return false };
    let mut open = procfs::descriptors(process).filter_map(|link| link.metadata().ok());
    pid.cast_unsigned() != std::process::id()
        && open.any(|open| (open.dev(), open.ino()) == (wanted.dev(), wanted.ino()))
}

/// Names the jobs whose outputs nobody has collected.
pub(super) async fn uncollected_jobs(addresses: &[String]) -> Result<Option<String>, Failure> {
    let mut names = Vec::new();
    let client = Client::new(addresses, None)?;
    let listing = client.jobs().for_each(|job| {
        if job.uncollected {
            names.push(format!("{} ({})", job.short_id(), printable(&shortened(&job.spec.title(), 30))));
        }
    });
    listing.await?;
    Ok(listed(names.iter().cloned(), names.len()))
}

/// Fails if the end of a temporary cluster would delete results, unless the user agrees.
async fn confirm_deletion(addresses: &[String]) -> Result<(), Failure> {
    let loss = match uncollected_jobs(addresses).await {
        Ok(None) => return Ok(()),
        Ok(Some(jobs)) => format!("nobody has fetched the results of {jobs}, and `down` deletes them"),
        Err(failure) => format!("`down` deletes all jobs, and cannot check for files to fetch: {}", failure.message),
    };
    if !question::can_ask() {
        return Err(Failure::usage(loss)
            .with_hint("`flockwork fetch ID` copies files, and `job ID` shows a result; to delete them, add --yes"));
    }
    note(&loss);
    if question::confirm("Stop the cluster, and delete them?")? {
        Ok(())
    } else {
        Err(Failure::new(Kind::Failed, "the local cluster still runs")
            .with_hint("`flockwork fetch ID` copies the files"))
    }
}

/// Stops the local cluster, and returns when its last process has ended.
pub async fn down(session: &Session, args: &DownArgs) -> Outcome {
    let Some((cluster, file)) = session.state.open_local_cluster() else {
        return Err(Failure::new(Kind::Failed, "you have no local cluster that runs")
            .with_hint("`flockwork up -d` starts one; a node that was started otherwise stops with SIGTERM"));
    };
    let pid = Pid::from_raw(cluster.pid).ok_or_else(|| Failure::internal("the local cluster has no process id"))?;
    let signalled = if has_open(cluster.pid, &file) {
        if cluster.is_temporary && !args.yes {
            confirm_deletion(&cluster.addresses).await?;
        }
        // The process may have ended while the question was open, and another one may have its id.
        if has_open(cluster.pid, &file) { rustix::process::kill_process(pid, Signal::TERM) } else { Ok(()) }
    } else if file.try_lock_shared().is_ok() {
        Ok(())
    } else {
        return Err(Failure::new(Kind::Failed, "your local cluster runs on another machine, or in another container")
            .with_hint(format!("run `flockwork down` there, or send SIGTERM to its process {}", cluster.pid)));
    };
    match signalled {
        // The cluster may have stopped in the meantime.
        Ok(()) | Err(Errno::SRCH) => {}
        Err(error) => return Err(Failure::internal(format!("cannot stop process {pid:?}: {error}"))),
    }
    // `up` holds the lock until the last node has ended.
    let ended = tokio::task::spawn_blocking(move || file.lock_shared()).await;
    let ended = ended.map_err(std::io::Error::other).and_then(|locked| locked);
    ended.map_err(|error| Failure::internal(format!("cannot wait for the end of the local cluster: {error}")))?;
    if cluster.dir.exists() {
        note(&format!("the local cluster has stopped; its data stays in {}", cluster.dir.display()));
    } else {
        note("the local cluster has stopped");
    }
    Ok(exit::SUCCESS)
}

//! This program runs jobs on a cluster of real nodes, injects random faults, and checks flockwork's promises.
//!
//! ```text
//! cargo build && cargo run --features tools --example chaos -- --seconds 120
//! ```
//!
//! 1. It starts several `flockwork node` processes, each on its own loopback address, and submits jobs all the time.
//!    It also sends files with the real command, and compares the fetched bytes.
//! 2. Meanwhile it injects faults: it kills, freezes, drains and stops nodes, partitions the network, fills disks,
//!    makes disk syncs fail, and sets clocks wrong.
//! 3. It ends all faults and waits until all jobs have ended and all nodes agree.
//! 4. It checks the promises that `verdict` lists, for example that no acknowledged job is lost, and that all replicas
//!    are equal. If a promise was broken, the exit code is 1.
//! 5. It breaks a minority of the nodes for good, and checks that the others finish new jobs.
//!
//! The jobs write a ledger, outside of flockwork, of what ran where and when. The checks compare it with the job
//! records.
//!
//! Kills, freezes and restarts are real. Network partitions, full disks, failing syncs and wrong clocks are simulated
//! by the nodes, which run with `--enable-fault-injection` (see `flockwork_io::faults`). Runs with equal `--seed`
//! inject the same faults, but the results also depend on the timing of the machine.
//!
//! The next command is a long test. While faults are injected, five nodes that share two processors run about 40 jobs a
//! second. The other submitted jobs wait, and run after the last fault:
//!
//! ```text
//! cargo build --release && cargo run --release --features tools --example chaos -- \
//!     --seconds 1200 --jobs 100000 --kills 200 --jobs-per-second 85 --calm-within 1800
//! ```

#![allow(clippy::disallowed_methods, reason = "examples may read the clock and use random numbers")]
#![allow(unreachable_pub, reason = "one program in several files")]

mod cluster;
mod faults;
mod lasting;
mod ledger;
mod transfers;
mod verdict;
mod work;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::Parser;
use tokio_util::sync::CancellationToken;

use cluster::Cluster;
use faults::FaultInjector;
use transfers::Transfers;
use work::Workload;

/// If `--jobs` or `--kills` is not reached after `--seconds`, faults continue for at most this many times `--seconds`.
const MAX_DURATION_FACTOR: u32 = 3;
/// Time between two progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Inject random faults into a cluster, and check that it keeps its promises
#[derive(Debug, Clone, Parser)]
pub struct Options {
    /// Inject faults for this many seconds; up to three times as long if --jobs or --kills is not reached earlier
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Continue until this many jobs are acknowledged
    #[arg(long, default_value_t = 0)]
    jobs: usize,
    /// Continue until this many processes were killed
    #[arg(long, default_value_t = 0)]
    kills: usize,
    /// Number of nodes
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..=32))]
    nodes: u8,
    /// Number of nodes that store each job
    #[arg(long, default_value_t = 3)]
    replicas: u32,
    /// Random seed; it determines the faults and the jobs
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of jobs to submit each second
    #[arg(long, default_value_t = 20.0)]
    jobs_per_second: f64,
    /// Mean time between two faults, in seconds
    #[arg(long, default_value_t = 2.0)]
    fault_every: f64,
    /// Longest time, in seconds, until all jobs have ended and all nodes agree after the last fault
    #[arg(long, default_value_t = 180)]
    calm_within: u64,
    /// The flockwork program to test [default: `flockwork` in the folder above this example's]
    #[arg(long)]
    program: Option<PathBuf>,
    /// Folder for all files [default: a temporary folder, which is kept only if a promise was broken]
    #[arg(long)]
    dir: Option<PathBuf>,
}

fn main() -> ExitCode {
    let options = Options::parse();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let outcome = runtime.context("cannot start the runtime").and_then(|runtime| runtime.block_on(run(&options)));
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::from(125)
        }
    }
}

/// Returns true if all promises were kept.
async fn run(options: &Options) -> anyhow::Result<bool> {
    let program = match &options.program {
        Some(program) => program.clone(),
        None => {
            let here = std::env::current_exe().context("cannot find the path of this program")?;
            here.ancestors()
                .nth(2)
                .context("this program is not in a folder of a cargo build: use --program")?
                .join("flockwork")
        }
    };
    anyhow::ensure!(program.is_file(), "{} does not exist: run `cargo build`, or use --program", program.display());
    let temporary = match options.dir {
        Some(_) => None,
        None => Some(tempfile::Builder::new().prefix("flockwork-chaos-").tempdir()?),
    };
    let dir = match (&options.dir, &temporary) {
        (Some(dir), _) => dir.clone(),
        (None, Some(temporary)) => temporary.path().to_owned(),
        (None, None) => unreachable!("without --dir there is a temporary folder"),
    };
    let begun = Instant::now();
    println!(
        "chaos: {} nodes, {} replicas, random seed {}, faults for {} s; files in {}",
        options.nodes,
        options.replicas,
        options.seed,
        options.seconds,
        dir.display()
    );
    let cluster = Arc::new(Cluster::start(&program, &dir, options).await?);
    let stop = CancellationToken::new();
    let workload = Arc::new(Workload::new(&cluster, options)?);
    let submitting = tokio::spawn(Arc::clone(&workload).submit_jobs(stop.clone()));
    let transferring = tokio::spawn(Transfers::new(&program, &dir, &cluster, options)?.run(stop.clone()));
    let syncing_plans = tokio::spawn(Arc::clone(&cluster).sync_fault_plans());
    let injector = Arc::new(FaultInjector::new(Arc::clone(&cluster), options));
    let mut injecting = tokio::spawn(Arc::clone(&injector).make(stop.clone()));

    let meant = Duration::from_secs(options.seconds);
    let has_run_enough = |after: Duration| {
        let goals_reached = workload.acknowledged().len() >= options.jobs && injector.kills() >= options.kills;
        after >= if goals_reached { meant } else { meant * MAX_DURATION_FACTOR }
    };
    while !has_run_enough(begun.elapsed()) {
        let left = meant.saturating_sub(begun.elapsed());
        tokio::select! {
            () = tokio::time::sleep(if left.is_zero() { PROGRESS_INTERVAL } else { left.min(PROGRESS_INTERVAL) }) => {}
            ended = &mut injecting => {
                ended.context("the fault injector panicked")??;
                anyhow::bail!("the fault injector stopped too early");
            }
        }
        println!(
            "{} {}; {}; repeated: {}",
            cluster::elapsed(),
            workload.progress(),
            injector.progress(),
            workload.reasons()
        );
    }
    stop.cancel();
    injecting.await.context("the fault injector panicked")??;
    println!("{} all faults have ended; waiting until the last submits are acknowledged", cluster::elapsed());
    let mut submitting = submitting;
    let time_limit = tokio::time::sleep(Duration::from_secs(options.calm_within));
    tokio::pin!(time_limit);
    loop {
        tokio::select! {
            () = &mut time_limit => {
                // The checks below report the jobs that were never acknowledged.
                submitting.abort();
                break;
            }
            submitted = &mut submitting => break submitted.context("the task that submits jobs panicked")?,
            () = tokio::time::sleep(PROGRESS_INTERVAL) => println!("{} {}; repeated: {}", cluster::elapsed(), workload.progress(), workload.reasons()),
        }
    }
    println!("{} waiting for the last transfers", cluster::elapsed());
    let transfers = transferring.await.context("the task that starts transfers panicked")??;
    let verdict = verdict::check_promises(&cluster, &workload, &transfers, &injector, options).await;
    let progress = lasting::check_progress(&cluster, options).await;
    syncing_plans.abort();
    cluster.stop().await;
    let kept = match verdict {
        Ok(verdict) => {
            println!("\n{verdict}");
            verdict.is_good()
        }
        Err(error) => {
            println!("\nthe promises could not be checked: {error:#}");
            false
        }
    };
    if let Err(error) = &progress {
        println!("the majority does not work while faults last: {error:#}");
    }
    let kept = kept && progress.is_ok();
    if let Some(temporary) = temporary.filter(|_| !kept) {
        println!("the nodes' logs and data are in {}", temporary.keep().display());
    }
    Ok(kept)
}

//! Kills nodes at random moments under jobs with `--checkpoint`. Each must leave what a local restart could have left.
//!
//! `power_cuts.py` is the program of the jobs, and checks their directories. A seed fixes the program's changes and the
//! choice of faults, but not their exact moments.

use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;

use crate::cluster::{Cluster, last_attempt};
use crate::files::Desk;
use crate::program::CommandResult;

/// The commands go to this node, which runs no job and is never killed.
const GATEWAY: usize = 0;

struct Job {
    seed: u64,
    id: String,
    /// The attempts that are known to have saved. Each of them must be a part of the result.
    savers: BTreeSet<u64>,
}

async fn shell(cluster: &Cluster, dir: &Path, script: &str) -> CommandResult {
    Desk::at(cluster).shell(&format!("cd {}; export XDG_STATE_HOME=$PWD/home; {script}", dir.display())).await
}

async fn submit(cluster: &Cluster, top: &Path, seed: u64) -> Job {
    let checkpoint = if seed % 4 == 3 { "db" } else { "state" };
    let script = format!(
        "top=$PWD; cp -r sent {seed}; cd {seed}
        flockwork submit --sync --checkpoint {checkpoint} --require works=true --lost-limit 100 --backoff 0s -e PATH \
            -- python3 $top/power_cuts.py run {seed} $top/stop"
    );
    Job { seed, id: shell(cluster, top, &script).await.success().trim().to_owned(), savers: BTreeSet::new() }
}

async fn wait_for_save(cluster: &Cluster, job: &mut Job) {
    let has_saved = |record: &Value| {
        let attempt = last_attempt(record);
        attempt["phase"] == "running" && record["checkpoint"]["attempt"] == attempt["number"]
    };
    let record =
        cluster.job_where(GATEWAY, &job.id, |record| has_saved(record) || record["ended_at"].is_string()).await;
    assert!(
        has_saved(&record),
        "seed {} has ended: {:?}",
        job.seed,
        cluster.flockwork(&[GATEWAY], &["logs", &job.id]).await
    );
    job.savers.insert(record["checkpoint"]["attempt"].as_u64().unwrap());
}

/// Runs one job for each seed, and kills so many nodes.
async fn check(seeds: Range<u64>, kills: usize) {
    let mut rng = StdRng::seed_from_u64(seeds.start);
    let mut cluster = Cluster::with(3, |node| format!("--slots 16 --label works={}", node != GATEWAY)).await;
    let top = tempfile::tempdir().unwrap();
    fs::write(top.path().join("power_cuts.py"), include_str!("power_cuts.py")).unwrap();
    let create = "mkdir -p sent/d; for name in a b d/a untouched; do echo $name >sent/$name; done";
    shell(&cluster, top.path(), create).await.success();
    let mut jobs = Vec::new();
    for seed in seeds {
        jobs.push(submit(&cluster, top.path(), seed).await);
    }
    for round in 0..kills {
        // Later kills may also hit an attempt that has saved nothing yet.
        if round < 2 || rng.random_bool(0.7) {
            for job in &mut jobs {
                wait_for_save(&cluster, job).await;
            }
        }
        tokio::time::sleep(Duration::from_millis(rng.random_range(0..2_000))).await;
        let node = cluster.runs_on(GATEWAY, &jobs[round % jobs.len()].id).await;
        cluster.kill(node).await;
        if rng.random_bool(0.5) {
            cluster.sees(GATEWAY, node, "down").await;
        }
        cluster.restart(&[node]).await;
        cluster.agree().await;
    }
    fs::write(top.path().join("stop"), "").unwrap();
    let mut restarts = 0;
    for Job { seed, id, savers } in jobs {
        let ended = cluster.ended(GATEWAY, &id).await;
        assert_eq!(ended["state"], "succeeded", "seed {seed}: {ended}");
        let script = format!("cd {seed}; flockwork fetch {id} >&2; python3 ../power_cuts.py check {seed}");
        let checked = shell(&cluster, top.path(), &script).await;
        assert_eq!(checked.code, Some(0), "seed {seed}: {}", checked.err);
        let starts: usize = checked.out.trim().parse().unwrap();
        assert!(starts >= savers.len(), "seed {seed}: {starts} starts, although the attempts {savers:?} have saved");
        restarts += starts - 1;
    }
    println!("{restarts} restarts after {kills} kills");
    assert!(restarts >= 2, "too few jobs have continued from a checkpoint: {restarts}");
}

#[tokio::test]
#[ignore = ".ci/run faults"]
async fn killed_jobs_leave_what_a_local_restart_would() {
    check(1..5, 2).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn jobs_of_each_kind_outlast_two_kills() {
    // The cluster separates jobs that were lost together twice, so after more kills most of them would wait.
    for first in [12, 16, 20] {
        check(first..first + 4, 2).await;
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn single_job_outlasts_many_kills() {
    for seed in [24, 27] {
        check(seed..seed + 1, 6).await;
    }
}

//! Tests that a job with `--checkpoint` keeps its work when nodes change between the previous release and this one.

use std::ffi::OsStr;
use std::fs;

use tempfile::TempDir;

use super::upgrades::{PREVIOUS, failing_binary, installed_copy, program_of, versions};
use crate::cluster::{Cluster, JOB_TIMEOUT};
use crate::eventually;
use crate::files::Desk;
use crate::program::{CommandResult, Running};

/// The other node takes the commands, and stores the checkpoints.
const WORKER: usize = 1;

const ALL_EPOCHS: &str = "1 2 3 4 5 6 7 8 9\n";

/// A job that runs `train.sh`.
struct Training {
    dir: TempDir,
    id: String,
}

impl Training {
    async fn submit(cluster: &Cluster, program: &OsStr) -> Self {
        let mut training = Self { dir: TempDir::new().unwrap(), id: String::new() };
        fs::write(training.dir.path().join("train.sh"), include_str!("train.sh")).unwrap();
        let submit = format!(
            "top=$PWD; echo 0 >limit; mkdir work; cd work
            {} submit --sync --checkpoint state --require node=node-{WORKER} -- sh $top/train.sh $top/limit",
            program.display()
        );
        training.id = training.shell(cluster, &submit).await.success().trim().to_owned();
        training
    }

    async fn shell(&self, cluster: &Cluster, script: &str) -> CommandResult {
        let desk = Desk::at(cluster);
        let mut command = desk.command("sh");
        command.current_dir(self.dir.path()).env("HOME", self.dir.path());
        Running::start(command, ["-ec", script]).finish().await
    }

    /// Lets the job work up to this epoch, and waits until the cluster has it.
    async fn save(&self, cluster: &Cluster, epoch: u32) {
        self.shell(cluster, &format!("echo {epoch} >new; mv new limit")).await.success();
        let read = format!("rm -f checkpoint; flockwork fetch {} --checkpoint >&2; cat checkpoint", self.id);
        eventually("the epoch is saved", JOB_TIMEOUT, async || {
            let saved = self.shell(cluster, &read).await;
            if saved.out == format!("{epoch}\n") { Ok(()) } else { Err(format!("{saved:?}")) }
        })
        .await;
    }

    /// Lets the job end, checks its frames and its model, and returns its log.
    async fn finish(&self, cluster: &Cluster) -> String {
        let fetch = format!(
            "echo 9 >new; mv new limit; cd work; flockwork fetch --follow {0} >&2; flockwork logs {0} | tail -n 1; cat best; cat frame-* | xargs",
            self.id
        );
        assert_eq!(self.shell(cluster, &fetch).await.success(), format!("starts at 6\nmodel 6\n{ALL_EPOCHS}"));
        self.shell(cluster, "xargs <work/log").await.success()
    }
}

/// Kills the worker, and starts it with this program. `None` is the present one.
async fn restart_as(cluster: &mut Cluster, program: Option<&OsStr>) {
    cluster.kill(WORKER).await;
    cluster.use_program(WORKER, program);
    cluster.restart(&[WORKER]).await;
    cluster.agree().await;
}

#[tokio::test]
#[ignore = ".ci/long versions"]
async fn job_outlasts_a_failed_upgrade_a_good_one_and_two_crashes() {
    let dir = TempDir::new().unwrap();
    let installed = installed_copy(PREVIOUS, dir.path());
    let mut cluster = Cluster::of_program(2, &installed, "--slots 2").await;
    let training = Training::submit(&cluster, &installed).await;
    training.save(&cluster, 1).await;

    let failed = cluster.flockwork(&[0], &["upgrade", "node-1", "--binary", &failing_binary(dir.path())]).await;
    assert!(failed.code != Some(0) && failed.err.contains("runs its old binary again"), "{failed:?}");
    cluster.agree().await;
    assert_eq!(versions(&cluster).await, [PREVIOUS; 2]);
    training.save(&cluster, 2).await;

    cluster.flockwork(&[0], &["upgrade"]).await.success();
    cluster.agree().await;
    for epoch in [3, 6] {
        training.save(&cluster, epoch).await;
        restart_as(&mut cluster, None).await;
    }
    assert_eq!(training.finish(&cluster).await, ALL_EPOCHS);
}

#[tokio::test]
#[ignore = ".ci/long versions"]
async fn this_version_continues_from_a_save_of_the_previous_release() {
    let previous = program_of(PREVIOUS);
    let mut cluster = Cluster::of_program(2, &previous, "--slots 2").await;
    let training = Training::submit(&cluster, &previous).await;
    for epoch in [3, 6] {
        training.save(&cluster, epoch).await;
        restart_as(&mut cluster, None).await;
    }
    assert_eq!(training.finish(&cluster).await, ALL_EPOCHS);
}

#[tokio::test]
#[ignore = ".ci/long versions"]
async fn node_that_goes_back_continues_from_a_save_of_this_version() {
    let previous = program_of(PREVIOUS);
    let mut cluster = Cluster::of_program(2, &previous, "--slots 2").await;
    restart_as(&mut cluster, None).await;
    let training = Training::submit(&cluster, &previous).await;
    for (epoch, program) in [(3, None), (6, Some(previous.as_os_str()))] {
        training.save(&cluster, epoch).await;
        restart_as(&mut cluster, program).await;
    }
    assert_eq!(training.finish(&cluster).await, ALL_EPOCHS);
}

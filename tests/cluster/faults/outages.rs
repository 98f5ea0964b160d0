//! Tests that running work survives a loss of network, a shutdown and a restart. The jobs record when they ran.

use serde_json::Value;

use crate::machines::Machines;
use crate::skip::skip;
use crate::{eventually, seconds};

/// A job that writes its start and its end into the file `$0`. After `$1` seconds it notes that it has work at stake,
/// and it ends when the file `release` exists.
const RECORDING_JOB: &str = r#"echo "start $FLOCKWORK_NODE" | tee -a "$0"; sleep "$1"; : >"$0.worked"
until [ -e release ]; do sleep 0.2; done; echo "end $FLOCKWORK_NODE" | tee -a "$0""#;

struct RecordingJob {
    id: String,
    file: String,
}

impl Machines {
    /// Starts jobs, and waits until each has worked for `work_seconds`.
    async fn start_jobs(&self, count: usize, work_seconds: u64, options: &[&str]) -> Vec<RecordingJob> {
        let mut jobs = Vec::new();
        for file in (0..count).map(|number| format!("job-{number}")) {
            let command = ["--", "sh", "-c", RECORDING_JOB, &file, &work_seconds.to_string()];
            let id = self.flockwork(0, &[&["submit"], options, &command].concat()).await.success();
            jobs.push(RecordingJob { id: id.trim().to_owned(), file });
        }
        for job in &jobs {
            let worked = self.dir().join(format!("{}.worked", job.file));
            let has_worked = async || if worked.exists() { Ok(()) } else { Err(self.record_of(job)) };
            eventually("the job has worked", seconds(work_seconds + 60), has_worked).await;
        }
        jobs
    }

    /// Starts jobs on the first two machines, and leaves the third idle.
    async fn start_jobs_beside_idle_machine(&self, options: &[&str]) -> Vec<RecordingJob> {
        self.flockwork(2, &["drain", "m2"]).await.success();
        let jobs = self.start_jobs(4, 0, options).await;
        self.flockwork(2, &["undrain", "m2"]).await.success();
        self.agree().await;
        jobs
    }

    fn record_of(&self, job: &RecordingJob) -> String {
        std::fs::read_to_string(self.dir().join(&job.file)).unwrap_or_default()
    }

    /// Lets the jobs end, and checks that each has run once, from its start to its end.
    async fn assert_each_ran_once(&self, jobs: &[RecordingJob]) {
        self.agree().await;
        for job in jobs {
            eventually("the job is shown as running", seconds(30), async || {
                let shown = self.json(0, &["job", &job.id]).await;
                if shown["state"] == "running" { Ok(()) } else { Err(shown.to_string()) }
            })
            .await;
        }
        std::fs::write(self.dir().join("release"), "").unwrap();
        for job in jobs {
            self.flockwork(0, &["wait", &job.id]).await.success();
            let record = self.record_of(job);
            let node = record.split_whitespace().nth(1).unwrap();
            assert_eq!(record, format!("start {node}\nend {node}\n"), "{}", self.json(0, &["job", &job.id]).await);
        }
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn idle_machine_that_loses_its_network_costs_the_others_no_work() {
    let Some(machines) = Machines::start_all(3, 2).await else { return };
    let jobs = machines.start_jobs_beside_idle_machine(&[]).await;
    machines.cut_off_for(2, seconds(11)).await;
    machines.assert_each_ran_once(&jobs).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn all_jobs_of_a_busy_cluster_run_on_after_a_loss_of_network() {
    let Some(machines) = Machines::start_all(3, 2).await else { return };
    let jobs = machines.start_jobs(6, 0, &[]).await;
    let on_third = jobs.iter().find(|job| machines.record_of(job) == "start m2\n").unwrap();
    let mut follower = machines.begin(0, &["logs", "-f", &on_third.id]);
    assert_eq!(follower.line().await, "start m2");
    machines.cut_off_for(2, seconds(11)).await;
    machines.assert_each_ran_once(&jobs).await;
    assert_eq!(follower.finish().await.success(), "start m2\nend m2\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn exclusive_jobs_of_the_majority_run_on_after_another_machine_lost_its_network() {
    let Some(machines) = Machines::start_all(3, 2).await else { return };
    let jobs = machines.start_jobs_beside_idle_machine(&["--on-partition", "pause"]).await;
    machines.cut_off_for(2, seconds(11)).await;
    machines.assert_each_ran_once(&jobs).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn long_job_outlasts_a_short_outage_of_its_own_machine() {
    let Some(machines) = Machines::start_all(3, 2).await else { return };
    let jobs = machines.start_jobs(1, 72, &[]).await;
    let own: usize = machines.record_of(&jobs[0]).trim().strip_prefix("start m").unwrap().parse().unwrap();
    machines.cut_off_for(own, seconds(5)).await;
    machines.assert_each_ran_once(&jobs).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn job_that_checks_its_checkpoints_outlasts_an_outage_of_its_own_machine() {
    let Some(machines) = Machines::start_all(2, 2).await else { return };
    let script =
        r#"set -e; echo "$FLOCKWORK_NODE"; until [ -e release ]; do "$0" pod checkpoint /etc/passwd; sleep 0.2; done"#;
    let submit = ["submit", "--", "sh", "-c", script, env!("CARGO_BIN_EXE_flockwork")];
    let id = machines.flockwork(0, &submit).await.success();
    machines.begin(0, &["logs", "-f", id.trim()]).line().await;
    machines.cut_off_for(1, seconds(12)).await;
    machines.agree().await;
    std::fs::write(machines.dir().join("release"), "").unwrap();
    machines.flockwork(0, &["wait", id.trim()]).await.success();
    let job = machines.json(0, &["job", id.trim()]).await;
    assert_eq!(job["attempts"].as_array().map(Vec::len), Some(1), "{job}");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn wait_for_a_silent_machine_is_shown() {
    let Some(machines) = Machines::start_all(3, 2).await else { return };
    let jobs = machines.start_jobs(1, 0, &["--lost-after", "10m"]).await;
    let own: usize = machines.record_of(&jobs[0]).trim().strip_prefix("start m").unwrap().parse().unwrap();
    let other = (own + 1) % 3;
    machines.disconnect(own);
    let expected = [
        (vec!["ps"], format!("m{own} (lost in 9m")),
        (vec!["explain", &jobs[0].id], format!("may still run on m{own}")),
        (vec!["status"], "Its job may still run there.".to_owned()),
    ];
    for (command, text) in expected {
        eventually("the wait is shown", seconds(40), async || {
            let shown = machines.flockwork(other, &command).await.out;
            if shown.contains(&text) { Ok(()) } else { Err(shown) }
        })
        .await;
    }
    machines.reconnect(own);
    machines.assert_each_ran_once(&jobs).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn nodes_that_are_stopped_in_turn_keep_their_jobs_and_wait_for_the_last_one() {
    let Some(mut machines) = Machines::start_all(3, 4).await else { return };
    let tasks = ["submit", "--array", "1-149", "--wait", "--", "sh", "-c", "echo {} | tee -a tasks"];
    let array = machines.flockwork(0, &tasks).await.success();
    // Only the last node sees the end of this job.
    let script = "until [ -e release ]; do sleep 0.2; done; echo done >>last";
    let last = machines.flockwork(0, &["submit", "--", "sh", "-c", script]).await.success();
    machines.stop(0).await;
    machines.stop(1).await;
    std::fs::write(machines.dir().join("release"), "").unwrap();
    machines.flockwork(2, &["wait", last.trim()]).await.success();
    machines.stop(2).await;

    machines.start(0).await;
    machines.start(1).await;
    let outputs: String = (1..=149).map(|number| format!("{number}\n")).collect();
    assert_eq!(machines.flockwork(0, &["logs", array.trim()]).await.success(), outputs);
    let status = machines.flockwork(0, &["status"]).await.success();
    assert!(status.contains("m2 may have newer data"), "{status}");
    assert_eq!(machines.flockwork(0, &["run", "--", "echo", "new"]).await.success(), "new\n");

    machines.start(2).await;
    machines.flockwork(0, &["wait", last.trim()]).await.success();
    let lines = |file: &str| std::fs::read_to_string(machines.dir().join(file)).unwrap().lines().count();
    assert_eq!((lines("tasks"), lines("last")), (149, 1));
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn receipts_want_copies_on_nodes_that_are_still_joining() {
    let Some(mut machines) = Machines::connect(3, 2) else { return };
    machines.start(0).await;
    machines.spawn(1);
    machines.spawn(2);
    let mut checked = 0;
    eventually("twelve submits have followed the arrival of a node", seconds(60), async || {
        if machines.alive(0).await > 1 {
            let answer = machines.flockwork(0, &["submit", "-o", "json", "--", "true"]).await;
            let receipt = &serde_json::from_str::<Value>(&answer.out).unwrap()["receipt"];
            assert_eq!(receipt["wanted"], 2, "{answer:?}");
            assert_eq!(answer.code == Some(0), receipt["stored"].as_u64() >= Some(2), "{answer:?}");
            checked += 1;
        }
        if checked == 12 { Ok(()) } else { Err(checked.to_string()) }
    })
    .await;
}

/// Computes a value from its number in steps, which take `argv[2]` seconds in all.
const PYTHON_TASK: &str = "import hashlib, sys, time
value = sys.argv[1].encode()
for step in range(20):
    value = hashlib.sha256(value).digest()
    time.sleep(float(sys.argv[2]) / 20)
print(sys.argv[1], value.hex())";

#[tokio::test]
#[ignore = ".ci/long"]
async fn python_tasks_give_the_output_of_a_local_run_despite_outages_and_a_restart() {
    let python = std::process::Command::new("python3").args(["-c", "import sys; print(sys.executable)"]).output();
    let Ok(python) = python else { return skip("python3 is not installed") };
    let python = String::from_utf8(python.stdout).unwrap().trim().to_owned();
    let Some(mut machines) = Machines::start_all(4, 16).await else { return };
    let submit = ["submit", "--array", "1-200", "--", &python, "-IS", "-c", PYTHON_TASK, "{}", "20"];
    let array = machines.flockwork(0, &submit).await.success();
    for outage in 0..3 {
        machines.cut_off_for(3, seconds(10)).await;
        machines.agree().await;
        if outage == 1 {
            machines.stop(1).await;
            machines.start(1).await;
        }
    }
    eventually("all tasks have succeeded", seconds(240), async || {
        let waited = machines.flockwork(0, &["wait", "--timeout", "30s", array.trim()]).await;
        if waited.code == Some(0) { Ok(()) } else { Err(format!("{waited:?}")) }
    })
    .await;
    let local = |number: u32| {
        let arguments = ["-IS", "-c", PYTHON_TASK, &number.to_string(), "0"];
        String::from_utf8(std::process::Command::new(&python).args(arguments).output().unwrap().stdout).unwrap()
    };
    assert_eq!(
        machines.flockwork(0, &["logs", array.trim()]).await.success(),
        (1..=200).map(local).collect::<String>()
    );
}

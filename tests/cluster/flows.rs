//! Tests that a flow is checked before a step runs, and that its retry means the same as its first run.

use tempfile::TempDir;

use crate::cluster::Cluster;

/// A flow in a directory of its own. In the text of its steps, `DIR` stands for that directory.
struct Flow {
    dir: TempDir,
    file: String,
}

impl Flow {
    fn new(steps: &str) -> Self {
        let dir = TempDir::new().unwrap();
        let file = dir.path().join("flow.toml").to_str().unwrap().to_owned();
        std::fs::write(&file, steps.replace("DIR", dir.path().to_str().unwrap())).unwrap();
        Self { dir, file }
    }

    fn read(&self, file: &str) -> String {
        std::fs::read_to_string(self.dir.path().join(file)).unwrap_or_default()
    }

    /// Creates a file, retries the flow of `step`, and returns the exit code of a wait for the new jobs.
    async fn retry_with(&self, cluster: &Cluster, step: &str, file: &str) -> Option<i32> {
        std::fs::write(self.dir.path().join(file), "").unwrap();
        let ids = cluster.flockwork(&[0], &["retry", "--flow", step]).await.success();
        cluster.flockwork(&[0], &[&["wait"][..], &ids.lines().collect::<Vec<_>>()].concat()).await.code
    }
}

#[tokio::test]
async fn step_after_a_retried_array_gets_the_files_of_all_tasks() {
    let cluster = Cluster::of(1).await;
    let flow = Flow::new(
        r#"
        steps.part = { run = "echo {} >p{}; test {} = 1 -o -e DIR/{}", array = { range = "1-3" }, files_out = ["p*"] }
        steps.sum = { run = "cat part/* >>DIR/sum", files_from = ["part"] }
        "#,
    );
    let first = cluster.flockwork(&[0], &["submit", "-f", &flow.file, "--wait"]).await;
    let step = first.out.lines().next().unwrap();
    assert_eq!((first.code, flow.retry_with(&cluster, step, "2").await), (Some(1), Some(1)));
    assert_eq!((flow.retry_with(&cluster, step, "3").await, flow.read("sum").as_str()), (Some(0), "1\n2\n3\n"));
}

#[tokio::test]
async fn handlers_run_only_for_failures_and_fail_no_flow_when_skipped() {
    let cluster = Cluster::of(1).await;
    let flow = Flow::new(
        r#"
        steps.deploy = { run = "echo deploy >>DIR/trace" }
        steps.check = { run = "test -e DIR/fixed", after = ["deploy"] }
        steps.alarm = { run = "echo alarm >>DIR/trace", after = ["check:failed"] }
        steps.rollback = { run = "echo rollback >>DIR/trace", after = ["deploy:failed"] }
        "#,
    );
    let first = cluster.flockwork(&[0], &["submit", "-f", &flow.file, "--wait"]).await;
    assert_eq!(
        (first.code, flow.retry_with(&cluster, first.out.lines().next().unwrap(), "fixed").await),
        (Some(1), Some(0))
    );
    assert_eq!(flow.read("trace"), "deploy\nalarm\n");
    let second = cluster.flockwork(&[0], &["submit", "-f", &flow.file, "--wait"]).await;
    assert!(second.code == Some(0) && second.err.contains("2 of 4 succeeded, 2 skipped"), "{second:?}");
}

#[tokio::test]
async fn flow_with_a_wrong_later_step_submits_nothing() {
    let cluster = Cluster::of(1).await;
    for (field, named) in [("retrys = 2", "retrys"), ("retries = 'two'", "retries"), ("secrets = ['NONE']", "NONE")] {
        let flow = Flow::new(&format!("[steps.a]\nrun = 'true'\n[steps.b]\nrun = 'true'\nafter = ['a']\n{field}\n"));
        let refused = cluster.flockwork(&[0], &["submit", "-f", &flow.file]).await;
        assert!(
            refused.code != Some(0) && refused.err.contains("step b") && refused.err.contains(named),
            "{refused:?}"
        );
    }
    assert!(cluster.list(0, 10, "").await.is_empty());
}

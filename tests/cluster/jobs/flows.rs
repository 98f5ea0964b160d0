//! Tests that a flow is accepted whole, that commands and schedules treat it as one job, and that its retry
//! means the same as its first run.

use serde_json::json;
use tempfile::TempDir;

use crate::cluster::{Cluster, text};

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
#[ignore = ".ci/run"]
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
#[ignore = ".ci/run"]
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
#[ignore = ".ci/run"]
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

/// Submits a flow, and returns its id and those of its steps.
async fn submit(cluster: &Cluster, flow: &Flow, options: &[&str]) -> (String, Vec<String>) {
    let printed = cluster.flockwork(&[0], &[&["submit", "-f", &flow.file], options].concat()).await.success();
    let steps: Vec<String> = printed.lines().map(str::to_owned).collect();
    (text(&cluster.job(0, &steps[0]).await["flow"]), steps)
}

#[tokio::test]
async fn id_of_a_flow_lists_awaits_and_retries_all_its_steps() {
    let cluster = Cluster::of(2).await;
    let flow = Flow::new(
        r#"
        steps.a = { run = "echo a" }
        steps.alone = { run = "echo alone; test -e DIR/fixed" }
        steps.b = { run = "echo b{}", array = { range = "1-2" }, after = ["a"] }
        "#,
    );
    let (id, steps) = submit(&cluster, &flow, &[]).await;
    let run = async |arguments: &[&str]| cluster.flockwork(&[1], arguments).await;
    let waited = run(&["wait", &id]).await;
    assert!(waited.code == Some(1) && waited.out.contains("2 of 3 steps succeeded, 1 failed"), "{waited:?}");
    assert_eq!(run(&["ps", "-q", &id]).await.success().lines().collect::<Vec<_>>(), steps);
    assert_eq!(run(&["ps", "-q", "--flow", &steps[0], "--state", "failed"]).await.success().trim(), steps[1]);
    assert_eq!(run(&["logs", "--tag", &id]).await.success(), "a\ta\nalone\talone\nb\t1\tb1\nb\t2\tb2\n");
    assert_eq!(cluster.list(0, 10, "").await.len(), 3, "lists have only the steps");
    assert!(run(&["fetch", &id]).await.err.contains("has left no such files"));

    std::fs::write(flow.dir.path().join("fixed"), "").unwrap();
    let retried = run(&["retry", &id]).await.success();
    assert_eq!(cluster.job(0, retried.trim()).await["retry_of"], steps[1]);
    run(&["wait", "--flow", retried.trim()]).await.success();
    assert_eq!(run(&["retry", &id]).await.success(), "", "no step is left to retry");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn cancel_of_a_flow_starts_no_later_step() {
    let cluster = Cluster::of(1).await;
    let flow = Flow::new(
        r#"
        steps.a = { run = "sleep 1000" }
        steps.b = { run = "echo b >>DIR/trace", after = ["a:any"] }
        steps.c = { run = "echo c >>DIR/trace", after = ["b:any"] }
        "#,
    );
    let (id, steps) = submit(&cluster, &flow, &[]).await;
    cluster.runs_on(0, &steps[0]).await;
    cluster.flockwork(&[0], &["cancel", "--flow", &steps[2]]).await.success();
    assert_eq!(cluster.ended(0, &id).await["state"], "cancelled");
    assert_eq!(flow.read("trace"), "");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn step_that_a_node_refuses_lets_no_step_run() {
    let cluster = Cluster::of(1).await;
    cluster.submit(0, json!({"command": ["true"], "key": "taken"})).await;
    let flow = Flow::new(
        r#"
        steps.a = { run = "echo a >>DIR/trace" }
        steps.b = { run = "false", after = ["a"], key = "taken" }
        "#,
    );
    let refused = cluster.flockwork(&[0], &["submit", "-f", &flow.file]).await;
    assert!(refused.code != Some(0) && refused.err.contains("step b was refused"), "{refused:?}");
    cluster.all_ended(0, &cluster.list(0, 10, "").await.into_keys().collect::<Vec<_>>()).await;
    assert_eq!(flow.read("trace"), "");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn repeated_submit_with_a_key_runs_only_new_steps() {
    let cluster = Cluster::of(1).await;
    let flow = Flow::new("steps.a = { run = 'echo a >>DIR/trace' }\n");
    let (_, first) = submit(&cluster, &flow, &["--key", "once", "--wait"]).await;
    let longer =
        flow.read("flow.toml") + &format!("steps.b = {{ run = 'echo b >>{}/trace' }}", flow.dir.path().display());
    std::fs::write(&flow.file, longer).unwrap();
    let (_, second) = submit(&cluster, &flow, &["--key", "once", "--wait"]).await;
    assert_eq!((&first[0], flow.read("trace").as_str()), (&second[0], "a\nb\n"));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn scheduled_flow_runs_all_steps_with_their_files_each_time() {
    let cluster = Cluster::of(1).await;
    let flow = Flow::new(
        r#"
        steps.copy = { run = "cp input output", files_in = ["input"], files_out = ["output"] }
        steps.show = { run = "cat copy/output; test -n \"$FLOCKWORK_PLANNED_AT\"", files_from = ["copy"] }
        "#,
    );
    std::fs::write(flow.dir.path().join("input"), "data\n").unwrap();
    let run = async |arguments: &[&str]| cluster.flockwork(&[0], arguments).await.success();
    let schedule = run(&["submit", "-f", &flow.file, "--every", "2s", "--key", "nightly"]).await;
    let schedule = schedule.trim();
    cluster.job_where(0, schedule, |job| job["tasks"]["succeeded"].as_u64() >= Some(2)).await;
    run(&["pause", schedule]).await;
    assert!(run(&["logs", schedule]).await.starts_with("data\ndata\n"));
    let replaced = run(&["submit", "-f", &flow.file, "--cron", "0 3 * * *", "--replace", schedule]).await;
    assert_eq!(cluster.ended(0, schedule).await["state"], "cancelled");
    assert_eq!(cluster.job(0, replaced.trim()).await["paused"], true);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn flow_after_another_flow_runs_in_order_when_both_are_retried() {
    let cluster = Cluster::of(1).await;
    let first = Flow::new("steps.a = { run = 'test -e DIR/fixed' }");
    let second = Flow::new(
        r#"
        steps.make = { run = "echo data >out", files_out = ["out"] }
        steps.use = { run = "cat make/out >DIR/seen", files_from = ["make"] }
        "#,
    );
    let run = async |arguments: &[&str]| cluster.flockwork(&[0], arguments).await;
    let (earlier, _) = submit(&cluster, &first, &[]).await;
    let (later, _) = submit(&cluster, &second, &["--after", &earlier]).await;
    assert_eq!(run(&["wait", &later]).await.code, Some(1));
    let refused = run(&["submit", "--files-from", &format!("all={earlier}"), "--", "true"]).await;
    assert!(refused.err.contains("only its steps have files"), "{refused:?}");

    std::fs::write(first.dir.path().join("fixed"), "").unwrap();
    let retried = run(&["retry", &earlier]).await;
    assert!(retried.out.lines().count() == 1 && retried.err.contains("retry --flow"), "{retried:?}");
    run(&["wait", "--flow", retried.out.trim()]).await.success();
    let retried = run(&["retry", &later]).await.success();
    run(&["wait", retried.lines().last().unwrap()]).await.success();
    assert_eq!(second.read("seen"), "data\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn skipped_step_never_gets_the_files_of_the_step_that_failed() {
    let cluster = Cluster::of(1).await;
    let flow = Flow::new(
        r#"
        steps.a = { run = "echo bad >out; test -e DIR/fixed && echo good >out", files_out = ["out"] }
        steps.b = { run = "cat a/out >>DIR/seen", files_from = ["a"] }
        "#,
    );
    let run = async |arguments: &[&str]| cluster.flockwork(&[0], arguments).await;
    let (id, steps) = submit(&cluster, &flow, &[]).await;
    cluster.ended(0, &id).await;
    let refused = run(&["retry", &steps[1]]).await;
    assert!(refused.code == Some(4) && refused.err.contains("retry --flow"), "{refused:?}");
    let selected = run(&["retry", "--state", "cancelled"]).await.success();
    assert_eq!(cluster.ended(0, selected.trim()).await["skipped"], true);
    assert_eq!((flow.retry_with(&cluster, &id, "fixed").await, flow.read("seen").as_str()), (Some(0), "good\n"));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn steps_take_tables_and_lists_from_beside_the_flow() {
    let cluster = Cluster::of(1).await;
    let flow = Flow::new(
        r#"
        steps.rows = { table = "rows.csv", run = "echo {title} $YEAR >>DIR/seen", env = { YEAR = "{year}" } }
        steps.lines = { arg_file = "list", run = "echo {#} {#stem} >>DIR/seen", after = ["rows"] }
        "#,
    );
    let submit = ["submit", "-f", &flow.file, "--cache", "--wait"];
    std::fs::write(flow.dir.path().join("list"), "\r\nmy dir/it's.txt\r\n").unwrap();
    std::fs::write(flow.dir.path().join("rows.csv"), "name;year\r\nx;1\r\n").unwrap();
    let refused = cluster.flockwork(&[0], &submit).await;
    assert!(refused.err.contains("step rows: table:") && refused.err.contains("no column `title`"), "{refused:?}");

    std::fs::write(flow.dir.path().join("rows.csv"), "\u{feff}title;year\r\nTom & Jerry;1940\r\n").unwrap();
    cluster.flockwork(&[0], &submit).await.success();
    let again = cluster.flockwork(&[0], &submit).await;
    assert!(again.err.contains("reused: 2 of 2 steps, 2 of 2 tasks"), "{again:?}");
    assert_eq!(flow.read("seen"), "Tom & Jerry 1940\n2 it's\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn failed_flow_names_the_input_and_the_error_of_its_task() {
    let cluster = Cluster::of(1).await;
    let flow = Flow::new(
        r#"
        [steps.filter]
        array = { lines = ["a.fq", "b.fq"] }
        run = 'test {} = a.fq || { printf "\033[31mtruncated\033[0m\n" >&2; exit 9; }'
        "#,
    );
    let failed = cluster.flockwork(&[0], &["submit", "-f", &flow.file, "--wait"]).await;
    for part in ["reason: exit code 9", ".2: truncated\n", ".2  filter  on ", "input: b.fq"] {
        assert!(failed.err.contains(part), "{part}: {failed:?}");
    }
}

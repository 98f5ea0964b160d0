//! Tests what `fetch` says about unfinished work, what it leaves alone, and which work counts as collected.
//!
//! `python/tests/test_fetch.py` runs the cases of edits and refused names against both clients.

use std::fs;

use super::Desk;
use crate::cluster::Cluster;
use crate::terminal::Terminal;

#[tokio::test]
#[ignore = ".ci/run"]
async fn fetch_delivers_the_files_of_unsuccessful_work_and_fails() {
    let cluster = Cluster::with(1, |_| "--slots 4".to_owned()).await;
    let flow = "name = 'pipe'\n[steps.a]\nrun = 'touch f'\nfiles_out = ['f']\n[steps.b]\nrun = 'false'\n";
    for (submit, options, code) in [
        ("--out f -- sh -c 'touch f; false'", "", 1),
        ("--out f -- sh -c 'touch f; false'", "--attempt 1", 0),
        ("--sync -- sh -c 'touch f; false'", "", 1),
        ("--out f --array 1-2 -- sh -c 'touch f; test {} = 1'", "", 1),
        ("--out f --array 1-2 -- touch f", "", 0),
        ("-f flow.toml", "", 1),
    ] {
        let desk = Desk::at(&cluster);
        fs::write(desk.path("flow.toml"), flow).unwrap();
        let own_dir = if submit.starts_with("--out") { "--own-dir" } else { "" };
        let name = if submit.starts_with("-f") { "pipe" } else { "last" };
        let script = format!("flockwork submit --wait {own_dir} {submit} >&2 || true");
        let run = desk.shell(&format!("{script}; flockwork fetch {name} {options}")).await;
        assert!(run.code == Some(code) && run.out.ends_with("f\n"), "{submit} {options}: {run:?}");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn fetch_of_an_incomplete_result_succeeds_only_if_it_fills_the_gap() {
    let cluster = Cluster::of(1).await;
    for (job, code) in [
        ("--own-dir -- touch f ../up", 0),
        ("--sync -- touch f ../up", 125),
        ("--own-dir --out f --out far -- sh -c 'touch f; ln -s /none far'", 125),
    ] {
        let script = format!("flockwork run {job} || echo $?; flockwork fetch last >&2 || echo $?; test -e f");
        let run = Desk::at(&cluster).shell(&format!("{script}; flockwork fetch last --follow >&2")).await;
        let codes = if code == 0 { "125\n" } else { "125\n125\n" };
        assert!(run.code == Some(code) && run.out == codes, "{job}: {run:?}");
    }
}

#[tokio::test]
async fn fetch_keeps_an_edit_and_replaces_its_own_files() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let script = r#"echo old >a
        job() { flockwork submit --wait --own-dir --out '*' -- sh -c "echo $1 | tee a b >c"; }
        first=$(job 1); second=$(job 2)
        flockwork fetch $first >&2; echo mine >b
        flockwork fetch $second >&2 || echo $?
        cat a b b.flockwork-* c"#;
    assert_eq!(desk.shell(script).await.success(), "1\n2\nmine\n2\n2\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn one_use_collects_the_whole_work() {
    let cluster = Cluster::of(2).await;
    let array = "id=$(flockwork submit --wait --own-dir --array 1-2 --out '*.json' -- sh -c 'echo 1 >{}.json')";
    let flow = r#"printf '%s\n' 'name = "pipe"' '[steps.a]' 'run = "touch f"' 'files_out = ["f"]' '[steps.b]' 'run = "cp a/f g"' \
        'files_from = ["a"]' 'files_out = ["g"]' >flow.toml; flockwork submit -f flow.toml --wait >&2; id=$(flockwork job pipe -o id)"#;
    let synced = "id=$(flockwork submit --sync -- touch f); flockwork wait $id >&2";
    for (submit, reader) in [
        (array, "flockwork fetch $id.1"),
        (array, "flockwork results $id"),
        (array, "flockwork run --files-from d=$id -- true"),
        (flow, "flockwork fetch $id"),
        (synced, "flockwork fetch $id"),
    ] {
        let desk = Desk::at(&cluster);
        let id = desk.shell(&format!("{submit}; echo $id")).await.success().trim().to_owned();
        assert_eq!(cluster.job_where(0, &id, |job| job["final"] == true).await["uncollected"], true, "{reader}");
        desk.shell(&format!("id={id}; {reader}")).await.success();
        for node in 0..2 {
            cluster.job_where(node, &id, |job| job["uncollected"].is_null()).await;
        }
    }
}

/// Submits work, and returns its id and whether it counts as uncollected at its end.
async fn submit(cluster: &Cluster, desk: &Desk<'_>, options: &str) -> (String, bool) {
    let script = format!("id=$(flockwork submit {options}); flockwork wait $id >&2 || true; echo $id");
    let id = desk.shell(&script).await.success().trim().to_owned();
    let job = cluster.job_where(0, &id, |job| job["final"] == true).await;
    (id, job["uncollected"] == true)
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn each_kind_of_output_is_uncollected_until_it_is_read() {
    let cluster = Cluster::with(1, |_| "--slots 4".to_owned()).await;
    let result = "sh -c 'echo 1 | flockwork pod result -'";
    let large_result = "sh -c 'seq 50000; seq 20000 >$FLOCKWORK_RESULT_FILE'";
    let saves = "sh -c 'echo 1 >f; flockwork pod checkpoint f; rm f; false'";
    let download = "curl -sfo result $FLOCKWORK_ADDR/v1/jobs/$id/result";
    for (options, reader) in [
        (
            "--sync --checkpoint f --timeout 1s -- sh -c 'touch f; sleep 600'".to_owned(),
            "flockwork fetch $id || test -e f",
        ),
        (format!("--own-dir -- {saves}"), "flockwork fetch $id --checkpoint"),
        (format!("--own-dir --array 1-2 -- {saves}"), "flockwork fetch $id --checkpoint"),
        ("--own-dir -- touch f".to_owned(), "flockwork fetch $id"),
        (format!("-- {result}"), "flockwork job $id"),
        (format!("-- {large_result}"), download),
        (format!("--array 1-2 -- {result}"), "flockwork results $id"),
    ] {
        let desk = Desk::at(&cluster);
        let (id, is_uncollected) = submit(&cluster, &desk, &options).await;
        assert!(is_uncollected, "{options}");
        desk.shell(&format!("id={id}; {reader}")).await.success();
        cluster.job_where(0, &id, |job| job["uncollected"].is_null()).await;
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn logs_and_the_checkpoint_of_a_success_are_no_outputs() {
    let cluster = Cluster::with(1, |_| "--slots 4".to_owned()).await;
    for options in [
        "-- seq 50000",
        "-- sh -c 'seq 50000; seq 5 >&2; false'",
        "--array 1-2 -- echo",
        "--own-dir --out f -- false",
        "--own-dir -- sh -c 'echo 1 >f; flockwork pod checkpoint f; rm f'",
        "--ttl 1day -- sh -c 'echo 1 | flockwork pod result -'",
    ] {
        assert!(!submit(&cluster, &Desk::at(&cluster), options).await.1, "{options}");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn result_of_a_step_is_collected_apart_from_files() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let (with_files, _) =
        submit(&cluster, &desk, "--own-dir --out f -- sh -c 'echo 1 >f; flockwork pod result f'").await;
    fs::write(desk.path("flow.toml"), "name = 'pipe'\n[steps.a]\nrun = 'echo 1 | flockwork pod result -'\n").unwrap();
    let script = "flockwork submit -f flow.toml --wait >&2; flockwork job pipe -o id";
    let flow = desk.shell(script).await.success().trim().to_owned();
    let view = cluster.job_where(0, &flow, |job| job["final"] == true).await;
    assert_eq!(view["uncollected"], true);

    let step = view["steps"][0]["id"].as_str().unwrap();
    desk.shell(&format!("flockwork job {with_files}; flockwork job {step}")).await.success();
    cluster.job_where(0, &flow, |job| job["uncollected"].is_null()).await;
    assert_eq!(cluster.job_where(0, &with_files, |_| true).await["uncollected"], true);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn df_marks_unread_results_and_rm_asks_in_a_terminal() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let (read, _) = submit(&cluster, &desk, "--name read --own-dir --out f -- sh -c 'echo 1 >f'").await;
    let (unread, _) = submit(&cluster, &desk, "--name unread --array 1-2 --own-dir --out f -- sh -c 'seq 9 >f'").await;
    let marks = format!("flockwork fetch {read} >&2; flockwork df | awk '/read$/ {{ print $NF, $5 }}'");
    assert_eq!(desk.shell(&marks).await.success(), "unread yes\nread -\n");

    assert_eq!(Terminal::start(&desk, "flockwork rm read").ends_after("").await, Some(0));
    for (name, answer, code) in
        [(format!("{unread}.1"), "\n", 1), (unread.clone(), "\n", 1), (unread.clone(), "y\n", 0)]
    {
        let mut terminal = Terminal::start(&desk, &format!("flockwork rm {name}"));
        terminal.answers("", "Delete them? [y/N]").await;
        assert_eq!(terminal.ends_after(answer).await, Some(code));
        assert_eq!(cluster.job_where(0, &format!("{unread}.1"), |_| true).await["removed"] == true, code == 0);
    }
}

//! Tests retries and names where they meet features that the models lack: messages, overlaps, lists and exports.

use reqwest::Method;
use serde_json::json;

use crate::cluster::{Cluster, send_request, text};
use crate::files::Desk;

/// Submits the array `$a` with the name `sweep`. Its tasks fail while they lack their files `okN`, as 2 and 3 do.
const SWEEP: &str = r#"echo old > ok1
    a=$(flockwork submit --name sweep --array 1-3 --own-dir --out 'r*' --wait -- sh -c "cat $PWD/ok{} && cp $PWD/ok{} r{}") || true"#;

/// Writes a table that needs two arrays.
const LONG_TABLE: &str = "{ echo id,text; for i in $(seq 12); do echo $i,$(printf %0100000d 0); done; } > t.csv";

pub async fn output_of(script: &str) -> String {
    Desk::at(&Cluster::of(1).await).shell(script).await.success()
}

#[tokio::test]
async fn all_commands_take_the_task_that_was_retried_alone() {
    let script = format!(
        "{SWEEP}; echo two > ok2; echo three > ok3; flockwork retry --wait $a >&2
        echo new > ok1; r=$(flockwork retry --wait $a.1 | cut -c1-12)
        cat $(flockwork fetch sweep); flockwork logs sweep.1 sweep.2
        flockwork run --files-from d=$a -- sh -c 'cat d/*'
        flockwork job $a 2>&1 | grep -c \"newer retry: $r\""
    );
    assert_eq!(output_of(&script).await, "new\ntwo\nthree\nnew\ntwo\nnew\ntwo\nthree\n1\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn retry_of_one_task_does_not_hide_the_other_failures() {
    let script = format!(
        "{SWEEP}; echo two > ok2; echo three > ok3; flockwork retry --wait sweep.2 >&2
        flockwork wait sweep 2>&1 | grep -c 'the retry of one task'
        flockwork fetch sweep --to early 2>&1 | grep -c 'may be incomplete: 3'
        flockwork retry --wait sweep.3 >&2; cat $(flockwork fetch sweep)"
    );
    assert_eq!(output_of(&script).await, "1\n1\nold\ntwo\nthree\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn repeated_request_finds_its_retry_although_tasks_have_succeeded_since() {
    let cluster = Cluster::of(2).await;
    let desk = Desk::at(&cluster);
    let array = desk.shell(&format!("{SWEEP}; touch ok2; printf $a")).await.success().trim().to_owned();
    let request =
        || cluster.request(1, Method::POST, &format!("/v1/jobs/{array}/retry")).header("Idempotency-Key", "k");
    let retry = text(&send_request(request()).await.1["id"]);
    cluster.ended(0, &retry).await;
    let (status, again) = send_request(request()).await;
    assert_eq!((status, &again["id"]), (200, &json!(retry)), "{again}");

    let (_, served) = cluster.get(0, &format!("/v1/jobs/{array}/rows")).await;
    let rows: Vec<_> = served["rows"].as_array().unwrap().iter().map(|row| [&row["source"], &row["state"]]).collect();
    assert_eq!(json!(rows), json!([[array, "succeeded"], [retry, "succeeded"], [retry, "failed"]]));
    assert_eq!(cluster.get(0, "/v1/jobs?retry=true").await.1["jobs"].as_array().unwrap().len(), 1);
    assert_eq!(cluster.get(0, "/v1/jobs?dependent=true").await.1["jobs"], json!([]));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn first_results_stay_while_a_retry_runs() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let submit =
        "flockwork submit --array 1-2 --ttl 10m --wait -- sh -c '[ {} = 1 ] || sleep $(cat time)' || echo 600 > time";
    let task = format!("{}.1", desk.shell(submit).await.success().trim());
    let before = text(&cluster.job(0, &task).await["kept_until"]);
    desk.shell("flockwork retry last").await.success();
    cluster.job_where(0, &task, |task| text(&task["kept_until"]) > before).await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn cache_gives_the_result_of_a_redo() {
    let script = r#"cached() { flockwork submit --cache --array 1-2 --own-dir --out 'r*' --wait -- cp $PWD/data 'r{}'; }
        reader() { flockwork run --cache --files-from d=$a -- cat d/r1; }
        echo bad > data; a=$(cached); reader
        echo good > data; flockwork retry --wait $a.1 >&2
        echo unused > data; cat $(flockwork fetch $(cached)); reader"#;
    assert_eq!(output_of(script).await, "bad\ngood\nbad\ngood\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn rm_spares_the_files_for_the_reader_of_a_retry() {
    let script = format!(
        "{SWEEP}; touch ok2 ok3; r=$(flockwork retry --wait $a)
        flockwork submit --hold --files-from d=$r -- true >&2
        flockwork rm $a || echo $?; flockwork rm $a.2 >&2
        flockwork cancel last >&2; flockwork rm $a 2>&1 | grep -c 'is `sweep` of .*; its retry'"
    );
    assert_eq!(output_of(&script).await, "4\n1\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn rm_refuses_a_name_in_doubt() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let own = desk.shell("flockwork submit --name train --wait -- true").await.success();
    for name in ["train", "other"] {
        let request = cluster.request(0, Method::POST, "/v1/jobs").header("Flockwork-Os-User", "colleague");
        let (_, job) = send_request(request.json(&json!({"name": name, "command": ["true"]}))).await;
        cluster.ended(0, &text(&job["id"])).await;
    }
    let script = format!(
        "flockwork job train -o id; flockwork submit --name {own:.6} --wait -- true >&2
        for name in train other {own:.6}; do flockwork rm $name || echo $?; done"
    );
    assert_eq!(desk.shell(&script).await.success(), format!("{own}4\n4\n4\n"));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn name_finds_a_newer_flow_and_is_refused_for_unfinished_twins() {
    let script = r#"flockwork submit --name nightly --wait -- true >&2
        printf 'name = "nightly"\n[steps.load]\nrun = "false"\n' > flow.toml; flockwork submit -f flow.toml >&2
        flockwork wait nightly >&2 || echo $?; flockwork rm nightly || echo $?
        older=$(flockwork submit --name align --hold -- true | cut -c1-12); flockwork submit --name align --hold -- true >&2
        flockwork submit --after align -- true 2>&1 | grep -c "error.*$older""#;
    assert_eq!(output_of(script).await, "1\n4\n1\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_has_its_own_last() {
    let script = r#"outer=$(flockwork submit --wait -e HOME -e FLOCKWORK_ADDR -- \
            sh -c 'test $(flockwork submit -- true) = $(flockwork job last -o id)')
        flockwork job last -o id | grep -c $outer"#;
    assert_eq!(output_of(script).await, "1\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn resume_of_an_ended_job_advises_its_checkpoint() {
    let script =
        "flockwork run -- sh -c 'echo 1 | flockwork pod checkpoint -; false' || flockwork resume last 2>&1 | cat";
    assert!(output_of(script).await.contains("retry --resume"));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn retry_of_a_run_counts_for_the_overlap_of_its_schedule() {
    let cluster = Cluster::of(2).await;
    let start = |overlap: &str, when: &str| {
        format!(
            "s=$(flockwork submit {when} --overlap {overlap} --name {overlap} -- sh -c 'sleep $(cat time)')
            run=$(flockwork trigger $s -o id); flockwork pause $s >&2; flockwork wait $(flockwork ps $s -o id) >&2 || true
            flockwork retry --wait $run >&2 || echo 600 > time; flockwork retry last >&2; flockwork resume $s >&2"
        )
    };
    let desk = Desk::at(&cluster);
    let skip = start("skip", "--cron '0 0 29 2 *'");
    desk.shell(&format!("{skip}; test $(flockwork job skip -o id) = $s; echo $s > schedule")).await.success();
    let said = desk.shell("flockwork trigger $(cat schedule)").await.err;
    assert!(said.contains("has a run that has not ended"), "{said}");
    assert_eq!(desk.shell("flockwork ps skip -o id | wc -l").await.success(), "1\n");
    let script = format!("{}; flockwork wait last || true", start("replace", "--every 2s"));
    assert!(Desk::at(&cluster).shell(&script).await.success().contains("cancelled"));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn retry_of_a_scheduled_flow_counts_for_the_overlap_too() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let script = r#"printf '[steps.a]\nrun = "sleep $(cat %s/time)"\n' $PWD > flow.toml
        flockwork submit -f flow.toml --cron '0 0 29 2 *' --overlap skip > schedule
        run=$(flockwork trigger $(cat schedule) -o id); flockwork wait $run || flockwork retry --wait $run || echo 600 > time
        flockwork retry $run"#;
    desk.shell(script).await.success();
    let said = desk.shell("flockwork trigger $(cat schedule)").await.err;
    assert!(said.contains("has a run that has not ended"), "{said}");
    assert_eq!(desk.shell("flockwork ps $(cat schedule) -o id | wc -l").await.success(), "1\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn part_of_a_long_list_is_no_success() {
    let script = r#"echo '{"command": ["true"], "name": "part", "key": "group-0123456789abcdef-2/1", "array": {"lines": ["a"]}}' |
            flockwork submit -f - >&2
        flockwork wait part >&2 || echo $?; flockwork submit --after part -- true || echo $?"#;
    assert_eq!(output_of(script).await, "1\n4\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn part_of_a_long_list_with_a_key_is_no_success() {
    // Other jobs have the keys that the second array may get.
    let script = format!(
        "{LONG_TABLE}; for first in $(seq 2 12); do flockwork submit --key k/$first -- true >&2; done
        flockwork submit --table t.csv --key k -- true >&2 || flockwork wait last 2>&1 | grep -o 'only 1 of its 2 arrays'
        flockwork results last >table || echo $?"
    );
    assert_eq!(output_of(&script).await, "only 1 of its 2 arrays\n1\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn long_list_stays_whole_through_two_retries_and_an_export() {
    crate::harness::admission::admit(2);
    let (old, new) = (Cluster::of(1).await, Cluster::of(1).await);
    let script = format!(
        r#"{LONG_TABLE}; touch bad1 bad12
        flockwork submit --table t.csv --name big --own-dir --out 'r*' --wait -- \
            sh -c "! rm $PWD/bad{{id}} && touch r{{id}} && if [ -e $PWD/slow ]; then sleep 600; fi" >&2 2> said || touch bad12
        group=$(grep -Eo 'g[0-9a-f]{{12}}' said | head -1)
        flockwork retry --wait $group | wc -l; touch slow; flockwork retry $group | wc -l
        flockwork export backup >&2; rm slow
        export FLOCKWORK_ADDR={}; flockwork import backup >&2; flockwork wait big >&2; flockwork fetch big | wc -l"#,
        new.node(0).http_addr()
    );
    assert_eq!(Desk::at(&old).shell(&script).await.success(), "2\n1\n12\n");
}

//! Tests the page of one job: its output and its details.

use serde_json::json;

use super::{Viewer, texts_of};
use crate::browser::Browser;
use crate::cluster::{Cluster, text};
use crate::files::Desk;
use crate::processes::long_sleep;

#[tokio::test]
async fn console_shows_the_next_runs_of_a_schedule_and_what_a_job_waits_for() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::of(1).await;
    let schedule = json!({"command": ["true"], "name": "tick", "schedule": {"every": "1h"}});
    let schedule = cluster.submit(0, schedule).await;
    browser.open(&cluster.node(0).url(&format!("/#/jobs/{schedule}"))).await;
    browser.wait_for_text("next runs").await;
    browser.wait_for("/begins at [0-9 :-]+(;|$)/.test(document.querySelector('p.reason').innerText)").await;
    browser.wait_for_text("Pause").await;
    browser
        .evaluate("[...document.querySelectorAll('button')].find((button) => button.innerText === 'Pause').click()")
        .await;
    browser.wait_for_text("paused").await;
    browser.wait_for_text("Resume").await;

    let first =
        cluster.submit(0, json!({"command": ["sleep", long_sleep()], "queue": {"name": "db", "limit": 2}})).await;
    let second = cluster.submit(0, json!({"command": ["true"], "after": [format!("{first}:any")]})).await;
    browser.open(&cluster.node(0).url(&format!("/#/jobs/{second}"))).await;
    browser.wait_for_text("starts when").await;
    browser.evaluate(&format!("document.querySelector('dd a[href=\"#/jobs/{first}\"]').click()")).await;
    browser.wait_for_text("db: 2 at once; 1 running, 0 waiting").await;
    browser.check_messages();
    cluster.cancel(0, &first, "the test is over").await;
    cluster.ended(0, &second).await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn attempts_are_apart_and_a_progress_bar_shows_its_last_state() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::of(1).await;
    let script = r"printf '<i>a\r\n\033[31m10 of many\r\033[Kall\033[0m'; exit 1";
    let id = cluster.submit(0, json!({"command": ["sh", "-c", script], "retries": 1})).await;
    cluster.ended(0, &id).await;
    for viewer in Viewer::of_each_role(&cluster, 0).await {
        viewer.open(&mut browser, &format!("jobs/{id}")).await;
        browser
            .wait_for(&format!(
                r"{} === 'attempt 1 on node-0\n<i>a\nall,attempt 2 on node-0\n<i>a\nall'",
                texts_of(".attempt")
            ))
            .await;
    }
    browser.check_messages();
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn output_on_the_screen_outlasts_its_node() {
    let Some(mut browser) = Browser::start().await else { return };
    let mut cluster = Cluster::of(3).await;
    let id = cluster.shell(0, &format!("seq 14; sleep {}", long_sleep())).await;
    let victim = cluster.runs_on(0, &id).await;
    let via = (victim + 1) % 3;
    let viewer = Viewer::start(&cluster, via, "read").await;
    viewer.open(&mut browser, &format!("jobs/{id}")).await;
    let ends = "[...document.querySelectorAll('.attempt')].filter((it) => /^13\\n14$/m.test(it.innerText)).length";
    browser.wait_for(&format!("{ends} === 1")).await;
    cluster.kill(victim).await;
    browser.wait_for(&format!("{ends} === 2")).await;
    cluster.cancel(via, &id, "the test is over").await;
    cluster.ended(via, &id).await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_and_its_tasks_show_the_directory_and_the_commit() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::of(1).await;
    let commit = "0123456789".repeat(4);
    let origin = json!({"directory": "/home/ana/<b>fit", "commit": commit, "has_changes": true});
    let array =
        cluster.submit(0, json!({"command": ["true"], "array": {"range": "1-2"}, "submitted_from": origin})).await;
    cluster.ended(0, &array).await;
    for viewer in Viewer::of_each_role(&cluster, 0).await {
        for address in [format!("jobs/{array}"), format!("jobs/{array}.2")] {
            viewer.open(&mut browser, &address).await;
            browser.wait_for_text("/home/ana/<b>fit").await;
            browser.wait_for_text("012345678901, with uncommitted changes").await;
        }
    }
    browser.check_messages();
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn job_that_waits_for_its_dead_node_says_that_output_may_be_missing() {
    let Some(mut browser) = Browser::start().await else { return };
    let mut cluster = Cluster::of(3).await;
    let id = cluster.submit(0, json!({"command": ["sleep", long_sleep()], "require": {"node": "node-2"}})).await;
    cluster.runs_on(0, &id).await;
    cluster.kill(2).await;
    cluster.job_where(0, &id, |job| job["state"] == "pending").await;
    browser.open(&cluster.node(0).url(&format!("/#/jobs/{id}"))).await;
    browser.wait_for_text("Some output may be missing").await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn attempts_with_the_same_number_are_shown_with_their_nodes() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::with(3, |_| "--enable-fault-injection".to_owned()).await;
    let meeting = tempfile::tempdir().unwrap();
    let script =
        "echo from $FLOCKWORK_NODE; touch $0/$FLOCKWORK_NODE; until [ $(ls $0 | wc -l) = 2 ]; do sleep .1; done";
    let id = cluster.submit(0, json!({"command": ["sh", "-c", script, meeting.path()], "hold": true})).await;
    cluster.converge().await;
    cluster.cut_off(&[0]).await;
    cluster.sees(0, 1, "down").await;
    cluster.sees(1, 0, "down").await;
    for side in [0, 1] {
        cluster.flockwork(&[side], &["resume", id.as_str()]).await.success();
    }
    cluster.ended(0, &id).await;
    let other = text(&cluster.ended(1, &id).await["attempts"][0]["node_name"]);
    // The page has read all output of its side before it learns of the other attempt.
    browser.open(&cluster.node(0).url(&format!("/#/jobs/{id}"))).await;
    browser.wait_for_text("from node-0").await;
    cluster.heal().await;
    let both = format!(r"attempt 1 on node-0\nfrom node-0,attempt 1 on {other}\nfrom {other}");
    browser.wait_for(&format!("{}.split(',').sort().join() === '{both}'", texts_of(".attempt"))).await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn array_shows_the_line_of_its_user() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::of(1).await;
    let submit = "echo 'a b' | flockwork submit -a - --own-dir --cache --hold -- bash -c 'wc <{}'";
    let id = Desk::at(&cluster).shell(submit).await.success();
    browser.open(&cluster.node(0).url(&format!("/#/jobs/{}", id.trim()))).await;
    browser.wait_for(&format!("{} === 'bash -c wc <{{}}'", texts_of("h1"))).await;
}

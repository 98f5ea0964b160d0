//! Tests that the buttons of the console do what they say.

use serde_json::json;

use super::{Viewer, buttons, click, press, texts_of};
use crate::browser::Browser;
use crate::cluster::Cluster;
use crate::processes::long_sleep;

#[tokio::test]
#[ignore = ".ci/run"]
async fn question_to_cancel_does_not_become_a_retry_when_the_job_ends() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::of(1).await;
    let viewers = Viewer::of_each_role(&cluster, 0).await;
    for viewer in &viewers[1..] {
        let id = viewers[1].run(&["submit", "--delay", "1h", "--", "true"]).await;
        viewer.open(&mut browser, &format!("jobs/{id}")).await;
        press(&mut browser, "Cancel…").await;
        browser.wait_for_text("Cancel this job?").await;
        cluster.cancel(0, &id, "it ends by other means").await;
        browser.wait_for_text("It has ended meanwhile.").await;
        assert_eq!(browser.evaluate(&texts_of("dialog button:enabled")).await, "Close");

        viewers[0].open(&mut browser, &format!("jobs/{id}")).await;
        browser.wait_for_text("Details").await;
        assert_eq!(buttons(&mut browser).await, "");
    }
    assert_eq!(cluster.list(0, 100, "").await.len(), 2);
    browser.check_messages();
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_that_was_retried_meanwhile_does_not_run_twice() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::of(1).await;
    let viewer = Viewer::start(&cluster, 0, "submit").await;
    let id = viewer.run(&["submit", "--delay", "1h", "--", "true"]).await;
    viewer.open(&mut browser, "jobs").await;
    click(&mut browser, ".select input").await;
    press(&mut browser, "Cancel 1…").await;
    press(&mut browser, "Cancel it").await;
    assert_eq!(cluster.ended(0, &id).await["state"], "cancelled");

    viewer.open(&mut browser, &format!("jobs/{id}")).await;
    press(&mut browser, "Retry…").await;
    browser.wait_for_text("This runs again").await;
    viewer.run(&["retry", &id]).await;
    press(&mut browser, "Retry it").await;
    browser.wait_for_text("nothing was submitted").await;
    browser.wait_for_text("Open the retry").await;
    assert_eq!(buttons(&mut browser).await, "");
    assert_eq!(cluster.list(0, 100, "").await.len(), 2);
    browser.check_messages();
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn held_job_names_its_hold_and_can_be_resumed() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::of(1).await;
    let viewers = Viewer::of_each_role(&cluster, 0).await;
    for (viewer, offered) in viewers.iter().zip(["", "Resume,Cancel…", "Resume,Cancel…"]) {
        let held = viewers[1].run(&["submit", "--hold", "--delay", "1h", "--", "true"]).await;
        let later = viewers[1].run(&["submit", "--after", &held, "--", "true"]).await;
        let why = "document.querySelector('[aria-label=\"Why it waits\"]')?.innerText";
        for (id, cause) in [(&later, &held[..8]), (&held, "It is held")] {
            viewer.open(&mut browser, &format!("jobs/{id}")).await;
            browser.wait_for(&format!("{why}?.includes('{cause}') && !{why}.includes('free resources')")).await;
        }
        assert_eq!(buttons(&mut browser).await, offered);
        if !offered.is_empty() {
            press(&mut browser, "Resume").await;
            cluster.job_where(0, &held, |job| job["waiting_for"] != "resume").await;
        }
    }
    browser.check_messages();
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn cancel_works_with_many_tabs_that_show_running_jobs() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::with(1, |_| "--slots 8".to_owned()).await;
    let script = format!("echo ready | tr a-z A-Z; sleep {}", long_sleep());
    let ids = cluster.submit_all(0, &vec![json!({"command": ["sh", "-c", script]}); 7], true).await;
    let viewer = Viewer::start(&cluster, 0, "admin").await;
    // A browser has six connections to a host.
    for id in &ids {
        browser.add_window().await;
        viewer.open(&mut browser, &format!("jobs/{id}")).await;
        browser.wait_for_text("READY").await;
    }
    press(&mut browser, "Cancel…").await;
    press(&mut browser, "Cancel it").await;
    assert_eq!(cluster.ended(0, &ids[6]).await["state"], "cancelled");
    for id in &ids {
        cluster.cancel(0, id, "the test is over").await;
    }
    cluster.all_ended(0, &ids).await;
}

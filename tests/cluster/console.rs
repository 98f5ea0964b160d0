//! Tests of the web console in Chromium, against real nodes.
//!
//! - Without Chromium the tests are skipped, and print so.
//! - Each test fails if the page causes an error message or violates its content security policy.
//! - This command makes the picture of the README, from the cluster of the first test:
//!   `FLOCKWORK_CONSOLE_PICTURE=docs/charts/console.webp cargo test --test cluster console_says`

use reqwest::Method;
use serde_json::{Value, json};

use crate::browser::Browser;
use crate::cluster::{Cluster, send_request, text};
use crate::processes::long_sleep;
use crate::{eventually, seconds};

/// If this environment variable is set, the first test saves a picture of the console under this path.
const PICTURE: &str = "FLOCKWORK_CONSOLE_PICTURE";

/// The address of each view, with a text that it shows when its data have arrived.
const VIEWS: [(&str, &str); 6] = [
    ("", "Needs attention"),
    ("jobs", "of 12 tasks succeeded"),
    ("nodes", "this page"),
    ("ring", "Who decides"),
    ("merges", "Nodes that were away"),
    ("elsewhere", "does not exist"),
];

#[tokio::test]
async fn console_says_that_a_node_died_and_that_its_jobs_moved() {
    let Some(mut browser) = Browser::start().await else { return };
    let mut cluster = Cluster::with(3, |_| "--slots 4".to_owned()).await;
    browser.set_window(1400, 900, "light").await;
    browser.open(&cluster.node(0).url("/")).await;
    browser.wait_for_text("All 3 nodes agree.").await;

    let folds: Vec<Value> =
        (1..=6).map(|fold| json!({"command": ["sleep", long_sleep()], "name": format!("train fold {fold}")})).collect();
    let folds = cluster.submit_all(0, &folds, true).await;
    for fold in &folds {
        cluster.runs_on(0, fold).await;
    }
    let frames = json!({"command": ["sleep", "1.5"], "name": "frame {}", "array": {"range": "1-12"}});
    let frames = cluster.submit(0, frames).await;
    assert_eq!(cluster.ended(0, &frames).await["state"], "succeeded");
    let broken = cluster.submit(0, json!({"command": ["sh", "-c", "exit 3"], "name": "check data"})).await;
    cluster.ended(0, &broken).await;

    // The page comes from node 0, so another node dies: the one that runs most jobs, or else node 1.
    let mut places = Vec::new();
    for fold in &folds {
        places.push(cluster.runs_on(0, fold).await);
    }
    let number_on = |node: usize| places.iter().filter(|place| **place == node).count();
    let victim = if number_on(2) > number_on(1) { 2 } else { 1 };
    assert!(number_on(victim) > 0, "six jobs need more than the slots of one node: {places:?}");
    cluster.kill(victim).await;
    let name = cluster.node(victim).name.clone();
    browser.wait_for_text(&format!("{name} has been away for")).await;
    browser.wait_for("/jobs? runs? elsewhere/.test(document.querySelector('h1').innerText)").await;

    // Each lost attempt and its successor are bars, and an arc leads from one to the other, on the first screen.
    let arcs = format!("document.querySelectorAll('.timeline .arc').length === {}", number_on(victim));
    browser.wait_for(&arcs).await;
    browser.wait_for("document.querySelector('.timeline svg').getBoundingClientRect().bottom < innerHeight").await;
    // The tasks of the array have bars, too.
    browser.wait_for("document.querySelectorAll('.timeline [aria-label^=\"frame 12\"]').length === 1").await;
    browser.wait_for_text("check data failed: exit code 3").await;
    let status = cluster.flockwork(&[0], &["status"]).await.success();
    assert!(status.contains(&format!("{name} has been away for")) && status.contains(" elsewhere."), "{status}");
    browser.check_messages();
    if let Some(path) = std::env::var_os(PICTURE) {
        // The bars of the new attempts grow until their names fit.
        let bars = "[...document.querySelectorAll('.timeline [data-phase=running] > rect:first-child')]";
        browser.wait_for(&format!("{bars}.every((bar) => bar.width.baseVal.value > 200)")).await;
        browser.save_picture(path.as_ref()).await;
    }
    for fold in &folds {
        cluster.cancel(0, fold, "the test is over").await;
    }
    cluster.all_ended(0, &folds).await;
}

#[tokio::test]
async fn console_links_to_the_jobs_that_ran_twice_during_a_network_partition() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::with(3, |_| "--slots 8 --enable-fault-injection".to_owned()).await;
    let id = cluster.submit(0, json!({"command": ["sleep", long_sleep()], "name": "twin"})).await;
    let alone = cluster.runs_on(0, &id).await;
    let other = (alone + 1) % 3;
    cluster.cut_off(&[alone]).await;
    cluster.job_where(other, &id, |job| job["state"] == "running" && job["attempts"][1].is_object()).await;
    browser.open(&cluster.node(alone).url("/")).await;
    let name = cluster.node(alone).name.clone();
    browser.wait_for_text(&format!("{name} reaches 1 of 3 nodes.")).await;

    cluster.heal().await;
    cluster.agree().await;
    browser.wait_for_text("ran twice at the same time").await;
    browser.evaluate("document.querySelector('[data-kind=ran_twice] a').click()").await;
    browser.wait_for_text("1 job ran twice").await;
    browser.wait_for_text("twin").await;
    browser.check_messages();
    cluster.cancel(other, &id, "the test is over").await;
}

#[tokio::test]
#[ignore = "slow: .ci/run runs it"]
async fn console_fits_on_a_phone_and_keeps_the_focus() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::of(3).await;
    let name = "numbered-with-a-long-name-that-has-no-place-to-break-".repeat(3);
    let array = json!({"command": ["sh", "-c", "exit $(({} == 7))"], "name": name, "array": {"range": "1-12"}});
    let array = cluster.submit(0, array).await;
    let impossible = cluster.submit(0, json!({"command": ["true"], "require": {"gpu": "yes"}})).await;
    let ended = cluster.ended(0, &array).await;
    assert_eq!(ended["state"], "failed", "{ended}");
    let plot = json!({"command": ["sh", "-c", "mkdir plots && echo > plots/loss.png"], "files_out": ["plots"]});
    let plot = cluster.submit(0, plot).await;
    cluster.ended(0, &plot).await;
    let views = VIEWS.map(|(address, text)| (address.to_owned(), text.to_owned())).into_iter().chain([
        (format!("jobs/{array}"), "Tasks".to_owned()),
        (format!("jobs/{array}?state=failed"), "exit code 1".to_owned()),
        (format!("jobs/{impossible}"), reason_of(&cluster, &impossible).await),
        (format!("jobs/{plot}"), "plots/loss.png".to_owned()),
        // Browsers read a backslash as a slash, and the result of a job can look like another job.
        (format!("jobs/{plot}\\result"), "This page does not exist".to_owned()),
    ]);
    for (address, text) in views {
        for (width, scheme) in [(390, "light"), (1400, "dark")] {
            browser.set_window(width, 800, scheme).await;
            browser.open(&cluster.node(1).url(&format!("/#/{address}"))).await;
            browser.wait_for_text(&text).await;
            let needed = browser.evaluate("document.documentElement.scrollWidth").await;
            assert!(needed.as_u64() <= Some(width.into()), "/#/{address} needs {needed} of {width} pixels");
        }
    }

    // The list is rendered again for each new job. The focused row stays the same.
    browser.open(&cluster.node(1).url("/#/jobs")).await;
    browser.wait_for("document.querySelectorAll('[data-row]').length === 3").await;
    browser.evaluate("document.querySelectorAll('[data-row]')[1].focus()").await;
    let focused = browser.evaluate("document.activeElement.innerText").await;
    let specs = vec![json!({"command": ["true"]}); 50];
    cluster.submit_all(0, &specs, true).await;
    browser.wait_for("document.querySelectorAll('[data-row]').length === 53").await;
    let title = "document.activeElement.querySelector('.title a').innerText";
    let title = browser.evaluate(title).await;
    assert!(focused.as_str().unwrap().contains(title.as_str().unwrap()), "the focus moved from {focused} to {title}");
    browser.check_messages();
}

/// Returns why a job waits, in the words of `flockwork explain`.
async fn reason_of(cluster: &Cluster, id: &str) -> String {
    eventually("the job has a reason", seconds(20), async || {
        let (_, explained): (u16, Value) = cluster.get(0, &format!("/v1/jobs/{id}/explain")).await;
        explained["reason"].as_str().map(str::to_owned).ok_or_else(|| explained.to_string())
    })
    .await
}

#[tokio::test]
async fn console_shows_the_next_runs_of_a_schedule_and_what_a_job_waits_for() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::of(1).await;
    let schedule = json!({"command": ["true"], "name": "tick", "schedule": {"every": "1h"}});
    let schedule = cluster.submit(0, schedule).await;
    browser.open(&cluster.node(0).url(&format!("/#/jobs/{schedule}"))).await;
    browser.wait_for_text("next runs").await;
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
async fn page_from_the_time_before_a_restart_has_no_rights_if_other_people_run_jobs() {
    let Some(mut browser) = Browser::start().await else { return };
    let mut cluster = Cluster::of(1).await;
    cluster.flockwork(&[0], &["token", "create", "eve"]).await.success();
    browser.open(&cluster.node(0).url("/#/nodes")).await;
    browser.wait_for_text("this page").await;
    let first_host = browser.evaluate("location.host").await;
    let status_at = async |cluster: &Cluster, host: &str| {
        let request = cluster.request(0, Method::GET, "/v1/jobs").header("sec-fetch-site", "same-origin");
        send_request(request.header("host", host)).await.0
    };
    assert_eq!(status_at(&cluster, &text(&first_host)).await, 200);
    assert_eq!(status_at(&cluster, cluster.node(0).http_addr()).await, 421);

    cluster.kill(0).await;
    cluster.restart(&[0]).await;
    assert_eq!(status_at(&cluster, &text(&first_host)).await, 421);
    browser.wait_for(&format!("location.host != {first_host}")).await;
    browser.wait_for_text("this page").await;
}

/// An expression for the texts of the buttons and check boxes in the main part of the page.
const CONTROLS: &str = "[...document.querySelectorAll('main button, main [type=checkbox]')]\
                        .map((it) => it.innerText || it.ariaLabel).join()";

#[tokio::test]
async fn console_counts_tasks_and_shows_what_a_node_and_a_job_use() {
    let Some(mut browser) = Browser::start().await else { return };
    let mut cluster = Cluster::with(1, |_| "--slots 9".to_owned()).await;
    let with_long_name = cluster.add(&"W".repeat(40), None);
    cluster.restart(&[with_long_name]).await;
    let require = json!({"node": "node-0"});
    let busy = json!({"command": ["sh", "-c", crate::top::BUSY_CHILD], "name": "busy", "require": require});
    let busy = cluster.submit(0, busy).await;
    cluster.job_where(0, &busy, |job| job["state"] == "running").await;
    let (command, name) = (json!(["sleep", long_sleep()]), "W".repeat(200));
    let array = json!({"command": command, "name": name, "array": {"range": "1-12"}, "require": require});
    let array = cluster.submit(0, array).await;
    browser.set_window(1400, 900, "light").await;
    browser.open(&cluster.node(0).url("/")).await;
    browser.wait_for("/^9\\s+running\\s+4\\s+waiting/.test(document.querySelector('.chips')?.innerText)").await;

    let names = "[...document.querySelectorAll('.timeline text.node')]";
    let fits = "it.getBoundingClientRect().right < document.querySelector('.lane').getBoundingClientRect().left";
    browser.wait_for(&format!("{names}.length === 2 && {names}.every((it) => it.textContent && {fits})")).await;
    let labels = "[...document.querySelectorAll('.bar text.inside')]";
    let fits = "it.getBoundingClientRect().right <= it.parentNode.firstChild.getBoundingClientRect().right";
    browser.wait_for(&format!("{labels}.length === 9 && {labels}.every((it) => {fits})")).await;

    browser.evaluate("document.querySelector('.chips a[href$=pending]').click()").await;
    browser.wait_for_text("4 pending tasks").await;
    browser.open(&cluster.node(0).url("/#/nodes")).await;
    browser.wait_for_text("this page").await;
    browser.evaluate("document.querySelector('.nodes a[href$=node-0]').click()").await;
    browser.wait_for("document.querySelectorAll('.running tbody tr').length === 9").await;
    browser.wait_for("document.querySelector('.running tbody a').innerText === 'busy'").await;
    browser.evaluate("document.querySelector('.running tbody a').click()").await;
    browser
        .wait_for("/^memory: 1\\d\\d MiB now/.test(document.querySelector('[data-figure=memory_bytes]')?.innerText)")
        .await;
    browser.wait_for("document.querySelector('[data-figure=cpus] path').getBBox().height > 0").await;
    browser.check_messages();
    for id in [&busy, &array] {
        cluster.cancel(0, id, "the test is over").await;
        cluster.ended(0, id).await;
    }
}

#[tokio::test]
async fn dismissed_failure_stays_away_until_another_job_fails() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::of(1).await;
    cluster.ended(0, &cluster.shell(0, "exit 3").await).await;
    browser.open(&cluster.node(0).url("/")).await;
    browser.wait_for_text("failed: exit code 3").await;
    browser.evaluate("document.querySelector('[data-kind=failed] button').click()").await;
    browser.wait_for_text("Nothing needs your attention.").await;
    browser.open(&cluster.node(0).url("/")).await;
    browser.wait_for_text("show 1 dismissed").await;
    cluster.shell(0, "exit 3").await;
    browser.wait_for_text("2 jobs failed: exit code 3").await;
    browser.check_messages();
}

#[tokio::test]
async fn console_has_buttons_only_for_what_the_token_may_do() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::of(1).await;
    let other = cluster.submit(0, json!({"command": ["true"], "name": "other", "delay": "1h"})).await;
    // With this token, the node serves its console to its own machine under another name.
    cluster.flockwork(&[0], &["token", "create", "eve"]).await.success();
    browser.open(&cluster.node(0).url("/")).await;
    browser.wait_for_text("sees it").await;
    let origin = text(&browser.evaluate("location.origin").await);
    browser.call("Network.enable", json!({})).await;
    for (role, of_list, has_all) in
        [("read", "", false), ("submit", "Select own", false), ("admin", "Select own,Select other", true)]
    {
        let token = cluster.flockwork(&[0], &["token", "create", role, "--role", role, "-o", "id"]).await.success();
        let authorization = format!("Bearer {}", token.trim());
        if role == "submit" {
            let request = cluster.request(0, Method::POST, "/v1/jobs").header("authorization", &authorization);
            let (status, answer) =
                send_request(request.json(&json!({"command": ["true"], "name": "own", "delay": "1h"}))).await;
            assert!(status < 300, "{answer}");
        }
        browser.call("Network.setExtraHTTPHeaders", json!({"headers": {"authorization": authorization}})).await;
        let mut controls_of = async |address: &str, shown: &str| {
            browser.open(&format!("{origin}{address}")).await;
            browser.wait_for_text("sees it").await;
            browser.wait_for_text(shown).await;
            text(&browser.evaluate(CONTROLS).await)
        };
        assert_eq!(controls_of("/#/jobs", "other").await, of_list, "{role}");
        assert_eq!(controls_of("/#/nodes", "this page").await.contains("Drain"), has_all, "{role}");
        assert_eq!(controls_of(&format!("/#/jobs/{other}"), "Details").await.contains("Cancel"), has_all, "{role}");
    }
    browser.check_messages();
}

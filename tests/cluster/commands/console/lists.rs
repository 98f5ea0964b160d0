//! Tests the list of jobs: its search, its focus and its width.

use serde_json::{Value, json};

use super::{Viewer, click, texts_of};
use crate::browser::Browser;
use crate::cluster::Cluster;
use crate::{eventually, seconds};

/// The address of each view, with a text that it shows when its data have arrived.
const VIEWS: [(&str, &str); 7] = [
    ("", "Needs attention"),
    ("jobs", "of 12 tasks succeeded"),
    ("nodes", "this page"),
    ("usage", "Show each day"),
    ("ring", "Who decides"),
    ("merges", "Nodes that were down"),
    ("elsewhere", "does not exist"),
];

#[tokio::test]
#[ignore = ".ci/long"]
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

    browser.open(&cluster.node(1).url(&format!("/#/jobs/{plot}"))).await;
    let holders = texts_of("[aria-label=Copies] td:first-child");
    browser.wait_for(&format!("{holders} === 'node-0, node-1, node-2'")).await;
    let states = texts_of("p.reason, .attempts");
    assert_eq!(browser.evaluate(&format!("{states}.match(/succeeded/g).length")).await, 1);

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
#[ignore = ".ci/run"]
async fn search_keeps_the_focus_and_finds_ids_tasks_and_names_in_any_case() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::of(1).await;
    let array = cluster.submit(0, json!({"command": ["true"], "name": "part {}", "array": {"range": "6-7"}})).await;
    cluster.ended(0, &array).await;
    for name in ["timing", "<b>Thirty"] {
        cluster.submit(0, json!({"command": ["true"], "name": name, "hold": true})).await;
    }
    let titles = texts_of(".jobs .title a");
    for viewer in Viewer::of_each_role(&cluster, 0).await {
        viewer.open(&mut browser, "jobs").await;
        click(&mut browser, "[role=search] input").await;
        browser.type_text("ti").await;
        browser.wait_for(&format!("{titles} === 'timing'")).await;
        browser.type_text("mj").await;
        browser.wait_for_text("No job matches").await;
        assert_eq!(browser.evaluate("document.activeElement.value").await, "timj");

        let task = format!("{}.7", &array[..8]);
        for (search, title) in [(&array[..8], "part {}"), (task.as_str(), "part 7"), ("THIRTY", "<b>Thirty")] {
            browser.evaluate("document.activeElement.select()").await;
            browser.type_text(search).await;
            browser.wait_for(&format!("{titles} === '{title}'")).await;
        }
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn tasks_with_long_paths_fit_the_window_and_leave_room_for_the_reason() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::of(1).await;
    let path = format!("/data/{}.fastq", "sample_".repeat(13));
    let spec = json!({"command": ["test", "-e", "{}"], "array": {"lines": [path]}});
    let array = cluster.submit(0, spec).await;
    cluster.ended(0, &array).await;
    for viewer in Viewer::of_each_role(&cluster, 0).await {
        viewer.open(&mut browser, &format!("jobs?array={array}")).await;
        browser.wait_for_text("exit code 1").await;
        for width in [390, 700, 1000, 1200, 1400] {
            browser.set_window(width, 800, "light").await;
            let needed = browser.evaluate("document.documentElement.scrollWidth").await;
            assert!(needed.as_u64() <= Some(width.into()), "the page needs {needed} of {width} pixels");
            let reason = browser.evaluate("document.querySelector('td.reason').offsetWidth").await;
            assert!(reason.as_u64() > Some(u64::from(width) / 6), "the reason has {reason} of {width} pixels");
        }
    }
    browser.check_messages();
}

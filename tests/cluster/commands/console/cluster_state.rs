//! Tests what the console says about the whole cluster: the header, Now, Nodes, Ring and Merges.
//!
//! This command makes the picture of the README, from the cluster of the first test:
//! `FLOCKWORK_CONSOLE_PICTURE=docs/charts/console.webp cargo test --test cluster console_says -- --ignored`

use reqwest::Method;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{ROLES, Viewer, click, texts_of};
use crate::browser::Browser;
use crate::cluster::{Cluster, text};
use crate::processes::long_sleep;
use crate::{eventually, seconds};

/// If this environment variable is set, the first test saves a picture of the console under this path.
const PICTURE: &str = "FLOCKWORK_CONSOLE_PICTURE";

#[tokio::test]
#[ignore = ".ci/long"]
async fn console_says_that_a_node_died_and_that_its_jobs_moved() {
    let Some(mut browser) = Browser::start().await else { return };
    let mut cluster = Cluster::with(3, |_| "--slots 4".to_owned()).await;
    browser.set_window(1400, 900, "light").await;
    browser.open(&cluster.node(0).url("/")).await;
    browser.wait_for_text("converged: All 3 nodes agree.").await;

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
    browser.wait_for_text(&format!("{name} has been down for")).await;
    browser.wait_for("/jobs? runs? elsewhere/.test(document.querySelector('h1').innerText)").await;

    // Each lost attempt and its successor are bars, and an arc leads from one to the other, on the first screen.
    let arcs = format!("document.querySelectorAll('.timeline .arc').length === {}", number_on(victim));
    browser.wait_for(&arcs).await;
    browser.wait_for("document.querySelector('.timeline svg').getBoundingClientRect().bottom < innerHeight").await;
    // The tasks of the array have bars, too.
    browser.wait_for("document.querySelectorAll('.timeline [aria-label^=\"frame 12\"]').length === 1").await;
    browser.wait_for_text("check data failed: exit code 3").await;
    assert_eq!(browser.evaluate("/away|out of reach/.test(document.body.textContent)").await, false);
    browser.wait_for_text(&format!("{name} is down since")).await;
    let label = "document.querySelector('.down-text').getBBox()";
    let bars = "[...document.querySelectorAll('.timeline .bar')].map((bar) => bar.getBBox())";
    let is_apart = format!("bar.y + bar.height <= {label}.y || bar.y >= {label}.y + {label}.height");
    assert_eq!(browser.evaluate(&format!("{bars}.every((bar) => {is_apart})")).await, true);
    let status = cluster.flockwork(&[0], &["status"]).await.success();
    assert!(status.contains(&format!("{name} has been down for")) && status.contains(" elsewhere."), "{status}");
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
#[ignore = ".ci/long"]
async fn console_links_to_the_jobs_that_ran_twice_during_a_network_partition() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::with(3, |_| "--slots 8 --enable-fault-injection".to_owned()).await;
    let id = cluster.submit(0, json!({"command": ["sleep", long_sleep()], "name": "twin"})).await;
    let alone = cluster.runs_on(0, &id).await;
    let other = (alone + 1) % 3;
    cluster.cut_off(&[alone]).await;
    cluster.job_where(other, &id, |job| job["state"] == "running" && job["attempts"][1].is_object()).await;
    // With this write, each side has one that the other lacks.
    cluster.flockwork(&[alone], &["update", id.as_str(), "--timeout", "1h"]).await.success();
    browser.open(&cluster.node(alone).url("/")).await;
    let name = cluster.node(alone).name.clone();
    browser.wait_for_text(&format!("{name} reaches 1 of 3 nodes.")).await;

    cluster.heal().await;
    cluster.agree().await;
    browser.wait_for_text("ran twice at the same time").await;
    browser.evaluate("document.querySelector('[data-kind=ran_twice] a').click()").await;
    browser.wait_for_text("1 job ran twice").await;
    browser.wait_for_text("twin").await;
    browser.open(&cluster.node(other).url(&format!("/#/jobs/{id}"))).await;
    browser.wait_for_text("merged two concurrent copies").await;
    browser.wait_for_text("union of attempts").await;
    browser.wait_for_text(&format!("Ran at the same time as attempt 1 on {name}.")).await;
    let shown = cluster.flockwork(&[other], &["debug", "twin"]).await.success();
    assert!(shown.contains(&format!("attempt 1 on {name}")) && shown.contains("maximum for each writer"), "{shown}");
    browser.check_messages();
    cluster.cancel(other, &id, "the test is over").await;
}

/// Draws a timeline of 100 s in place of the page. The job `twin` runs on node a until second 60, and on node c from second 40.
/// Its arc passes the start of a bar, and of a stripe, on node b.
const DRAW_TIMELINE: &str = r"(async () => {
    const { html, render } = await import('/console/vendor/preact-htm.js');
    const { Timeline } = await import('/console/timeline.js');
    const begin = Date.now() - 100000;
    const time = (second) => new Date(begin + second * 1000).toISOString();
    const attempt = (job, number, node, from, to) =>
        ({ job, title: job, number, node, phase: 'stopped', started_at: time(from), ended_at: time(to), ran_twice: job === 'twin' });
    const attempts = [
        { ...attempt('twin', 1, 'a', 0, 60), replaced_by: { number: 2, node: 'c' } },
        attempt('bystander', 1, 'b', 38, 90),
        attempt('twin', 2, 'c', 40, 80),
    ];
    const data = { from: time(0), to: time(100), attempts, density: null, absences: [{ node: 'b', from: time(36), until: null }] };
    const box = document.createElement('main');
    document.querySelector('#console').replaceWith(box);
    render(html`<${Timeline} data=${data} nodes=${['a', 'b', 'c'].map((id) => ({ id, name: id }))} />`, box);
})()";

/// An expression for the labels of the timeline that no arc crosses.
const UNCROSSED_LABELS: &str = r"(() => {
    const pointsOf = (arc) => Array.from({ length: Math.ceil(arc.getTotalLength()) }, (_, at) => arc.getPointAtLength(at));
    const points = [...document.querySelectorAll('.arc path')].flatMap(pointsOf);
    const has = (box, { x, y }) => x > box.x && x < box.x + box.width && y > box.y && y < box.y + box.height;
    const labels = [...document.querySelectorAll('.bar text, .down-text')];
    return labels.filter((label) => !points.some((point) => has(label.getBBox(), point))).map((label) => label.textContent);
})()";

/// An expression for the hatched share of each bar of the timeline, in percent.
const HATCHED_SHARES: &str = r"[...document.querySelectorAll('.bar')].map((bar) =>
    Math.round(100 * (bar.querySelector('[fill*=twice]')?.getBBox().width ?? 0) / bar.firstChild.getBBox().width))";

/// An expression for the number of labels of the timeline that stand directly on stripes or hatching.
const HATCHED_LABELS: &str = r"[...document.querySelectorAll('.bar text, .down-text')].filter((label) => {
    const box = label.getBoundingClientRect();
    const below = document.elementsFromPoint(box.x + box.width / 2, box.y + box.height / 2);
    return below.find((shape) => shape.tagName === 'rect').matches('.overlap, .down');
}).length";

#[tokio::test]
#[ignore = ".ci/long"]
async fn timeline_keeps_labels_clear_of_arcs_and_hatches_only_the_overlap() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::of(1).await;
    browser.set_window(1400, 900, "light").await;
    browser.open(&cluster.node(0).url("/#/nodes")).await;
    browser.wait_for_text("this page").await;
    browser.evaluate(DRAW_TIMELINE).await;
    browser.wait_for("document.querySelector('.arc')").await;
    let labels = browser.evaluate(UNCROSSED_LABELS).await;
    assert_eq!(labels.as_array().unwrap().len(), 4, "{labels}");
    assert_eq!(browser.evaluate(HATCHED_SHARES).await, json!([33, 0, 50]));
    assert_eq!(browser.evaluate(HATCHED_LABELS).await, 0);
    let legend = "getComputedStyle(document.querySelector('.legend .stopped')).backgroundColor";
    let bar = "getComputedStyle(document.querySelector('[data-phase=stopped] rect')).fill";
    assert_eq!(browser.evaluate(&format!("{legend} === {bar}")).await, true);
    browser.check_messages();
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn console_counts_tasks_and_shows_what_a_node_and_a_job_use() {
    let Some(mut browser) = Browser::start().await else { return };
    let mut cluster = Cluster::with(1, |_| "--slots 9".to_owned()).await;
    let with_long_name = cluster.add(&"W".repeat(40), None);
    cluster.restart(&[with_long_name]).await;
    let require = json!({"node": "node-0"});
    let busy = json!({"command": ["sh", "-c", crate::commands::top::BUSY_CHILD], "name": "busy", "require": require});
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
    browser.wait_for("/ of [0-9.]+ CPUs? reserved/.test(document.querySelector('.nodes').innerText)").await;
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
#[ignore = ".ci/long"]
async fn dismissed_failure_stays_away_until_another_job_fails() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::of(1).await;
    cluster.ended(0, &cluster.shell(0, "exit 3").await).await;
    browser.open(&cluster.node(0).url("/")).await;
    browser.wait_for_text("failed: exit code 3").await;
    assert_eq!(browser.evaluate("document.body.innerText.includes('(no token)')").await, false);
    browser.evaluate("document.querySelector('[data-kind=failed] button').click()").await;
    browser.wait_for_text("Nothing needs your attention.").await;
    browser.open(&cluster.node(0).url("/")).await;
    browser.wait_for_text("show 1 dismissed").await;
    cluster.shell(0, "exit 3").await;
    browser.wait_for_text("2 jobs failed: exit code 3").await;
    browser.check_messages();
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn console_says_whose_jobs_failed_and_who_used_the_cluster() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::of(1).await;
    let mut ended_at = Value::Null;
    for user in ["ann", "bob"] {
        let token = cluster.flockwork(&[0], &["token", "create", user, "--role", "admin", "-o", "id"]).await.success();
        let spec = json!({"command": ["sh", "-c", "sleep 0.1; exit 3"], "name": format!("<i>{user}-job")});
        let request = cluster.request(0, Method::POST, "/v1/jobs").bearer_auth(token.trim()).json(&spec);
        let receipt: Value = request.send().await.unwrap().json().await.unwrap();
        ended_at = cluster.ended(0, &text(&receipt["id"])).await["ended_at"].take();
    }
    browser.set_window(1400, 900, "light").await;
    browser.open(&cluster.node(0).url("/")).await;
    browser.wait_for_text("<i>ann-job by ann at ").await;
    browser.wait_for_text("<i>bob-job by bob at ").await;
    assert_eq!(browser.evaluate("document.querySelector('.examples time').dateTime").await, ended_at);

    click(&mut browser, "[aria-label=Period] :last-child").await;
    let hours = "Math.round((Date.now() - Date.parse(new URL(name).searchParams.get('from'))) / 3600000)";
    browser.wait_for(&format!("performance.getEntriesByType('resource').some(({{name}}) => {hours} === 24)")).await;

    click(&mut browser, "nav [href$=usage]").await;
    for user in ["ann", "bob"] {
        let is_drawn = format!("bar.textContent.startsWith('{user}, ') && bar.getBBox().height > 0");
        browser
            .wait_for(&format!("[...document.querySelectorAll('.usage-chart rect')].some((bar) => {is_drawn})"))
            .await;
    }
    browser.check_messages();
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn failure_needs_attention_until_a_retry_repairs_it() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::of(1).await;
    let desk = TempDir::new().unwrap();
    let array =
        json!({"command": ["test", "-e", desk.path().join("{}")], "name": "part {}", "array": {"range": "1-2"}});
    let array = cluster.submit(0, array).await;
    cluster.ended(0, &array).await;
    browser.open(&cluster.node(0).url("/")).await;
    browser.wait_for_text("2 tasks of part {} failed").await;
    for (number, left) in [("1", "part 2 failed: exit code 1"), ("2", "")] {
        std::fs::write(desk.path().join(number), "").unwrap();
        let retry = cluster.flockwork(&[0], &["retry", array.as_str()]).await.success();
        cluster.ended(0, retry.trim()).await;
        browser.wait_for(&format!("{} === '{left}'", texts_of("[data-kind=failed] > span"))).await;
    }
    browser.check_messages();
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn second_submit_clears_only_the_failures_of_equal_work() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::of(1).await;
    let desk = TempDir::new().unwrap();
    browser.open(&cluster.node(0).url("/")).await;
    for (range, left) in [("1-2", "2 tasks of part {} failed"), ("1-1", "part 2 failed")] {
        let array =
            json!({"command": ["test", "-e", desk.path().join("{}")], "name": "part {}", "array": {"range": range}});
        cluster.submit(0, array).await;
        browser.wait_for(&format!("{} === '{left}: exit code 1'", texts_of("[data-kind=failed] > span"))).await;
        std::fs::write(desk.path().join("1"), "").unwrap();
    }
    browser.check_messages();
}

/// An expression that holds if the header is red, and the rest of the page is dimmed.
const IS_OUTDATED: &str = "document.querySelector('header .state').dataset.tone === 'bad' \
                           && getComputedStyle(document.querySelector('main').lastElementChild).opacity < 1";

#[tokio::test]
#[ignore = ".ci/run"]
async fn page_says_that_no_node_answers_behind_the_proxy() {
    let Some(mut browser) = Browser::start().await else { return };
    let mut cluster = Cluster::of(1).await;
    for role in ROLES {
        let viewer = Viewer::start(&cluster, 0, role).await;
        viewer.open(&mut browser, "nodes").await;
        browser.wait_for_text("1 of 1 nodes").await;
        cluster.kill(0).await;
        browser.wait_for_text("No node answers").await;
        browser.wait_for(IS_OUTDATED).await;
        if role == "admin" {
            browser.open(&viewer.url).await;
            browser.wait_for("document.body?.innerText.startsWith('No node answers')").await;
        } else {
            cluster.restart(&[0]).await;
            browser.wait_for_text("1 of 1 nodes").await;
        }
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn header_is_not_green_above_a_frozen_node_or_after_the_end_of_the_token() {
    let Some(mut browser) = Browser::start().await else { return };
    let mut cluster = Cluster::of(1).await;
    let viewer = Viewer::start(&cluster, 0, "read").await;
    viewer.open(&mut browser, "").await;
    cluster.freeze(0);
    browser.wait_for(IS_OUTDATED).await;
    cluster.resume(0);
    browser.wait_for_text("1 of 1 nodes").await;
    cluster.flockwork(&[0], &["token", "revoke", "read"]).await.success();
    browser.wait_for_text("state unknown").await;
    browser.wait_for(IS_OUTDATED).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn ring_shows_the_verdict_and_the_members_on_both_sides_of_a_network_partition() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::with(3, |_| "--enable-fault-injection".to_owned()).await;
    let of_majority = [Viewer::start(&cluster, 0, "submit").await, Viewer::start(&cluster, 0, "admin").await];
    let alone = Viewer::start(&cluster, 2, "read").await;
    cluster.cut_off(&[2]).await;
    for (viewer, via, states) in [
        (&of_majority[0], 0, "alive,alive,down"),
        (&of_majority[1], 0, "alive,alive,down"),
        (&alone, 2, "down,down,alive"),
    ] {
        viewer.open(&mut browser, "ring").await;
        browser.wait_for(&format!("{}.replace(/[^a-z,]/g, '') === '{states}'", texts_of(".members .badge"))).await;
        eventually("the page has the verdict of the node", seconds(60), async || {
            let state = text(&cluster.get(via, "/debug/convergence").await.1["verdict"]["state"]);
            let shown = text(&browser.evaluate(&texts_of(".verdict")).await);
            if state != "converged" && shown.contains(&state) { Ok(()) } else { Err(shown) }
        })
        .await;
        assert_eq!(browser.evaluate("document.body.innerText.includes('so they agree')").await, false);
    }
}

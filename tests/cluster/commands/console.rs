//! Tests of the web console in Chromium, against real nodes.
//!
//! - Without Chromium the tests are skipped, and print so.
//! - Each test fails if the page causes an error message or violates its content security policy.
//! - This command makes the picture of the README, from the cluster of the first test:
//!   `FLOCKWORK_CONSOLE_PICTURE=docs/charts/console.webp cargo test --test cluster console_says -- --ignored`

use std::path::Path;

use axum::Router;
use axum::body::Body;
use axum::http::{HeaderMap, StatusCode, Uri};
use reqwest::Method;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::browser::Browser;
use crate::cluster::{Cluster, send_request, text};
use crate::processes::long_sleep;
use crate::{eventually, seconds};

/// If this environment variable is set, the first test saves a picture of the console under this path.
const PICTURE: &str = "FLOCKWORK_CONSOLE_PICTURE";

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
#[ignore = ".ci/long"]
async fn page_from_the_time_before_a_restart_has_no_rights_if_other_people_run_jobs() {
    let Some(mut browser) = Browser::start().await else { return };
    let mut cluster = Cluster::of(1).await;
    cluster.flockwork(&[0], &["token", "create", "eve", "--role", "submit"]).await.success();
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
async fn console_has_buttons_only_for_what_the_token_may_do() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::of(1).await;
    let other = cluster.submit(0, json!({"command": ["true"], "name": "other", "delay": "1h"})).await;
    // With this token, the node serves its console to its own machine under another name.
    cluster.flockwork(&[0], &["token", "create", "eve", "--role", "submit"]).await.success();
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
    for (user, title) in [("submit", "own"), ("(no+token)", "other")] {
        browser.open(&format!("{origin}/#/jobs?user={user}")).await;
        browser.wait_for(&format!("{} === '{title}'", texts_of(".jobs .title a"))).await;
    }
    browser.check_messages();
}

/// Starts a reverse proxy for the GET requests of node 0 below a path, and returns the URL of the console there.
async fn start_proxy(cluster: &Cluster, passes_host: bool) -> String {
    let client = cluster.request(0, Method::GET, "/").build_split().0;
    let node = cluster.node(0).url("");
    let forward = move |uri: Uri, mut headers: HeaderMap| {
        if !passes_host {
            headers.remove("host");
        }
        let request = client.get(format!("{node}{uri}")).headers(headers);
        async move {
            let response = request.send().await.map_err(|_| StatusCode::BAD_GATEWAY)?;
            let status = response.status();
            let headers = response.headers().clone();
            Ok::<_, StatusCode>((status, headers, Body::from_stream(response.bytes_stream())))
        }
    };
    let router: Router = Router::new().nest_service("/user/ann", axum::routing::get(forward));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/user/ann/", listener.local_addr().unwrap());
    tokio::spawn(async move { axum::serve(listener, router).await });
    url
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn console_works_below_the_path_of_a_proxy_or_names_the_missing_header() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::of(1).await;
    let spec = json!({"command": ["sh", "-c", "echo proxied | tr a-z A-Z | tee out.txt"], "files_out": ["out.txt"]});
    let id = cluster.submit(0, spec).await;
    cluster.ended(0, &id).await;
    let url = start_proxy(&cluster, true).await;
    browser.open(&format!("{url}#/jobs/{id}")).await;
    browser.wait_for("document.querySelector('[aria-label=Output]')?.innerText.includes('PROXIED')").await;
    browser.wait_for("document.querySelector('.files [download]')").await;
    assert_eq!(browser.evaluate(&format!("[...document.links].every((a) => a.href.startsWith('{url}'))")).await, true);
    browser.check_messages();

    browser.open(url.trim_end_matches('/')).await;
    browser.wait_for_text("must end with a slash").await;
    browser.open(&start_proxy(&cluster, false).await).await;
    browser.wait_for_text("must pass the browser's Host header").await;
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

/// Returns an expression for the texts of the matching elements, with commas between them.
fn texts_of(selector: &str) -> String {
    format!("[...document.querySelectorAll('{selector}')].map((it) => it.innerText).join()")
}

/// Waits for an element, and clicks with the mouse at its middle.
async fn click(browser: &mut Browser, selector: &str) {
    let element = format!("document.querySelector('{selector}')");
    browser.wait_for(&element).await;
    let middle = "(it) => { it.scrollIntoView({block: 'center'}); const box = it.getBoundingClientRect(); \
                  return [box.x + box.width / 2, box.y + box.height / 2]; }";
    let place = browser.evaluate(&format!("({middle})({element})")).await;
    for kind in ["mousePressed", "mouseReleased"] {
        let event = json!({"type": kind, "x": place[0], "y": place[1], "button": "left", "clickCount": 1});
        browser.call("Input.dispatchMouseEvent", event).await;
    }
}

/// Waits for a download, and returns its text. Chromium may reserve the name with an empty file.
async fn downloaded(path: &Path) -> String {
    eventually("the browser has saved the file", seconds(60), async || {
        std::fs::read_to_string(path).ok().filter(|saved| !saved.is_empty()).ok_or_else(|| path.display().to_string())
    })
    .await
}

/// A task with the learning rate `$1`. The best one fails until the file `$2` exists. Its picture is 3 pixels wide.
const TRAIN: &str = r#"
case $1 in 0.001) loss=10.50 ;; 0.01) test -e "$2" || exit 3; loss=2e-2 ;; 0.1) loss=9.87654321 ;; *) loss=NaN ;; esac
echo '{"test": {"loss": '$loss'}, "lr": '$1', "7": [1, 2], "note": "=<b>\"x\"</b>"}' > result.json
echo iVBORw0KGgoAAAANSUhEUgAAAAMAAAABCAAAAAA+i0toAAAADElEQVR4nGNgYGAAAAAEAAH2FzhVAAAAAElFTkSuQmCC | base64 -d > "lr-$1.png"
echo '<script>localStorage.ran = 1</script>' > report.html
"#;

#[tokio::test]
#[ignore = ".ci/long"]
async fn sweep_page_merges_a_retry_and_leads_to_the_picture_of_the_best_task() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::of(1).await;
    let desk = TempDir::new().unwrap();
    let repaired = desk.path().join("repaired");
    let lines = [("0.001", "8"), ("0.01", "8"), ("0.1", "32"), ("1", "32")]
        .map(|(lr, batch)| format!(r#"{{"lr":"{lr}","batch":"{batch}"}}"#));
    let sweep = json!({
        "name": "train {#column:lr}",
        "command": ["sh", "-c", TRAIN, "train", "{#column:lr}", repaired],
        "array": {"lines": lines},
        "files_out": ["result.json", "*.png", "report.html"],
    });
    let sweep = cluster.submit(0, sweep).await;
    browser.call("Page.setDownloadBehavior", json!({"behavior": "allow", "downloadPath": desk.path()})).await;
    browser.set_window(1400, 900, "light").await;
    browser.open(&cluster.node(0).url(&format!("/#/jobs/{sweep}"))).await;
    browser.wait_for_text("train {lr}").await;
    browser.wait_for_text("exit code 3").await;

    // The open page finds the retry.
    cluster.ended(0, &sweep).await;
    std::fs::write(&repaired, "").unwrap();
    cluster.flockwork(&[0], &["retry", sweep.as_str()]).await.success();
    browser.wait_for_text("4 of 4 tasks succeeded; 1 retried").await;
    browser.wait_for("document.querySelector('.scatter')?.ariaLabel === 'test.loss against lr, 3 tasks'").await;
    browser.wait_for("document.querySelector('[data-unread]').dataset.unread === '0'").await;
    assert_eq!(browser.evaluate(&texts_of("[data-state=failed], .sheet b")).await, "");
    assert_eq!(browser.evaluate("document.body.innerText.includes('#column')").await, false);
    assert_eq!(browser.evaluate("document.querySelector('[name=xscale]').checked").await, true);

    assert_eq!(browser.evaluate(&texts_of(r#".sheet [title="9.87654321"]"#)).await, "9.87654");
    click(&mut browser, "#save:enabled").await;
    let saved = downloaded(&desk.path().join(format!("results-{}.csv", &sweep[..8]))).await;
    assert_eq!(saved, cluster.flockwork(&[0], &["results", sweep.as_str()]).await.success());

    click(&mut browser, "th [name$=loss]").await;
    browser.wait_for(&format!("{} === '2,3,1,4'", texts_of(".sheet a"))).await;
    click(&mut browser, ".halo.first").await;
    browser.wait_for("document.querySelector('.files img')?.naturalWidth === 3").await;
    assert_eq!(browser.evaluate("document.querySelector('.files img').alt").await, "lr-0.01.png");

    // An HTML file is text in its preview, and a download if the browser opens its address.
    click(&mut browser, ".files [aria-label$=html]").await;
    browser.wait_for_text("<script>localStorage.ran = 1</script>").await;
    browser.check_messages();
    let url = browser.evaluate("document.querySelector('.files [download$=html]').href").await;
    browser.call("Page.navigate", json!({"url": url})).await;
    assert!(downloaded(&desk.path().join("report.html")).await.starts_with("<script>"));
    assert_eq!(browser.evaluate("localStorage.getItem('ran')").await, Value::Null);

    browser.open(&cluster.node(0).url(&format!("/#/jobs/{sweep}?where=batch=8+test.loss%3E1"))).await;
    browser.wait_for(&format!("{} === '1'", texts_of(".sheet a"))).await;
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
#[ignore = ".ci/long"]
async fn graph_of_a_flow_is_live_and_leads_to_the_failed_task() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::of(1).await;
    let index = json!({"command": ["true"], "cache": true});
    let earlier = cluster.submit(0, index.clone()).await;
    cluster.ended(0, &earlier).await;
    let script = "test {} = a.fq || { echo truncated | tr a-z A-Z >&2; exit 9; }";
    let steps = json!([
        {"name": "index", "spec": index},
        {"name": "<i>gate", "spec": {"command": ["sleep", long_sleep()]}, "after": ["index"]},
        {"name": "filter", "spec": {"command": ["sh", "-c", script], "array": {"lines": ["a.fq", "b.fq"]}}, "after": ["<i>gate:any"]},
    ]);
    let flow = cluster.submit(0, json!({"steps": steps})).await;
    browser.open(&cluster.node(0).url(&format!("/#/jobs/{flow}"))).await;
    browser.wait_for("document.querySelector('.step[data-state=running]')?.innerText.includes('<i>gate')").await;
    browser.wait_for_text("succeeded · reused").await;
    assert_eq!(browser.evaluate("document.querySelectorAll('.flow .arrow').length").await, 2);

    cluster.cancel(0, &text(&cluster.job(0, &flow).await["steps"][1]["id"]), "opens the gate").await;
    browser.wait_for_text("1/2 · 1 failed").await;
    browser.evaluate("document.querySelector('.step[title^=filter]').click()").await;
    browser.wait_for_text("TRUNCATED").await;
    browser.wait_for("document.querySelector('[aria-label=Input]').innerText.includes('b.fq')").await;
    browser.evaluate("document.querySelector('.path a:last-of-type').click()").await;
    browser.wait_for(&format!("document.querySelector('.path a[href$=\"{flow}\"]') !== null")).await;
    browser.check_messages();
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn graph_of_200_steps_fits_the_width_without_overlaps() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::of(1).await;
    let mut steps = vec![json!({"name": "split", "spec": {"command": ["true"], "delay": "1h"}})];
    steps.extend(
        (1..200).map(|at| json!({"name": format!("part-{at}"), "spec": {"command": ["true"]}, "after": ["split"]})),
    );
    let flow = cluster.submit(0, json!({"steps": steps})).await;
    browser.set_window(1400, 900, "light").await;
    browser.open(&cluster.node(0).url(&format!("/#/jobs/{flow}"))).await;
    browser.wait_for_text("200 pending").await;
    let boxes = "[...document.querySelectorAll('.step')].map((step) => step.getBoundingClientRect())";
    let is_apart = "a === b || a.right < b.left || b.right < a.left || a.bottom < b.top || b.bottom < a.top";
    let readable =
        format!("{boxes}.filter((a, _, all) => a.right < innerWidth && all.every((b) => {is_apart})).length");
    assert_eq!(browser.evaluate(&readable).await, 200);
    browser.check_messages();
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn graph_of_200_chained_steps_that_read_the_first_leaves_out_the_implied_arrows() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::of(1).await;
    let mut steps = vec![
        json!({"name": "step-0", "spec": {"command": ["true"], "delay": "1h"}}),
        json!({"name": "step-1", "spec": {"command": ["true"]}, "after": ["step-0"]}),
    ];
    for at in 2..200 {
        let previous = format!("step-{}", at - 1);
        steps.push(json!({"name": format!("step-{at}"), "spec": {"command": ["true"]}, "after": ["step-0", previous]}));
    }
    let flow = cluster.submit(0, json!({"steps": steps})).await;
    browser.open(&cluster.node(0).url(&format!("/#/jobs/{flow}"))).await;
    browser.wait_for_text("200 pending").await;
    browser.wait_for_text("Arrows that follow from others are left out.").await;
    assert_eq!(browser.evaluate("document.querySelectorAll('.flow .arrow').length").await, 199);
    browser.check_messages();
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn stalled_flow_is_listed_and_explained_in_the_words_of_its_file() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::of(1).await;
    let desk = TempDir::new().unwrap();
    let script = "echo {bird}\necho 'a {bird}' \"the {bird}\"";
    let rows = desk.path().join("rows.tsv");
    let file = desk.path().join("flow.toml");
    let flow = format!(
        "name = 'birds'\n[steps.later]\nrun = 'true'\ndelay = '1h'\n[steps.map]\nrun = 'true'\nrequire = {{ zone = 'moon' }}\n\
         [steps.sum]\nafter = ['map']\ntable = {rows:?}\nrun = {script:?}\n"
    );
    std::fs::write(&rows, "bird\nblue tit\n").unwrap();
    std::fs::write(&file, flow).unwrap();
    cluster.flockwork(&[0], &["submit", "-f", file.to_str().unwrap()]).await.success();
    for command in ["explain", "job"] {
        let of_flow = cluster.flockwork(&[0], &[command, "birds"]).await.success();
        assert!(of_flow.contains("step map: ") && of_flow.contains("moon"), "{of_flow}");
        let of_step = cluster.flockwork(&[0], &[command, "birds/sum"]).await.success();
        assert!(of_step.contains("waits until birds/map succeeds"), "{of_step}");
    }

    browser.open(&cluster.node(0).url("/#/jobs")).await;
    browser.wait_for_text("flow birds").await;
    browser.wait_for_text("waits until birds/map succeeds").await;
    browser.evaluate("document.querySelector('.flow-row a').click()").await;
    browser.wait_for_text("step map: ").await;
    browser.wait_for("document.querySelector('.step[title^=sum]') !== null").await;
    browser.evaluate("document.querySelector('.step[title^=sum]').click()").await;
    browser.wait_for_text(script).await;
    browser.wait_for_text("waits until birds/map succeeds").await;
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

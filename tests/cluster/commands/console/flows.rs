//! Tests the page of a flow.

use serde_json::{Value, json};
use tempfile::TempDir;

use super::{Viewer, buttons, click, press, texts_of};
use crate::browser::Browser;
use crate::cluster::{Cluster, text};
use crate::processes::long_sleep;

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

/// Returns the name of the newest job's flow, and the names of its steps.
async fn names_of_newest_flow(cluster: &Cluster) -> Value {
    let (_, list) = cluster.get(0, "/v1/jobs?fields=row").await;
    let flow = cluster.job(0, &text(&list["jobs"][0]["flow"])).await;
    let steps: Vec<&Value> = flow["steps"].as_array().unwrap().iter().map(|step| &step["name"]).collect();
    json!([flow["name"], steps])
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn retry_of_a_flow_runs_the_failed_steps_with_their_names() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::of(1).await;
    let desk = TempDir::new().unwrap();
    let repaired = desk.path().join("repaired");
    let steps = json!([
        {"name": "load", "spec": {"command": ["true"]}},
        {"name": "fit", "spec": {"command": ["test", "-e", repaired]}, "after": ["load"]},
        {"name": "plot", "spec": {"command": ["true"]}, "after": ["fit:any"]},
    ]);
    let flow = cluster.submit(0, json!({"name": "study", "steps": steps})).await;
    cluster.ended(0, &flow).await;
    let retried = cluster.flockwork(&[0], &["retry", flow.as_str()]).await.success();
    cluster.ended(0, retried.lines().last().unwrap()).await;
    assert_eq!(names_of_newest_flow(&cluster).await, json!(["study", ["fit", "plot"]]));

    std::fs::write(&repaired, "").unwrap();
    let viewers = Viewer::of_each_role(&cluster, 0).await;
    for (viewer, offered) in viewers.iter().zip(["", "", "Retry…"]) {
        viewer.open(&mut browser, &format!("jobs/{flow}")).await;
        browser.wait_for_text("1 failed").await;
        assert_eq!(buttons(&mut browser).await, offered);
    }
    press(&mut browser, "Retry…").await;
    press(&mut browser, "Retry it").await;
    browser.wait_for_text("succeeded with its retries").await;
    browser.wait_for(&format!("{} === '✓ 3 succeeded'", texts_of(".flow-overview .badge"))).await;
    assert_eq!(buttons(&mut browser).await, "");
    assert_eq!(names_of_newest_flow(&cluster).await, json!(["study", ["fit", "plot"]]));
    assert_eq!(cluster.list(0, 100, "").await.len(), 7);
    browser.check_messages();
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn submitter_cancels_and_retries_a_flow_whose_step_names_the_one_it_waits_for() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::of(1).await;
    let viewer = Viewer::start(&cluster, 0, "submit").await;
    viewer.write(
        "flow.toml",
        "name = 'study'\n[steps.fit]\nrun = 'true'\ndelay = '1h'\n[steps.plot]\nrun = 'true'\nafter = ['fit']\n",
    );
    viewer.run(&["submit", "-f", "flow.toml"]).await;
    viewer.open(&mut browser, "jobs").await;
    click(&mut browser, ".flow-row a").await;
    for label in ["Cancel…", "Cancel it", "Retry…", "Retry it"] {
        press(&mut browser, label).await;
    }
    browser.wait_for_text("running with its retries").await;
    browser.wait_for_text("2 pending").await;
    assert_eq!(names_of_newest_flow(&cluster).await, json!(["study", ["fit", "plot"]]));
    click(&mut browser, ".step[title^=plot]").await;
    browser.wait_for("/starts when:\\s+study.fit succeeds/.test(document.body.innerText)").await;
    browser.check_messages();
}

//! Tests the page of a sweep, and that the other views agree with it.

use std::path::Path;

use serde_json::{Value, json};
use tempfile::TempDir;

use super::{Viewer, buttons, click, press, texts_of};
use crate::browser::Browser;
use crate::cluster::Cluster;
use crate::{eventually, seconds};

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
#[ignore = ".ci/run"]
async fn all_views_agree_on_a_repaired_sweep_and_its_table_marks_the_code() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::of(1).await;
    let viewers = Viewer::of_each_role(&cluster, 0).await;
    let owner = &viewers[2];
    owner.write("rows.csv", "lr,password\n1,hush\n2,hush\n3,hush\n");
    owner.write("fit.sh", "test $1 != 2");
    let sweep = owner.run(&["submit", "--project", "--table", "rows.csv", "--", "sh", "fit.sh", "{lr}"]).await;
    cluster.ended(0, &sweep).await;
    owner.open(&mut browser, &format!("jobs/{sweep}")).await;
    press(&mut browser, "Retry…").await;
    browser.wait_for_text("The retry uses the old copy of the project").await;
    browser.wait_for_text(&format!("flockwork retry {sweep} --project")).await;
    assert_eq!(browser.evaluate(&texts_of("dialog button")).await, "copy,Retry with the old files,Not now");

    owner.write("fit.sh", "true");
    let retry = owner.run(&["retry", &sweep, "--project"]).await;
    cluster.ended(0, &retry).await;
    let reason = "3 of 3 tasks succeeded; 1 retried";
    let codes = [&sweep[..12], &retry[..12], &sweep[..12]].join(",");
    for viewer in &viewers {
        viewer.open(&mut browser, "").await;
        browser.wait_for("/0\\s+failed\\s+3\\s+done/.test(document.querySelector('.chips')?.innerText)").await;
        viewer.open(&mut browser, "jobs?state=failed").await;
        browser.wait_for_text("No job matches").await;
        viewer.open(&mut browser, "jobs").await;
        browser.wait_for(&format!("{} === '{reason},{reason}'", texts_of("td.reason > span"))).await;
        browser.evaluate("document.querySelectorAll('.select input').forEach((box) => box.click())").await;
        assert_eq!(buttons(&mut browser).await, "");

        viewer.open(&mut browser, &format!("jobs/{sweep}")).await;
        browser.wait_for_text(reason).await;
        browser.wait_for(&format!("{} === '{codes}'", texts_of(".sheet td:nth-last-child(2)"))).await;
        assert_eq!(browser.evaluate(&texts_of(".sheet td:nth-child(2)")).await, "1,2,3");
        assert_eq!(buttons(&mut browser).await, "");
        assert_eq!(browser.evaluate("document.body.innerText.includes('hush')").await, viewer.token == owner.token);

        let folder = viewer.home.path();
        browser.call("Page.setDownloadBehavior", json!({"behavior": "allow", "downloadPath": folder})).await;
        press(&mut browser, "Save all as CSV").await;
        let saved = downloaded(&folder.join(format!("results-{}.csv", &sweep[..8]))).await;
        assert_eq!(saved.trim_end(), viewer.run(&["results", &sweep]).await);
    }
    browser.check_messages();
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn retry_of_a_sweep_runs_each_open_task_once() {
    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::of(1).await;
    let desk = TempDir::new().unwrap();
    let script = "cd $0; test -e repaired && echo {} >>ran";
    let sweep =
        cluster.submit(0, json!({"command": ["sh", "-c", script, desk.path()], "array": {"range": "1-2"}})).await;
    cluster.ended(0, &sweep).await;
    let alone = cluster.flockwork(&[0], &["retry", &format!("{sweep}.2")]).await.success();
    cluster.ended(0, alone.trim()).await;
    std::fs::write(desk.path().join("repaired"), "").unwrap();
    browser.open(&cluster.node(0).url(&format!("/#/jobs/{sweep}"))).await;
    press(&mut browser, "Retry…").await;
    press(&mut browser, "Retry it").await;
    browser.wait_for_text("2 of 2 tasks succeeded; 2 retried").await;
    assert_eq!(std::fs::read_to_string(desk.path().join("ran")).unwrap().lines().count(), 2);
    assert_eq!(cluster.list(0, 100, "").await.len(), 3);
    browser.check_messages();
}

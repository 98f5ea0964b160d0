//! Tests the ways to the console: tokens, proxies, and the browser that `flockwork console` starts.

use axum::Router;
use axum::body::Body;
use axum::http::{HeaderMap, StatusCode, Uri};
use reqwest::Method;
use serde_json::json;

use super::{Viewer, texts_of};
use crate::browser::Browser;
use crate::cluster::{Cluster, send_request, text};
use crate::program::Running;
use crate::{eventually, seconds};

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
#[ignore = ".ci/run"]
async fn browser_gets_a_private_file_that_a_snap_can_read() {
    use std::os::unix::fs::PermissionsExt;

    let Some(mut browser) = Browser::start().await else { return };
    let cluster = Cluster::of(1).await;
    for viewer in Viewer::of_each_role(&cluster, 0).await {
        let mut command = viewer.command();
        command.env("BROWSER", "sh -c 'echo $0 >part && mv part opened'");
        let mut console = Running::start(command, ["console"]);
        let url = console.line().await;
        let opened = eventually("a browser starts", seconds(60), async || {
            std::fs::read_to_string(viewer.home.path().join("project/opened")).map_err(|error| error.to_string())
        })
        .await;
        let page = std::path::PathBuf::from(opened.trim_end());
        assert!(!page.strip_prefix(viewer.home.path()).unwrap().to_str().unwrap().starts_with('.'), "{opened}");
        assert!(!opened.contains(url.rsplit('/').nth(1).unwrap()), "{opened} has the secret");
        assert_eq!(page.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        browser.open(&format!("file://{}", page.display())).await;
        browser.wait_for_text("1 of 1 nodes").await;
        assert!(!page.exists(), "the file has served its purpose");
    }
}

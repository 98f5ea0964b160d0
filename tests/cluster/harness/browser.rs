//! Controls a headless Chromium, for the tests of the web console.
//!
//! - Chromium speaks its DevTools protocol over two pipes. Each message is JSON, followed by a zero byte.
//! - [`Browser::check_messages`] fails if the page has caused an exception, an error message, or a violation of the
//!   content security policy.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::timeout;

use super::admission::admit;
use crate::docker::find;
use crate::skip::skip;
use crate::{eventually, seconds};

/// Longest time for one request to the browser.
const REQUEST_TIMEOUT: Duration = seconds(60);

/// Longest time until a page shows what a test waits for.
const PAGE_TIMEOUT: Duration = seconds(60);

const ARGUMENTS: [&str; 13] = [
    "--headless",
    "--no-sandbox", // Chromium refuses to run as root with its sandbox
    "--disable-gpu",
    "--disable-dev-shm-usage", // containers often have a small /dev/shm
    "--disable-quic",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-first-run",
    "--no-proxy-server",
    "--password-store=basic",
    "--remote-debugging-pipe",
    "about:blank",
];

/// A browser whose requests are about one page. Dropping it ends all its processes.
pub struct Browser {
    process: Child,
    requests: ChildStdin,
    answers: BufReader<ChildStdout>,
    /// ID of the latest request.
    latest: u64,
    /// The page that the requests are about. `None` until it has been attached.
    session: Option<String>,
    /// Messages that a page without faults does not cause.
    complaints: Vec<String>,
    _profile: TempDir,
}

impl Browser {
    /// Starts Chromium. Returns `None` and prints so if it is not installed.
    pub async fn start() -> Option<Self> {
        // Chromium and the cluster of its test load the machine like five nodes.
        admit(5);
        if find("chromium").is_none() {
            skip("Chromium is not installed: apt-get install chromium");
            return None;
        }
        let profile = TempDir::new().unwrap();
        // Chromium reads requests from descriptor 3, and writes its answers to descriptor 4.
        let mut process = Command::new("sh")
            .args(["-c", r#"exec chromium "$@" 3<&0 4>&1 </dev/null >/dev/null"#, "chromium"])
            .arg(format!("--user-data-dir={}", profile.path().display()))
            .args(ARGUMENTS)
            .env("HOME", profile.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let (requests, answers) = (process.stdin.take().unwrap(), BufReader::new(process.stdout.take().unwrap()));
        let mut browser =
            Self { process, requests, answers, latest: 0, session: None, complaints: Vec::new(), _profile: profile };
        let targets = browser.call("Target.getTargets", json!({})).await;
        let page = targets["targetInfos"].as_array().unwrap().iter().find(|target| target["type"] == "page").unwrap();
        browser.attach(&page["targetId"]).await;
        Some(browser)
    }

    async fn attach(&mut self, target: &Value) {
        let attached = self.call("Target.attachToTarget", json!({"targetId": target, "flatten": true})).await;
        self.session = attached["sessionId"].as_str().map(str::to_owned);
        for domain in ["Page", "Runtime", "Log"] {
            self.call(&format!("{domain}.enable"), json!({})).await;
        }
    }

    /// Opens another window, which all further requests are about. The earlier pages stay visible.
    pub async fn add_window(&mut self) {
        self.session = None;
        let created = self.call("Target.createTarget", json!({"url": "about:blank", "newWindow": true})).await;
        self.attach(&created["targetId"]).await;
    }

    /// Presses a key for each character.
    pub async fn type_text(&mut self, text: &str) {
        for key in text.chars() {
            self.call("Input.dispatchKeyEvent", json!({"type": "keyDown", "key": key, "text": key})).await;
        }
    }

    /// Sends a request of the DevTools protocol, and returns its result.
    pub async fn call(&mut self, method: &str, parameters: Value) -> Value {
        self.latest += 1;
        let mut request = json!({"id": self.latest, "method": method, "params": parameters});
        if let Some(session) = &self.session {
            request["sessionId"] = session.as_str().into();
        }
        self.requests.write_all(format!("{request}\0").as_bytes()).await.unwrap();
        loop {
            let mut message = Vec::new();
            let read = timeout(REQUEST_TIMEOUT, self.answers.read_until(0, &mut message)).await;
            let read = read.unwrap_or_else(|_| panic!("Chromium did not answer {method} in time")).unwrap();
            assert!(read > 0, "Chromium ended before it answered {method}: {:?}", self.process.try_wait());
            let message: Value = serde_json::from_slice(&message[..read - 1]).unwrap();
            if message["id"] == self.latest {
                // The page went to another address by itself, so the new page is asked.
                if message["error"]["message"] == "Inspected target navigated or closed" {
                    self.requests.write_all(format!("{request}\0").as_bytes()).await.unwrap();
                    continue;
                }
                assert_eq!(message["error"], Value::Null, "{method}");
                return message["result"].clone();
            }
            self.note_event(&message);
        }
    }

    fn note_event(&mut self, message: &Value) {
        let parameters = &message["params"];
        let is_complaint = match message["method"].as_str() {
            Some("Runtime.exceptionThrown") => true,
            Some("Runtime.consoleAPICalled") => {
                matches!(parameters["type"].as_str(), Some("error" | "warning" | "assert"))
            }
            Some("Log.entryAdded") => matches!(parameters["entry"]["level"].as_str(), Some("error" | "warning")),
            _ => false,
        };
        if is_complaint {
            self.complaints.push(parameters.to_string());
        }
    }

    /// Fails if the page has caused errors or warnings.
    pub fn check_messages(&self) {
        assert!(self.complaints.is_empty(), "the browser complains: {:#?}", self.complaints);
    }

    /// Sets the size of the window in pixels, and the colour scheme: `light` or `dark`.
    pub async fn set_window(&mut self, width: u32, height: u32, scheme: &str) {
        let size = json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.call("Emulation.setDeviceMetricsOverride", size).await;
        let features = json!([{"name": "prefers-color-scheme", "value": scheme}]);
        self.call("Emulation.setEmulatedMedia", json!({"features": features})).await;
    }

    /// Loads a page.
    pub async fn open(&mut self, url: &str) {
        // Without this, an address that differs only after `#` does not load the page again.
        self.call("Page.navigate", json!({"url": "about:blank"})).await;
        let loaded = self.call("Page.navigate", json!({"url": url})).await;
        assert_eq!(loaded["errorText"], Value::Null, "{url}");
    }

    /// Evaluates a JavaScript expression in the page, and returns its value. It may be a promise.
    pub async fn evaluate(&mut self, expression: &str) -> Value {
        let parameters = json!({"expression": expression, "returnByValue": true, "awaitPromise": true});
        let answer = self.call("Runtime.evaluate", parameters).await;
        assert_eq!(answer["exceptionDetails"], Value::Null, "{expression}");
        answer["result"]["value"].clone()
    }

    /// Saves a picture of the window in the format WebP.
    pub async fn save_picture(&mut self, path: &Path) {
        let answer = self.call("Page.captureScreenshot", json!({"format": "webp", "quality": 80})).await;
        std::fs::write(path, data_encoding::BASE64.decode(answer["data"].as_str().unwrap().as_bytes()).unwrap())
            .unwrap();
    }

    /// Waits until the visible text of the page contains `text`.
    pub async fn wait_for_text(&mut self, text: &str) {
        eventually(&format!("the page shows {text:?}"), PAGE_TIMEOUT, async || {
            let page = self.evaluate("document.body?.innerText ?? ''").await;
            if page.as_str().unwrap_or_default().contains(text) { Ok(()) } else { Err(page.to_string()) }
        })
        .await;
    }

    /// Waits until a JavaScript condition holds in the page.
    pub async fn wait_for(&mut self, condition: &str) {
        eventually(condition, PAGE_TIMEOUT, async || {
            if self.evaluate(&format!("Boolean({condition})")).await == true {
                return Ok(());
            }
            Err(self.evaluate("document.body?.innerText ?? ''").await.to_string())
        })
        .await;
    }
}

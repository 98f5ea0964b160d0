//! Tests of the web console in Chromium, against real nodes.
//!
//! - Without Chromium the tests are skipped, and print so.
//! - A test fails if the page causes an error message or violates its content security policy, unless it causes errors on purpose.

mod access;
mod buttons;
mod cluster_state;
mod flows;
mod job_page;
mod lists;
mod sweeps;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::browser::Browser;
use crate::cluster::Cluster;
use crate::program::{Running, program};

const ROLES: [&str; 3] = ["read", "submit", "admin"];

/// A user with a token, who runs `flockwork console`. The token is named after its role.
struct Viewer {
    /// The commands run in its directory `project`.
    home: TempDir,
    address: String,
    token: String,
    url: String,
    _console: Option<Running>,
}

impl Viewer {
    /// Starts `flockwork console` with the address of the node `via`.
    async fn start(cluster: &Cluster, via: usize, role: &str) -> Self {
        let token = cluster.flockwork(&[via], &["token", "create", role, "--role", role, "-o", "id"]).await.success();
        let viewer = Self {
            home: TempDir::new().unwrap(),
            address: cluster.node(via).http_addr().to_owned(),
            token: token.trim().to_owned(),
            url: String::new(),
            _console: None,
        };
        let mut console = Running::start(viewer.command(), ["console"]);
        Self { url: console.line().await, _console: Some(console), ..viewer }
    }

    async fn of_each_role(cluster: &Cluster, via: usize) -> Vec<Self> {
        let mut viewers = Vec::new();
        for role in ROLES {
            viewers.push(Self::start(cluster, via, role).await);
        }
        viewers
    }

    fn command(&self) -> tokio::process::Command {
        let mut command = program(self.home.path());
        let project = self.home.path().join("project");
        std::fs::create_dir_all(&project).unwrap();
        command.env("FLOCKWORK_ADDR", &self.address).env("FLOCKWORK_TOKEN", &self.token).current_dir(project);
        command.env_remove("BROWSER").env_remove("DISPLAY").env_remove("WAYLAND_DISPLAY");
        command
    }

    /// Runs a command that must succeed, and returns its output without the last newline.
    async fn run(&self, arguments: &[&str]) -> String {
        Running::start(self.command(), arguments).finish().await.success().trim_end().to_owned()
    }

    /// Writes a file in the working directory of the commands.
    fn write(&self, name: &str, content: &str) {
        std::fs::write(self.home.path().join("project").join(name), content).unwrap();
    }

    /// Opens the view with this address, and waits until the page knows the role.
    async fn open(&self, browser: &mut Browser, address: &str) {
        browser.open(&format!("{}#/{address}", self.url)).await;
        browser.wait_for("document.querySelector('footer')?.innerText.includes('sees it')").await;
    }
}

/// Returns the labels of the buttons that change jobs.
async fn buttons(browser: &mut Browser) -> Value {
    browser.evaluate(&texts_of(".job-actions button")).await
}

/// Waits for the button with this label, and presses it.
async fn press(browser: &mut Browser, label: &str) {
    let button = format!("[...document.querySelectorAll('button:enabled')].find((it) => it.innerText === '{label}')");
    browser.wait_for(&button).await;
    browser.evaluate(&format!("{button}.click()")).await;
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

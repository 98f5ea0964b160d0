//! Starts a cluster of node processes for a test, injects faults, and sends requests to it.
//!
//! Nodes are named by their index, from 0. All other nodes join through node 0; apart from that, all nodes are equal. A
//! restarted node keeps its data directory and its ports.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::pin::Pin;
use std::process::{ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, SystemTime};

use flockwork_io::crash_points::CrashPoint;
use futures_util::{StreamExt, TryStreamExt, stream};
use reqwest::{Method, RequestBuilder};
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, BufReader, Lines};
use tokio::net::TcpSocket;
use tokio::process::{Child, ChildStdin, ChildStdout};
use tokio::time::timeout;
use tokio_util::io::StreamReader;

use super::admission::{PLACES, admit};
use crate::program::{CommandResult, Running, program, program_at};
use crate::{eventually, processes, seconds};

/// Longest time until a started node is ready, or a stopped one has exited.
const READY_TIMEOUT: Duration = seconds(30);

/// Longest time until the nodes agree after a fault.
const AGREEMENT_TIMEOUT: Duration = seconds(45);

/// Longest time until a job has ended.
pub const JOB_TIMEOUT: Duration = seconds(90);

/// Number of requests at the same time, where a test sends many.
const MAX_CONCURRENT: usize = 16;

/// A cluster of node processes. Dropping it ends all processes and checks the nodes' logs for panics.
pub struct Cluster {
    nodes: Vec<Node>,
    dir: TempDir,
    http: reqwest::Client,
}

/// One node of the cluster, running or not.
pub struct Node {
    pub name: String,
    dir: PathBuf,
    /// Further arguments for `flockwork node`.
    settings: Vec<String>,
    /// Further environment variables for its process.
    environment: Vec<(String, String)>,
    /// Path of another version's program; `None` for this version.
    program: Option<OsString>,
    /// Node ID from its last start.
    pub id: String,
    cluster_addr: Address,
    http_addr: Address,
    process: Option<Process>,
    is_ready: bool,
    is_frozen: bool,
}

/// A loopback address whose port stays reserved while the node is down.
///
/// The test keeps a socket bound to the port, so the kernel gives the port to no other connection. The node can still
/// listen on it, because the test's socket does not listen.
struct Address {
    text: String,
    _kept: TcpSocket,
}

struct Process {
    child: Child,
    pid: u32,
    /// Kept open. The node shuts down when it closes, so no node outlives the test.
    _lifeline: ChildStdin,
}

impl Cluster {
    /// Starts a cluster with 8 slots on each node.
    pub async fn of(nodes: usize) -> Self {
        Self::with(nodes, |_| "--slots 8".to_owned()).await
    }

    /// Starts a cluster without encryption, which accepts every peer.
    pub async fn insecure(nodes: usize) -> Self {
        Self::with(nodes, |_| "--slots 8 --insecure".to_owned()).await
    }

    /// Starts a cluster. `settings` returns the arguments of each node.
    pub async fn with(nodes: usize, settings: impl Fn(usize) -> String) -> Self {
        Self::start(nodes, settings, None).await
    }

    /// Starts a cluster of nodes that run another version's program, each with these arguments.
    pub async fn of_program(nodes: usize, program: &OsStr, settings: &str) -> Self {
        Self::start(nodes, |_| settings.to_owned(), Some(program)).await
    }

    /// Starts a cluster while no other test cluster runs.
    pub async fn with_whole_machine(nodes: usize) -> Self {
        admit(PLACES);
        Self::of(nodes).await
    }

    async fn start(nodes: usize, settings: impl Fn(usize) -> String, program: Option<&OsStr>) -> Self {
        admit(nodes);
        let dir = TempDir::new().unwrap();
        let http = http_client().timeout(JOB_TIMEOUT + seconds(10)).build().unwrap();
        let node = |place: usize| {
            let name = format!("node-{place}");
            let settings = settings(place).split_whitespace().map(str::to_owned).collect();
            let node = Node::new(&name, dir.path().join(&name), settings);
            Node { program: program.map(OsStr::to_owned), ..node }
        };
        let nodes = (0..nodes).map(node).collect();
        let mut cluster = Self { nodes, dir, http };
        let (first, others) = cluster.nodes.split_first_mut().unwrap();
        first.start().await;
        for other in others.iter_mut() {
            other.settings.extend(["--seed".to_owned(), first.cluster_addr.text.clone()]);
        }
        futures_util::future::join_all(others.iter_mut().map(Node::start)).await;
        cluster.agree().await;
        cluster
    }

    // Faults.

    /// Kills a node with SIGKILL.
    pub async fn kill(&mut self, node: usize) {
        self.kill_all(&[node]).await;
    }

    /// Kills several nodes at the same time.
    pub async fn kill_all(&mut self, nodes: &[usize]) {
        for node in nodes {
            processes::signal(self.pid(*node), Signal::KILL);
        }
        for node in nodes {
            let ended = self.ended_process(*node).await;
            assert!(!ended.success(), "{ended}");
        }
    }

    /// Kills a node and its guard, so that its pods keep running.
    pub async fn kill_with_its_guard(&mut self, node: usize) {
        let pid = self.pid(node);
        // Freeze the node first, so that it cannot start a new guard.
        processes::signal(pid, Signal::STOP);
        for guard in processes::children(pid, "pod-guard") {
            processes::signal(guard, Signal::KILL);
        }
        self.kill(node).await;
    }

    /// Freezes a node's process (SIGSTOP). Its pods keep running.
    pub fn freeze(&mut self, node: usize) {
        processes::signal(self.pid(node), Signal::STOP);
        self.nodes[node].is_frozen = true;
    }

    /// Resumes a frozen node (SIGCONT).
    pub fn resume(&mut self, node: usize) {
        processes::signal(self.pid(node), Signal::CONT);
        self.nodes[node].is_frozen = false;
    }

    /// Shuts a node down in an orderly way, and waits for its exit.
    pub async fn leave(&mut self, node: usize) {
        processes::signal(self.pid(node), Signal::TERM);
        let ended = self.ended_process(node).await;
        assert!(ended.success(), "{ended}");
    }

    /// Starts stopped nodes again at the same time, with their data.
    pub async fn restart(&mut self, nodes: &[usize]) {
        let starting = self.nodes.iter_mut().enumerate().filter(|(place, _)| nodes.contains(place));
        futures_util::future::join_all(starting.map(|(_, node)| node.start())).await;
    }

    /// Starts a node that kills itself at this step of an attempt.
    pub async fn restart_with_crash_at(&mut self, node: usize, step: CrashPoint) {
        self.restart_with(node, "FLOCKWORK_DIE_AT", step.as_str()).await;
    }

    /// Starts a node that freezes itself when it reaches this step of an attempt for the first time.
    pub async fn restart_with_freeze_at(&mut self, node: usize, step: CrashPoint) {
        self.restart_with(node, "FLOCKWORK_FREEZE_AT", step.as_str()).await;
    }

    pub async fn restart_with(&mut self, node: usize, variable: &'static str, step: &str) {
        self.set_environment(node, variable, step);
        self.restart(&[node]).await;
        self.nodes[node].environment.pop();
    }

    /// Waits until a node has killed itself, and checks that it exited with an error.
    pub async fn wait_for_crash(&mut self, node: usize) {
        let ended = self.ended_process(node).await;
        assert!(!ended.success(), "{ended}");
    }

    /// Adds a node without starting it, and returns its index. With `copy_of`, it has a copy of that node's data.
    pub fn add(&mut self, name: &str, copy_of: Option<usize>) -> usize {
        let dir = self.dir.path().join(format!("added-{}", self.nodes.len()));
        std::fs::create_dir_all(dir.join("data")).unwrap();
        if let Some(original) = copy_of {
            let original = self.nodes[original].dir.join("data");
            let copied = std::process::Command::new("cp").arg("-rT").args([&original, &dir.join("data")]).status();
            assert!(copied.unwrap().success());
        }
        let mut settings = vec!["--seed".to_owned(), self.nodes[0].cluster_addr.text.clone()];
        settings.extend(self.nodes[0].settings.iter().filter(|setting| *setting == "--insecure").cloned());
        self.nodes.push(Node::new(name, dir, settings));
        self.nodes.len() - 1
    }

    /// Adds a node that shares no files with the others, as on another machine. It knows the address of the first node.
    pub fn add_machine(&mut self, name: &str) -> usize {
        let node = self.add(name, None);
        let state = self.nodes[node].dir.join("state").display().to_string();
        self.set_environment(node, "XDG_STATE_HOME", &state);
        node
    }

    /// Adds arguments for the node's next starts.
    pub fn add_settings(&mut self, node: usize, settings: &[&str]) {
        self.nodes[node].settings.extend(settings.iter().map(|setting| (*setting).to_owned()));
    }

    /// Sets the seed addresses for the node's next start.
    pub fn set_seeds(&mut self, node: usize, seeds: &[&str]) {
        self.nodes[node].settings = vec!["--seed".to_owned(), seeds.join(",")];
    }

    /// Starts a node that must not begin to serve, and waits until its log contains the reason `why`.
    pub async fn start_refused_by_members(&mut self, node: usize, why: &str) {
        let _stdout = self.nodes[node].spawn();
        let node = &self.nodes[node];
        eventually(&format!("{} says why it does not serve", node.name), READY_TIMEOUT, async || {
            let log = node.log();
            let says = log.lines().any(|line| line.contains("this node cannot serve") && line.contains(why));
            if says { Ok(()) } else { Err(log) }
        })
        .await;
    }

    /// Waits until `complaints` in the node's `/debug/members` contains the text `of`.
    pub async fn wait_for_complaint(&self, node: usize, of: &str) {
        eventually(&format!("node {node} complains"), AGREEMENT_TIMEOUT, async || {
            let (_, view) = self.get(node, "/debug/members").await;
            let complaints = &view["complaints"];
            if complaints.to_string().contains(of) { Ok(()) } else { Err(complaints.to_string()) }
        })
        .await;
    }

    /// Waits until the second of this node's start is over. A node that starts now then has a higher generation, which
    /// is the start time in whole seconds.
    pub async fn wait_until_second_after_start_of(&self, node: usize) {
        let (_, view) = self.get(node, "/v1/nodes").await;
        let nodes = view["nodes"].as_array().unwrap();
        let own = nodes.iter().find(|other| other["id"] == self.node(node).id.as_str()).unwrap();
        let over = SystemTime::UNIX_EPOCH + Duration::from_secs(own["generation"].as_u64().unwrap() + 1);
        tokio::time::sleep(over.duration_since(SystemTime::now()).unwrap_or_default()).await;
    }

    /// Sets the program for the node's next start. `None` means this version's program.
    pub fn use_program(&mut self, node: usize, program: Option<&OsStr>) {
        self.nodes[node].program = program.map(OsStr::to_owned);
    }

    /// Gives the node another cluster address at its next start.
    pub fn change_cluster_address(&mut self, node: usize) {
        self.nodes[node].cluster_addr = Address::new();
    }

    /// Deletes the data directory of a stopped node. Its next start creates a new node ID.
    pub fn delete_data(&mut self, node: usize) {
        let node = &mut self.nodes[node];
        assert!(node.process.is_none(), "{} runs", node.name);
        std::fs::remove_dir_all(node.dir.join("data")).unwrap();
        node.id.clear();
    }

    /// Starts a network partition between the nodes of `side` and all others. The nodes must run with
    /// `--enable-fault-injection`.
    pub async fn cut_off(&self, side: &[usize]) {
        for place in 0..self.nodes.len() {
            let others =
                self.nodes.iter().enumerate().filter(|(other, _)| side.contains(other) != side.contains(&place));
            let others: Vec<&str> = others.map(|(_, node)| node.cluster_addr.text.as_str()).collect();
            self.simulate_faults(place, &json!({"drop_to": others, "drop_from": others})).await;
        }
    }

    /// Ends all simulated faults of all nodes.
    pub async fn heal(&self) {
        for place in 0..self.nodes.len() {
            self.simulate_faults(place, &json!({})).await;
        }
    }

    /// Sets the faults that a node simulates, and ends all others.
    pub async fn simulate_faults(&self, node: usize, plan: &Value) {
        let (status, body) = send_request(self.request(node, Method::POST, "/debug/faults").json(plan)).await;
        assert_eq!(status, 200, "{body}");
    }

    /// Sets an environment variable for the node's next starts.
    pub fn set_environment(&mut self, node: usize, name: &str, value: &str) {
        self.nodes[node].environment.retain(|(known, _)| known != name);
        self.nodes[node].environment.push((name.to_owned(), value.to_owned()));
    }

    /// Waits until a node exits without being asked to, and returns its exit status.
    pub async fn wait_for_exit(&mut self, node: usize) -> ExitStatus {
        self.ended_process(node).await
    }

    /// Starts a node that must fail to start, and returns its log.
    pub async fn start_error(&mut self, node: usize) -> String {
        let (code, log) = self.failed_start(node).await;
        assert_ne!(code, Some(0));
        log
    }

    /// Starts a node that must exit soon. Returns its exit code, and its log since this start.
    pub async fn failed_start(&mut self, node: usize) -> (Option<i32>, String) {
        let before = self.nodes[node].log().len();
        let mut child = self.nodes[node].command().stdin(Stdio::piped()).spawn().unwrap();
        // `wait` would close the pipe, and then the node would shut down.
        let _lifeline = child.stdin.take();
        let ended = timeout(READY_TIMEOUT, child.wait()).await;
        let log = self.nodes[node].log().split_off(before);
        let Ok(ended) = ended else { panic!("the node did not end. Its log:\n{log}") };
        (ended.unwrap().code(), log)
    }

    /// Starts a node whose data directory was deleted, and accepts its new node ID.
    pub async fn restart_with_new_id(&mut self, node: usize) {
        self.nodes[node].id.clear();
        self.restart(&[node]).await;
    }

    /// The process id of a running node.
    pub fn pid(&self, node: usize) -> u32 {
        self.nodes[node].process.as_ref().expect("the node runs").pid
    }

    async fn ended_process(&mut self, node: usize) -> ExitStatus {
        self.nodes[node].is_ready = false;
        let mut process = self.nodes[node].process.take().expect("the node runs");
        timeout(READY_TIMEOUT, process.child.wait()).await.expect("the node ends in time").unwrap()
    }

    // The nodes' views.

    pub fn node(&self, node: usize) -> &Node {
        &self.nodes[node]
    }

    /// Returns the index of the node with this name.
    pub fn place_of(&self, name: &Value) -> usize {
        self.nodes.iter().position(|node| *name == node.name).unwrap_or_else(|| panic!("no node is called {name}"))
    }

    /// Returns the indexes of the nodes that are ready and not frozen.
    pub fn live(&self) -> Vec<usize> {
        let is_live = |place: &usize| self.nodes[*place].is_ready && !self.nodes[*place].is_frozen;
        (0..self.nodes.len()).filter(is_live).collect()
    }

    /// Waits until each live node sees all live nodes and no others as alive, and all nodes have the same ring.
    pub async fn agree(&self) {
        self.wait_for_views("the live nodes agree about the members", |_| Ok(())).await;
    }

    /// Waits as [`Self::agree`] does, and until all partitions are in sync and no copies are missing or misplaced.
    pub async fn converge(&self) {
        self.wait_for_views("the live nodes converge", |view| {
            let partitions = &view["partitions"];
            let in_step = view["converged"] == true
                && partitions["total"] == partitions["in_sync"]
                && partitions["behind"] == json!([])
                && view["misplaced_copies"] == 0
                && view["missing_copies"]["copied_from"].is_null();
            if in_step { Ok(()) } else { Err(view.to_string()) }
        })
        .await;
    }

    async fn wait_for_views(&self, what: &str, is_right: impl Fn(&Value) -> Result<(), String>) {
        let live: BTreeSet<&str> = self.live().into_iter().map(|place| self.nodes[place].id.as_str()).collect();
        eventually(what, AGREEMENT_TIMEOUT, async || {
            let mut fingerprints = BTreeSet::new();
            for place in self.live() {
                let (status, view) = self.get(place, "/debug/convergence").await;
                assert_eq!(status, 200, "{view}");
                let members = view["members"].as_object().unwrap();
                let alive = members.iter().filter(|(_, member)| member["state"] == "alive");
                let alive: BTreeSet<&str> = alive.map(|(id, _)| id.as_str()).collect();
                if alive != live || view["ring"]["agree"] != true {
                    return Err(format!("node {place} sees {members:?}, and its ring is {}", view["ring"]));
                }
                is_right(&view).map_err(|why| format!("node {place}: {why}"))?;
                fingerprints.insert(view["ring"]["own"].as_str().unwrap().to_owned());
            }
            if fingerprints.len() == 1 { Ok(()) } else { Err(format!("the rings are {fingerprints:?}")) }
        })
        .await;
    }

    /// Waits until `observer` sees `node` in this member state.
    pub async fn sees(&self, observer: usize, node: usize, state: &str) {
        let id = &self.nodes[node].id;
        eventually(&format!("node {observer} sees node {node} {state}"), AGREEMENT_TIMEOUT, async || {
            let (_, view) = self.get(observer, "/debug/convergence").await;
            let seen = &view["members"][id]["state"];
            if seen == state { Ok(()) } else { Err(format!("it is {seen}")) }
        })
        .await;
    }

    // Client requests.

    pub fn request(&self, via: usize, method: Method, path: &str) -> RequestBuilder {
        self.http.request(method, self.nodes[via].url(path))
    }

    pub async fn get(&self, via: usize, path: &str) -> (u16, Value) {
        send_request(self.request(via, Method::GET, path)).await
    }

    pub async fn post(&self, via: usize, spec: &Value) -> (u16, Value) {
        send_request(self.request(via, Method::POST, "/v1/jobs").json(spec)).await
    }

    /// Submits a new job and returns its ID.
    pub async fn submit(&self, via: usize, spec: Value) -> String {
        let (status, body) = self.post(via, &spec).await;
        assert!(matches!(status, 201 | 202) && body["existed"] == false, "{status}: {body}");
        text(&body["id"])
    }

    /// Submits many jobs in one request, as lines or as an array, and returns their IDs in the given order.
    ///
    /// Jobs that no node accepted in time, or without enough copies, are submitted again under the same key. This happens
    /// on a busy machine, and with a slow disk.
    pub async fn submit_all(&self, via: usize, specs: &[Value], as_lines: bool) -> Vec<String> {
        static KEYS: AtomicU32 = AtomicU32::new(0);
        let with_key = |spec: &Value| {
            let key = format!("test {}", KEYS.fetch_add(1, Ordering::Relaxed));
            let mut spec = spec.clone();
            spec["key"] = key.into();
            spec
        };
        let specs: Vec<Value> = specs.iter().map(with_key).collect();
        eventually("all jobs are acknowledged", JOB_TIMEOUT, async || {
            let request = self.request(via, Method::POST, "/v1/jobs");
            let request = if as_lines {
                let lines: String = specs.iter().map(|spec| format!("{spec}\n")).collect();
                request.header("content-type", "application/x-ndjson").body(lines)
            } else {
                request.json(&specs)
            };
            let (status, body) = send_request(request).await;
            assert!(matches!(status, 200..300 | 503 | 507), "{status}: {body}");
            let jobs = body["jobs"].as_array().unwrap();
            assert_eq!(jobs.len(), specs.len());
            let is_short = |job: &&Value| {
                let receipt = &job["receipt"];
                !job["id"].is_string() || receipt["stored"].as_u64() < receipt["wanted"].as_u64()
            };
            match jobs.iter().find(is_short) {
                None => Ok(jobs.iter().map(|job| text(&job["id"])).collect()),
                Some(short) => Err(format!("{status}: {short}")),
            }
        })
        .await
    }

    /// Submits a job that runs a shell script, and returns its ID.
    pub async fn shell(&self, via: usize, script: &str) -> String {
        self.submit(via, json!({"command": ["sh", "-c", script]})).await
    }

    pub async fn job(&self, via: usize, id: &str) -> Value {
        let (status, job) = self.get(via, &format!("/v1/jobs/{id}")).await;
        assert_eq!(status, 200, "{job}");
        job
    }

    /// Waits until the job has ended, and returns it.
    pub async fn ended(&self, via: usize, id: &str) -> Value {
        let path = format!("/v1/jobs/{id}/wait?timeout={}", JOB_TIMEOUT.as_secs());
        let (status, job) = self.get(via, &path).await;
        assert_eq!(status, 200, "{job}");
        assert!(job["ended_at"].is_string(), "it has not ended in time: {job}");
        job
    }

    /// Waits until all of the jobs have ended, and returns them in the given order.
    pub async fn all_ended(&self, via: usize, ids: &[String]) -> Vec<Value> {
        stream::iter(ids).map(|id| self.ended(via, id)).buffered(MAX_CONCURRENT).collect().await
    }

    /// Waits until all jobs have succeeded and have three equal copies. While a job is being sealed, its copies differ.
    pub async fn all_whole(&self, via: usize, ids: &[String]) {
        let is_whole = |job: &Value| job["state"] == "succeeded" && job["replicas"] == json!({"agree": 3, "of": 3});
        for id in ids {
            self.job_where(via, id, is_whole).await;
        }
    }

    /// Waits until `is_right` accepts the job, and returns it.
    pub async fn job_where(&self, via: usize, id: &str, is_right: impl Fn(&Value) -> bool) -> Value {
        eventually("a job reaches the expected state", JOB_TIMEOUT, async || {
            let job = self.job(via, id).await;
            if is_right(&job) { Ok(job) } else { Err(job.to_string()) }
        })
        .await
    }

    /// Waits until an attempt of the job runs, and returns the index of its node.
    pub async fn runs_on(&self, via: usize, id: &str) -> usize {
        let job = self.job_where(via, id, |job| last_attempt(job)["phase"] == "running").await;
        self.place_of(&last_attempt(&job)["node_name"])
    }

    /// Returns the standard output of the job's representative attempt.
    pub async fn output(&self, via: usize, id: &str) -> String {
        let response =
            self.request(via, Method::GET, &format!("/v1/jobs/{id}/logs?stream=stdout")).send().await.unwrap();
        let (status, text) = (response.status(), response.text().await.unwrap());
        assert_eq!(status, 200, "{text}");
        text
    }

    /// Returns the standard outputs of many jobs, in the given order.
    pub async fn outputs(&self, via: usize, ids: &[String]) -> Vec<String> {
        stream::iter(ids).map(|id| self.output(via, id)).buffered(MAX_CONCURRENT).collect().await
    }

    pub async fn cancel(&self, via: usize, id: &str, reason: &str) {
        let request = self.request(via, Method::DELETE, &format!("/v1/jobs/{id}")).query(&[("reason", reason)]);
        let (status, body) = send_request(request).await;
        assert_eq!(status, 200, "{body}");
    }

    /// Returns all jobs that the query selects, by ID. Reads them in pages of `page` jobs.
    pub async fn list(&self, via: usize, page: usize, query: &str) -> BTreeMap<String, Value> {
        let mut all = BTreeMap::new();
        let mut cursor = String::new();
        loop {
            let (status, body) = self.get(via, &format!("/v1/jobs?limit={page}{query}{cursor}")).await;
            assert_eq!(status, 200, "{body}");
            assert_eq!(body["partial"], false, "missing {}", body["missing"]);
            let jobs = body["jobs"].as_array().unwrap();
            assert!(jobs.len() <= page);
            for job in jobs {
                assert!(all.insert(text(&job["id"]), job.clone()).is_none(), "listed twice: {job}");
            }
            match body["next_cursor"].as_str() {
                Some(next) => cursor = format!("&cursor={next}"),
                None => return all,
            }
        }
    }

    /// Opens the cluster's event stream through a node, from now on.
    pub async fn events(&self, via: usize) -> Events {
        let response = self.request(via, Method::GET, "/v1/events").send().await.unwrap();
        assert_eq!(response.status(), 200);
        let bytes = response.bytes_stream().map_err(std::io::Error::other);
        let text: Pin<Box<dyn AsyncBufRead + Send>> = Box::pin(StreamReader::new(bytes));
        let mut events = Events(text.lines());
        let greeting = events.line().await;
        assert!(greeting.starts_with(':'), "{greeting}");
        events
    }

    /// Returns the value of a metric of a node.
    pub async fn metric(&self, via: usize, name: &str) -> f64 {
        let text = self.request(via, Method::GET, "/metrics").send().await.unwrap().text().await.unwrap();
        let mut values = text.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok());
        values.next_back().unwrap_or_else(|| panic!("no metric {name} in {text}"))
    }

    // Command line.

    /// Runs a `flockwork` command with the addresses of the nodes `via`, and waits for its exit.
    pub async fn flockwork(&self, via: &[usize], arguments: &[&str]) -> CommandResult {
        self.begin(via, arguments).finish().await
    }

    /// Starts a `flockwork` command in the same way, without waiting for its exit.
    pub fn begin(&self, via: &[usize], arguments: &[&str]) -> Running {
        let addresses: Vec<&str> = via.iter().map(|place| self.nodes[*place].http_addr.text.as_str()).collect();
        let mut command = program(self.dir.path());
        command.env("FLOCKWORK_ADDR", addresses.join(","));
        Running::start(command, arguments)
    }
}

impl Address {
    fn new() -> Self {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        Self { text: socket.local_addr().unwrap().to_string(), _kept: socket }
    }
}

impl Node {
    fn new(name: &str, dir: PathBuf, settings: Vec<String>) -> Self {
        Self {
            name: name.to_owned(),
            dir,
            settings,
            environment: Vec::new(),
            program: None,
            id: String::new(),
            cluster_addr: Address::new(),
            http_addr: Address::new(),
            process: None,
            is_ready: false,
            is_frozen: false,
        }
    }

    async fn start(&mut self) {
        let mut lines = BufReader::new(self.spawn()).lines();
        let pid = self.process.as_ref().expect("it was just started").pid;
        let line = timeout(READY_TIMEOUT, lines.next_line()).await;
        let Ok(Ok(Some(line))) = line else { panic!("{} did not become ready: {line:?}", self.name) };
        let ready: Value = serde_json::from_str(&line).unwrap();
        assert_eq!(ready["name"], self.name.as_str(), "{ready}");
        assert_eq!(ready["pid"], pid, "{ready}");
        assert!(
            self.id.is_empty() || ready["node"] == self.id.as_str(),
            "its ID has changed from {}: {ready}",
            self.id
        );
        self.id = text(&ready["node"]);
        assert_eq!(ready["cluster_addr"], self.cluster_addr.text.as_str(), "{ready}");
        assert_eq!(ready["http_addr"], self.http_addr.text.as_str(), "{ready}");
        self.is_ready = true;
    }

    /// Starts the process. The returned output contains one line of JSON when the node is ready.
    fn spawn(&mut self) -> ChildStdout {
        assert!(self.process.is_none(), "{} runs", self.name);
        let mut child = self.command().stdin(Stdio::piped()).spawn().unwrap();
        let (pid, lifeline) = (child.id().unwrap(), child.stdin.take().unwrap());
        let stdout = child.stdout.take().unwrap();
        self.process = Some(Process { child, pid, _lifeline: lifeline });
        stdout
    }

    fn command(&self) -> tokio::process::Command {
        std::fs::create_dir_all(&self.dir).unwrap();
        let log = File::options().create(true).append(true).open(self.dir.join("log")).unwrap();
        let mut command = match &self.program {
            Some(path) => program_at(path, &self.dir),
            None => program(&self.dir),
        };
        let has_config = self.settings.iter().any(|word| word == "--config");
        command
            .args(["node", "--output", "json", "--until-stdin-closes"])
            .args((!has_config).then_some("--config=/dev/null"))
            .args(["--profile", "local", "--cluster", "stories", "--name", &self.name])
            .args(["--listen", &self.cluster_addr.text, "--http", &self.http_addr.text, "--data-dir"])
            .arg(self.data_dir())
            .args(&self.settings)
            // The nodes find the invite that they share here.
            .env("XDG_STATE_HOME", self.dir.parent().expect("the nodes have a common directory"))
            .envs(self.environment.iter().map(|(name, value)| (name, value)))
            .stderr(log)
            .process_group(0);
        command
    }

    /// URL of a path on its HTTP interface.
    pub fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.http_addr.text)
    }

    /// Address for connections from other nodes.
    pub fn cluster_addr(&self) -> &str {
        &self.cluster_addr.text
    }

    /// Address for clients.
    pub fn http_addr(&self) -> &str {
        &self.http_addr.text
    }

    /// Peak memory of its process, in bytes.
    pub fn peak_memory(&self) -> u64 {
        let pid = self.process.as_ref().expect("the node runs").pid;
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("the kernel says so");
        line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
    }

    /// Path of its data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.dir.join("data")
    }

    pub fn log(&self) -> String {
        // Ignore a missing log: the node may have no directory yet.
        let log = std::fs::read(self.dir.join("log")).unwrap_or_default();
        String::from_utf8_lossy(&log).into_owned()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for process in self.nodes.iter_mut().filter_map(|node| node.process.as_mut()) {
            // Ignore errors: the process may have exited already. Its log shows why.
            let _ = process.child.start_kill();
        }
        let mut left = Vec::new();
        for _ in 0..100 {
            left = processes::running_in(self.dir.path());
            if left.is_empty() {
                break;
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        for pid in &left {
            // Only processes that this cluster has started are in this list.
            processes::signal(*pid, Signal::KILL);
        }
        if std::thread::panicking() {
            for node in &self.nodes {
                let log = node.log();
                let lines: Vec<&str> = log.lines().collect();
                eprintln!("--- {} ({}), the end of its log:", node.name, node.id);
                eprintln!("{}", lines[lines.len().saturating_sub(60)..].join("\n"));
            }
            return;
        }
        assert!(left.is_empty(), "processes outlived their nodes: {left:?}");
        for node in &self.nodes {
            let panic = node.log().lines().find(|line| line.contains("panic")).map(str::to_owned);
            assert_eq!(panic, None, "{} panicked", node.name);
        }
    }
}

/// An event stream of the cluster, read from one node.
pub struct Events(Lines<Pin<Box<dyn AsyncBufRead + Send>>>);

impl Events {
    /// Waits for the next event for which `is_meant` returns true.
    pub async fn next_where(&mut self, is_meant: impl Fn(&Value) -> bool) -> Value {
        loop {
            if let Some(data) = self.line().await.strip_prefix("data: ") {
                let event: Value = serde_json::from_str(data).unwrap();
                if is_meant(&event) {
                    return event;
                }
            }
        }
    }

    async fn line(&mut self) -> String {
        let line = timeout(JOB_TIMEOUT, self.0.next_line()).await.expect("an event in time").unwrap();
        line.expect("the event stream ended")
    }
}

/// Begins a client that drops idle connections before a node closes them. A request in that moment would be lost.
pub fn http_client() -> reqwest::ClientBuilder {
    reqwest::Client::builder().no_proxy().pool_idle_timeout(seconds(2))
}

/// Sends a request, and returns the HTTP status and the JSON body.
pub async fn send_request(request: RequestBuilder) -> (u16, Value) {
    let response = request.send().await.unwrap();
    let status = response.status().as_u16();
    let text = response.text().await.unwrap();
    (status, serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error}: {text}")))
}

pub fn last_attempt(job: &Value) -> &Value {
    job["attempts"].as_array().and_then(|attempts| attempts.last()).unwrap_or(&Value::Null)
}

pub fn text(value: &Value) -> String {
    value.as_str().unwrap_or_else(|| panic!("{value} is not text")).to_owned()
}

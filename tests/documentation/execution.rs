//! Runs the commands of the README and of the site on real nodes, and compares their output with the documented one.
//!
//! - Each page has a directory, nodes and loopback addresses of its own. `flockwork up` and `flockwork node` run until
//!   the end of the page. A page that starts no nodes uses those of `docs/operations/without-ssh.md`.
//!   As with a laptop and its hosts, these see neither the files of the user nor those of each other. That needs root.
//! - Each documented line must appear in the output, in the same order. Rows of tables may change places, and the page
//!   may leave lines out. Values that differ between runs count as equal: see [`MASKS`].
//! - A command must fail if the page shows an error, and succeed otherwise.
//! - Commands may use values of earlier outputs, such as ids. The test replaces them by the values of this run.
//! - A `sh` block that begins with `#!` is a script. Its second line names the file: `# NAME: what it does`.
//! - A `toml` block that begins with `# NAME.toml` is a file, too.
//!
//! [`NOT_RUN`] lists the commands that the test leaves out, and why. The test prints how many these are.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::{LazyLock, Mutex};
use std::time::{Duration, Instant};

use regex::{Captures, Regex};
use serde_json::Value;
use tempfile::TempDir;

use super::skip::skip;
use super::{Block, Page, ShellCommand, calls, pages, pages_to_try};

/// Beginnings of the commands that the test does not run, and why.
const NOT_RUN: [(&str, &str); 6] = [
    ("cargo ", "builds from source; .ci/run and tests/documentation/examples.rs run most of them"),
    ("FLOCKWORK_BENCH_PYTHON=", "takes an hour"),
    ("apt-get install", "changes the machine"),
    ("python3 -m venv", "downloads programs"),
    ("systemd-run ", "needs systemd"),
    (
        "flockwork run --image debian:bookworm-slim --mem ",
        "needs Docker; tests/cluster/execution/containers.rs runs containers",
    ),
];

/// Highest number of commands that [`NOT_RUN`] may leave out. Raise it only for commands that no test can run.
const MAX_NOT_RUN: usize = 26;

/// Number of pages that run at the same time. Most commands wait, so this may exceed the number of processors.
const PAGES_AT_ONCE: usize = 4;

/// Longest time in which a command must end, and in which a cluster must reach the documented state.
const PATIENCE: Duration = Duration::from_secs(90);

/// Page whose nodes the pages without nodes of their own use.
pub(crate) const MACHINES: &str = "docs/operations/without-ssh.md";

/// The page that tells its readers to use a shared disk, as Slurm does.
const WITH_SHARED_DISK: &str = "docs/coming-from/slurm.md";

/// An error that pages show, and that does not occur if the nodes share the user's disk.
const UNSHARED_DIRECTORY_ERROR: &str = "no node shares the current directory";

/// Runs a command in a mount namespace, in which its home directory covers the directory above it.
const ON_OWN_DISK: &str =
    r#"unshare --mount sh -c 'mount --bind ~ "${HOME%/*}" && HOME=${HOME%/*} && cd && exec "$@"' sh"#;

/// Part of a path: the test runs only the pages with such paths, and prints their outputs. This helps to write a page:
/// `DOCUMENTED_PAGE=first-job cargo test --test documentation -- --ignored`.
static SELECTED_PAGE: LazyLock<Option<String>> = LazyLock::new(|| std::env::var("DOCUMENTED_PAGE").ok());

/// Beginnings of the addresses of machines in the documentation.
const DOCUMENTED_NETWORKS: [&str; 2] = ["10.0.0.", "127.0.40."];

/// Home directory in the documentation.
const DOCUMENTED_HOME: &str = "/home/ana";

/// Files that commands of the pages read, with their number of lines.
const TEXTS: [(&str, usize); 3] = [("a.txt", 20_042), ("b.txt", 9_089), ("c.txt", 26_936)];

/// Programs of users that the pages call.
const PROGRAMS: [&str; 3] = ["job.sh", "next.sh", "train.sh"];

/// Commands that show a state which the cluster may reach only after a moment. They are repeated until they show it.
const QUERIES: [&str; 13] = [
    "autoscale",
    "debug",
    "explain",
    "impact",
    "job",
    "merges",
    "nodes",
    "ps",
    "queue",
    "services",
    "status",
    "top",
    "usage",
];

/// Values that differ between runs, and what replaces them before lines are compared.
static MASKS: LazyLock<Vec<(Regex, &str)>> = LazyLock::new(|| {
    let masks = [
        (r"\b\d{4}-\d\d-\d\dT[\d:.]+Z", "TIME"),
        (r"\b\d+\.\d+\.\d+\.\d+:\d+\b", "ADDRESS"),
        (r"\b\d+\.\d+\.\d+\b", "VERSION"),
        (r"\bfwt_\w+", "TOKEN"),
        // Ids of jobs, nodes and rings, in full or shortened.
        (r"\b([0-9a-f]{32}|[0-9a-f]{16}|[0-9a-f]{12}|[0-9a-f]{8})\b", "ID"),
        // Job numbers for programs of Slurm.
        (r"\b\d{12,19}(_|\b)", "NUMBER"),
        // The generation of a node is its start time in seconds.
        (r"\b\d{10}\b", "GENERATION"),
        // The incarnation grows when other nodes suspect a node that was only slow.
        (r"GENERATION +\d+ ", "GENERATION INCARNATION "),
        (r"\b(\d+(\.\d+)?(ms|s|m|h|d))+\b", "DURATION"),
        (r"\b\d+(\.\d+)?([KMG]i)?B\b", "SIZE"),
        // The random ids of the jobs decide whether one side of a network partition has all copies of some.
        (r"; (about \d+% of the jobs and files|some jobs may) have no copy in reach", ""),
        (r"\b\d+%", "PERCENTAGE"),
        (r"\b\d+/\d+\b", "USED"),
        (r"\b\d+ pairs of attempts", "COUNT pairs of attempts"),
        (r"\bsuspected by \d nodes?", "suspected by COUNT nodes"),
        (r"\b(node-\d|[abc])\b", "NODE"),
        (r"\bNODE:\d+\b", "VECTOR_CLOCK"),
        (r"\b(partitions owned|partitions stored|job records stored|after step) +\d+", "$1 COUNT"),
        // Whether a node has this label depends on the machine.
        (r",?limits=enforced", ""),
        (r"\barch=\w+", "arch=PROCESSOR"),
        (r"\s+", " "),
        // `ps` shows how long a job has run only after its start.
        (r"(DURATION )+", "DURATION "),
    ];
    masks.map(|(pattern, name)| (Regex::new(pattern).unwrap(), name)).into()
});

/// Values of outputs that later commands may use: ids, job numbers, addresses and names of nodes.
static REUSED_VALUES: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"\b([0-9a-f]{32}|\d{13,19}|[0-9a-f]{12}|\d+\.\d+\.\d+\.\d+:\d+|node-\d)\b").unwrap());

fn masked(line: &str) -> String {
    let line =
        MASKS.iter().fold(line.to_owned(), |line, (pattern, name)| pattern.replace_all(&line, *name).into_owned());
    line.trim().to_owned()
}

/// Finds each documented line in the output. Returns the pairs, or the first line that is missing.
fn compare<'a>(documented: &[&'a str], output: &'a str) -> Result<Vec<(&'a str, &'a str)>, String> {
    let lines: Vec<(&str, String)> = output.lines().map(|line| (line, masked(line))).collect();
    let (mut pairs, mut used, mut next) = (Vec::new(), vec![false; lines.len()], 0);
    for &expected in documented.iter().filter(|line| !line.is_empty()) {
        let is_row = expected.contains("  ");
        let wanted = masked(expected);
        // On a busy machine, a job that runs on the page may have ended here.
        let later = if is_row { wanted.replacen(" running ", " succeeded ", 1) } else { wanted.clone() };
        let is_wanted = |line: &String| *line == wanted || *line == later;
        let found = (0..lines.len()).find(|at| !used[*at] && (is_row || *at >= next) && is_wanted(&lines[*at].1));
        let found = found.ok_or_else(|| format!("the output has no line like\n  {expected}"))?;
        used[found] = true;
        next = next.max(found);
        pairs.push((expected, lines[found].0));
    }
    Ok(pairs)
}

/// Whether the page shows that a command fails.
fn shows_failure(output: &[&str]) -> bool {
    output
        .iter()
        .any(|line| line.starts_with("error: ") || (line.starts_with("flockwork: ") && line.contains(" failed")))
}

/// The first arguments of the calls of `flockwork`, such as `submit`.
fn subcommands(text: &str) -> Vec<String> {
    calls(text, "flockwork").into_iter().filter_map(|words| words.into_iter().next()).collect()
}

/// Whether a command starts nodes and runs until it is stopped.
fn starts_nodes(text: &str) -> bool {
    subcommands(text).iter().any(|name| name == "up" || name == "node")
}

/// Whether a command needs running nodes.
fn needs_nodes(text: &str) -> bool {
    let names = subcommands(text);
    text.starts_with("curl ")
        || text.starts_with("sbatch ")
        || names.iter().any(|name| !["--version", "config", "demo", "up", "node", "slurm"].contains(&name.as_str()))
}

/// The index of the entry of [`NOT_RUN`] that leaves out this command.
fn left_out_by(text: &str) -> Option<usize> {
    NOT_RUN.iter().position(|(beginning, _)| text.starts_with(beginning))
}

/// A command that runs in the background. Dropping it ends its processes.
struct Background {
    process: Child,
    /// The process ends when this pipe closes, also if the test is killed.
    lifeline: Option<ChildStdin>,
}

impl Drop for Session {
    fn drop(&mut self) {
        // All nodes stop at the same time. Then `background` waits for each of them.
        self.background.iter_mut().for_each(|background| background.lifeline = None);
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        self.lifeline = None;
        // The nodes stop within a time limit of their own, so this wait needs none.
        let _ = self.process.wait();
    }
}

/// The user of one page: a directory, an environment and the running nodes.
struct Session {
    home: TempDir,
    /// Beginning of the addresses of this page's machines.
    network: String,
    /// Addresses for `FLOCKWORK_ADDR`.
    addresses: Option<String>,
    /// Directories that the page has added to `PATH`, each with a colon.
    programs: String,
    /// Process ids of the started nodes, by name.
    nodes: BTreeMap<String, String>,
    /// Values in this run, by the documented ones.
    values: BTreeMap<String, String>,
    background: Vec<Background>,
    shares_disk: bool,
}

impl Session {
    fn new(number: usize) -> Self {
        let home = tempfile::tempdir().unwrap();
        let work = home.path().join("work");
        fs::create_dir(&work).unwrap();
        for (name, lines) in TEXTS {
            fs::write(work.join(name), "a line\n".repeat(lines)).unwrap();
        }
        fs::write(work.join("work.bin"), "saved work").unwrap();
        let session = Self {
            home,
            network: format!("127.{}.{number}.", 64 + std::process::id() % 128),
            addresses: None,
            programs: String::new(),
            nodes: BTreeMap::new(),
            values: BTreeMap::new(),
            background: Vec::new(),
            shares_disk: true,
        };
        for name in PROGRAMS {
            session.write_program(name, "#!/bin/sh\necho done\n");
        }
        session
    }

    fn write_program(&self, name: &str, text: &str) {
        let path = self.home.path().join("work").join(name);
        fs::write(&path, text).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }

    /// A shell that runs `text`. It has `flockwork` in its `PATH` and none of this test's other variables.
    fn shell(&self, home: &Path, limit: Duration, text: &str) -> Command {
        let programs = Path::new(env!("CARGO_BIN_EXE_flockwork")).parent().unwrap().display().to_string();
        let path = format!("{}{programs}:{}", self.programs, std::env::var("PATH").unwrap());
        let mut command = Command::new("timeout");
        command.args(["--kill-after=10", &limit.as_secs().to_string(), "sh", "-c", text]);
        command.env_clear().env("PATH", path).env("HOME", home).current_dir(self.home.path().join("work"));
        command.stdin(Stdio::null());
        command
    }

    /// Runs a command. Returns whether it succeeded, and what a terminal would show.
    fn run(&self, text: &str) -> (bool, String) {
        let path = self.home.path().join("output");
        let output = File::create(&path).unwrap();
        let mut shell = self.shell(self.home.path(), PATIENCE, text);
        // A page without nodes must not reach a node of the developer at the default address.
        shell.env("FLOCKWORK_ADDR", self.addresses.clone().unwrap_or_else(|| format!("{}1:7070", self.network)));
        let status = shell.stdout(output.try_clone().unwrap()).stderr(output).status().unwrap();
        let output = String::from_utf8_lossy(&fs::read(path).unwrap()).into_owned();
        (status.success(), output.replace(self.home.path().to_str().unwrap(), DOCUMENTED_HOME))
    }

    /// Runs a command until `check` accepts its result.
    fn run_until<T>(&self, text: &str, check: impl Fn(bool, &str) -> Result<T, String>) -> Result<T, String> {
        let begun = Instant::now();
        loop {
            let (succeeded, output) = self.run(text);
            match check(succeeded, &output) {
                Ok(result) => return Ok(result),
                Err(error) if begun.elapsed() > PATIENCE => return Err(format!("{error}\nlast output:\n{output}")),
                Err(_) => std::thread::sleep(Duration::from_millis(200)),
            }
        }
    }

    /// Starts nodes in the background and waits until all nodes agree. Each `flockwork node` has a home directory of its
    /// own, like a machine, unless it ends with `&`.
    fn start_nodes(&mut self, texts: &[String]) -> Result<(), String> {
        let mut started = Vec::new();
        for text in texts {
            let home = self.home.path().join(format!("machine-{}", self.background.len()));
            fs::create_dir(&home).unwrap();
            // The nodes must end with this test, so `up -d` runs like `up`. tests/cluster/operations/local_clusters.rs tests `-d`.
            let text = text.replace("flockwork up -d", "flockwork up");
            let (text, user_home) = text.strip_suffix(" &").map_or((&*text, &*home), |text| (text, self.home.path()));
            // This test reads the output that a page sends to a log file.
            let text = text.split_once(" &> ").map_or(text, |(command, _)| command);
            let host = if self.shares_disk { "" } else { ON_OWN_DISK };
            // When standard input closes, the shell stops the nodes.
            let text = format!("{host} {text} </dev/null & exec >&-; read -r _; kill $!; wait");
            let mut shell = self.shell(user_home, PATIENCE * 4, &text);
            shell.env("FLOCKWORK_OUTPUT", "json").env("FLOCKWORK_DOCKER", "off");
            shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(File::create(home.join("log")).unwrap());
            let mut process = shell.spawn().unwrap();
            let (lifeline, stdout) = (process.stdin.take(), process.stdout.take().unwrap());
            self.background.push(Background { process, lifeline });
            started.push((stdout, home.join("log")));
        }
        let mut addresses = Vec::new();
        for (stdout, log) in started {
            let mut line = String::new();
            BufReader::new(stdout).read_line(&mut line).unwrap();
            let ready: Value = serde_json::from_str(&line)
                .map_err(|_| format!("the nodes did not start:\n{}", fs::read_to_string(log).unwrap()))?;
            let nodes = ready["nodes"].as_array().cloned().unwrap_or_else(|| vec![ready]);
            for node in &nodes {
                addresses.push(node["http_addr"].as_str().unwrap().to_owned());
                self.nodes.insert(node["name"].as_str().unwrap().to_owned(), node["pid"].to_string());
            }
        }
        self.addresses = Some(addresses.join(","));
        self.run_until("flockwork debug", |succeeded, output| {
            let others = output.lines().filter(|line| line.contains("  alive  ")).count() + 1;
            let agree = succeeded && (texts.len() == 1 || others > texts.len());
            agree.then_some(()).ok_or_else(|| "the nodes do not agree".to_owned())
        })
    }

    /// Replaces documented values by those of this run.
    fn with_real_values(&self, text: &str) -> String {
        let text = DOCUMENTED_NETWORKS.iter().fold(text.to_owned(), |text, known| text.replace(known, &self.network));
        // A node of the developer may listen at the default ports.
        let text = text.replace("127.0.0.1:70", &format!("{}1:70", self.network));
        let real = |found: &Captures| self.values.get(&found[0]).cloned().unwrap_or_else(|| found[0].to_owned());
        REUSED_VALUES.replace_all(&text, real).into_owned()
    }

    /// A command that kills a node.
    fn kill_command(&self, node: &str) -> Result<String, String> {
        let pid = self.nodes.get(node).ok_or_else(|| format!("the page has started no node {node}"))?;
        Ok(format!("kill -9 {pid}"))
    }

    /// Does what the text around a command says, and returns the command with the values of this run.
    fn prepare(&self, text: &str) -> Result<String, String> {
        let text = self.with_real_values(text);
        if text.starts_with("kill -9 ") {
            // The page kills the node that runs the newest job, after other nodes have received its output and checkpoint.
            let node = self.run_until("flockwork job last --output json", |_, output| {
                let job: Value = serde_json::from_str(output).map_err(|error| error.to_string())?;
                let attempt = job["attempts"].as_array().and_then(|attempts| attempts.last());
                let attempt = attempt.filter(|attempt| attempt["stdout_bytes"].is_u64());
                let attempt = attempt.ok_or("the output of the job is on no other node")?;
                if job["spec"]["checkpoint"].is_string() && job["checkpoint"].is_null() {
                    return Err("the job has no checkpoint yet".to_owned());
                }
                Ok(attempt["node_name"].as_str().unwrap().to_owned())
            })?;
            return self.kill_command(&node);
        }
        let addresses = self.addresses.as_deref().unwrap_or_default().replace(',', " ");
        let lists =
            format!("for node in {addresses}; do flockwork nodes --addr $node; flockwork ps --addr $node; done");
        // Two nodes do not reach three, and three nodes do not reach two.
        let is_cut = |output: &str, states: &[&str]| {
            output.lines().filter(|line| states.iter().any(|state| line.contains(state))).count() == 12
        };
        if text == "flockwork heal" {
            // The network partition lasts until a job runs on both sides.
            let restarted = Regex::new(r"  running +node-\d  2  ").unwrap();
            self.run_until(&lists, |_, output| {
                let is_known = is_cut(output, &["  down  "]) && restarted.is_match(output);
                is_known.then_some(()).ok_or_else(|| "no job runs on both sides".to_owned())
            })?;
        }
        if text.contains(" --on-partition pause ") {
            // Until the nodes notice the network partition, the job could start.
            self.run_until(&lists, |_, output| {
                let is_known = is_cut(output, &["  suspect  ", "  down  "]);
                is_known.then_some(()).ok_or_else(|| "the nodes have not noticed the network partition".to_owned())
            })?;
        }
        if let Some(node) = text.strip_prefix("flockwork forget ") {
            // The page is about a machine that has failed.
            self.run(&self.kill_command(node)?);
            self.run_until("flockwork nodes", |_, output| {
                let is_down = output.lines().any(|line| line.starts_with(node) && line.contains("  down  "));
                is_down.then_some(()).ok_or_else(|| format!("{node} is not down"))
            })?;
        }
        Ok(text)
    }

    fn run_command(&mut self, command: &ShellCommand) -> Result<(), String> {
        if let Some(addresses) = command.text.strip_prefix("export FLOCKWORK_ADDR=") {
            let addresses = addresses.split_whitespace().next().unwrap_or_default();
            self.addresses = Some(self.with_real_values(addresses));
            return Ok(());
        }
        if let Some(dir) = command.text.strip_prefix("export PATH=~/").and_then(|text| text.strip_suffix("$PATH")) {
            self.programs = format!("{}/{dir}", self.home.path().display());
            return Ok(());
        }
        if self.shares_disk && command.output.iter().any(|line| line.contains(UNSHARED_DIRECTORY_ERROR)) {
            skip(format!("`{}` needs nodes with disks of their own", command.text));
            return Ok(());
        }
        let text = self.prepare(&command.text)?;
        let check = |succeeded: bool, output: &str| {
            if succeeded == shows_failure(&command.output) {
                return Err(format!("the command {}", if succeeded { "succeeded" } else { "failed" }));
            }
            let pairs = compare(&command.output, output)?;
            if SELECTED_PAGE.is_some() {
                let mut uncaptured = std::io::stderr();
                writeln!(uncaptured, "$ {}\n{output}", command.text).unwrap();
            }
            Ok(pairs.into_iter().map(|(known, real)| (known.to_owned(), real.to_owned())).collect::<Vec<_>>())
        };
        let is_query = subcommands(&text).iter().any(|name| QUERIES.contains(&name.as_str()));
        let pairs = if is_query || text.contains("/debug/convergence") {
            self.run_until(&text, check)?
        } else {
            let (succeeded, output) = self.run(&text);
            check(succeeded, &output).map_err(|error| format!("{error}\noutput:\n{output}"))?
        };
        for (known, real) in pairs {
            // A value keeps its first meaning: later tables may show other nodes in the same rows.
            for (known, real) in REUSED_VALUES.find_iter(&known).zip(REUSED_VALUES.find_iter(&real)) {
                self.values.entry(known.as_str().to_owned()).or_insert_with(|| real.as_str().to_owned());
            }
        }
        Ok(())
    }

    /// Runs a block and returns the number of its commands that ran.
    fn run_block(&mut self, block: &Block) -> Result<usize, String> {
        if block.language == "json" {
            fs::write(self.home.path().join("work/specs.ndjson"), block.lines.join("\n") + "\n").unwrap();
            return Ok(0);
        }
        if block.language == "toml" {
            let name = block.lines[0].strip_prefix("# ").filter(|name| name.ends_with(".toml"));
            if let Some(name) = name {
                fs::write(self.home.path().join("work").join(name), block.lines.join("\n")).unwrap();
            }
            return Ok(0);
        }
        if block.lines[0].starts_with("#!") {
            let name = block.lines[1].strip_prefix("# ").and_then(|line| line.split_once(": "));
            let (name, _) = name.ok_or("the second line of the script must be `# NAME: what it does`")?;
            self.write_program(name, &block.lines.join("\n"));
            return Ok(0);
        }
        if block.lines.iter().any(|line| line.contains("$FLOCKWORK_POD_URL")) {
            // These commands belong into a job. One of them lets the job begin again.
            self.write_program("reports.sh", &block.lines.join("\n"));
            let text = "flockwork run -- sh -c '[ $FLOCKWORK_ATTEMPT = 2 ] || sh -e reports.sh'".to_owned();
            self.run_command(&ShellCommand { text, output: Vec::new() })?;
            return Ok(block.lines.len());
        }
        let commands = block.commands();
        let commands = commands.iter().filter(|command| left_out_by(&command.text).is_none());
        let commands: Vec<&ShellCommand> = commands.collect();
        let starting = commands.iter().filter(|command| starts_nodes(&command.text));
        let starting: Vec<String> = starting.map(|command| self.with_real_values(&command.text)).collect();
        if !starting.is_empty() {
            self.start_nodes(&starting)?;
        }
        for command in commands.iter().filter(|command| !starts_nodes(&command.text)) {
            self.run_command(command).map_err(|error| format!("$ {}\n{error}", command.text))?;
        }
        Ok(commands.len())
    }
}

/// Runs the commands of a page and returns their number.
fn run_page(number: usize, page: &Page) -> Result<usize, String> {
    let blocks = page.blocks();
    let texts = blocks.iter().flat_map(|block| block.commands()).map(|command| command.text);
    let texts: Vec<String> = texts.filter(|text| left_out_by(text).is_none()).collect();
    if texts.is_empty() {
        return Ok(0);
    }
    let mut session = Session::new(number);
    if !texts.iter().any(|text| starts_nodes(text)) && texts.iter().any(|text| needs_nodes(text)) {
        if page.path != Path::new(WITH_SHARED_DISK) {
            let (has_namespaces, why) = session.run("unshare --mount true");
            session.shares_disk = !has_namespaces;
            if session.shares_disk {
                skip(format!("the nodes of the manual share a disk: {why}"));
            }
        }
        let machines = Page::read(MACHINES);
        for block in machines.blocks().iter().filter(|block| block.language == "sh") {
            session.run_block(block)?;
        }
    }
    let mut count = 0;
    for block in blocks {
        let place = format!("{}:{}", page.path.display(), block.first_line);
        count += session.run_block(&block).map_err(|error| format!("{place}: {error}"))?;
    }
    if !session.shares_disk && !session.run("flockwork run --each-node -- test ! -e $PWD").0 {
        return Err(format!("{}: a node sees the directory of the user", page.path.display()));
    }
    Ok(count)
}

#[test]
#[ignore = ".ci/run"]
fn commands_print_what_the_pages_show() {
    let pages = pages_to_try();
    let selected = SELECTED_PAGE.as_deref().unwrap_or_default();
    let selected: Vec<&Page> = pages.iter().filter(|page| page.path.to_str().unwrap().contains(selected)).collect();
    let queue = Mutex::new(selected.iter().enumerate());
    let (count, errors) = (Mutex::new(0), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..PAGES_AT_ONCE {
            scope.spawn(|| {
                loop {
                    let next = queue.lock().unwrap().next();
                    let Some((number, page)) = next else { break };
                    match run_page(number, page) {
                        Ok(commands) => *count.lock().unwrap() += commands,
                        Err(error) => errors.lock().unwrap().push(error),
                    }
                }
            });
        }
    });
    // The test runner hides what `eprintln!` prints, but not this.
    writeln!(std::io::stderr(), "ran {} documented commands", count.into_inner().unwrap()).unwrap();
    let errors = errors.into_inner().unwrap();
    assert!(errors.is_empty(), "{}", errors.join("\n\n"));
}

#[test]
fn few_commands_are_not_run() {
    let pages = pages();
    let commands = pages.iter().flat_map(Page::blocks).flat_map(|block| block.commands());
    let mut counts = [0; NOT_RUN.len()];
    commands.filter_map(|command| left_out_by(&command.text)).for_each(|at| counts[at] += 1);
    for ((beginning, reason), count) in NOT_RUN.iter().zip(counts) {
        writeln!(std::io::stderr(), "not run: {count} x `{beginning}`: {reason}").unwrap();
        assert!(count > 0, "no page has a command that begins with `{beginning}`: remove it from NOT_RUN");
    }
    let total: usize = counts.iter().sum();
    assert!(total <= MAX_NOT_RUN, "{total} commands are not run, and {MAX_NOT_RUN} are allowed");
}

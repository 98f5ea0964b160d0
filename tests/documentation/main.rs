//! Checks the commands, requests and links of the README and of the pages below `docs/`.
//!
//! - The commands do what the pages say: [`execution`] runs them on real nodes and compares their output.
//! - The program understands each `flockwork` command, also those in tables and in blocks that are not run. Nothing is
//!   executed here: the test adds `--dry-run` or `--help`, reads the options of a node as settings, or uses the address
//!   of a server that knows no jobs.
//! - Each HTTP request has a route, and the route has its parameters.
//! - Each link leads to a file and heading that exist. The site contains only `docs/`, so its pages link to nothing
//!   else.
//! - The settings file of the Debian package is valid, and has each setting of a node.
//! - `docs/SUMMARY.md` lists each page, and the generated reference has all commands, options, routes and metrics.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "tests start threads, and a panic is a test failure"
)]

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::{Component, Path, PathBuf};
use std::process::{Command, Output, Stdio};

use serde_json::Value;

mod execution;
#[path = "../common/skip.rs"]
mod skip;

/// Replaces variables and the output of commands.
const ID: &str = "3f2a9c0417be5d6880aa10c2fe49b7d1";

/// Exit code of a correct command that names an unknown job or node.
const NOT_FOUND: i32 = 3;

/// Files that the commands read.
const FILES: [&str; 9] =
    ["epochs.sh", "job.sh", "make.sh", "a.txt", "b.txt", "corpus.txt", "urls.txt", "specs.ndjson", "data.csv"];

/// A Markdown file. The path is relative to the root of the repository.
struct Page {
    path: PathBuf,
    text: String,
}

impl Page {
    fn read(path: impl Into<PathBuf>) -> Self {
        let path = path.into();
        let text = fs::read_to_string(root().join(&path)).unwrap();
        Self { path, text }
    }

    /// The lines outside of code blocks.
    fn prose(&self) -> impl Iterator<Item = &str> {
        let mut in_block = false;
        self.text.lines().filter(move |line| {
            let is_fence = line.starts_with("```");
            in_block ^= is_fence;
            !in_block && !is_fence
        })
    }

    /// The texts between single backticks, outside of code blocks.
    fn code_spans(&self) -> Vec<String> {
        let prose: Vec<&str> = self.prose().collect();
        let paragraphs = prose.split(|line| line.trim().is_empty()).map(|lines| lines.join("\n"));
        // Within a table `\|` is a `|`.
        let spans = paragraphs.flat_map(|text| {
            let spans = text.split('`').skip(1).step_by(2);
            spans.map(|span| span.replace("\\|", "|").replace('\n', " ")).collect::<Vec<_>>()
        });
        spans.collect()
    }

    /// The identifiers that mdBook and GitHub give to headings.
    fn anchors(&self) -> Vec<String> {
        let headings = self.prose().filter(|line| line.starts_with('#'));
        let anchors = headings.map(|heading| {
            let text = heading.trim_start_matches('#').trim().to_lowercase();
            let kept = text.chars().filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
            kept.map(|c| if c == ' ' { '-' } else { c }).collect()
        });
        anchors.collect()
    }

    /// The targets of links and images.
    fn links(&self) -> Vec<String> {
        let prose: Vec<&str> = self.prose().collect();
        let prose = prose.join("\n");
        let targets = prose.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        targets.filter(|target| !target.contains("://")).map(str::to_owned).collect()
    }

    /// The code blocks, in their order.
    fn blocks(&self) -> Vec<Block<'_>> {
        let mut blocks = Vec::new();
        let mut open = None;
        for (number, line) in self.text.lines().enumerate() {
            match (&mut open, line.strip_prefix("```")) {
                (None, Some(info)) => {
                    let language = info.split(',').next().unwrap_or_default();
                    open = Some(Block { language, first_line: number + 2, lines: Vec::new() });
                }
                (Some(_), Some(_)) => blocks.extend(open.take()),
                (Some(block), None) => block.lines.push(line),
                (None, None) => {}
            }
        }
        blocks
    }

    /// The arguments of each call of `program` in the shell code.
    fn calls(&self, program: &str) -> Vec<Vec<String>> {
        let commands = self.blocks().into_iter().flat_map(|block| block.commands());
        let correct = commands.filter(|command| !command.output.iter().any(|line| line.starts_with("error: ")));
        correct.flat_map(|command| calls(&command.text, program)).collect()
    }
}

/// A code block.
struct Block<'a> {
    language: &'a str,
    /// Number of its first line within the page, from 1.
    first_line: usize,
    lines: Vec<&'a str>,
}

/// A line of shell code, and the lines of output that the page shows below it.
struct ShellCommand<'a> {
    text: String,
    output: Vec<&'a str>,
}

impl<'a> Block<'a> {
    /// The commands of a `sh` or `console` block, without prompts. Continued lines are joined.
    fn commands(&self) -> Vec<ShellCommand<'a>> {
        let mut commands: Vec<ShellCommand<'a>> = Vec::new();
        let mut is_continued = false;
        for &line in &self.lines {
            let typed = match self.language {
                "sh" => Some(line),
                "console" if is_continued => Some(line),
                "console" => line.strip_prefix("$ "),
                _ => return commands,
            };
            match (typed, commands.last_mut()) {
                (Some(typed), Some(command)) if is_continued => command.text.push_str(typed),
                (Some(typed), _) => commands.push(ShellCommand { text: typed.to_owned(), output: Vec::new() }),
                (None, Some(command)) => command.output.push(line),
                (None, None) => panic!("line {} of a page: output without a command", self.first_line),
            }
            let text = &mut commands.last_mut().expect("a command was added").text;
            is_continued = typed.is_some() && text.ends_with('\\');
            if is_continued {
                text.pop();
            }
        }
        commands
    }
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// All pages of the site, in the order of their paths.
fn site() -> Vec<Page> {
    let mut pages = Vec::new();
    let mut folders = vec![root().join("docs")];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                folders.push(path);
            } else if path.extension().is_some_and(|extension| extension == "md") {
                pages.push(Page::read(path.strip_prefix(root()).unwrap()));
            }
        }
    }
    pages.sort_by(|a, b| a.path.cmp(&b.path));
    pages
}

/// The README and the site.
fn pages() -> Vec<Page> {
    std::iter::once(Page::read("README.md")).chain(site()).collect()
}

/// The pages whose commands are tried: all, unless `.ci/run --changed` has found that only some pages have changed.
fn pages_to_try() -> Vec<Page> {
    let changed = std::env::var("CHANGED_PAGES").unwrap_or_default();
    let changed: Vec<&Path> = changed.split_whitespace().map(Path::new).collect();
    let mut pages = pages();
    // Other pages use the nodes of that page.
    if !changed.is_empty() && !changed.contains(&Path::new(execution::MACHINES)) {
        pages.retain(|page| changed.contains(&page.path.as_path()));
    }
    pages
}

/// Splits a line into commands as a shell does. [`ID`] replaces each variable and each `$(...)`.
fn commands(line: &str) -> Vec<Vec<String>> {
    let line = without_arithmetic(line);
    let (mut commands, mut outer) = (Vec::new(), Vec::new());
    let (mut words, mut word) = (Vec::new(), None::<String>);
    let (mut quote, mut characters) = (None, line.chars().peekable());
    while let Some(c) = characters.next() {
        match (quote, c) {
            (Some(open), _) if c == open => quote = None,
            (Some(_), _) => word.get_or_insert_default().push(c),
            (None, '\'' | '"') => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            (None, '#') if word.is_none() => break,
            (None, '$') if characters.next_if_eq(&'(').is_some() => {
                word.get_or_insert_default().push_str(ID);
                outer.push((std::mem::take(&mut words), word.take()));
            }
            (None, '$') => {
                while characters.next_if(|c| c.is_ascii_alphanumeric() || *c == '_').is_some() {}
                word.get_or_insert_default().push_str(ID);
            }
            (None, ')') if !outer.is_empty() => {
                words.extend(word.take());
                let (before, beginning) = outer.pop().unwrap();
                commands.push(std::mem::replace(&mut words, before));
                word = beginning;
            }
            (None, '|' | '&' | ';' | '>' | '<') => {
                words.extend(word.take());
                commands.push(std::mem::take(&mut words));
            }
            (None, c) if c.is_whitespace() => words.extend(word.take()),
            (None, c) => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    commands.push(words);
    commands.retain(|words| !words.is_empty());
    commands
}

/// Replaces each `$((...))` by a number.
fn without_arithmetic(line: &str) -> String {
    let mut parts = line.split("$((");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |line, part| line + "1" + part.split_once("))").map_or("", |(_, rest)| rest))
}

/// The arguments of each call of `program` in a line. Variables may be set before its name.
fn calls(line: &str, program: &str) -> Vec<Vec<String>> {
    let calls = commands(line).into_iter().filter_map(|words| {
        let at = words.iter().position(|word| !word.contains('='))?;
        let name = words[at].rsplit('/').next()?;
        (name == program).then(|| words[at + 1..].to_vec())
    });
    calls.collect()
}

/// Changes a command so that it does nothing. Also returns the exit code that it then has if it is correct.
fn without_effect(words: &[String]) -> (Vec<&str>, i32) {
    let words: Vec<&str> = words.iter().map(|word| example_value(word)).collect();
    match words.first().copied().unwrap_or_default() {
        "run" | "submit" | "parallel" if words.contains(&"--dry-run") => (words, 0),
        // This option has no dry run.
        "run" if words.contains(&"--each-node") => (with_help(&words), 0),
        // A dry run looks these jobs up.
        "run" | "submit" if words.contains(&"--after") => (with_help(&words), 0),
        // These commands need the data of a pipe.
        "submit" if words.array_windows().any(|pair| *pair == ["--table", "-"]) => (with_help(&words), 0),
        "secret" if words.contains(&"set") => (with_help(&words), 0),
        "run" | "submit" | "parallel" => ([&words[..1], &["--dry-run"], &words[1..]].concat(), 0),
        // `config show` does not have this option.
        "node" if words.contains(&"--enable-fault-injection") => (with_help(&words), 0),
        "node" => ([&["config", "show"], &words[1..]].concat(), 0),
        // This needs no node.
        "invite" if words.contains(&"--new-cluster") => (words, 0),
        // These commands run until they are stopped, or need a job around them.
        "up" | "down" | "demo" | "debug" | "pod" | "slurm" => (with_help(&words), 0),
        // These commands need a real node or its export. `execution` runs them.
        "export" | "import" => (with_help(&words), 0),
        "--version" | "completions" | "config" => (words, 0),
        _ => (words, NOT_FOUND),
    }
}

/// Adds `--help` behind the options. The program prints the help only if it understands all options before.
fn with_help<'a>(words: &[&'a str]) -> Vec<&'a str> {
    let end = words.iter().position(|word| *word == "--").unwrap_or(words.len());
    [&words[..end], &["--help"], &words[end..]].concat()
}

/// A value for a placeholder, such as `N` in `--slots N`, or for variables of a script.
fn example_value(word: &str) -> &str {
    match word {
        "N" => "1",
        "T" => "1m",
        "K=V" => "a=b",
        "SHELL" => "bash",
        "STATE" => "running",
        "COMMAND" => "run",
        "$times" => "* * * * *",
        "$zone" => "UTC",
        "$@" => "--env=A=b",
        word => word,
    }
}

/// Starts a server that answers every request with 404 until this process ends. Returns its address.
fn start_empty_server() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        let body = "{\"error\":{\"code\":\"not_found\",\"message\":\"this server knows no jobs\"}}";
        let head = "HTTP/1.1 404 Not Found\r\nContent-Type: application/json\r\nConnection: close\r\n";
        for connection in listener.incoming() {
            let mut connection = BufReader::new(connection.unwrap());
            let mut line = String::new();
            while connection.read_line(&mut line).is_ok_and(|bytes| bytes > 2) {
                line.clear();
            }
            // An error means that the client has closed the connection.
            let _ = write!(connection.get_mut(), "{head}Content-Length: {}\r\n\r\n{body}", body.len());
            // Closing with an unread request body would reset the connection before the client has the response.
            std::thread::spawn(move || std::io::copy(&mut connection, &mut std::io::sink()));
        }
    });
    address
}

/// Runs the program in the directory `home`. The commands ask the server at `addr`.
fn flockwork(home: &Path, addr: &str, arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_flockwork"));
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("FLOCKWORK_")) {
        command.env_remove(name);
    }
    command.env("FLOCKWORK_ADDR", addr).env("HOME", home).env("XDG_STATE_HOME", home.join("state")).current_dir(home);
    // The pages pass this variable on with `--env SEED`.
    command.env("SEED", "7");
    command.args(arguments).stdin(Stdio::null()).output().unwrap()
}

#[test]
#[ignore = ".ci/run"]
fn program_understands_every_command() {
    let home = tempfile::tempdir().unwrap();
    let state = home.path().join("state/flockwork");
    fs::create_dir_all(&state).unwrap();
    fs::write(state.join("last"), ID).unwrap();
    for name in ["notebooks", "tree"] {
        fs::create_dir(home.path().join(name)).unwrap();
    }
    for name in FILES {
        fs::write(home.path().join(name), "{\"command\":[\"true\"]}\n").unwrap();
    }
    fs::write(home.path().join("flow.toml"), "[steps.only]\nrun = \"true\"\n").unwrap();
    fs::write(home.path().join("params.csv"), "depth,lr,seed\n2,0.1,1\n").unwrap();
    fs::write(home.path().join("files.tsv"), "node\tfile\na\tb\n").unwrap();
    let server = start_empty_server();
    let (mut count, mut errors) = (0, Vec::new());
    let mut check = |page: &Page, arguments: &[&str], expected: i32| {
        count += 1;
        let output = flockwork(home.path(), &server, arguments);
        let code = output.status.code().unwrap_or(-1);
        if code != expected {
            let message = String::from_utf8_lossy(&output.stderr);
            let (page, command) = (page.path.display(), arguments.join(" "));
            errors.push(format!("{page}: flockwork {command}\nexit code {code}, expected {expected}\n{message}"));
        }
    };
    for page in pages_to_try() {
        for words in page.calls("flockwork") {
            let (arguments, expected) = without_effect(&words);
            check(&page, &arguments, expected);
        }
        for span in page.code_spans() {
            for words in calls(&span, "flockwork") {
                let words: Vec<&str> = words.iter().map(|word| example_value(word)).collect();
                check(&page, &with_help(&words), 0);
            }
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
    assert!(count > 100 || pages_to_try().len() < pages().len(), "found only {count} commands");
}

/// Checks that the HTTP interface has a route for `method` and `target`, with the parameters of `target`.
fn check_route(openapi: &Value, method: &str, target: &str) -> Result<(), String> {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let path: Vec<&str> = path.split('/').collect();
    let route = openapi["paths"].as_object().unwrap().iter().find_map(|(route, methods)| {
        let route: Vec<&str> = route.split('/').collect();
        let matches = |(known, asked): (&&str, &&str)| known.starts_with('{') || known == asked;
        let is_route = route.len() == path.len() && route.iter().zip(&path).all(matches);
        methods.get(method.to_lowercase()).filter(|_| is_route)
    });
    let route = route.ok_or_else(|| format!("no route for {method} {target}"))?;
    for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
        let name = parameter.split('=').next().unwrap_or_default();
        let is_known = route["parameters"].as_array().into_iter().flatten().any(|known| known["name"] == name);
        is_known.then_some(()).ok_or_else(|| format!("{method} {target} has no parameter {name}"))?;
    }
    Ok(())
}

#[test]
fn every_request_has_a_route() {
    let openapi = serde_json::to_value(flockwork_api::openapi()).unwrap();
    let (mut count, mut errors) = (0, Vec::new());
    for page in pages() {
        let mut requests = Vec::new();
        for words in page.calls("curl") {
            // The server that offers flockwork is no node.
            if words.iter().any(|word| word.starts_with("https://downloads.example/")) {
                continue;
            }
            let method = match words.iter().position(|word| word == "-X") {
                Some(at) => words[at + 1].clone(),
                None if words.iter().any(|word| word == "-d" || word.starts_with("--data")) => "POST".to_owned(),
                None => "GET".to_owned(),
            };
            // A webhook belongs to another program.
            if words.iter().any(|word| word == "$WEBHOOK") {
                continue;
            }
            // Reports of a job go to the address in this variable, which is no part of the HTTP interface.
            let url = words.iter().find(|word| word.contains(":70") || word.contains("$FLOCKWORK_POD_URL"));
            let url = url.unwrap_or_else(|| panic!("{}: no URL in curl {words:?}", page.path.display()));
            if let Some(kind) = url.strip_prefix("$FLOCKWORK_POD_URL?kind=") {
                assert!(
                    ["checkpoint", "heartbeat", "progress", "requeue", "result"].contains(&kind),
                    "no report {kind}"
                );
                continue;
            }
            let target = url.trim_start_matches("http://").split_once('/').map(|(_, target)| format!("/{target}"));
            requests.push((method, target.unwrap_or_else(|| "/".to_owned())));
        }
        let spans = page.code_spans();
        let spans = spans.iter().filter_map(|span| span.split_once(' '));
        let spans = spans.filter(|(method, target)| {
            ["GET", "POST", "DELETE"].contains(method) && target.starts_with('/') && !target.contains(' ')
        });
        requests.extend(spans.map(|(method, target)| (method.to_owned(), target.to_owned())));
        for (method, target) in requests {
            count += 1;
            if let Err(error) = check_route(&openapi, &method, &target) {
                errors.push(format!("{}: {error}", page.path.display()));
            }
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
    assert!(count > 20, "found only {count} requests");
}

/// Joins a link to the folder of its page, and resolves `..`.
fn resolve(folder: &Path, link: &str) -> PathBuf {
    let mut path = folder.to_path_buf();
    for part in Path::new(link).components() {
        match part {
            Component::ParentDir => {
                path.pop();
            }
            Component::CurDir => {}
            part @ (Component::Prefix(_) | Component::RootDir | Component::Normal(_)) => path.push(part),
        }
    }
    path
}

#[test]
fn every_link_leads_to_something() {
    let mut errors = Vec::new();
    let others = ["ARCHITECTURE.md", "CHANGELOG.md", "CONTRIBUTING.md"].map(Page::read);
    for page in pages().into_iter().chain(others) {
        let folder = page.path.parent().unwrap();
        for link in page.links() {
            let (file, anchor) = link.split_once('#').unwrap_or((&link, ""));
            let target = if file.is_empty() { page.path.clone() } else { resolve(folder, file) };
            let error = if !root().join(&target).exists() {
                "does not exist"
            } else if page.path.starts_with("docs") && !target.starts_with("docs") {
                "is not part of the site"
            } else if !anchor.is_empty() && !Page::read(target).anchors().iter().any(|known| known == anchor) {
                "has no such heading"
            } else {
                continue;
            };
            errors.push(format!("{}: {link} {error}", page.path.display()));
        }
        for include in page.text.split("{{#include ").skip(1).filter_map(|rest| rest.split("}}").next()) {
            if !root().join(resolve(folder, include)).exists() {
                errors.push(format!("{}: {include} does not exist", page.path.display()));
            }
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

#[test]
fn summary_lists_every_page_once() {
    let mut listed = Page::read("docs/SUMMARY.md").links();
    listed.sort();
    let pages = site().into_iter().map(|page| page.path.strip_prefix("docs").unwrap().display().to_string());
    let mut pages: Vec<String> = pages.filter(|path| path != "SUMMARY.md").collect();
    pages.sort();
    assert_eq!(listed, pages);
}

#[test]
fn every_example_test_and_benchmark_exists() {
    for page in pages() {
        for words in page.calls("cargo") {
            for (option, folder) in [("--example", "examples"), ("--test", "tests"), ("--bench", "benches")] {
                let Some(at) = words.iter().position(|word| word == option) else { continue };
                let path = Path::new(folder).join(&words[at + 1]);
                let places = [".", "src/model", "tests/simulation"].map(|package| root().join(package).join(&path));
                let tool = root().join("tests/stress").join(&words[at + 1]);
                let is_target = |place: &PathBuf| place.is_dir() || place.with_extension("rs").exists();
                let exists = places.iter().any(is_target) || (option == "--example" && is_target(&tool));
                assert!(exists, "{}: {} does not exist", page.path.display(), path.display());
            }
        }
    }
}

/// The text that replaces the marker of `part` in its page when the site is built.
fn generated(page: &str, part: &str) -> String {
    let marker = format!("<!-- generated: {part} -->");
    assert!(Page::read(page).text.lines().any(|line| line == marker), "{page} lacks {marker}");
    let mut generator = Command::new(root().join("docs/generate_reference.py"));
    let output = generator.arg(part).env("FLOCKWORK_BINARY", env!("CARGO_BIN_EXE_flockwork")).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
#[ignore = ".ci/run"]
fn generated_reference_has_every_command_and_option() {
    let home = tempfile::tempdir().unwrap();
    let help = |arguments: &[&str]| String::from_utf8(flockwork(home.path(), "", arguments).stdout).unwrap();
    let reference = generated("docs/reference/commands.md", "commands");
    let overview = help(&["--help"]);
    let listed = overview.lines().skip_while(|line| *line != "Get a cluster:").take_while(|line| *line != "Options:");
    // Continued descriptions have a deeper indentation.
    let listed = listed.filter_map(|line| line.strip_prefix("  ")).filter(|line| !line.starts_with(' '));
    let names: Vec<&str> = listed.filter_map(|line| line.split(' ').next()).filter(|name| *name != "help").collect();
    assert!(names.len() > 50, "{overview}");
    for name in names.into_iter().chain(["token create"]) {
        let section = reference.split("\n### flockwork ").find(|section| section.lines().next() == Some(name));
        let section = section.unwrap_or_else(|| panic!("the reference lacks the command {name}"));
        let arguments: Vec<&str> = name.split(' ').chain(["--help"]).collect();
        let text = help(&arguments);
        let own_options = text.lines().take_while(|line| *line != "Global options:");
        // Descriptions have a deeper indentation than options.
        let options = own_options.filter(|line| !line.starts_with("       ") && line.trim_start().starts_with('-'));
        for option in options.filter_map(|line| line.split_whitespace().find(|word| word.starts_with("--"))) {
            assert!(section.contains(option), "the reference lacks {option} of {name}");
        }
    }
    assert_eq!(reference.matches("Global options:").count(), 1);
}

#[test]
#[ignore = ".ci/run"]
fn generated_reference_has_routes_and_metrics() {
    let endpoints = generated("docs/reference/http.md", "endpoints");
    let openapi = serde_json::to_value(flockwork_api::openapi()).unwrap();
    for (path, methods) in openapi["paths"].as_object().unwrap() {
        for method in methods.as_object().unwrap().keys() {
            let route = format!("| `{} {path}` |", method.to_uppercase());
            assert!(endpoints.contains(&route), "the reference lacks {route}");
        }
    }
    assert!(endpoints.contains("/wait` | Wait for the end of a job | `timeout` |"), "{endpoints}");
    let metrics = generated("docs/reference/metrics.md", "metrics");
    assert!(metrics.contains("| `flockwork_ready` | gauge | 1 if the node accepts jobs, else 0. |"), "{metrics}");
    assert!(metrics.contains("| `flockwork_job_wait_seconds` | histogram |"), "{metrics}");
}

#[test]
fn line_is_split_as_a_shell_does() {
    let split = commands("A=1 ls *.wav | flockwork submit -a - -- sh -c 'echo \"$1\"' # all");
    let submit = ["flockwork", "submit", "-a", "-", "--", "sh", "-c", "echo \"$1\""];
    assert_eq!(split, [&["A=1", "ls", "*.wav"][..], &submit[..]]);
    assert_eq!(commands("wait $(flockwork ps) && x $id"), [&["flockwork", "ps"][..], &["wait", ID], &["x", ID]]);
    assert_eq!(commands("i=$((i + 1)) true"), [["i=1", "true"]]);
    assert!(commands("# nothing").is_empty());
}

#[test]
fn packaged_settings_file_has_every_setting() {
    let home = tempfile::tempdir().unwrap();
    let packaged = fs::read_to_string(root().join("packaging/config.toml")).unwrap();
    // A setting follows the `#` directly, and text follows after a space.
    let is_setting = |rest: &str| rest.starts_with(|c: char| c.is_ascii_lowercase() || c == '[');
    let lines = packaged.lines().map(|line| line.strip_prefix('#').filter(|rest| is_setting(rest)).unwrap_or(line));
    let file = home.path().join("config.toml");
    fs::write(&file, lines.collect::<Vec<_>>().join("\n")).unwrap();
    for (file, sources) in [(file, ["file"].as_slice()), (root().join("packaging/config.toml"), &["file", "default"])] {
        let output = flockwork(
            home.path(),
            "127.0.0.1:1",
            &["config", "show", "-o", "json", "--config", file.to_str().unwrap()],
        );
        assert!(output.status.success(), "{output:?}");
        let settings: Value = serde_json::from_slice(&output.stdout).unwrap();
        for (name, setting) in settings["node"].as_object().unwrap() {
            assert!(sources.contains(&setting["source"].as_str().unwrap()), "{}: {name}: {setting}", file.display());
        }
    }
}

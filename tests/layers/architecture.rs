//! Checks that the crates in `src/` depend only on lower layers, and that the lowest two do no IO.
//!
//! - `model` and `protocol` contain no async code, and use no runtime, file or socket.
//! - A new crate needs a row in [`LAYERS`], or this test fails.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs;
use std::path::{Path, PathBuf};

/// Each crate, with the crates that it may use.
const LAYERS: &[(&str, &[&str])] = &[
    ("model", &[]),
    ("protocol", &["model"]),
    ("io", &["model"]),
    ("executor", &["model", "io"]),
    ("node", &["model", "protocol", "io", "executor"]),
    ("views", &["model"]),
    ("api", &["model", "protocol", "io", "executor", "node", "views"]),
    ("cli", &["model", "io", "views"]),
];

const IO_PATTERNS: &[&str] = &["tokio::", ".await", "async fn", "std::fs", "std::net::Tcp", "std::net::Udp"];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn manifest_of(dir: &Path) -> Option<toml::Table> {
    fs::read_to_string(dir.join("Cargo.toml")).ok().map(|text| text.parse().unwrap())
}

#[test]
fn modules_use_only_lower_layers() {
    for dir in fs::read_dir(root().join("src")).unwrap().map(|entry| entry.unwrap().path()) {
        let Some(manifest) = manifest_of(&dir) else { continue };
        let Some((layer, allowed)) = LAYERS.iter().find(|(layer, _)| dir.ends_with(layer)) else {
            panic!("add {} to LAYERS", dir.display());
        };
        let tables = ["dependencies", "dev-dependencies"].into_iter().filter_map(|name| manifest.get(name)?.as_table());
        for used in tables.flat_map(toml::Table::keys).filter_map(|name| name.strip_prefix("flockwork-")) {
            assert!(allowed.contains(&used), "`{layer}` must not use `{used}`");
        }
    }
}

#[test]
fn model_and_protocol_do_no_io() {
    for file in ["src/model", "src/protocol"].into_iter().flat_map(|layer| rust_files(&root().join(layer))) {
        // The names of these fields and methods only begin like the keyword.
        let code = code_of(&file).replace(".awaited", "").replace(".awaits", "").replace(".await_", "");
        for pattern in IO_PATTERNS {
            assert!(!code.contains(pattern), "{} must not do IO, but contains `{pattern}`", file.display());
        }
    }
}

/// A decision belongs to one part. If `Peer` grows, or a part opens its fields, all code can reach all state again.
#[test]
fn peer_only_connects_parts_with_private_state() {
    let mut files: Vec<String> = rust_files(&root().join("src/protocol")).iter().map(|file| code_of(file)).collect();
    for part in ["Agenda", "Cluster", "Replica", "Repair", "Retention", "Owner", "Runner", "Clients"] {
        let head = format!("pub(crate) struct {part} {{");
        let fields = files.iter().find_map(|code| code.split_once(&head)?.1.split("\n}").next()).unwrap();
        assert!(!fields.contains("pub ") && !fields.contains("pub("), "the fields of {part} must be private");
    }
    files.retain(|code| code.contains("impl Peer {"));
    let methods: usize = files.iter().map(|code| code.matches(" fn ").count()).sum();
    assert!(files.len() <= 5 && methods <= 100, "Peer has {methods} methods in {} files", files.len());
}

/// A command that builds a request itself would also have its own copy of the answer's type.
#[test]
fn only_the_clients_know_the_paths_of_the_api() {
    let cli = root().join("src/cli");
    let mut files = rust_files(&cli);
    files.retain(|file| !file.starts_with(cli.join("client")) && !file.starts_with(cli.join("pod")));
    files.retain(|file| {
        // This path belongs to the collector of OpenTelemetry.
        let code = code_of(file).replace("/v1/traces", "");
        ["/v1/", "/debug/", "/livez", "/readyz"].iter().any(|path| code.contains(path))
    });
    assert!(files.is_empty(), "add a method in src/cli/client/endpoints for {files:?}");
}

/// Cargo would leave out the tests of another member without a word.
#[test]
fn cargo_test_includes_every_crate() {
    let workspace = &manifest_of(root()).unwrap()["workspace"];
    let tested = workspace["default-members"].as_array().unwrap();
    for (layer, _) in LAYERS {
        assert!(tested.contains(&format!("src/{layer}").into()), "add src/{layer} to default-members");
    }
}

/// The macros of `tracing` would name the crate in the target, and filters such as `flockwork::io` would miss the event.
#[test]
fn layers_log_with_the_shared_macros() {
    let mut files = rust_files(&root().join("src"));
    files.retain(|file| !["io/log.rs", "io/telemetry.rs", "io/os/journal.rs"].iter().any(|own| file.ends_with(own)));
    files.retain(|file| code_of(file).contains("tracing::"));
    assert!(files.is_empty(), "use the macros of src/io/log.rs in {files:?}");
}

/// The test runner hides what a passing test prints, so the summary of CI would miss such a test.
#[test]
fn tests_report_a_skip_with_the_shared_function() {
    let mut files = [rust_files(&root().join("src")), rust_files(&root().join("tests"))].concat();
    files.retain(|file| fs::read_to_string(file).unwrap().contains("println!(\"skipped"));
    assert!(files.is_empty(), "call `skip` of tests/common/skip.rs in {files:?}");
}

/// `Cargo.toml` builds no test program for the binary, so a unit test in its files would never run.
#[test]
fn binary_has_no_unit_tests() {
    let mut files = rust_files(&root().join("src/node_command"));
    files.extend(["src/main.rs", "src/allocator.rs"].map(|file| root().join(file)));
    files.retain(|file| ["#[test]", "#[tokio::test"].iter().any(|attribute| code_of(file).contains(attribute)));
    assert!(files.is_empty(), "remove `test = false` from the binary in Cargo.toml, because of {files:?}");
}

/// Returns the text of a file without its comments.
fn code_of(file: &Path) -> String {
    let text = fs::read_to_string(file).unwrap();
    text.lines().filter(|line| !line.trim_start().starts_with("//")).collect::<Vec<_>>().join("\n")
}

fn rust_files(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(rust_files(&path));
        } else if path.extension().is_some_and(|e| e == "rs") {
            files.push(path);
        }
    }
    files.sort();
    files
}

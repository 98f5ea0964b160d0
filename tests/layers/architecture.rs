//! Checks that the crates in `src/` depend only on lower layers, and that the lowest two do no IO.
//!
//! - `model` and `protocol` contain no async code, and use no runtime, file or socket.
//! - The crates of the command line stay small, and their top folders import each other in one direction only.
//! - A new crate needs a row in [`LAYERS`], or this test fails.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use regex::Regex;

/// Each crate, with the crates that it may use.
const LAYERS: &[(&str, &[&str])] = &[
    ("model", &[]),
    ("protocol", &["model"]),
    ("io", &["model"]),
    ("executor", &["model", "io"]),
    ("node", &["model", "protocol", "io", "executor"]),
    ("views", &["model"]),
    ("api", &["model", "protocol", "io", "executor", "node", "views"]),
    ("client", &["model", "io", "views"]),
    ("workspace", &["model", "io", "views", "client"]),
    ("run", &["model", "io", "views", "client", "workspace"]),
    ("compat", &["model", "io", "views", "client", "workspace", "run"]),
    ("setup", &["model", "io", "views", "client"]),
    ("cli", &["model", "io", "views", "client", "workspace", "run", "compat", "setup"]),
];

const COMMAND_LINE: [&str; 6] = ["client", "workspace", "run", "compat", "setup", "cli"];

/// With comments and tests. Divide a crate that outgrows this, so that a newcomer can still survey it.
const MAX_LINES_OF_COMMAND_CRATE: usize = 18_000;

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
fn crates_of_the_command_line_stay_small() {
    for layer in COMMAND_LINE {
        let files = rust_files(&root().join("src").join(layer));
        let lines: usize = files.iter().map(|file| fs::read_to_string(file).unwrap().lines().count()).sum();
        assert!(lines <= MAX_LINES_OF_COMMAND_CRATE, "`{layer}` has {lines} lines");
    }
}

/// The compiler forbids a circle between crates, but not within one. A file beside the folders counts as a folder.
#[test]
fn top_folders_of_the_command_line_import_in_one_direction() {
    for layer in COMMAND_LINE {
        let circles = without_ordered_modules(imports_of_top_modules(&root().join("src").join(layer)));
        assert!(circles.is_empty(), "these imports in `{layer}` contain a circle: {circles:#?}");
    }
}

#[test]
fn circle_is_found_however_its_imports_are_written() {
    let dir = tempfile::tempdir().unwrap();
    for (file, code) in [
        ("lib.rs", "pub struct Root;"),
        ("a/mod.rs", "use super::b::B;"),
        ("b/deep.rs", "use super::d; fn f() { super::super::c::f() }"),
        ("c.rs", "use crate::{Root, a::A, d};"),
        ("d.rs", "use crate::Root;"),
    ] {
        let path = dir.path().join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, code).unwrap();
    }
    let circles = without_ordered_modules(imports_of_top_modules(dir.path()));
    assert_eq!(format!("{circles:?}"), r#"{"a": {"b"}, "b": {"c"}, "c": {"a", "d"}}"#);
}

/// The package of a crate contains only its folder. A link there is fine, because `cargo package` stores a copy.
#[test]
fn crates_include_only_files_of_their_own_folder() {
    let inclusion = Regex::new(r#"(?:include(?:_str|_bytes)?!\(|#\[path =)\s*"([^"]+)""#).unwrap();
    for (layer, _) in LAYERS {
        let dir = root().join("src").join(layer);
        for file in rust_files(&dir) {
            let folders_above = file.strip_prefix(&dir).unwrap().iter().count() - 1;
            for found in inclusion.captures_iter(&code_of(&file)) {
                assert!(found[1].matches("../").count() <= folders_above, "{} includes {}", file.display(), &found[1]);
            }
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
    let src = root().join("src");
    let mut files: Vec<PathBuf> = COMMAND_LINE.iter().flat_map(|layer| rust_files(&src.join(layer))).collect();
    files.retain(|file| !file.starts_with(src.join("client/http")) && !file.starts_with(src.join("run/pod")));
    files.retain(|file| {
        // This path belongs to the collector of OpenTelemetry.
        let code = code_of(file).replace("/v1/traces", "");
        ["/v1/", "/debug/", "/livez", "/readyz"].iter().any(|path| code.contains(path))
    });
    assert!(files.is_empty(), "add a method in src/client/http/endpoints for {files:?}");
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

/// Each module at the top of a crate, with the others that it uses.
type Imports = BTreeMap<String, BTreeSet<String>>;

fn imports_of_top_modules(dir: &Path) -> Imports {
    let mut imports = Imports::new();
    let path_upwards = Regex::new(r"\b(crate::|(?:super::)+)(\w+|\{[^;]*)").unwrap();
    for file in rust_files(dir).into_iter().filter(|file| *file != dir.join("lib.rs")) {
        let module = file.strip_prefix(dir).unwrap().with_extension("");
        let depth = module.iter().filter(|part| *part != "mod").count();
        let top = module.iter().next().unwrap().to_str().unwrap();
        let used = imports.entry(top.to_owned()).or_default();
        for found in path_upwards.captures_iter(&code_of(&file)) {
            if &found[1] == "crate::" || found[1].matches("super").count() >= depth {
                let names = found[2].split(|c: char| !c.is_alphanumeric() && c != '_');
                used.extend(names.filter(|name| *name != top).map(str::to_owned));
            }
        }
    }
    let modules: BTreeSet<String> = imports.keys().cloned().collect();
    for used in imports.values_mut() {
        used.retain(|name| modules.contains(name));
    }
    imports
}

/// Removes the modules from the lowest one upwards. Those that remain lie on a circle, or above one.
fn without_ordered_modules(mut imports: Imports) -> Imports {
    while let Some((lowest, _)) = imports.iter().find(|(_, used)| used.iter().all(|name| !imports.contains_key(name))) {
        imports.remove(&lowest.clone());
    }
    imports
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

//! Copies the local scripts of hooks into the field `hook_scripts`, for jobs whose inputs lack them.
//!
//! As an input, a script would move the job out of the user's directory, and change what its key compares.

use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use flockwork_client::output::error::Failure;
use flockwork_client::output::render::warn;
use flockwork_client::settings::hooks::scripts_in;
use flockwork_client::settings::text;
use flockwork_client::settings::text::{Content, SizeLimit};
use flockwork_model::file::check_path;
use flockwork_model::hook::Trigger;
use flockwork_model::hook::spec::MAX_SCRIPT_BYTES;
use flockwork_model::spec::MAX_SPEC_BYTES;
use serde_json::{Map, Value};

use super::PROJECT;

const FIELD: &str = "hook_scripts";

/// The space for the key and the dependency that a spec may still get.
const SPARE_BYTES: usize = 256;

/// The space that a full array leaves for the scripts. JSON writes a newline or a quote as two bytes.
pub const RESERVED_BYTES: usize = 2 * MAX_SCRIPT_BYTES;

/// Adds the scripts to the specs and their steps, and warns of each that stays here. `file` is that of `submit -f`.
pub fn add_to(specs: &mut [Value], file: Option<&str>) -> Result<(), Failure> {
    let base = file.and_then(|file| Path::new(file).parent()).unwrap_or(Path::new(""));
    for whole in specs {
        let steps = (0..steps_of(whole).count()).map(|at| format!("/steps/{at}/spec"));
        for pointer in std::iter::once(String::new()).chain(steps) {
            let scripts = whole.pointer(&pointer).map(|spec| read_missing(spec, base)).unwrap_or_default();
            if scripts.is_empty() {
                continue;
            }
            if whole.to_string().len() + serde_json::to_vec(&scripts)?.len() + SPARE_BYTES > MAX_SPEC_BYTES {
                scripts.keys().for_each(|script| warn_of(script, "the spec would exceed 1 MiB"));
            } else if let Some(spec) = whole.pointer_mut(&pointer) {
                spec[FIELD] = scripts.into();
            }
        }
    }
    Ok(())
}

/// Returns the texts of the scripts that the spec lacks, by their paths.
fn read_missing(spec: &Value, base: &Path) -> Map<String, Value> {
    let (mut scripts, mut space) = (Map::new(), MAX_SCRIPT_BYTES);
    for script in scripts_in(spec).filter(|_| spec[FIELD].is_null()) {
        if find(spec, base, &script).is_some_and(|file| fails_for_line_ends(&file)) {
            warn(format!(
                "the script {script} of the hook has the line ends of Windows, and can fail; dos2unix converts it"
            ));
        }
        if is_input(spec, &script) {
            continue;
        }
        if is_elsewhere_at_home(&script) {
            warn_of(&script, "its path is not relative and below the current directory");
        }
        if check_path(FIELD, &script).is_err() || scripts.contains_key(&script) {
            continue;
        }
        let Some(file) = find(spec, base, &script) else {
            if is_named_as_local(spec, &script) {
                warn_of(&script, "there is no such file here");
            }
            continue;
        };
        match text::read(&file.to_string_lossy(), SizeLimit::File(space)).map(Content::script).map(String::from_utf8) {
            Ok(Ok(text)) if text.len() <= space => {
                space -= text.len();
                scripts.insert(script, text.into());
            }
            Ok(_) | Err(_) => warn_of(&script, "it is no readable text of at most 64 KiB; --own-dir sends any file"),
        }
    }
    scripts
}

/// Whether the kernel or a shell would read a carriage return as a part of a word. Only the copy in the spec is converted:
/// a node that has the user's file, or gets it as an input, runs it as it is.
fn fails_for_line_ends(file: &Path) -> bool {
    let Ok(opened) = File::open(file) else { return false };
    let mut first = Vec::new();
    BufReader::new(opened).take(MAX_SCRIPT_BYTES as u64).read_until(b'\n', &mut first).is_ok()
        && first.ends_with(b"\r\n")
        && (first.starts_with(b"#!") || file.extension().is_some_and(|extension| extension == "sh"))
}

fn find(spec: &Value, base: &Path, script: &str) -> Option<PathBuf> {
    let cwd = spec["cwd"].as_str().filter(|_| spec["image"].is_null()).map(Path::new);
    cwd.into_iter().chain([base, Path::new(".")]).map(|dir| dir.join(script)).find(|file| file.is_file())
}

/// Whether a hook has `./` before the script. Another word may be no file, as after `sh -c`.
fn is_named_as_local(spec: &Value, script: &str) -> bool {
    let mut hooks = [Trigger::Failure, Trigger::End].into_iter().filter_map(|trigger| spec[trigger.field()].as_str());
    hooks.any(|command| command.contains(&format!("./{script}")))
}

/// Whether the path names a file of this user, and not a program that nodes usually have.
fn is_elsewhere_at_home(script: &str) -> bool {
    let dirs = ["~", "$HOME", ".."].map(PathBuf::from).into_iter();
    dirs.chain(std::env::var_os("HOME").map(PathBuf::from))
        .chain(std::env::current_dir())
        .any(|dir| dir.parent().is_some() && Path::new(script).starts_with(dir))
}

/// Whether the hook gets the script with the inputs of its job. That of a flow gets a project only if all steps agree.
fn is_input(spec: &Value, script: &str) -> bool {
    let jobs: Vec<&Value> = steps_of(spec).collect();
    let jobs = if jobs.is_empty() { vec![spec] } else { jobs };
    let project = &jobs[0]["files_in"][PROJECT];
    let is_in_project = !project.is_null() && jobs.iter().all(|job| job["files_in"][PROJECT] == *project);
    let has_script = |job: &&Value| {
        let is_data = |path: &String| job["data"].as_array().is_some_and(|data| data.iter().any(|own| own == path));
        let mut paths = job["files_in"].as_object().into_iter().flat_map(Map::keys);
        paths.any(|path| Path::new(script).starts_with(path) && !is_data(path))
    };
    is_in_project && !is_elsewhere_at_home(script) || jobs.iter().any(has_script)
}

fn steps_of(spec: &Value) -> impl Iterator<Item = &Value> {
    spec["steps"].as_array().into_iter().flatten().map(|step| &step["spec"])
}

fn warn_of(script: &str, why: &str) {
    warn(format!("every node needs the script {script} of the hook. It is not sent, because {why}"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn script_from_windows_gets_the_line_ends_of_unix() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("tell.sh"), "#!/bin/sh\r\ntrue\r\n").unwrap();
        let scripts = read_missing(&serde_json::json!({"on_end": "./tell.sh"}), dir.path());
        assert!(fails_for_line_ends(&dir.path().join("tell.sh")));
        assert_eq!(scripts["tell.sh"], "#!/bin/sh\ntrue\n");
    }
}

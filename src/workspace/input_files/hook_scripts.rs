//! Copies the local scripts of hooks into the field `hook_scripts`, for jobs whose inputs lack them.
//!
//! As an input, a script would move the job out of the user's directory, and change what its key compares.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use flockwork_client::json;
use flockwork_client::output::render::warn;
use flockwork_client::settings::hooks::{hooks_of, scripts_in};
use flockwork_client::settings::text;
use flockwork_client::settings::text::{Content, SizeLimit};
use flockwork_model::file::check_path;
use flockwork_model::hook::spec::MAX_SCRIPT_BYTES;
use flockwork_model::spec::{MAX_SPEC_BYTES, Spec};

use super::PROJECT;

/// The space for the key and the dependency that a spec may still get.
const SPARE_BYTES: usize = 256;

/// The space that a full array leaves for the scripts. JSON writes a newline or a quote as two bytes.
pub const RESERVED_BYTES: usize = 2 * MAX_SCRIPT_BYTES;

/// Adds the scripts to the specs and their steps, and warns of each that stays here. `file` is that of `submit -f`.
pub fn add_to(specs: &mut [Spec], file: Option<&str>) {
    let base = file.and_then(|file| Path::new(file).parent()).unwrap_or(Path::new(""));
    for whole in specs {
        whole.hook_scripts.extend(read_fitting(whole, whole, base));
        for at in 0..whole.steps.len() {
            let scripts = read_fitting(&whole.steps[at].spec, whole, base);
            whole.steps[at].spec.hook_scripts.extend(scripts);
        }
    }
}

/// The texts of scripts, by their paths.
type Scripts = BTreeMap<String, String>;

/// Returns the scripts that `spec` lacks, if `whole` has space for them. `spec` is `whole`, or one of its steps.
fn read_fitting(spec: &Spec, whole: &Spec, base: &Path) -> Scripts {
    let mut scripts = read_missing(spec, base);
    if !scripts.is_empty() && json::size_of(whole) + json::size_of(&scripts) + SPARE_BYTES > MAX_SPEC_BYTES {
        scripts.keys().for_each(|script| warn_of(script, "the spec would exceed 1 MiB"));
        scripts.clear();
    }
    scripts
}

fn read_missing(spec: &Spec, base: &Path) -> Scripts {
    let (mut scripts, mut space) = (Scripts::new(), MAX_SCRIPT_BYTES);
    for script in scripts_in(spec).filter(|_| spec.hook_scripts.is_empty()) {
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
        if check_path("hook_scripts", &script).is_err() || scripts.contains_key(&script) {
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
                scripts.insert(script, text);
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

fn find(spec: &Spec, base: &Path, script: &str) -> Option<PathBuf> {
    let cwd = spec.cwd.as_ref().filter(|_| spec.image.is_none()).map(Path::new);
    cwd.into_iter().chain([base, Path::new(".")]).map(|dir| dir.join(script)).find(|file| file.is_file())
}

/// Whether a hook has `./` before the script. Another word may be no file, as after `sh -c`.
fn is_named_as_local(spec: &Spec, script: &str) -> bool {
    hooks_of(spec).any(|(_, command)| command.contains(&format!("./{script}")))
}

/// Whether the path names a file of this user, and not a program that nodes usually have.
fn is_elsewhere_at_home(script: &str) -> bool {
    let dirs = ["~", "$HOME", ".."].map(PathBuf::from).into_iter();
    dirs.chain(std::env::var_os("HOME").map(PathBuf::from))
        .chain(std::env::current_dir())
        .any(|dir| dir.parent().is_some() && Path::new(script).starts_with(dir))
}

/// Whether the hook gets the script with the inputs of its job. That of a flow gets a project only if all steps agree.
fn is_input(spec: &Spec, script: &str) -> bool {
    let jobs = if spec.steps.is_empty() { vec![spec] } else { spec.steps.iter().map(|step| &step.spec).collect() };
    let project = jobs[0].files_in.get(PROJECT);
    let is_in_project = project.is_some() && jobs.iter().all(|job| job.files_in.get(PROJECT) == project);
    let has_script =
        |job: &&Spec| job.files_in.keys().any(|path| Path::new(script).starts_with(path) && !job.data.contains(path));
    is_in_project && !is_elsewhere_at_home(script) || jobs.iter().any(has_script)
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
        let scripts = read_missing(&Spec { on_end: Some("./tell.sh".into()), ..Spec::default() }, dir.path());
        assert!(fails_for_line_ends(&dir.path().join("tell.sh")));
        assert_eq!(scripts["tell.sh"], "#!/bin/sh\ntrue\n");
    }
}

//! Collects the current directory, `PATH` and virtual environment of the submitting shell for a job's spec.
//!
//! - A command that works in the shell then works as a job, if the nodes have the same files.
//! - Containers have their own files, so they get none of these values.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use flockwork_client::output::error::Failure;
use flockwork_client::output::render::note;
use flockwork_client::settings::process::variable;
use flockwork_model::spec::{Driver, SUBMITTER_VARIABLES};

/// The fields of a spec that come from the submitting shell.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct SubmitContext {
    pub cwd: Option<String>,
    pub(crate) cwd_optional: bool,
    pub submitter_env: BTreeMap<String, String>,
}

impl SubmitContext {
    /// Reads the context of this process. `cwd` is the value of `--cwd`, and `env` the values of `--env`.
    pub fn read(driver: Driver, cwd: Option<&str>, env: &BTreeMap<String, String>) -> Result<Self, Failure> {
        if driver != Driver::Process {
            return Ok(Self { cwd: cwd.map(str::to_owned), ..Self::default() });
        }
        let value = |name: &&str| {
            let value = variable(name).filter(|_| !env.contains_key(*name))?;
            Some(((*name).to_owned(), if *name == "PATH" { without_repeats(&value) } else { value }))
        };
        let submitter_env = SUBMITTER_VARIABLES.iter().filter_map(value).collect();
        let here = match cwd {
            // An empty value usually comes from a variable that is not set. The validation of the spec rejects it.
            Some(cwd) if cwd.is_empty() || cwd.starts_with('/') => Ok(Some(cwd.to_owned())),
            Some(cwd) => current_dir()
                .and_then(|dir| in_text(dir.join(cwd).components().collect()))
                .map(Some)
                .map_err(|why| Failure::usage(format!("--cwd {cwd} needs a current directory: {why}"))),
            None => Ok(current_dir_of_job().unwrap_or_else(|why| {
                note(&format!("the job will not start in the current directory: {why}"));
                None
            })),
        };
        let dir = here?;
        Ok(Self { cwd_optional: cwd.is_none() && dir.is_some(), cwd: dir, submitter_env })
    }
}

/// Returns the current directory. Returns `None` within a job that runs in the directory of its attempt, because later
/// attempts reuse that directory.
fn current_dir_of_job() -> Result<Option<String>, String> {
    let dir = current_dir()?;
    let own = std::env::var_os("FLOCKWORK_TMPDIR").filter(|own| !own.is_empty());
    if own.is_some_and(|own| dir.starts_with(own)) { Ok(None) } else { in_text(dir).map(Some) }
}

/// Returns the current directory as the shell names it (`PWD`). If the path contains a symbolic link, the resolved path
/// may differ between nodes.
pub(super) fn current_dir() -> Result<PathBuf, String> {
    let real = std::env::current_dir().map_err(|error| error.to_string())?;
    let identity = |path: &Path| std::fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
    let named = std::env::var_os("PWD").map(PathBuf::from).filter(|named| named.is_absolute());
    Ok(named.filter(|named| identity(named).is_some_and(|it| Some(it) == identity(&real))).unwrap_or(real))
}

fn in_text(dir: PathBuf) -> Result<String, String> {
    dir.into_os_string().into_string().map_err(|dir| format!("{} is not UTF-8", dir.to_string_lossy().escape_debug()))
}

/// Removes repeated entries from a list of directories such as `PATH`.
fn without_repeats(path: &str) -> String {
    let mut dirs: Vec<&str> = Vec::new();
    for dir in path.split(':') {
        if !dirs.contains(&dir) {
            dirs.push(dir);
        }
    }
    dirs.join(":")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(driver: Driver, cwd: Option<&str>) -> SubmitContext {
        SubmitContext::read(driver, cwd, &BTreeMap::new()).unwrap()
    }

    #[test]
    fn relative_directory_starts_at_the_current_one() {
        let here = std::env::current_dir().unwrap();
        let here = here.to_str().unwrap();
        for (given, expected) in [(".", here.to_owned()), ("sub/./dir", format!("{here}/sub/dir")), ("/x", "/x".into())]
        {
            let context = read(Driver::Process, Some(given));
            assert_eq!((context.cwd, context.cwd_optional), (Some(expected), false), "{given}");
        }
        assert_eq!(read(Driver::Process, Some("")).cwd, Some(String::new()), "the validation of the spec rejects it");
    }

    #[test]
    fn containers_get_no_submit_context() {
        let context = read(Driver::Container, Some("data"));
        assert_eq!(context, SubmitContext { cwd: Some("data".to_owned()), ..SubmitContext::default() });
        assert_eq!(read(Driver::Container, None), SubmitContext::default());
    }

    #[test]
    fn variables_of_env_option_are_not_sent_twice() {
        let given = BTreeMap::from([("PATH".to_owned(), "/bin".to_owned())]);
        let context = SubmitContext::read(Driver::Process, None, &given).unwrap();
        assert!(!context.submitter_env.contains_key("PATH"));
        assert_eq!(without_repeats("/a:/b:/a::/c"), "/a:/b::/c");
    }
}

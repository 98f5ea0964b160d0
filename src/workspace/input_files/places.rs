//! Decides at which path of the job's working directory each value of `--in` arrives.
//!
//! Two values never put different files at one path. A value that another one contains is sent once.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use flockwork_client::output::error::Failure;
use flockwork_model::array::fill_text;
use flockwork_model::file::{TOP, check_path, plain_path};

use super::scan::identity;

/// The number and the input of a task.
pub type Task = (u32, String);

/// A value of `--in`, with its name in the job and its local path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Place {
    /// The same file or directory for all tasks.
    Shared { name: String, path: PathBuf },
    /// A file or directory for each task. `name` contains `{}` or `{#}`.
    PerTask { name: String, each: BTreeMap<String, PathBuf> },
}

impl Place {
    /// The paths in the jobs, each with its local path.
    pub(super) fn entries(&self) -> Vec<(&String, &PathBuf)> {
        match self {
            Self::Shared { name, path } => vec![(name, path)],
            Self::PerTask { each, .. } => each.iter().collect(),
        }
    }
}

/// Returns the places of all values of `--in`. Relative paths begin at `base`. `tasks` is empty unless the job is an
/// array.
pub(super) fn places_of(base: &Path, values: &[&str], tasks: &[Task]) -> Result<Vec<Place>, Failure> {
    let mut places = values.iter().map(|value| place_of(base, value, tasks)).collect::<Result<Vec<_>, _>>()?;
    // A directory comes before the paths in it.
    places.sort_by_key(|place| match place {
        Place::Shared { name, .. } => (false, if name == TOP { 0 } else { name.len() }),
        Place::PerTask { .. } => (true, 0),
    });
    let mut kept: Vec<Place> = Vec::new();
    for place in places {
        let is_needed = match &place {
            Place::Shared { name, path } => !is_sent(&kept, name, path)?,
            Place::PerTask { .. } if kept.contains(&place) => false,
            Place::PerTask { name, each } => {
                let sent = each.iter().map(|(name, path)| is_sent(&kept, name, path)).collect::<Result<Vec<_>, _>>()?;
                let has_name = |other: &Place| matches!(other, Place::PerTask { name: other, .. } if other == name);
                if kept.iter().any(has_name) || sent.contains(&true) && sent.contains(&false) {
                    let message = format!("--in: another --in has files with the same path as `{name}`");
                    return Err(Failure::usage(message).with_hint("give one of them another name: --in NAME=PATH"));
                }
                !sent.contains(&true)
            }
        };
        kept.extend(is_needed.then_some(place));
    }
    Ok(kept)
}

/// Whether one of `places` puts `path` at `name`. Fails if it puts something else there.
pub(super) fn is_sent(places: &[Place], name: &str, path: &Path) -> Result<bool, Failure> {
    for place in places {
        let Place::Shared { name: above, path: source } = place else { continue };
        let Some(rest) = path_below(name, above) else { continue };
        let other = if rest.as_os_str().is_empty() { source.clone() } else { source.join(rest) };
        let (own, found) = (fs::metadata(path).ok(), fs::metadata(&other).ok());
        if own.is_some() && own.as_ref().map(identity) == found.as_ref().map(identity) {
            return Ok(true);
        }
        // Two directories can fill one, unless they have the same name.
        let fills = name != above && path.is_dir() && other.is_dir();
        if (found.is_some() && !fills) || source.is_file() {
            let message = format!("--in: {} and {} would both be `{name}` in the job", other.display(), path.display());
            return Err(Failure::usage(message).with_hint("give one of them another name: --in NAME=PATH"));
        }
    }
    Ok(false)
}

/// The rest of `name` after the directory `above`, if it is in that directory or equals it.
pub(super) fn path_below<'a>(name: &'a str, above: &str) -> Option<&'a Path> {
    if above == TOP { Some(Path::new(name)) } else { Path::new(name).strip_prefix(above).ok() }
}

/// Reads `PATH` or `NAME=PATH`.
fn place_of(base: &Path, value: &str, tasks: &[Task]) -> Result<Place, Failure> {
    let fill = |text: &str, (number, input): &Task| fill_text(text, input, &number.to_string());
    let exists =
        |path: &str| base.join(tasks.first().map_or_else(|| path.to_owned(), |task| fill(path, task))).exists();
    let (name, path) = match value.split_once('=') {
        // A name is a plain path, so `./a=b` is always the file `a=b`.
        Some((name, path)) if exists(value) && !(exists(path) && check_path("in", name).is_ok()) => (None, value),
        Some((name, path)) => {
            if exists(value) {
                return Err(Failure::usage(format!("--in {value}: both {value} and {path} exist"))
                    .with_hint(format!("write ./{value} for the first, or {name}=./{path} to send {path} as {name}")));
            }
            if !exists(path) && !has_placeholder(path) {
                return Err(Failure::usage(format!("--in: neither {value} nor {path} exists")));
            }
            (Some(name).filter(|name| !name.is_empty()), path)
        }
        None => (None, value),
    };
    let is_per_task = has_placeholder(path) && !tasks.is_empty();
    if has_placeholder(path) && tasks.is_empty() && !exists(path) {
        let message = format!("--in {value}: {{}} stands for the input of a task, but there are no tasks");
        return Err(Failure::usage(message).with_hint("use it with --arg-file or --array"));
    }
    let name = name.map_or_else(|| default_name(base, path), plain_path);
    let is_allowed = |name: &str| name == TOP || check_path("in", name).is_ok();
    if !is_allowed(&name) {
        return Err(Failure::usage(format!(
            "--in {value}: write NAME={path}, with a NAME below the working directory"
        )));
    }
    if !is_per_task {
        return Ok(Place::Shared { name, path: base.join(path) });
    }
    let mut each: BTreeMap<String, PathBuf> = BTreeMap::new();
    let hint = || format!("give the file of each task a name of its own: --in 'in/{{#}}={path}'");
    for task in tasks {
        let (own_name, own_path) = (plain_path(&fill(&name, task)), base.join(fill(path, task)));
        if !is_allowed(&own_name) {
            let message = format!("--in {value}: `{own_name}` is no path below the working directory of a task");
            return Err(Failure::usage(message).with_hint(hint()));
        }
        if let Some(other) = each.insert(own_name.clone(), own_path.clone())
            && plain_path(&other.to_string_lossy()) != plain_path(&own_path.to_string_lossy())
        {
            let (other, own_path) = (other.display(), own_path.display());
            let message = format!("--in {value}: {other} and {own_path} would both be `{own_name}`");
            return Err(Failure::usage(message).with_hint(hint()));
        }
    }
    Ok(Place::PerTask { name, each })
}

pub(super) fn has_placeholder(text: &str) -> bool {
    fill_text(text, "", "") != text
}

/// The name of a path in the job. A path above or outside of the current directory loses its directories.
fn default_name(base: &Path, path: &str) -> String {
    let plain = plain_path(path);
    if plain == TOP || check_path("in", &plain).is_ok() {
        return plain;
    }
    let last = |path: &Path| Some(path.file_name()?.to_str()?.to_owned());
    last(Path::new(&plain)).or_else(|| last(&fs::canonicalize(base.join(path)).ok()?)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Relative paths begin at the root of the repository.
    fn names(values: &[&str], lines: &[&str]) -> Result<Vec<String>, String> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap();
        let tasks: Vec<Task> = (1..).zip(lines.iter().map(|line| (*line).to_owned())).collect();
        let names = |place| match place {
            Place::Shared { name, .. } => vec![name],
            Place::PerTask { each, .. } => each.into_keys().collect(),
        };
        Ok(places_of(root, values, &tasks).map_err(|failure| failure.message)?.into_iter().flat_map(names).collect())
    }

    #[test]
    fn name_in_the_job_follows_from_the_path() {
        for (value, name) in [
            ("data.csv", "data.csv"),
            ("./a//b/", "a/b"),
            ("/data/set.csv", "set.csv"),
            ("../up.txt", "up.txt"),
            ("./", "."),
            ("src/cli/..", "src"),
            ("./model/=src", "model"),
        ] {
            assert_eq!(names(&[value], &[]), Ok(vec![name.to_owned()]), "{value}");
        }
        assert!(names(&["/a=src"], &[]).is_err() && names(&["{}.dat"], &[]).is_err());
    }

    #[test]
    fn existing_path_may_contain_an_equals_sign() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("day=7")).unwrap();
        let path = |name: &str| format!("{}/{name}", dir.path().display());
        assert_eq!(names(&[&path("day=7")], &[]).unwrap(), ["day=7"]);
        assert_eq!(names(&[&path("day={}")], &["7"]).unwrap(), ["day=7"]);
        assert_eq!(names(&[&format!("a={}", path("day=7"))], &[]).unwrap(), ["a"]);
    }

    #[test]
    fn two_different_files_never_get_one_name() {
        assert_eq!(names(&["src/lib.rs", "src", "./src/", "src/{}"], &["main.rs"]).unwrap(), ["src"]);
        assert_eq!(names(&["Cargo.toml", ".", "new=src"], &[]).unwrap(), [".", "new"]);
        for values in [["a=src/lib.rs", "a=src/main.rs"], ["src", "src/lib.rs=Cargo.toml"], ["a=src", "a=docs"]] {
            assert!(names(&values, &[]).unwrap_err().contains("would both be"), "{values:?}");
        }
        assert!(names(&["input=src/{}"], &["lib.rs", "main.rs"]).unwrap_err().contains("would both be `input`"));
    }

    #[test]
    fn lines_may_have_any_spelling_below_the_directory() {
        assert_eq!(names(&["{}"], &[".", "./a", "b/", "a"]).unwrap(), [".", "a", "b"]);
        assert!(names(&["{}"], &["/etc/hosts"]).unwrap_err().contains("`/etc/hosts` is no path below"));
        assert_eq!(names(&["in/{#}={}"], &["/etc/hosts"]).unwrap(), ["in/1"]);
    }
}

//! Decides for all commands whether a job needs the current directory, and what happens if no node has it.
//!
//! | the job | some node has the directory | no node has it |
//! |---|---|---|
//! | names a file here | runs only on such nodes | is refused |
//! | other jobs of `run` and `submit` | runs on any node | starts in an empty directory |
//! | other jobs of `parallel` and `srun` | runs only on such nodes | starts in an empty directory |
//!
//! "Names a file here" is a heuristic: a program such as `make` reads the directory without naming anything.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use flockwork_client::output::error::{Failure, Kind};
use flockwork_client::output::render::printable;
use flockwork_model::array::fill_text;
use flockwork_model::shell::{name_of, possible_commands, possible_values, words};
use flockwork_model::spec::{CwdOrigin, Spec};
use flockwork_views::CHECK_CWD_HEADER;
use globset::Glob;

/// After so many words, a search lists their directories, because each further word could cost a request to a file server.
const MAX_SINGLE_LOOKUPS: usize = 1_000;

/// Without a path, these describe the current directory. In an empty one, they would succeed with a wrong answer.
const LISTING_PROGRAMS: [&str; 4] = ["ls", "du", "find", "tree"];

/// As the first operand of these, a dot is a filter or a pattern, or changes nothing.
const PROGRAMS_WITH_OWN_DOT: [&str; 5] = ["cd", "jq", "grep", "sed", "awk"];

/// Returns the rest of an absolute path that leads into the current directory.
///
/// Two slashes after the directory mean the node's path. So does a program of an environment, since that is never sent.
pub fn below_here(path: &str) -> Option<&str> {
    let rest = SPELLINGS.iter().find_map(|dir| path.strip_prefix(dir)?.strip_prefix('/'))?;
    Some(rest).filter(|rest| !rest.starts_with('/') && !rest.starts_with("bin/") && !rest.contains("/bin/"))
}

/// The absolute paths of the current directory, also as a shell would expand them. There are none for `/`.
pub(super) static SPELLINGS: LazyLock<Vec<String>> = LazyLock::new(|| {
    let home = std::env::home_dir().unwrap_or_default();
    let paths = [super::context::current_dir().ok(), std::env::current_dir().ok()];
    let mut spellings = Vec::new();
    for path in paths.into_iter().flatten().filter(|path| path.parent().is_some()) {
        spellings.push(path.display().to_string());
        // The home directory itself has much that every machine has of its own.
        if let Some(rest) = path.strip_prefix(&home).ok().filter(|rest| rest.is_relative() && path != home) {
            spellings.extend(["~", "$HOME", "${HOME}"].map(|home| format!("{home}/{}", rest.display())));
        }
    }
    spellings
});

/// Returns the value of `cwd_origin` for a job that starts in the current directory by default.
pub fn origin(needed_for: Option<String>) -> Option<Box<CwdOrigin>> {
    let directory = flockwork_io::directory_id::read(Path::new(".")).ok()?;
    Some(Box::new(CwdOrigin { directory, needed_for, path: None }))
}

/// Takes the `cwd_origin` out of the specs if they all have the same, and notes in it a path that their commands name.
///
/// It travels in a header, because a full array has no space for that path.
pub(super) fn take_origin(specs: &mut [Spec]) -> Result<Option<Box<CwdOrigin>>, Failure> {
    let Some(first @ Spec { cwd_origin: Some(origin), .. }) = specs.first() else { return Ok(None) };
    if specs.iter().any(|spec| spec.cwd_origin != first.cwd_origin) {
        return Ok(None);
    }
    if first.cache {
        return Err(Failure::usage("--cache cannot see changes of the files in the current directory").with_hint(
            "add --sync, which compares them, or --own-dir if the job needs none; with `--cwd .`, the job starts here \
             and an edit does not run it again",
        ));
    }
    let mut origin = origin.clone();
    if first.cwd_optional {
        let mut search = Search::of(Path::new("."));
        origin.needed_for = specs.iter().find_map(|spec| find_in_spec(&mut search, spec));
    }
    for spec in specs {
        spec.cwd_origin = None;
    }
    Ok(Some(origin))
}

/// Whether all nodes have said that they lack the directory.
pub fn is_on_no_node(failure: &Failure) -> bool {
    failure.field.as_deref() == Some(CHECK_CWD_HEADER)
}

/// Returns the refusal of a job that names `path`. A command with other options replaces the hint.
pub(super) fn refusal(path: &str, is_schedule: bool) -> Failure {
    let send = if is_schedule { "--project to send it" } else { "--sync to send it and get the results back" };
    let message = format!("the job needs `{}`, but no node shares the current directory", printable(path));
    let hint =
        format!("add {send}, or --own-dir to start in an empty one; `--cwd .` uses a node's own copy at this path");
    Failure { field: Some(CHECK_CWD_HEADER.to_owned()), ..Failure::new(Kind::Refused, message).with_hint(hint) }
}

/// Lets a job start in an empty directory on a node that lacks its `cwd`.
pub(super) fn make_optional(spec: &mut Spec) {
    // An optional `cwd` has no placeholders, so its braces are not escaped.
    if let (Some(dir), Some(_)) = (&mut spec.cwd, &spec.array) {
        *dir = fill_text(dir, "", "");
    }
    spec.cwd_optional = true;
}

fn find_in_spec(search: &mut Search<'_>, spec: &Spec) -> Option<String> {
    let Some(array) = &spec.array else { return find_in_command(search, &spec.command) };
    // One task stands for a range that is too long for a list.
    let tasks = array.tasks().unwrap_or_else(|_| vec![(1, array.input(0, 1))]);
    tasks.iter().find_map(|(number, input)| {
        let number = number.to_string();
        find_in_command(search, &spec.command.iter().map(|word| fill_text(word, input, &number)).collect::<Vec<_>>())
    })
}

/// Returns the first word of a command that names something in the current directory.
pub fn path_in_command(command: &[String]) -> Option<String> {
    find_in_command(&mut Search::of(Path::new(".")), command)
}

/// The same for lines of a shell.
pub fn path_in_scripts<'a>(mut scripts: impl Iterator<Item = &'a str>) -> Option<String> {
    let mut search = Search::of(Path::new("."));
    scripts.find_map(|script| find_in_script(&mut search, script))
}

fn find_in_command(search: &mut Search<'_>, command: &[String]) -> Option<String> {
    let (program, arguments) = command.split_first()?;
    if LISTING_PROGRAMS.contains(&program.as_str()) && arguments.iter().all(|word| word.starts_with('-')) {
        return Some(".".to_owned());
    }
    // A program without a slash comes from `PATH`, even if a directory here has its name.
    if let Some(program) = command.first().filter(|program| program.contains('/') && search.has(program)) {
        return Some(program.clone());
    }
    let skips_dot = has_only_own_dot(command);
    command.iter().zip(arguments).filter(|(_, word)| !skips_dot || *word != ".").find_map(|(before, word)| {
        // As in `sh -ec`, `python -c` and `perl -e`.
        let is_script = before.starts_with('-') && !before.starts_with("--") && before.ends_with(['c', 'e']);
        let value = word.split_once('=').map(|(_, value)| value);
        match [word.as_str()].into_iter().chain(value).find(|text| search.has(text)) {
            None if is_script => find_in_script(search, word),
            found => found.map(str::to_owned),
        }
    })
}

fn find_in_script(search: &mut Search<'_>, script: &str) -> Option<String> {
    possible_commands(script).map(str::trim_start).find_map(|command| {
        let program = possible_values(command).next().filter(|word| !word.contains('/'));
        let arguments = command.trim_prefix(program.unwrap_or_default());
        // The script may be in another language, which has commas between arguments.
        let plain = arguments.split(',').flat_map(possible_values).map(str::to_owned);
        // The second way finds a quoted name with a space.
        let skips_dot = LazyCell::new(|| has_only_own_dot(&words(command)));
        plain.chain(words(arguments)).find(|word| (word != "." || !*skips_dot) && search.has(word))
    })
}

/// Whether the only lone dot of a command is the first operand of one of [`PROGRAMS_WITH_OWN_DOT`].
fn has_only_own_dot(command: &[String]) -> bool {
    let Some((program, arguments)) = command.split_first() else { return false };
    // An option such as `--regexp=a` counts as an operand, because it may be the pattern.
    let mut operands = arguments.iter().filter(|word| !word.starts_with('-') || word.contains('='));
    PROGRAMS_WITH_OWN_DOT.contains(&name_of(program))
        && operands.next().is_some_and(|first| first == ".")
        && operands.all(|word| word != ".")
}

/// Looks up the words of many commands in one directory.
struct Search<'a> {
    dir: &'a Path,
    lookups: usize,
    /// `None` for a directory that cannot be listed.
    listings: BTreeMap<PathBuf, Option<BTreeSet<OsString>>>,
    tried_patterns: BTreeSet<String>,
}

impl<'a> Search<'a> {
    fn of(dir: &'a Path) -> Self {
        Self { dir, lookups: 0, listings: BTreeMap::new(), tried_patterns: BTreeSet::new() }
    }

    /// Whether a word is a path that exists, or a pattern that matches a file. A search ends at its first match.
    fn has(&mut self, word: &str) -> bool {
        let word = below_here(word).unwrap_or(word);
        // A lone `*` is more often a multiplication.
        if word.starts_with('/') || word.chars().all(|character| character == '*') {
            return false;
        }
        self.lookups += 1;
        let may_exist = self.lookups <= MAX_SINGLE_LOOKUPS || self.is_listed(Path::new(word));
        let is_new_pattern = is_pattern(word) && self.tried_patterns.insert(word.to_owned());
        may_exist && self.dir.join(word).symlink_metadata().is_ok() || is_new_pattern && self.has_match(self.dir, word)
    }

    fn is_listed(&mut self, path: &Path) -> bool {
        let mut dir = self.dir.to_owned();
        path.iter().all(|name| {
            let is_listed = self.may_have(&dir, name);
            dir.push(name);
            is_listed
        })
    }

    fn may_have(&mut self, dir: &Path, name: &OsStr) -> bool {
        name == "." || name == ".." || self.names_in(dir).is_none_or(|names| names.contains(name))
    }

    fn names_in(&mut self, dir: &Path) -> Option<&BTreeSet<OsString>> {
        let list = |dir: &PathBuf| Some(dir.read_dir().ok()?.flatten().map(|entry| entry.file_name()).collect());
        self.listings.entry(dir.to_owned()).or_insert_with_key(list).as_ref()
    }

    /// An array can have another pattern in each task, so only the names that begin like the pattern are compared.
    fn has_match(&mut self, dir: &Path, pattern: &str) -> bool {
        let (first, rest) = pattern.split_once('/').unwrap_or((pattern, ""));
        if !is_pattern(first) {
            let may_exist = self.may_have(dir, first.as_ref());
            let path = dir.join(first);
            return may_exist && if rest.is_empty() { path.exists() } else { self.has_match(&path, rest) };
        }
        let start = first.split(['*', '?', '[', '{', '\\']).next().unwrap_or_default();
        let names = self.names_in(dir).into_iter().flat_map(|names| names.range(OsString::from(start)..));
        let similar = names.take_while(|name| name.as_bytes().starts_with(start.as_bytes()));
        let glob = LazyCell::new(|| Glob::new(first).map(|glob| glob.compile_matcher()));
        let matching: Vec<OsString> =
            similar.filter(|name| glob.as_ref().is_ok_and(|glob| glob.is_match(name))).cloned().collect();
        matching.iter().any(|name| rest.is_empty() || self.has_match(&dir.join(name), rest))
    }
}

fn is_pattern(word: &str) -> bool {
    word.contains(['*', '?', '['])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The Python package runs the same cases.
    #[test]
    fn command_needs_the_directory_if_a_word_names_something_there() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/common/commands_with_paths.json");
        let cases: serde_json::Value = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
        let dir = tempfile::tempdir().unwrap();
        for file in cases["files"].as_array().unwrap() {
            let path = dir.path().join(file.as_str().unwrap());
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, "").unwrap();
        }
        let commands: Vec<(Vec<String>, Option<String>)> = serde_json::from_value(cases["commands"].clone()).unwrap();
        for (command, path) in commands {
            assert_eq!(find_in_command(&mut Search::of(dir.path()), &command), path, "{command:?}");
        }
    }

    #[test]
    fn last_pattern_of_a_long_array_is_searched() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("4999-a.txt"), "").unwrap();
        let mut search = Search::of(dir.path());
        assert_eq!((0..5_000).find(|task| search.has(&format!("./{task}-*.txt"))), Some(4_999));
    }
}

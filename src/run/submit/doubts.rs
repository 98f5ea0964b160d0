//! Refuses valid values that people usually mean in another way, before any job starts.
//!
//! Each check is a heuristic, so its message shows a spelling for each meaning. A doubt without one is only a warning.

use std::path::Path;

use flockwork_client::output::render::{quoted, shortened};
use flockwork_model::array::any_text_of_array;
use flockwork_model::resources::Memory;
use flockwork_model::shell::{pieces, possible_words, scripts_in};
use flockwork_model::spec::Spec;

use super::current_dir::{SPELLINGS, below_here};
use super::warnings;

/// Checks a new spec, and prints its warnings.
pub(super) fn check_spec(spec: &Spec) -> Result<(), String> {
    if spec.sync {
        check_paths_of_synced_job(&spec.command)?;
    }
    check_data_of_make(spec)?;
    if let Some(path) = spec.checkpoint.as_ref().filter(|path| path.contains(['*', '?', '$']) || path.starts_with('~'))
    {
        return Err(format!(
            "checkpoint: `{path}` would be taken literally: name one file, or a directory with all such files, by its \
             path within the job's directory"
        ));
    }
    let array = spec.array.as_deref();
    let parts = array.iter().flat_map(|array| &array.range).flat_map(|range| range.split(','));
    if let Some((first, step)) = parts.filter(|part| !part.contains('-')).find_map(|part| part.split_once(':')) {
        return Err(format!(
            "array: `{first}:{step}` would be one task: write {first}-{step} for a range, or {first} for that task"
        ));
    }
    let lines = array.map_or(&[][..], |array| &array.lines);
    check_tasks(spec, lines)?;
    warnings::of_spec(spec);
    Ok(())
}

/// The checks that depend on the lines of the tasks. A job without tasks has none.
pub(super) fn check_tasks(template: &Spec, lines: &[String]) -> Result<(), String> {
    if template.sync {
        check_paths_of_synced_job(lines)?;
    }
    for (_, at) in scripts_in(&template.command).filter(|(shell, _)| matches!(*shell, "sh" | "dash")) {
        let script = &template.command[at];
        let scripts = if script.trim() == "{}" { lines } else { std::slice::from_ref(script) };
        scripts.iter().try_for_each(|script| check_redirections(script))?;
    }
    if lines.is_empty() { Ok(()) } else { check_parallel_placeholders(template) }
}

/// Reads the memory of a job. Slurm counts a number without a unit in MiB, and the HTTP interface in bytes.
pub fn job_memory(text: &str) -> Result<Memory, String> {
    let memory: Memory = text.parse()?;
    if text.parse::<f64>().is_ok() && (1..1 << 20).contains(&memory.bytes) {
        return Err(format!("{text} needs a unit: write {text}MiB, {text}GiB, or {text}B for bytes"));
    }
    Ok(memory)
}

/// Refuses the paths of local files that the copy of the directory does not have.
pub fn check_paths_of_synced_job(command: &[String]) -> Result<(), String> {
    let words = || command.iter().flat_map(|word| word.split([' ', '\t', '\n', '=', '<', '>', '"', '\'', ';', '(']));
    for word in command {
        for (at, top) in SPELLINGS.iter().flat_map(|top| word.match_indices(top.as_str())) {
            let path = &word[at..];
            let end = path[top.len()..].find([' ', '\n', '"', '\'', ';']).map_or(path.len(), |end| top.len() + end);
            let is_entered = end == top.len() && word[..at].trim_end_matches(['"', '\'']).ends_with("cd ");
            let is_in_longer_path = word[..at].contains('/') && word[..at].ends_with(char::is_alphanumeric);
            if let Some(rest) = below_here(&path[..end]).or(is_entered.then_some("")).filter(|_| !is_in_longer_path) {
                return Err(format!(
                    "--sync gives the job a copy of this directory at another path, so {top}/{rest} is not in it: write \
                     ./{rest} for the copy, or {top}//{rest} with two slashes for the path on the node"
                ));
            }
        }
    }
    // After these words, `..` is no longer the directory above this one.
    if words().any(|word| matches!(word, "cd" | "pushd" | "-C" | "--chdir")) {
        return Ok(());
    }
    let has_content = |path: &Path| path.is_file() || path.read_dir().is_ok_and(|mut entries| entries.next().is_some());
    match words().find(|word| word.starts_with("../") && has_content(Path::new(word))) {
        Some(path) => Err(format!(
            "--sync sends only the current directory, so the job lacks {path}: go to the directory above, and begin the \
             command with `env -C {}`. If the job does not read this path, write ./{path}",
            quoted(&std::env::current_dir().unwrap_or_default().file_name().unwrap_or_default().to_string_lossy())
        )),
        None => Ok(()),
    }
}

/// Shared data has the time of its node's cache, so make would keep a target that is older than the user's file.
fn check_data_of_make(spec: &Spec) -> Result<(), String> {
    let compares_times = mentions(spec, &["make"]) && !mentions(spec, &["-B", "--always-make"]);
    if spec.data.is_empty() || !spec.files_in.contains_key("./") || !compares_times {
        return Ok(());
    }
    let makefile = ["GNUmakefile", "makefile", "Makefile"].into_iter().find_map(|name| std::fs::read(name).ok());
    let makefile = String::from_utf8_lossy(makefile.as_deref().unwrap_or_default());
    let rules = makefile.lines().filter(|line| !line.starts_with(['\t', '#']));
    let mut paths = rules.flat_map(|line| line.split([' ', '\t', ':', '=', '(', ')', ','])).map(Path::new);
    let data_at = |path: &Path| spec.data.iter().find(|data| path.strip_prefix(".").unwrap_or(path).starts_with(data));
    match paths.find_map(data_at) {
        Some(data) => Err(format!(
            "--data: make would miss a change of `{data}`, because shared data has no modification times: leave out that \
             option to send it with the directory, or build all targets with `make -B`"
        )),
        None => Ok(()),
    }
}

/// Refuses the placeholders of GNU parallel, unless the command starts a program that has them too.
fn check_parallel_placeholders(template: &Spec) -> Result<(), String> {
    if mentions(template, &["parallel", "fd", "fdfind", "rush"]) {
        return Ok(());
    }
    let array = Spec { array: Some(Box::default()), stdin: None, ..template.clone() };
    for (theirs, ours) in [("{.}", "{#dir}/{#stem}"), ("{/.}", "{#stem}"), ("{/}", "{#base}"), ("{//}", "{#dir}")] {
        // `{{.}}` belongs to the templates of Go.
        let has_theirs = |text: &str| text.match_indices(theirs).any(|(at, _)| !text[..at].ends_with(['{', '$']));
        if any_text_of_array(&array, has_theirs) {
            return Err(format!(
                "{theirs} is no placeholder here: write {ours} for its meaning in GNU parallel. For the text itself, \
                 use `sh -c`, and divide it by empty quotes: {{''{}",
                &theirs[1..]
            ));
        }
    }
    Ok(())
}

/// Whether the command has one of these names, also in a script or a path.
fn mentions(spec: &Spec, names: &[&str]) -> bool {
    spec.command.iter().flat_map(|word| word.split('/')).flat_map(possible_words).any(|word| names.contains(&word))
}

/// Dash reads `&>` as `&` and `>`, so the next command would start too early. A node fails the job if none follows.
fn check_redirections(script: &str) -> Result<(), String> {
    let Some(redirection) = pieces(script).into_iter().find(|piece| piece.text.starts_with("&>")) else {
        return Ok(());
    };
    let at = redirection.at;
    let begin = script[..at].rfind('\n').map_or(0, |end| end + 1);
    let line = shortened(script[begin..].lines().next().unwrap_or_default().trim(), 80);
    let text = format!(
        "`{line}`: if sh is dash, `&>` starts the program in the background: write `>FILE 2>&1` or `>>FILE 2>&1`, \
         or `& >` if you mean that"
    );
    if script[at + 1..].trim_end().contains([';', '&', '|', '\n']) {
        return Err(text);
    }
    warnings::of_bash_redirection(text);
    Ok(())
}

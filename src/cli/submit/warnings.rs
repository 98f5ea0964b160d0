//! Warns of valid values that people usually mean in another way, and says how they were read.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Once;
use std::time::Duration;

use clap::ArgMatches;
use flockwork_model::array::step_line::has_shell_characters;
use flockwork_model::array::{Row, any_text_of_array, columns_in, fill_text, path_parts_in};
use flockwork_model::resources::Memory;
use flockwork_model::spec::Spec;
use parking_lot::Mutex;

use crate::local::node_process::quoted;
use crate::output::render::{note, shortened};
use crate::settings::state::{StateFolder, enclosing_job};

/// The length of the unit `M` in a duration, in seconds.
const MONTH_SECONDS: u64 = 2_630_016;

pub(crate) const SERVICE_ADVICE: &str =
    "one crash ends this service for good. To keep it running, submit it with --restart";

pub(crate) fn is_service_without_retries(spec: &Spec) -> bool {
    !spec.serve.is_empty() && spec.retries == 0 && !spec.restart && !spec.terminal
}

/// Warns of the values of a spec.
pub(super) fn of_spec(spec: &Spec) {
    of_memory("memory", spec.memory);
    of_memory("gpu_memory", spec.gpu_memory.unwrap_or_default());
    for (name, time) in [
        ("timeout", spec.timeout),
        ("heartbeat_timeout", spec.heartbeat_timeout),
        ("queue_timeout", spec.queue_timeout),
        ("total_timeout", spec.total_timeout),
        ("delay", spec.delay),
        ("ttl", spec.ttl),
        ("lost_after", spec.lost_after),
        ("backoff", Some(spec.backoff.initial)),
        ("backoff", Some(spec.backoff.max)),
        ("every", spec.schedule.as_ref().and_then(|schedule| schedule.every)),
    ] {
        time.into_iter().for_each(|time| of_duration(name, time));
    }
    if spec.cache && spec.cwd.is_some() && spec.image.is_none() {
        warn("--cache sees no change of the files in this directory; send them with --project or --in".to_owned());
    }
    if spec.sync
        && let Ok(here) = std::env::current_dir()
        && spec.command.iter().any(|word| word.contains(&format!("{}/", here.display())))
    {
        warn(format!("the job has its copy of {} at another path: use relative paths with --sync", here.display()));
    }
    if is_service_without_retries(spec) {
        warn(SERVICE_ADVICE.to_owned());
    }
    if let Some(path) = spec.checkpoint.as_ref().filter(|path| path.contains(['*', '?', '~', '$'])) {
        warn(format!("--checkpoint takes `{path}` literally; for several files, name their directory"));
    }
    of_paths_above(spec);
    of_bash_redirection(spec);
    of_thread_count(spec);
    let Some(array) = &spec.array else { return };
    let parts = array.range.iter().flat_map(|range| range.split(','));
    if let Some((first, step)) = parts.filter(|part| !part.contains('-')).find_map(|part| part.split_once(':')) {
        warn(format!("array: `{first}:{step}` is the one task {first}; write {first}-{step} for a range"));
    }
    of_shell_command(&spec.command, &array.lines);
    of_parallel_placeholders(spec);
}

/// Warns if a command with `--sync` names a local path above the directory that it gets.
fn of_paths_above(spec: &Spec) {
    let mut words = spec.command.iter().flat_map(|word| word.split([' ', '=', '<', '>', '"', '\'', ';']));
    if spec.sync
        && let Some(path) = words.find(|word| word.starts_with("../") && Path::new(word).exists())
        && let Some(here) = std::env::current_dir().ok().as_deref().and_then(Path::file_name)
    {
        let words = [here.to_string_lossy().into_owned()].into_iter().chain(spec.command.iter().cloned());
        let command = words.map(|word| quoted(&word)).collect::<Vec<_>>().join(" ");
        warn(format!(
            "--sync sends only the current directory, so the job lacks {path}: go to the directory above, and use \
             the command `env -C {command}`"
        ));
    }
}

/// Says that `OMP_NUM_THREADS` of this shell stays here. A profile may export it, so each value gets only one note.
fn of_thread_count(spec: &Spec) {
    const NAME: &str = "OMP_NUM_THREADS";
    static NOTE: Once = Once::new();
    let Some(threads) = std::env::var(NAME).ok().filter(|value| !value.is_empty()) else { return };
    // Inside of a job, the node may have set the variable.
    let is_from_node = enclosing_job().is_some();
    let follows_from_cpus = threads == spec.cpus.millis.div_ceil(1_000).to_string();
    // The variables, the command or a step may set it.
    let is_in_spec = || serde_json::to_string(spec).is_ok_and(|json| json.contains(NAME));
    if NOTE.is_completed() || is_from_node || follows_from_cpus || is_in_spec() {
        return;
    }
    NOTE.call_once(|| {
        let variable = format!("{NAME}={}", shortened(&threads, 40));
        if StateFolder::of_user().remember_note(&variable) {
            note(&format!("jobs do not get {variable} from this shell. To pass it, add `-e {NAME}` (shown once)"));
        }
    });
}

/// Warns of the placeholders of GNU parallel in an array. They stay text, because other programs use them too.
pub(super) fn of_parallel_placeholders(array: &Spec) {
    for (theirs, ours) in [("{.}", "{#dir}/{#stem}"), ("{/.}", "{#stem}"), ("{/}", "{#base}"), ("{//}", "{#dir}")] {
        if any_text_of_array(array, |text| text.contains(theirs)) {
            warn(format!("{theirs} stays text; for its meaning in GNU parallel, write {ours}"));
        }
    }
}

/// Warns of the durations in the options of a command, also of those from the environment.
pub(crate) fn of_options(matches: &ArgMatches) {
    for id in matches.ids() {
        if let Ok(Some(time)) = matches.try_get_one::<Duration>(id.as_str()) {
            let text = matches.get_raw(id.as_str()).and_then(|mut texts| texts.next()).unwrap_or_default();
            of_written_duration(id.as_str(), &text.to_string_lossy(), *time);
        }
    }
}

pub(crate) fn of_memory(name: &str, memory: Memory) {
    if (1..1 << 20).contains(&memory.bytes) {
        warn(format!("{name} is {memory}, because a number without a unit counts bytes; write a size such as 512MiB"));
    }
}

/// The durations that options have given without the unit `M`. The spec and the settings no longer have their text.
static UNAMBIGUOUS: Mutex<BTreeSet<Duration>> = Mutex::new(BTreeSet::new());

pub(crate) fn of_written_duration(name: &str, text: &str, time: Duration) {
    if text.ends_with('M') {
        of_duration(name, time);
    } else {
        UNAMBIGUOUS.lock().insert(time);
    }
}

pub(crate) fn of_duration(name: &str, time: Duration) {
    let months = time.as_secs() / MONTH_SECONDS;
    if months > 0 && time.as_secs().is_multiple_of(MONTH_SECONDS) && !UNAMBIGUOUS.lock().contains(&time) {
        let unit = if months == 1 { "month" } else { "months" };
        warn(format!("{name} is {months} {unit}, because M means months; write {months}m for minutes"));
    }
}

/// Returns the name of the shell in a command, and the script after its `-c`.
fn shell_script(command: &[String]) -> Option<(&str, &String)> {
    let mut words = command.iter();
    let is_shell = |name: &&str| matches!(*name, "sh" | "bash" | "dash" | "ksh" | "zsh");
    let is_flag = |word: &&String| word.starts_with('-') && !word.starts_with("--") && word.contains('c');
    let shell = words.find_map(|word| word.rsplit('/').next().filter(is_shell))?;
    Some((shell, words.skip_while(|word| !is_flag(word)).nth(1)?))
}

/// Warns of `&>` in a line for `sh`. Dash reads it as `&` and `>`, and so ends at once with exit code 0.
fn of_bash_redirection(spec: &Spec) {
    // Each of a thousand specs may have such a line.
    static WARNING: Once = Once::new();
    for step in &spec.steps {
        of_bash_redirection(&step.spec);
    }
    let Some(("sh" | "dash", script)) = shell_script(&spec.command) else { return };
    let scripts = match &spec.array {
        Some(array) if script.trim() == "{}" => array.lines.as_slice(),
        Some(_) | None => std::slice::from_ref(script),
    };
    if let Some(line) = scripts.iter().find_map(|script| line_with_bash_redirection(script)) {
        let line = shortened(line.trim(), 80);
        WARNING.call_once(|| {
            warn(format!(
                "`{line}`: if sh is dash, `&>` starts the program in the background, and the node kills it when sh ends; \
                 write `>FILE 2>&1` or `>>FILE 2>&1`"
            ));
        });
    }
}

/// Returns the first line that has `&>` outside of quotes and comments.
fn line_with_bash_redirection(script: &str) -> Option<&str> {
    let mut quote = None;
    for line in script.lines() {
        let mut signs = line.char_indices();
        while let Some((at, sign)) = signs.next() {
            match (quote, sign) {
                (Some(open), _) if open == sign => quote = None,
                (None | Some('"'), '\\') => _ = signs.next(),
                (None, '\'' | '"') => quote = Some(sign),
                (None, '#') if at == 0 || line[..at].ends_with([' ', '\t', ';']) => break,
                (None, '&') if line[at..].starts_with("&>") && !line[..at].ends_with('&') => return Some(line),
                _ => {}
            }
        }
    }
    None
}

/// Warns if a shell would read a line as code. A script that is only `{}` is meant to run its lines.
pub(super) fn of_shell_command(command: &[String], lines: &[String]) {
    let script = shell_script(command).map(|(_, script)| script);
    if script.is_some_and(|script| script.contains("{}") && script.trim() != "{}")
        && let Some(line) = lines.iter().find(|line| !line.trim().is_empty() && has_shell_characters(line))
    {
        let line = shortened(line, 40);
        warn(format!(
            "the shell reads the line `{line}` as code; for text, write \"$FLOCKWORK_INPUT\" instead of {{}}"
        ));
    }
    for (_, part) in script.into_iter().flat_map(|script| path_parts_in(script)) {
        let mut values = lines.iter().map(|line| fill_text(part, line, ""));
        if let Some(value) = values.find(|value| !value.trim().is_empty() && has_shell_characters(value)) {
            warn(format!(
                "the shell reads `{}` as code; for text, use -e 'X={part}' and \"$X\"",
                shortened(&value, 40)
            ));
        }
    }
    for column in script.into_iter().flat_map(|script| columns_in(script)) {
        let mut cells = lines.iter().filter_map(|line| Row::parse(line)?.get(column));
        if let Some(cell) = cells.find(|cell| !cell.is_empty() && has_shell_characters(cell)) {
            let (cell, column) = (shortened(&cell, 40), shortened(column, 40));
            warn(format!("the shell reads the cell `{cell}` as code; for text, use -e 'X={{{column}}}' and \"$X\""));
        }
    }
}

/// Warns if a line of a step looks like several arguments, because `{}` passes it as one.
pub(super) fn of_options_in_one_word<'a>(
    step: &str,
    placeholder: &str,
    expansion: &str,
    mut lines: impl Iterator<Item = &'a str>,
) {
    if let Some(line) = lines.find(|line| line.contains(' ') && (line.starts_with('-') || line.contains(" --"))) {
        let line = shortened(line, 40);
        warn(format!(
            "step {step}: {placeholder} passes `{line}` as one word; for several, write ${expansion} without quotes"
        ));
    }
}

/// Prints each warning once, because many specs can have the same value.
pub(crate) fn warn(text: String) {
    static SHOWN: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let warning = format!("warning: {text}");
    if SHOWN.lock().insert(text) {
        note(&warning);
    }
}

//! Makes the cache key of a step's task independent of the step's other rows.
//!
//! If one cell needs quotes, the command of the step passes its whole column in a variable. With `cache`, this command also
//! carries `run` as the user has written it, and the key is derived from that line.
//!
//! - A row of plain words has the key that it has in a table of plain words.
//! - Any other row has a key that no command has in which the shell reads its cells as code.

use serde_json::Value;

use super::{column_placeholder, columns_in, fill_text, path_parts_in};
use crate::spec::Spec;

/// The beginning of a script whose first argument is the written line.
const MARK: &str = "flockwork_run=$1; shift; ";

/// Whether a shell would read the text as anything but one word.
pub fn has_shell_characters(text: &str) -> bool {
    text.is_empty()
        || text.chars().any(|char| char.is_ascii() && !char.is_ascii_alphanumeric() && !"_-+./:=@%,".contains(char))
}

/// Adds the written line to a command `sh -c SCRIPT [sh ARGUMENT...]`.
pub fn with_written_line(command: &[String], run: &str) -> Vec<String> {
    // Without braces, the line reaches each task unchanged.
    let written = Value::from(run).to_string().replace('{', "\\u007b");
    let mut marked = vec!["sh".to_owned(), "-c".to_owned(), format!("{MARK}{}", command[2]), "sh".to_owned(), written];
    marked.extend(command.iter().skip(4).cloned());
    marked
}

/// Returns the command that counts for the cache key, if the spec carries a written line.
pub(crate) fn command_for_key(spec: &Spec) -> Option<Vec<String>> {
    let [shell, option, script, _, written, ..] = spec.command.as_slice() else { return None };
    if !script.starts_with(MARK) {
        return None;
    }
    let run: String = serde_json::from_str(written).ok()?;
    let (script, inputs) = if let Some(array) = &spec.array {
        (run.clone(), array.lines.as_slice())
    } else {
        let input = spec.env.get("FLOCKWORK_INPUT")?;
        (fill_text(&run, input, spec.env.get("FLOCKWORK_TASK")?), std::slice::from_ref(input))
    };
    let mut command = vec![shell.clone(), option.clone(), script];
    if inputs.iter().any(|input| needs_quotes(&run, input)) {
        command.extend([MARK.to_owned(), run]);
    }
    Some(command)
}

fn needs_quotes(run: &str, input: &str) -> bool {
    let of_line = run.matches("{}").map(str::to_owned).chain(path_parts_in(run).map(|(_, part)| part.to_owned()));
    let mut placeholders = of_line.chain(columns_in(run).map(column_placeholder));
    placeholders.any(|placeholder| has_shell_characters(&fill_text(&placeholder, input, "")))
}

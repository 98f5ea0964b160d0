//! Makes the cache key of a task independent of the other rows of its array.
//!
//! If one cell needs quotes, [`shell_line`](super::shell_line) passes its whole column in a variable. With `cache`, the command
//! also carries its script as the user has written it, and the key is derived from that.
//!
//! - A row of plain words has the key that it has in a table of plain words.
//! - Any other row has a key that no command has in which the shell reads its cells as code.

use serde_json::Value;

use super::fill_text;
use super::placeholders::input_placeholders_in;
use super::shell_line::has_shell_characters;
use crate::spec::Spec;

/// The beginning of a script whose first argument is the written line.
pub(super) const MARK: &str = "flockwork_run=$1; shift; ";

/// Returns the argument that carries a script and the words after it. A script alone is a JSON string, and else a list.
pub(super) fn argument_for(written: &[String]) -> String {
    let json = if let [script] = written { Value::from(script.as_str()) } else { Value::from(written) };
    // Without braces, the line reaches each task unchanged.
    json.to_string().replace('{', "\\u007b")
}

/// Returns the command that counts for the cache key, if the spec carries a written line.
pub(crate) fn command_for_key(spec: &Spec) -> Option<Vec<String>> {
    let at = spec.command.iter().position(|word| word.starts_with(MARK))?;
    let argument = spec.command.get(at + 2)?;
    let alone = serde_json::from_str(argument).map(|script: String| vec![script]);
    let written: Vec<String> = alone.or_else(|_| serde_json::from_str(argument)).ok()?;
    let mut command = spec.command[..at].to_vec();
    let inputs = if let Some(array) = &spec.array {
        command.extend_from_slice(&written);
        array.lines.as_slice()
    } else {
        let (input, number) = (spec.env.get("FLOCKWORK_INPUT")?, spec.env.get("FLOCKWORK_TASK")?);
        command.extend(written.iter().map(|word| fill_text(word, input, number)));
        std::slice::from_ref(input)
    };
    let script = written.first()?;
    if inputs.iter().any(|input| needs_quotes(script, input)) {
        command.extend([MARK.to_owned(), script.clone()]);
    }
    Some(command)
}

fn needs_quotes(script: &str, input: &str) -> bool {
    input_placeholders_in(script).any(|placeholder| has_shell_characters(&fill_text(placeholder, input, "")))
}

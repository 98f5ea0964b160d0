//! Turns a step with `table` or `arg_file` into an array, as `--table` and `--arg-file` do for a command.

use std::path::{Path, PathBuf};

use flockwork_client::output::error::Failure;
use flockwork_client::output::render::warn;
use flockwork_model::array::{MAX_TASKS, has_line};
use serde_json::{Map, Value};

use crate::submit::lines::{array_of, numbered, read_lines, read_rows};

/// The fields of a step in which a placeholder is replaced.
const TEMPLATE_FIELDS: [&str; 14] = [
    "run",
    "command",
    "name",
    "cwd",
    "user",
    "image",
    "env",
    "require",
    "serve",
    "payload",
    "files_in",
    "data",
    "files_out",
    "checkpoint",
];

/// Replaces `table` or `arg_file` by `array`, and returns the path of that file.
pub(super) fn expand(fields: &mut Map<String, Value>, directory: &Path) -> Result<Option<PathBuf>, Failure> {
    let (field, file) = match (fields.remove("table"), fields.remove("arg_file")) {
        (None, None) => return Ok(None),
        (Some(file), None) => ("table", file),
        (None, Some(file)) => ("arg_file", file),
        (Some(_), Some(_)) => return Err(Failure::usage("`table` and `arg_file` exclude each other")),
    };
    let wrong = |why: &str| Failure::usage(format!("{field}: {why}"));
    let path = directory.join(file.as_str().ok_or_else(|| wrong("must be the path of a file"))?);
    let file = path.to_string_lossy().into_owned();
    let lines = if field == "table" { rows_for(fields, &file) } else { lines_for(fields, &file) };
    let lines = lines.map_err(|failure| Failure {
        message: format!("{field}: {}", failure.message.trim_start_matches("--table ")),
        ..failure
    })?;
    let tasks: Vec<_> = numbered(lines).collect();
    if !(1..=MAX_TASKS).contains(&tasks.len()) {
        return Err(wrong(&format!("{file} has {} inputs, and a step needs 1 to {MAX_TASKS}", tasks.len())));
    }
    let mut array = serde_json::to_value(array_of(tasks, true))?;
    match fields.remove("array") {
        None => {}
        Some(Value::Object(own)) if own.keys().eq(["tasks_per_job"]) => {
            array["tasks_per_job"] = own["tasks_per_job"].clone();
        }
        Some(_) => return Err(wrong("gives the tasks, so `array` may only have `tasks_per_job`")),
    }
    fields.insert("array".to_owned(), array);
    Ok(Some(path))
}

/// Warns of a column in `require` if the step has no tasks. In a command, braces often mean something else.
pub(super) fn warn_of_missing_table(step: &str, fields: &Map<String, Value>) {
    let Some(Value::Object(require)) = fields.get("require").filter(|_| !fields.contains_key("array")) else { return };
    for value in require.values().filter_map(Value::as_str).filter(|value| value.contains('{') && value.contains('}')) {
        warn(format!("step {step}: require: {value} stays text, because the step has no `table`"));
    }
}

/// Also rewrites the names of the columns in the fields.
fn rows_for(fields: &mut Map<String, Value>, file: &str) -> Result<Vec<String>, Failure> {
    let mut texts = Vec::new();
    visit_templates(fields, &mut |text| texts.push(text.clone()));
    let rows = read_rows(file, texts.iter_mut().collect())?;
    let mut rewritten = texts.into_iter();
    visit_templates(fields, &mut |text| *text = rewritten.next().expect("both visits find the same texts"));
    Ok(rows)
}

fn lines_for(fields: &mut Map<String, Value>, file: &str) -> Result<Vec<String>, Failure> {
    let lines = read_lines(file)?;
    let mut uses_line = false;
    visit_templates(fields, &mut |text| uses_line |= has_line(text) || text.contains("FLOCKWORK_INPUT"));
    if !uses_line {
        warn(format!("the step with {file} has no {{}}; the line is in $FLOCKWORK_INPUT"));
    }
    Ok(lines)
}

fn visit_templates(fields: &mut Map<String, Value>, visit: &mut dyn FnMut(&mut String)) {
    for field in TEMPLATE_FIELDS {
        if let Some(value) = fields.get_mut(field) {
            visit_texts(value, visit);
        }
    }
}

fn visit_texts(value: &mut Value, visit: &mut dyn FnMut(&mut String)) {
    match value {
        Value::String(text) => visit(text),
        Value::Array(items) => items.iter_mut().for_each(|item| visit_texts(item, visit)),
        Value::Object(entries) => {
            for (mut name, mut item) in std::mem::take(entries) {
                visit(&mut name);
                visit_texts(&mut item, visit);
                entries.insert(name, item);
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

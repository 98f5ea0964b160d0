//! Names the files of each task in its line of an array. The line is then a row of a table, with the command as a column.
//!
//! Nodes take a cell as text, so `*` and `{}` in the name of a file have no meaning.

use std::sync::Arc;

use flockwork_client::http::Client;
use flockwork_client::output::error::Failure;
use flockwork_model::array::{Row, column_placeholder};
use flockwork_model::file::TOP;
use flockwork_model::spec::Spec;

use crate::parallel::task::Task;

/// The most columns for the inputs of a task, and for its outputs. So many paths fit into `files_out`.
///
/// With more inputs, a task takes a whole stored directory. With more outputs, it keeps all files with their common ending.
pub(super) const MAX_COLUMNS: usize = 16;

const COMMAND: &str = "command";
const ENDING: &str = "ending";

/// Returns the text that a node replaces by the command of this task.
pub(in crate::parallel) fn command_placeholder(task: &Task) -> String {
    if task.has_files() { column_placeholder(COMMAND) } else { "{}".to_owned() }
}

/// Returns the line of a task that has files.
pub(in crate::parallel) fn row_of(task: &Task) -> String {
    let cells = [input_cells(task), output_cells(task)].concat();
    let cells = cells.iter().map(|(column, text)| (column.as_str(), *text));
    Row::line_of([(COMMAND, task.command.as_str())].into_iter().chain(cells))
}

/// Whether the tasks have the same columns and the same stored directory.
pub(in crate::parallel) fn fit_one_array(one: &Task, other: &Task) -> bool {
    let inputs = |task: &Task| task.sent.as_ref().map(|sent| (Arc::as_ptr(&sent.directory), sent.names.len()));
    inputs(one) == inputs(other) && one.returns.len() == other.returns.len()
}

/// Adds the files to the spec of an array that has this task.
pub(in crate::parallel) async fn add_files(client: &Client, spec: &mut Spec, task: &Task) -> Result<(), Failure> {
    if let Some(sent) = &task.sent {
        let directory = sent.directory.renewed(client).await?;
        if sent.names.len() > MAX_COLUMNS {
            spec.files_in.insert(TOP.to_owned(), directory);
        }
        spec.files_in.extend(input_cells(task).iter().map(|(column, _)| (column_placeholder(column), directory)));
    }
    for (column, _) in output_cells(task) {
        let beginning = if column == ENDING { "**/*" } else { "" };
        spec.files_out.push(format!("{beginning}{}", column_placeholder(&column)));
    }
    Ok(())
}

fn input_cells(task: &Task) -> Vec<(String, &str)> {
    match &task.sent {
        Some(sent) if sent.names.len() <= MAX_COLUMNS => numbered("in", sent.names.iter().map(String::as_str)),
        Some(_) | None => Vec::new(),
    }
}

fn output_cells(task: &Task) -> Vec<(String, &str)> {
    let names = task.returns.iter().map(|path| path.name.as_str());
    if names.len() <= MAX_COLUMNS {
        return numbered("out", names);
    }
    let endings = names.map(|name| if name == TOP { "" } else { name });
    vec![(ENDING.to_owned(), endings.reduce(common_ending).unwrap_or_default())]
}

fn numbered<'a>(prefix: &str, names: impl Iterator<Item = &'a str>) -> Vec<(String, &'a str)> {
    (1..).zip(names).map(|(number, name)| (format!("{prefix}{number}"), name)).collect()
}

fn common_ending<'a>(one: &'a str, other: &'a str) -> &'a str {
    one.char_indices().map(|(at, _)| &one[at..]).find(|ending| other.ends_with(ending)).unwrap_or_default()
}

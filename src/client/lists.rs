//! Lists of jobs and nodes: printed once, or with `--watch` again after each change in the cluster.

use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::io::IsTerminal;
use std::time::Duration;

use console::Term;
use serde_json::Value;
use tokio::time::timeout;

use crate::http::Client;
use crate::output::error::{Failure, Outcome};
use crate::output::render::{OutputForm, Printer};

/// How often a list on a terminal is printed again without any change, because the ages in it grow.
const REDRAW_INTERVAL: Duration = Duration::from_secs(5);

/// The delay before the next node is asked for events.
const REOPEN_DELAY: Duration = Duration::from_secs(1);

/// A list of jobs or nodes.
#[derive(Debug)]
pub struct List {
    pub header: Vec<&'static str>,
    /// The columns of free text, which may be cut.
    pub texts: &'static [&'static str],
    pub entries: Vec<Entry>,
}

/// A job or a node.
#[derive(Debug)]
pub struct Entry {
    /// The id of the job or the node.
    pub id: String,
    /// The answer of the node, for the output as JSON.
    pub raw: Value,
    /// The cells of the table, separated by tabs. One text takes less memory than a text for each cell.
    pub row: String,
    /// Differs after a change that `--watch` shows in a pipe. The ages in `row` do not count.
    pub state: u64,
}

/// Returns the value of [`Entry::state`] for these properties of a job or node.
pub fn state_hash(properties: &impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(properties)
}

impl List {
    pub fn print(self, printer: Printer) -> Result<(), Failure> {
        match printer.form {
            OutputForm::Json => {
                printer.json(&Value::Array(self.entries.into_iter().map(|entry| entry.raw).collect()))?;
            }
            OutputForm::Jsonl | OutputForm::Id => print_entries(printer, self.entries.iter())?,
            OutputForm::Table | OutputForm::Wide => printer.line(&self.table(printer))?,
        }
        Ok(())
    }

    fn table(&self, printer: Printer) -> String {
        printer.format_rows(&self.header, self.texts, self.entries.iter().map(|entry| entry.row.split(['\t'])))
    }
}

/// Prints one line for each entry.
fn print_entries<'a>(printer: Printer, entries: impl Iterator<Item = &'a Entry>) -> Result<(), Failure> {
    let line = |entry: &Entry| match printer.form {
        OutputForm::Json | OutputForm::Jsonl => entry.raw.to_string(),
        OutputForm::Id => entry.id.clone(),
        OutputForm::Table | OutputForm::Wide => entry.row.replace('\t', "  "),
    };
    let lines: Vec<String> = entries.map(line).collect();
    if !lines.is_empty() {
        printer.line(&lines.join("\n"))?;
    }
    Ok(())
}

/// Prints a list again after each change in the cluster, until Ctrl-C. On a terminal, a table replaces the previous one.
/// Otherwise each new or changed entry is one line.
pub async fn watch(client: &Client, form: OutputForm, mut read: impl AsyncFnMut() -> Result<List, Failure>) -> Outcome {
    let is_on_screen = Printer::new(form).is_for_people() && std::io::stdout().is_terminal();
    let mut shown: HashMap<String, u64> = HashMap::new();
    if is_on_screen {
        Term::stdout().clear_screen()?;
    }
    loop {
        // The stream is open before the list is read, so no change is missed.
        let mut changes = client.changes().await?;
        loop {
            let list = read().await?;
            // The terminal may have another size than before.
            let printer = Printer::new(form);
            if is_on_screen {
                fill_screen(printer, &list.table(printer))?;
            } else {
                let is_new = |entry: &&Entry| shown.insert(entry.id.clone(), entry.state) != Some(entry.state);
                print_entries(printer, list.entries.iter().filter(is_new))?;
            }
            match timeout(REDRAW_INTERVAL, changes.next()).await {
                Ok(Ok(Some(_))) | Err(_) => {}
                Ok(Ok(None) | Err(_)) => break,
            }
        }
        changes.give_up("the node stopped");
        tokio::time::sleep(REOPEN_DELAY).await;
    }
}

/// Replaces the table on the terminal. Leaves out what does not fit.
pub fn fill_screen(printer: Printer, table: &str) -> Result<(), Failure> {
    let height = usize::from(Term::stdout().size().0).saturating_sub(1);
    // `\x1b[H` moves the cursor to the top left corner, `\x1b[K` clears the rest of a line and `\x1b[J` that of the
    // screen. So the table does not flicker.
    let lines: Vec<String> = table.lines().take(height).map(|line| format!("{line}\x1b[K")).collect();
    Ok(printer.line(&format!("\x1b[H{}\x1b[J", lines.join("\n")))?)
}

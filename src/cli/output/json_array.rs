//! `--json-array` prints the results of a command as one JSON document, however many there are.
//!
//! The array is printed when the command ends. After an error, it has the results until then.

use std::io;
use std::sync::Arc;

use clap::{ArgMatches, Args};
use parking_lot::Mutex;
use serde_json::Value;

use super::render::{OutputForm, Printer};
use crate::cli::Session;

/// The option of the commands that print one result for each job or file.
#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct JsonArrayOption {
    /// Print all results as one JSON array, instead of the format in -o
    #[arg(long)]
    json_array: bool,
}

/// The results of a command so far.
#[derive(Debug, Clone, Default)]
pub(crate) struct JsonArray(Arc<Mutex<Vec<Value>>>);

impl Session {
    /// Collects the results from now on, if the command has got `--json-array`.
    pub(crate) fn begin_json_array(&mut self, matches: &ArgMatches) {
        if matches!(matches.try_get_one::<bool>("json_array"), Ok(Some(true))) {
            (self.json_array, self.printer) = (Some(JsonArray::default()), Printer::new(OutputForm::Json));
        }
    }

    /// Prints one of several results as JSON, or adds it to the array.
    pub(crate) fn print_result(&self, result: &Value) -> io::Result<()> {
        let Some(JsonArray(results)) = &self.json_array else { return self.printer.json(result) };
        results.lock().push(result.clone());
        Ok(())
    }

    /// Prints the collected results, if the command has got `--json-array`.
    pub(crate) fn end_json_array(&self) -> io::Result<()> {
        let Some(JsonArray(results)) = &self.json_array else { return Ok(()) };
        self.printer.json(&std::mem::take(&mut *results.lock()).into())
    }
}

//! `--json-array` prints the results of a command as one JSON document, however many there are.
//!
//! The array is printed when the command ends. After an error, it has the results until then.

use std::sync::Arc;

use clap::Args;
use parking_lot::Mutex;
use serde_json::Value;

/// The option of the commands that print one result for each job or file.
#[derive(Debug, Clone, Copy, Default, Args)]
pub struct JsonArrayOption {
    /// Print all results as one JSON array, instead of the format in -o
    #[arg(long)]
    json_array: bool,
}

/// The results of a command so far.
#[derive(Debug, Clone, Default)]
pub struct JsonArray(Arc<Mutex<Vec<Value>>>);

impl JsonArray {
    pub(crate) fn push(&self, result: Value) {
        self.0.lock().push(result);
    }

    /// Removes the results, and returns them as one array.
    pub(crate) fn take(&self) -> Value {
        std::mem::take(&mut *self.0.lock()).into()
    }
}

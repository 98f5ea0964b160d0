//! Stores the local files that the steps of a flow name. Their paths are relative to the file of the flow.

use std::collections::BTreeMap;
use std::path::Path;

use flockwork::model::array::Array;
use flockwork::model::file::{FileRef, plain_path};
use serde_json::{Map, Value};

use crate::cli::client::Client;
use crate::cli::output::error::Failure;
use crate::cli::submit::input_files::{self, InputFile, Task};

/// The local files of a step.
#[derive(Debug, Default, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Inputs {
    paths: Vec<InputFile>,
    /// The program of the step, if it may be a local file.
    program: Option<String>,
}

impl Inputs {
    /// Takes `files_in` from the fields of a step if it is a list of paths. As a table, it names stored files.
    pub(super) fn take_from(fields: &mut Map<String, Value>) -> Result<Self, String> {
        let Some(list) = fields.get("files_in").filter(|value| !value.is_object()) else { return Ok(Self::default()) };
        let paths: Vec<String> =
            serde_json::from_value(list.clone()).map_err(|_| "must be a list of paths, such as [\"params.csv\"]")?;
        fields.remove("files_in");
        Ok(Self { paths: paths.iter().map(|path| path.parse()).collect::<Result<_, _>>()?, program: None })
    }

    /// Adds a program such as `./train`, unless the step can find it in another way.
    pub(super) fn add_program(&mut self, program: &str, spec: &Value, files_from: &[String]) {
        let has_other_files = ["cwd", "image", "files_in", "files_from"].iter().any(|field| !spec[field].is_null());
        let path = plain_path(program);
        let is_of_step = files_from.iter().any(|step| Path::new(&path).starts_with(step));
        if program.contains('/') && !has_other_files && !is_of_step {
            self.program = Some(path);
        }
    }
}

/// Stores the inputs of steps. Steps with the same inputs read them once.
#[derive(Debug)]
pub(super) struct Store<'a> {
    /// `None` for a dry run.
    client: Option<&'a Client>,
    directory: &'a Path,
    stored: BTreeMap<(Inputs, Vec<Task>), BTreeMap<String, FileRef>>,
}

impl<'a> Store<'a> {
    pub(super) fn new(client: Option<&'a Client>, directory: &'a Path) -> Self {
        Self { client, directory, stored: BTreeMap::new() }
    }

    /// Stores the inputs, and adds them to `files_in` of the spec.
    pub(super) async fn add_to(&mut self, spec: &mut Value, inputs: &Inputs) -> Result<(), Failure> {
        let has_tasks = spec["array"].is_object() && inputs.paths.iter().any(InputFile::is_for_each_task);
        let key = (inputs.clone(), if has_tasks { tasks_of(&spec["array"])? } else { Vec::new() });
        if !self.stored.contains_key(&key) {
            let program = inputs.program.as_deref();
            let files = input_files::store(self.client, self.directory, &inputs.paths, program, &key.1).await?;
            self.stored.insert(key.clone(), files.files_in);
        }
        for (name, file) in &self.stored[&key] {
            spec["files_in"][name] = serde_json::to_value(file)?;
        }
        Ok(())
    }
}

fn tasks_of(array: &Value) -> Result<Vec<Task>, Failure> {
    let array: Array = serde_json::from_value(array.clone())?;
    let tasks = array.tasks().map_err(|invalid| Failure::usage(invalid.to_string()))?;
    Ok(tasks.into_iter().map(|(number, input)| (number, input.into_owned())).collect())
}

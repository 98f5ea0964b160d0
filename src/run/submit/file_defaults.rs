//! Applies the options of `submit -f` to the specs and steps of its file. A field that the file sets stays as it is.

use flockwork_client::output::error::Failure;
use flockwork_model::hook::Trigger;
use flockwork_model::spec::Spec;
use flockwork_workspace::input_files::PROJECT;
use serde_json::{Map, Value};

/// The values of the options, for the fields that a spec does not set.
#[derive(Debug)]
pub(crate) struct FileDefaults {
    /// The fields for all specs.
    fields: Map<String, Value>,
    /// The fields that only an array can have.
    of_arrays: Map<String, Value>,
    tasks_per_job: Option<u32>,
}

impl FileDefaults {
    /// `options` is the spec that the options alone describe.
    pub(crate) fn new(options: &Spec, tasks_per_job: Option<u32>) -> Result<Self, Failure> {
        // A job from a file must not depend on the directory and the environment in which it is submitted.
        let mut fields: Map<String, Value> =
            serde_json::from_value(serde_json::to_value(options.without_submitter_context())?)?;
        let of_arrays = ["parallel", "halt"].into_iter().filter_map(|name| fields.remove_entry(name)).collect();
        Ok(Self { fields, of_arrays, tasks_per_job })
    }

    /// Leaves out the hooks, because they apply to a flow as a whole.
    pub(super) fn for_steps(mut self) -> Self {
        for trigger in Trigger::ALL {
            self.fields.remove(trigger.field());
        }
        self
    }

    /// Returns the spec with the fields `own`. `place` tells it from the other specs of the file, in its key.
    pub(crate) fn spec(&self, place: &str, own: Map<String, Value>) -> Value {
        let mut fields = self.fields.clone();
        if let Some(Value::String(key)) = fields.get_mut("key") {
            *key = format!("{key}/{place}");
        }
        if own.get("array").is_some_and(Value::is_object) {
            fields.extend(self.of_arrays.clone());
        }
        fields.extend(own);
        self.add_project_and_data(&mut fields);
        if let (Some(Value::Object(array)), Some(tasks)) = (fields.get_mut("array"), self.tasks_per_job) {
            array.entry("tasks_per_job").or_insert(tasks.into());
        }
        Value::Object(fields)
    }

    /// `--project` and `--data` also apply to a spec that has stored files of its own. Its own entries stay.
    fn add_project_and_data(&self, fields: &mut Map<String, Value>) {
        let Some(stored) = self.fields.get("files_in").and_then(Value::as_object) else { return };
        let data = self.fields.get("data").and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
        for (name, file) in stored {
            let is_data = data.iter().any(|data| data == name);
            if let Some(Value::Object(own)) = fields.get_mut("files_in").filter(|_| is_data || name == PROJECT) {
                own.entry(name).or_insert_with(|| file.clone());
            }
            if let Some(Value::Array(own)) = fields.get_mut("data")
                && is_data
                && !own.iter().any(|own| own == name)
            {
                own.push(name.as_str().into());
            }
        }
    }

    /// Refuses an option for arrays if none of the specs is an array.
    pub(super) fn check_effect(&self, file: &str, specs: &[Value]) -> Result<(), Failure> {
        let option =
            self.of_arrays.keys().map(String::as_str).chain(self.tasks_per_job.map(|_| "tasks-per-job")).next();
        match option {
            Some(option) if !specs.iter().any(|spec| spec["array"].is_object()) => {
                Err(Failure::usage(format!("--{option} applies to the tasks of an array, but {file} has no array"))
                    .with_hint(
                        "to limit how many jobs run at once: `flockwork queue set NAME --limit N` and --queue NAME",
                    ))
            }
            Some(_) | None => Ok(()),
        }
    }
}

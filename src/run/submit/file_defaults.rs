//! Applies the options of `submit -f` to the specs and steps of its file. A field that the file sets stays as it is.
//!
//! Only JSON tells a missing field from one with its default value. So specs are JSON up to here, and typed afterwards.

use flockwork_client::output::error::Failure;
use flockwork_model::spec::Spec;
use flockwork_workspace::input_files::PROJECT;
use serde_json::{Map, Value};

use super::spec_file;

/// The values of the options, for the fields that a spec does not set.
#[derive(Debug)]
pub(crate) struct FileDefaults {
    /// The spec that the options alone describe.
    options: Spec,
    /// The fields for all specs.
    fields: Map<String, Value>,
    /// The fields that only an array can have.
    of_arrays: Map<String, Value>,
    tasks_per_job: Option<u32>,
}

impl FileDefaults {
    pub(crate) fn new(options: Spec, tasks_per_job: Option<u32>) -> Result<Self, Failure> {
        // A job from a file must not depend on the directory and the environment in which it is submitted.
        let mut fields: Map<String, Value> =
            serde_json::from_value(serde_json::to_value(options.without_submitter_context())?)?;
        let of_arrays = ["parallel", "halt"].into_iter().filter_map(|name| fields.remove_entry(name)).collect();
        Ok(Self { options, fields, of_arrays, tasks_per_job })
    }

    /// Returns the spec with the fields `own`. `place` tells it from the other specs of the file, in its key. The error
    /// begins with the field.
    pub(crate) fn spec(&self, place: &str, own: Map<String, Value>) -> Result<Spec, String> {
        let mut fields = self.fields.clone();
        if let Some(Value::String(key)) = fields.get_mut("key") {
            *key = format!("{key}/{place}");
        }
        if own.get("array").is_some_and(Value::is_object) {
            fields.extend(self.of_arrays.clone());
        }
        fields.extend(own);
        if let (Some(Value::Object(array)), Some(tasks)) = (fields.get_mut("array"), self.tasks_per_job) {
            array.entry("tasks_per_job").or_insert(tasks.into());
        }
        let mut spec = spec_file::parse(&Value::Object(fields))?;
        self.add_project_and_data(&mut spec);
        spec_file::settle(&mut spec)?;
        Ok(spec)
    }

    /// `--project` and `--data` also apply to a spec that has stored files of its own. Its own entries stay.
    fn add_project_and_data(&self, spec: &mut Spec) {
        let Spec { files_in, data, .. } = &self.options;
        for (name, file) in files_in.iter().filter(|(name, _)| *name == PROJECT || data.contains(*name)) {
            spec.files_in.entry(name.clone()).or_insert(*file);
        }
        spec.data.extend(data.clone());
    }

    /// Refuses an option for arrays if none of the specs is an array.
    pub(super) fn check_effect<'a>(
        &self,
        file: &str,
        mut specs: impl Iterator<Item = &'a Spec>,
    ) -> Result<(), Failure> {
        let option =
            self.of_arrays.keys().map(String::as_str).chain(self.tasks_per_job.map(|_| "tasks-per-job")).next();
        if let Some(option) = option
            && !specs.any(|spec| spec.array.is_some())
        {
            let hint = "to limit how many jobs run at once: `flockwork queue set NAME --limit N` and --queue NAME";
            let message = format!("--{option} applies to the tasks of an array, but {file} has no array");
            return Err(Failure::usage(message).with_hint(hint));
        }
        Ok(())
    }
}

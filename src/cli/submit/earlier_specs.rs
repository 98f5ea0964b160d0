//! Lets a repeated submit with `--key` find the job that an earlier version created.
//!
//! A key belongs to one spec, and version 0.2.0 wrote these fields in another way:
//!
//! - `files_in` had no links, empty directories and modes.
//! - `files_in` lacked the scripts of hooks, also in version 0.3.0.
//! - `array` had the blank lines of a list, and its byte order mark.
//! - `parallel`, `halt` and `array.tasks_per_job` came only from the file of `-f`, and not from options.
//! - `command` had the `{}` of a step's `run` as it was. It ended with the line also if `--cwd` had a `{}`.
//! - `cwd` had no `{braces}`, and began with the current directory also for absolute lines.
//! - `after` had no other array of the same list.
//!
//! A field gets its earlier value only if the job with the key has exactly that value. So no new job gets one.

use flockwork_model::id::ObjectId;
use flockwork_model::spec::Spec;
use flockwork_views::{JobView, short_id};
use serde_json::{Value, json};

use super::args::SubmitArgs;
use super::hooks::scripts_in;
use crate::client::Client;
use crate::output::error::{Failure, Kind};
use crate::output::render::note;

/// Reads the job that has this key. The key and the queue decide the first digits of the job's id.
pub(super) async fn job_with_key(client: &Client, key: &str, queue: Option<&str>) -> Result<Option<JobView>, Failure> {
    let id = ObjectId::from_key(blake3::hash(key.as_bytes()).as_bytes(), &[0; 32]);
    let (low, high) = queue.map_or(id, |queue| id.in_queue(queue)).key_range();
    let digits = (low.0 ^ high.0).leading_zeros() as usize / 4;
    match client.job(&low.to_string()[..digits]).await {
        Ok(job) => Ok(Some(job)),
        Err(failure) if failure.kind == Kind::NotFound => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// Reads the job that has the key of `spec`. If the cluster cannot tell, returns `None`, and the submit decides.
async fn existing_job(client: &Client, spec: &Value) -> Option<JobView> {
    job_with_key(client, spec["key"].as_str()?, spec["queue"]["name"].as_str()).await.ok()?
}

/// Whether a job has the key of `spec`, and `value` in this field.
pub(super) async fn exists_with(client: &Client, spec: &Value, field: &str, value: &Value) -> bool {
    existing_job(client, spec).await.is_some_and(|job| json!(job.spec)[field] == *value)
}

/// Puts the byte order mark back before the first line of a list, if the job with the key has it there.
pub(super) async fn restore_mark(client: &Client, key: &str, queue: Option<&str>, first_line: &mut String) {
    let marked = format!("\u{feff}{first_line}");
    // If a list becomes several arrays or jobs, each key ends with the number of a line.
    for key in [key, &format!("{key}/1")] {
        if let Ok(Some(job)) = job_with_key(client, key, queue).await {
            let stored_line = job.spec.array.as_ref().and_then(|array| array.lines.first());
            if stored_line == Some(&marked) || job.input() == Some(&marked) {
                *first_line = marked;
            }
            return;
        }
    }
}

/// Removes the fields that options have given to an array of `-f`, if the job with its key lacks them.
pub(super) async fn restore_array_fields(client: &Client, args: &SubmitArgs, spec: &mut Value) {
    let options = [
        ("", "parallel", Value::from(args.parallel)),
        ("", "halt", Value::from(args.halt.clone())),
        ("/array", "tasks_per_job", Value::from(args.tasks_per_job)),
    ];
    if !spec["array"].is_object() || options.iter().all(|(.., value)| value.is_null()) {
        return;
    }
    let Some(job) = existing_job(client, spec).await else { return };
    let stored = json!(job.spec);
    for (parent, name, value) in options {
        if stored.pointer(parent).is_some_and(|stored| stored[name].is_null())
            && let Some(Value::Object(fields)) = spec.pointer_mut(parent)
            && !value.is_null()
            && fields.get(name) == Some(&value)
        {
            fields.remove(name);
            let (option, id) = (name.replace('_', "-"), short_id(job.id));
            note(&format!("warning: --{option} has no effect: {id} has this key, and was submitted without it"));
        }
    }
}

/// Removes the scripts of its hooks and those `of_flow` from a spec and its steps, if the job with its key lacks them.
pub(super) async fn restore_without_scripts(client: &Client, spec: &mut Value, of_flow: Vec<String>) {
    let mut without_any = spec.clone();
    remove_scripts(&mut without_any, None, &of_flow);
    if without_any != *spec
        && let Some(job) = existing_job(client, spec).await
    {
        remove_scripts(spec, Some(&job.spec), &of_flow);
    }
}

fn remove_scripts(spec: &mut Value, stored: Option<&Spec>, of_flow: &[String]) {
    let scripts: Vec<String> = scripts_in(spec).chain(of_flow.iter().cloned()).collect();
    if let Some(Value::Object(files)) = spec.get_mut("files_in") {
        files.retain(|path, _| !scripts.contains(path) || stored.is_some_and(|spec| spec.files_in.contains_key(path)));
    }
    for (at, step) in spec.get_mut("steps").and_then(Value::as_array_mut).into_iter().flatten().enumerate() {
        remove_scripts(&mut step["spec"], stored.and_then(|flow| Some(&flow.steps.get(at)?.spec)), &scripts);
    }
}

/// A field that version 0.2.0 wrote in another way.
#[derive(Debug, Clone)]
pub(crate) struct EarlierField {
    pub(crate) name: &'static str,
    pub(crate) current: Value,
    pub(crate) earlier: Value,
}

impl EarlierField {
    /// Gives the specs the earlier value, if the job of the first one has it.
    pub(super) async fn restore(&self, client: &Client, specs: impl IntoIterator<Item = &mut Value>) {
        let specs: Vec<&mut Value> = specs.into_iter().filter(|spec| spec[self.name] == self.current).collect();
        if self.earlier != self.current
            && let Some(first) = specs.first()
            && exists_with(client, first, self.name, &self.earlier).await
        {
            specs.into_iter().for_each(|spec| spec[self.name] = self.earlier.clone());
        }
    }
}

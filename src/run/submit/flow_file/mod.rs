//! Reads the file of a flow: jobs that start after each other.
//!
//! If the flow is too large for one job, this file submits the steps in an order in which each job exists before
//! another one names it.

mod inputs;
mod task_list;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::{Path, PathBuf};

use flockwork_client::http::{Client, random_key};
use flockwork_client::json::spec_of;
use flockwork_client::output::error::{Failure, Kind};
use flockwork_client::session::Session;
use flockwork_client::settings::hooks::Hooks;
use flockwork_client::settings::text::one_line;
use flockwork_model::dependency::Condition;
use flockwork_model::flow;
use flockwork_model::id::ObjectId;
use flockwork_model::spec::MAX_SPEC_BYTES;
use inputs::{Inputs, Store};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::file_defaults::FileDefaults;
use super::job_options::JobOptions;
use super::send::submit_all;
use super::spec_file::{prepare_spec, read_spec};

/// The steps of a flow in the order of their submit. No step depends on a later one.
#[derive(Debug)]
pub(crate) struct Flow {
    pub(crate) name: Option<String>,
    pub(super) hooks: Hooks,
    steps: Vec<Step>,
    /// The files of `table` and `arg_file`. A new row must not change the project of the other rows.
    task_lists: Vec<PathBuf>,
}

#[derive(Debug)]
struct Step {
    name: String,
    /// The spec, without its references to other steps.
    spec: Value,
    inputs: Inputs,
    after: Vec<Reference>,
    /// The steps whose files this one uses. Each is also in `after`.
    files_from: Vec<String>,
}

/// A step that must end before another one starts.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Reference {
    step: String,
    /// The condition, as it follows the id of a job.
    condition: String,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct FlowFile {
    /// The steps' names begin with it.
    name: Option<String>,
    on_failure: Option<String>,
    on_end: Option<String>,
    steps: BTreeMap<String, Map<String, Value>>,
}

impl Flow {
    /// Reads a flow whose paths begin at `directory`. Fields that a step does not set come from the options.
    pub(crate) fn read(file: &str, text: &str, directory: &Path, defaults: &FileDefaults) -> Result<Self, Failure> {
        let wrong = |why: String| {
            Failure::usage(format!("{file}: {why}"))
                .with_hint("a step looks like this: [steps.report] run = \"./report\" after = [\"train\"]")
        };
        let flow: FlowFile = toml::from_str(text).map_err(|error| wrong(one_line(&error.to_string())))?;
        let mut steps = BTreeMap::new();
        let mut task_lists = Vec::new();
        for (name, mut fields) in flow.steps {
            let wrong = |why: String| wrong(format!("step {name}: {why}"));
            let task_list = task_list::expand(&mut fields, directory).map_err(|failure| Failure {
                message: format!("{file}: step {name}: {}", failure.message),
                ..failure
            })?;
            task_lists.extend(task_list);
            task_list::warn_of_missing_table(&name, &fields);
            let first_word = fields.get("run").and_then(|run| run.as_str()?.split_whitespace().next());
            let program = first_word.or_else(|| fields.get("command")?[0].as_str()).map(str::to_owned);
            if let Some(run) = fields.remove("run") {
                if fields.contains_key("command") {
                    return Err(wrong("`run` and `command` exclude each other".to_owned()));
                }
                let run: String = serde_json::from_value(run).map_err(|error| wrong(format!("run: {error}")))?;
                fields.insert("command".to_owned(), json!(["sh", "-c", run]));
            }
            let after = fields.remove("after").map_or(Ok(Vec::new()), serde_json::from_value::<Vec<String>>);
            let after = after.map_err(|error| wrong(format!("after: {error}")))?;
            let reference = |text: &String| {
                let (step, condition) = text.split_once(':').unwrap_or((text, "ok"));
                let condition: Condition = condition.parse().map_err(|error| wrong(format!("after: {error}")))?;
                Ok(Reference { step: step.to_owned(), condition: condition.as_str().to_owned() })
            };
            let mut after = after.iter().map(reference).collect::<Result<Vec<Reference>, Failure>>()?;
            let files_from = fields.remove("files_from").map_or(Ok(Vec::new()), serde_json::from_value::<Vec<String>>);
            let files_from = files_from.map_err(|error| wrong(format!("files_from: {error}")))?;
            for step in &files_from {
                if !after.iter().any(|after| after.step == *step) {
                    after.push(reference(step)?);
                }
            }
            let mut inputs = Inputs::take_from(&mut fields).map_err(wrong)?;
            let title = flow.name.as_ref().map_or_else(|| name.clone(), |flow| format!("{flow}/{name}"));
            fields.entry("name").or_insert(Value::String(title));
            let mut spec = defaults.spec(&name, fields);
            prepare_spec(&mut spec).map_err(wrong)?;
            if let Some(program) = program {
                inputs.add_program(&program, &spec, &files_from);
            }
            steps.insert(name.clone(), Step { name, spec, inputs, after, files_from });
        }
        let hooks = Hooks { on_failure: flow.on_failure, on_end: flow.on_end };
        in_order(steps).map(|steps| Self { name: flow.name, hooks, steps, task_lists }).map_err(wrong)
    }

    /// Stores the local files of all steps, whose paths begin at `directory`. Without a client, only computes their ids.
    pub(super) async fn store_inputs(
        &mut self,
        client: Option<&Client>,
        directory: &Path,
        options: &JobOptions,
    ) -> Result<(), Failure> {
        let mut store = Store::new(client, directory);
        if options.project {
            let mut taken_out = options.taken_out().clone();
            taken_out.local.extend(self.task_lists.iter().cloned());
            store.add_project(&taken_out, self.steps.iter().map(|step| (&step.spec, &step.inputs))).await?;
        }
        for step in &mut self.steps {
            step.inputs.add_scripts(self.hooks.scripts(), &step.spec, directory);
        }
        let has_files = |step: &&mut Step| options.project || step.inputs != Inputs::default();
        for Step { name, spec, inputs, .. } in self.steps.iter_mut().filter(has_files) {
            let stored = store.add_to(spec, inputs).await;
            stored.and_then(|()| read_spec(spec).map(drop).map_err(Failure::usage)).map_err(|failure| {
                let message =
                    format!("step {name}: {}", failure.message.replace("--in", "files_in").replace("--data", "data"));
                Failure { message, ..failure }
            })?;
        }
        Ok(())
    }

    pub(super) fn specs_mut(&mut self) -> Vec<&mut Value> {
        self.steps.iter_mut().map(|step| &mut step.spec).collect()
    }

    /// Returns the specs for `--dry-run`. In them, `after` has the names of steps instead of ids.
    pub(crate) fn specs(&self) -> Vec<Value> {
        let names: BTreeMap<&str, &str> = self.steps.iter().map(|step| (&*step.name, &*step.name)).collect();
        self.steps.iter().map(|step| step.spec_after(&names)).collect()
    }

    /// Returns the steps for the spec of the flow.
    pub(crate) fn steps(&self) -> Result<Vec<flow::Step>, Failure> {
        let step = |step: &Step| {
            Ok(flow::Step {
                name: step.name.clone(),
                spec: spec_of(&step.spec)?,
                after: step.after.iter().map(|after| format!("{}:{}", after.step, after.condition)).collect(),
                files_from: step.files_from.iter().map(|name| (name.clone(), name.clone())).collect(),
                retry_of: None,
            })
        };
        self.steps.iter().map(step).collect()
    }

    /// Submits all steps, and returns their ids with their names. If a step is refused, cancels those before it.
    pub(super) async fn submit_in_layers(
        &self,
        session: &Session,
        client: &Client,
    ) -> Result<Vec<(String, ObjectId)>, Failure> {
        let mut ids: BTreeMap<&str, ObjectId> = BTreeMap::new();
        let mut rest = self.steps.as_slice();
        while !rest.is_empty() {
            // All steps whose predecessors are known form one request.
            let is_ready = |step: &Step| step.after.iter().all(|after| ids.contains_key(&*after.step));
            let (ready, later) = rest.split_at(rest.iter().take_while(|step| is_ready(step)).count());
            let specs = ready.iter().map(|step| step.spec_after(&ids)).collect();
            let outcomes = submit_all(session, client, specs, &|_| Ok(())).await?;
            let mut refused = None;
            for (step, outcome) in ready.iter().zip(&outcomes) {
                match outcome.id() {
                    Ok(id) => drop(ids.insert(&step.name, id)),
                    Err(failure) => refused = Some((step, failure)),
                }
            }
            if let Some((step, failure)) = refused {
                let submitted: Vec<String> = ids.values().map(ToString::to_string).collect();
                client.cancel_many(&submitted, Some("another step was refused"), false).await?;
                let message = format!("step {} was refused, and no step runs: {}", step.name, failure.message);
                return Err(Failure { message, ..failure });
            }
            rest = later;
        }
        Ok(self.steps.iter().filter_map(|step| Some((step.name.clone(), ids.remove(&*step.name)?))).collect())
    }

    /// Checks that no step is too large for a node, which would refuse it only after the earlier steps have started.
    pub(super) fn check_sizes(&self) -> Result<(), Failure> {
        let ids: BTreeMap<&str, ObjectId> = self.steps.iter().map(|step| (&*step.name, ObjectId(u128::MAX))).collect();
        for step in &self.steps {
            let mut spec = step.spec_after(&ids);
            if spec["key"].is_null() {
                spec["key"] = json!(random_key());
            }
            let bytes = spec.to_string().len();
            if bytes <= MAX_SPEC_BYTES {
                continue;
            }
            let (subject, hint) = match spec["array"]["lines"].as_array() {
                Some(rows) => (
                    format!("with its {} rows, it", rows.len()),
                    "remove unused columns, move a common prefix into `run`, or divide the rows among several steps",
                ),
                None => ("it".to_owned(), "send large input as a file, with files_in"),
            };
            let message = format!(
                "step {} was refused, and no step runs: {subject} has {} KiB, and a step may have {} KiB",
                step.name,
                bytes.div_ceil(1 << 10),
                MAX_SPEC_BYTES >> 10
            );
            return Err(Failure::new(Kind::Refused, message).with_hint(hint));
        }
        Ok(())
    }

    /// Checks that the secrets of all steps exist.
    pub(crate) async fn check_secrets(&self, client: &Client) -> Result<(), Failure> {
        let mut used = self.steps.iter().flat_map(|step| step.secrets().map(move |secret| (step, secret))).peekable();
        if used.peek().is_none() {
            return Ok(());
        }
        let known = client.secrets().await?.secrets;
        let exists = |name: &str| known.iter().any(|secret| secret.name == name);
        used.find(|(_, name)| !exists(name)).map_or(Ok(()), |(step, name)| {
            let message = format!("step {} was refused, and no step runs: there is no secret {name}", step.name);
            let hint = format!("an administrator can run `flockwork secret set {name}`");
            Err(Failure::new(Kind::Refused, message).with_hint(hint))
        })
    }
}

impl Step {
    fn secrets(&self) -> impl Iterator<Item = &str> {
        self.spec["secrets"].as_array().into_iter().flatten().filter_map(Value::as_str)
    }

    /// Returns the spec with the ids of the steps after which this one starts.
    fn spec_after(&self, ids: &BTreeMap<&str, impl Display>) -> Value {
        let mut spec = self.spec.clone();
        if !self.after.is_empty() {
            let of_options = self.spec["after"].as_array().into_iter().flatten().cloned();
            let id = |after: &Reference| Some(json!(format!("{}:{}", ids.get(&*after.step)?, after.condition)));
            spec["after"] = of_options.chain(self.after.iter().filter_map(id)).collect();
        }
        for (step, id) in self.files_from.iter().filter_map(|step| Some((step, ids.get(&**step)?))) {
            spec["files_from"][step] = id.to_string().into();
        }
        spec
    }
}

/// Sorts the steps so that each comes after those that it names. All steps without a path between them stay close
/// together, because they can be submitted in one request.
fn in_order(mut steps: BTreeMap<String, Step>) -> Result<Vec<Step>, String> {
    for step in steps.values() {
        if let Some(unknown) = step.after.iter().find(|after| !steps.contains_key(&after.step)) {
            let known: Vec<&str> = steps.keys().map(String::as_str).collect();
            return Err(format!(
                "step {}: after: there is no step `{}` ({})",
                step.name,
                unknown.step,
                known.join(", ")
            ));
        }
    }
    let mut unsorted: BTreeMap<String, usize> = BTreeMap::new();
    let mut later: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for step in steps.values() {
        unsorted.insert(step.name.clone(), step.after.len());
        step.after.iter().for_each(|after| later.entry(after.step.clone()).or_default().push(step.name.clone()));
    }
    let mut ready: BTreeSet<String> =
        unsorted.extract_if(.., |_, awaited| *awaited == 0).map(|(name, _)| name).collect();
    let mut sorted = Vec::with_capacity(steps.len());
    while !ready.is_empty() {
        for name in std::mem::take(&mut ready) {
            sorted.extend(steps.remove(&name));
            for name in later.remove(&name).unwrap_or_default() {
                if *unsorted.entry(name.clone()).and_modify(|awaited| *awaited -= 1).or_default() == 0 {
                    ready.insert(name);
                }
            }
        }
    }
    if !steps.is_empty() {
        return Err(format!("the steps wait for each other: {}", cycle_in(&steps).join(" -> ")));
    }
    Ok(sorted)
}

/// Returns the names of steps that wait for each other. Each of `steps` waits for another one of them.
fn cycle_in(steps: &BTreeMap<String, Step>) -> Vec<&str> {
    let mut path: Vec<&str> = Vec::new();
    let mut next = steps.keys().next();
    while let Some(name) = next {
        if let Some(begin) = path.iter().position(|passed| passed == name) {
            path.push(name);
            return path.split_off(begin);
        }
        path.push(name);
        next = steps[name].after.iter().map(|after| &after.step).find(|step| steps.contains_key(*step));
    }
    path
}

#[cfg(test)]
mod tests {
    use super::*;

    fn steps(after: &[(&str, &[&str])]) -> BTreeMap<String, Step> {
        let step = |(name, after): &(&str, &[&str])| {
            let reference = |step: &&str| Reference { step: step.to_string(), condition: "ok".into() };
            let step = Step {
                name: name.to_string(),
                spec: json!({}),
                inputs: Inputs::default(),
                after: after.iter().map(reference).collect(),
                files_from: Vec::new(),
            };
            (name.to_string(), step)
        };
        after.iter().map(step).collect()
    }

    #[test]
    fn steps_come_after_those_that_they_name() {
        let sorted = in_order(steps(&[("a", &["c", "d"]), ("b", &["a"]), ("c", &[]), ("d", &["c"])])).unwrap();
        assert_eq!(sorted.iter().map(|step| step.name.as_str()).collect::<Vec<_>>(), ["c", "d", "a", "b"]);
    }

    #[test]
    fn cycles_and_unknown_steps_are_named() {
        let error = |after: &[(&str, &[&str])]| in_order(steps(after)).unwrap_err();
        assert!(error(&[("a", &["b"]), ("b", &["c"]), ("c", &["b"]), ("d", &[])]).ends_with("b -> c -> b"));
        assert!(error(&[("a", &["x"]), ("b", &[])]).contains("no step `x` (a, b)"));
    }
}

//! Reads the file of a flow, and stores the local files of its steps.

mod inputs;
mod task_list;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use flockwork_client::http::Client;
use flockwork_client::output::error::Failure;
use flockwork_client::output::render::joined;
use flockwork_client::settings::hooks::Hooks;
use flockwork_client::settings::text::one_line;
use flockwork_model::dependency::Condition;
use flockwork_model::flow::Step;
use inputs::{Inputs, Store};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::file_defaults::FileDefaults;
use super::job_options::JobOptions;

/// A flow as its file describes it.
#[derive(Debug)]
pub(super) struct Flow {
    pub(super) name: Option<String>,
    pub(super) hooks: Hooks,
    /// The steps with their local files. No step depends on a later one.
    steps: Vec<(Step, Inputs)>,
    /// The files of `table` and `arg_file`. A new row must not change the project of the other rows.
    task_lists: Vec<PathBuf>,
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
    pub(super) fn read(file: &str, text: &str, directory: &Path, defaults: &FileDefaults) -> Result<Self, Failure> {
        let wrong = |why: String| {
            Failure::usage(format!("{file}: {why}"))
                .with_hint("a step looks like this: [steps.report] run = \"./report\" after = [\"train\"]")
        };
        let flow: FlowFile = toml::from_str(text).map_err(|error| wrong(one_line(&error.to_string())))?;
        let mut steps = BTreeMap::new();
        let mut task_lists = Vec::new();
        for (name, mut fields) in flow.steps {
            let task_list = task_list::expand(&mut fields, directory)
                .map_err(|failure| Failure { message: format!("{file}: step {name}: {failure}"), ..failure })?;
            task_lists.extend(task_list);
            task_list::warn_of_missing_table(&name, &fields);
            let title = flow.name.as_ref().map_or_else(|| name.clone(), |flow| format!("{flow}/{name}"));
            fields.entry("name").or_insert(Value::String(title));
            let step = read_step(&name, fields, defaults).map_err(|why| wrong(format!("step {name}: {why}")))?;
            steps.insert(name, step);
        }
        let hooks = Hooks { on_failure: flow.on_failure, on_end: flow.on_end };
        let flow = Self { name: flow.name, hooks, steps: in_order(steps).map_err(wrong)?, task_lists };
        defaults.check_effect(file, flow.steps.iter().map(|(step, _)| &step.spec))?;
        Ok(flow)
    }

    /// Stores the local files of all steps, whose paths begin at `directory`, and returns the steps. Without a client,
    /// only computes the ids of the files.
    pub(super) async fn store_inputs(
        &mut self,
        client: Option<&Client>,
        directory: &Path,
        options: &JobOptions,
    ) -> Result<Vec<Step>, Failure> {
        let mut store = Store::new(client, directory);
        if options.project {
            let mut taken_out = options.taken_out.clone();
            taken_out.local.append(&mut self.task_lists);
            store.add_project(taken_out, &self.steps).await?;
        }
        let mut steps = Vec::new();
        for (mut step, mut inputs) in self.steps.drain(..) {
            inputs.add_scripts(self.hooks.scripts(), &step.spec, directory);
            if options.project || inputs != Inputs::default() {
                store.add_to(&mut step.spec, &inputs).await.map_err(|failure| {
                    let why = failure.message.replace("--in", "files_in").replace("--data", "data");
                    Failure { message: format!("step {}: {why}", step.name), ..failure }
                })?;
            }
            steps.push(step);
        }
        Ok(steps)
    }
}

/// Reads a step whose tasks are already in `array`. The error begins with the field.
fn read_step(name: &str, mut fields: Map<String, Value>, defaults: &FileDefaults) -> Result<(Step, Inputs), String> {
    let first_word = fields.get("run").and_then(|run| run.as_str()?.split_whitespace().next());
    let program = first_word.or_else(|| fields.get("command")?[0].as_str()).map(str::to_owned);
    if let Some(run) = fields.remove("run") {
        if fields.contains_key("command") {
            return Err("`run` and `command` exclude each other".to_owned());
        }
        let run: String = serde_json::from_value(run).map_err(|error| format!("run: {error}"))?;
        fields.insert("command".to_owned(), json!(["sh", "-c", run]));
    }
    let mut step = Step { name: name.to_owned(), ..Step::default() };
    for awaited in take_names(&mut fields, "after")? {
        step.after.push(with_condition(&awaited)?);
    }
    for source in take_names(&mut fields, "files_from")? {
        if !step.awaited().any(|(awaited, _)| awaited == source) {
            step.after.push(with_condition(&source)?);
        }
        step.files_from.insert(source.clone(), source);
    }
    let mut inputs = Inputs::take_from(&mut fields)?;
    // Even an empty table of stored files says that the step does not get its program from here.
    let names_stored_files = fields.contains_key("files_in");
    step.spec = defaults.spec(name, fields)?;
    if !names_stored_files && let Some(program) = program {
        inputs.add_program(&program, &step);
    }
    Ok((step, inputs))
}

/// Takes a list of other steps from the fields of a step.
fn take_names(fields: &mut Map<String, Value>, field: &str) -> Result<Vec<String>, String> {
    fields.remove(field).map_or(Ok(Vec::new()), serde_json::from_value).map_err(|error| format!("{field}: {error}"))
}

/// Returns an entry of `after` as `STEP:CONDITION`. Keys compare this text, so it has one spelling.
fn with_condition(text: &str) -> Result<String, String> {
    let (step, condition) = text.split_once(':').unwrap_or((text, "ok"));
    condition.parse::<Condition>().map_err(|error| format!("after: {error}"))?;
    Ok(format!("{step}:{condition}"))
}

/// Sorts the steps so that each comes after those that it names. All steps without a path between them stay close
/// together, because they can be submitted in one request.
fn in_order(mut steps: BTreeMap<String, (Step, Inputs)>) -> Result<Vec<(Step, Inputs)>, String> {
    let mut unsorted: BTreeMap<String, usize> = BTreeMap::new();
    let mut later: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (name, (step, _)) in &steps {
        unsorted.insert(name.clone(), step.after.len());
        for (awaited, _) in step.awaited() {
            if !steps.contains_key(awaited) {
                return Err(format!(
                    "step {name}: after: there is no step `{awaited}` ({})",
                    joined(&Vec::from_iter(steps.keys()))
                ));
            }
            later.entry(awaited.to_owned()).or_default().push(name.clone());
        }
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
fn cycle_in(steps: &BTreeMap<String, (Step, Inputs)>) -> Vec<&str> {
    let mut path: Vec<&str> = Vec::new();
    let mut next = steps.keys().next().map(String::as_str);
    while let Some(name) = next {
        if let Some(begin) = path.iter().position(|passed| *passed == name) {
            path.push(name);
            return path.split_off(begin);
        }
        path.push(name);
        next = steps[name].0.awaited().map(|(step, _)| step).find(|step| steps.contains_key(*step));
    }
    path
}

#[cfg(test)]
mod tests {
    use super::*;

    fn steps(after: &[(&str, &[&str])]) -> BTreeMap<String, (Step, Inputs)> {
        let step = |(name, after): &(&str, &[&str])| {
            let after = after.iter().map(|step| format!("{step}:ok")).collect();
            (name.to_string(), (Step { name: name.to_string(), after, ..Step::default() }, Inputs::default()))
        };
        after.iter().map(step).collect()
    }

    #[test]
    fn steps_come_after_those_that_they_name() {
        let sorted = in_order(steps(&[("a", &["c", "d"]), ("b", &["a"]), ("c", &[]), ("d", &["c"])])).unwrap();
        assert_eq!(sorted.iter().map(|(step, _)| step.name.as_str()).collect::<Vec<_>>(), ["c", "d", "a", "b"]);
    }

    #[test]
    fn cycles_and_unknown_steps_are_named() {
        let error = |after: &[(&str, &[&str])]| in_order(steps(after)).unwrap_err();
        assert!(error(&[("a", &["b"]), ("b", &["c"]), ("c", &["b"]), ("d", &[])]).ends_with("b -> c -> b"));
        assert!(error(&[("a", &["x"]), ("b", &[])]).contains("no step `x` (a, b)"));
    }
}

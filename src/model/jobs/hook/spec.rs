//! Builds the spec of a hook from the job whose outcome it reports.
//!
//! - The hook has the person, the OS user, the variables, the secrets and the directory of the job.
//! - It has none of the job's needs, such as labels, a queue or an image. One of them may be why the job failed.
//! - Texts from the job are only in variables, so the shell never reads them as commands.

use std::path::Path;
use std::time::Duration;

use super::Trigger;
use crate::array::{differs_between_tasks, fill_text, has_placeholder};
use crate::attempt::Exit;
use crate::file::{check_path, plain_path};
use crate::job::Job;
use crate::jobs::spec::MAX_NAME_BYTES;
use crate::shell;
use crate::spec::{CwdOrigin, Driver, InvalidField, SEARCH_PATH_VARIABLES, Spec};
use crate::unknown::UnknownFields;

/// The variable with the end of the job's output. The executor fills it, because the owner cannot read blobs.
pub const OUTPUT_VARIABLE: &str = "FLOCKWORK_HOOK_OUTPUT";

/// How long a hook may run. The hooks of all people share one slot on each node.
const TIMEOUT: Duration = Duration::from_secs(300);

/// How much of each of the two outputs a hook gets. Both fit into a chat message.
const MAX_OUTPUT_BYTES: usize = 1 << 10;

const MAX_COMMAND_BYTES: usize = 16 << 10;

/// The size of all texts in `hook_scripts`. Each run of a schedule has a copy.
pub const MAX_SCRIPT_BYTES: usize = 64 << 10;

/// Words that can precede a script, beside the names of Python.
const INTERPRETERS: [&str; 10] = ["exec", "sh", "bash", "zsh", "perl", "ruby", "node", "Rscript", "uv", "run"];

/// The path of the project in `files_in`.
const PROJECT: &str = "./";

/// Checks the fields `on_failure`, `on_end` and `hook_scripts`.
pub(crate) fn validate(spec: &Spec) -> Result<(), InvalidField> {
    for trigger in Trigger::ALL {
        let Some(command) = trigger.command(spec) else { continue };
        let wrong = |message: &str| Err(InvalidField::new(trigger.field(), message));
        if command.trim().is_empty() || command.len() > MAX_COMMAND_BYTES || command.contains('\0') {
            return wrong("must be a command for sh, with at most 16 KiB and no NUL character");
        }
        if spec.queue.as_ref().is_some_and(|queue| queue.for_all) {
            return wrong("must be absent in the setting of a queue");
        }
        if spec.array.is_some() && spec.user.as_deref().is_some_and(has_placeholder) {
            return wrong("must be absent if each task has its own user, because one command runs for the whole array");
        }
    }
    let scripts = &spec.hook_scripts;
    if scripts.len() > Trigger::ALL.len() || scripts.values().map(String::len).sum::<usize>() > MAX_SCRIPT_BYTES {
        return Err(InvalidField::new("hook_scripts", "must have at most two scripts, with 64 KiB together"));
    }
    scripts.keys().try_for_each(|path| check_path("hook_scripts", path))
}

/// Returns the spec of a hook. `source` is the job itself, or its failed task or step.
pub fn of(job: &Job, trigger: Trigger, source: &Job, reason: &str) -> Spec {
    let (own, title) = (job.spec(), job.spec().title());
    let script = trigger.command(own).and_then(script_of);
    let context_of = if own.steps.is_empty() { context_of_job } else { context_of_flow };
    let mut spec = context_of(own, script.as_deref());
    let mut scripts = own.hook_scripts.clone();
    scripts.retain(|path, _| Some(path) == script.as_ref());
    spec.hook_scripts = scripts;
    let exit_code = match source.representative_attempt().and_then(|attempt| attempt.outcome.exit) {
        Some(Exit::Code(code)) => code.to_string(),
        Some(Exit::Signal(_) | Exit::TimedOut) | None => String::new(),
    };
    let variables = [
        ("FLOCKWORK_HOOK_JOB", &*job.id.to_string()),
        ("FLOCKWORK_HOOK_NAME", &title),
        ("FLOCKWORK_HOOK_STATE", job.state().as_str()),
        ("FLOCKWORK_HOOK_REASON", reason),
        ("FLOCKWORK_HOOK_EXIT_CODE", &exit_code),
        (OUTPUT_VARIABLE, ""),
    ]
    .map(|(name, value)| (name.to_owned(), value.replace('\0', "")));
    spec.env.extend(variables);
    // A shell is no worker that could stay for later attempts.
    spec.env.remove("FLOCKWORK_KEEP_WARM");
    let mut name = format!("{} of {title}", trigger.field()).replace('\0', "");
    name.truncate(name.floor_char_boundary(MAX_NAME_BYTES));
    Spec {
        command: ["/bin/sh", "-c", trigger.command(own).unwrap_or_default()].map(str::to_owned).into(),
        name: Some(name),
        cwd_optional: spec.cwd.is_some(),
        timeout: Some(TIMEOUT),
        ttl: own.ttl,
        submitted_by: own.submitted_by.clone(),
        token_id: own.token_id,
        ..spec
    }
}

/// Returns the path of the script with which a command begins, as in `./notify.sh` and `python3 notify.py`.
pub fn script_of(command: &str) -> Option<String> {
    let is_interpreter = |word: &str| word.starts_with("python") || INTERPRETERS.contains(&word);
    let mut words = shell::words(command);
    let script_of_shell = shell::scripts_in(&words).next();
    if let Some((_, at)) = script_of_shell {
        words.splice(at..=at, shell::words(&words[at]));
    }
    // The code after `python -c` may have a `=` too.
    let is_assignment = |word: &str| word.split_once('=').is_some_and(|(name, _)| !name.contains(' '));
    let mut words = words.iter().filter(|word| !is_assignment(word)).enumerate();
    let (at, word) = words.find(|(_, word)| !word.starts_with('-') && !is_interpreter(word))?;
    (at > 0 || word.contains('/')).then(|| plain_path(word))
}

/// Returns the fields that a hook takes from a job or an array.
fn context_of_job(job: &Spec, script: Option<&str>) -> Spec {
    let has_script =
        |path: &String| !job.data.contains(path) && script.is_some_and(|it| Path::new(it).starts_with(path));
    let for_all_tasks = |text: &String| match job.array {
        Some(_) => (!differs_between_tasks(text)).then(|| fill_text(text, "", "")),
        None => Some(text.clone()),
    };
    // The paths of a container lie in its image.
    let is_process = job.driver == Driver::Process;
    let env = job.env.iter().filter(|(name, _)| is_process || !is_search_path(name));
    let cwd = job.cwd.as_ref().filter(|_| is_process);
    let origin = cwd.and(job.cwd_origin.as_deref());
    Spec {
        env: env.filter_map(|(name, value)| for_all_tasks(name).zip(for_all_tasks(value))).collect(),
        cwd: if job.cwd_optional { cwd.cloned() } else { cwd.and_then(for_all_tasks) },
        // A hook also runs on a node that lacks the directory.
        cwd_origin: origin.map(|origin| Box::new(CwdOrigin { needed_for: None, ..origin.clone() })),
        files_in: job
            .files_in
            .iter()
            .filter(|(path, _)| *path == PROJECT || has_script(path))
            .map(|(path, file)| (path.clone(), *file))
            .collect(),
        user: job.user.as_ref().and_then(for_all_tasks),
        unknown: UnknownFields::default(),
        ..job.with_only(|field| field.reaches_hooks)
    }
}

/// Returns the variables and the secrets of all steps, and each other field on which the steps agree.
fn context_of_flow(flow: &Spec, script: Option<&str>) -> Spec {
    // An administrator can retry the jobs of several people as one flow.
    let is_own =
        |step: &&Spec| step.submitted_by == flow.submitted_by && step.token_id.is_some() == flow.token_id.is_some();
    let steps = flow.steps.iter().map(|step| &step.spec).filter(is_own).map(|step| context_of_job(step, script));
    let mut spec = steps.reduce(common_context).unwrap_or_default();
    spec.env.extend(flow.env.clone());
    spec.env.retain(|name, _| !spec.secrets.contains(name));
    spec.user = spec.user.or_else(|| flow.user.clone());
    spec
}

fn common_context(mut all: Spec, step: Spec) -> Spec {
    all.cwd.take_if(|cwd| step.cwd.as_ref() != Some(cwd));
    all.user.take_if(|user| step.user.as_ref() != Some(user));
    all.api.take_if(|role| step.api != Some(*role));
    all.files_in.retain(|path, file| path != PROJECT || step.files_in.get(path) == Some(file));
    // Any step may bring the script.
    if all.files_in.keys().all(|path| path == PROJECT) {
        all.files_in.extend(step.files_in.into_iter().filter(|(path, _)| path != PROJECT));
    }
    all.submitter_env.retain(|name, value| step.submitter_env.get(name) == Some(value));
    all.env.retain(|name, value| !is_search_path(name) || step.env.get(name) == Some(value));
    for (name, value) in step.env.into_iter().filter(|(name, _)| !is_search_path(name)) {
        all.env.entry(name).or_insert(value);
    }
    all.secrets.extend(step.secrets);
    all
}

fn is_search_path(variable: &str) -> bool {
    SEARCH_PATH_VARIABLES.contains(&variable)
}

/// Returns the value of [`OUTPUT_VARIABLE`]: the end of each log tail, as UTF-8 without NUL characters.
pub fn output_text<'a>(tails: impl IntoIterator<Item = &'a [u8]>) -> String {
    let end_of = |tail: &[u8]| {
        let text = String::from_utf8_lossy(tail).replace('\0', "");
        let text = text.trim_end();
        text[text.ceil_char_boundary(text.len().saturating_sub(MAX_OUTPUT_BYTES))..].to_owned()
    };
    tails.into_iter().map(end_of).filter(|end| !end.is_empty()).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn spec(fields: Value) -> Spec {
        serde_json::from_value(fields).unwrap()
    }

    #[test]
    fn script_is_the_first_word_after_the_interpreters() {
        for (command, script) in [
            ("./notify.sh>log", Some("notify.sh")),
            ("DAY=$(date) TO='a b' python3 -u notify.py", Some("notify.py")),
            ("'./my scripts/notify.sh' a", Some("my scripts/notify.sh")),
            ("sh -c 'TO=a ./notify.sh b'", Some("notify.sh")),
            ("curl -d @a/b", None),
        ] {
            assert_eq!(script_of(command).as_deref(), script, "{command}");
        }
        assert_ne!(script_of("python3 -c 'import a; a.b(c=1)' data.csv").as_deref(), Some("data.csv"));
    }

    #[test]
    fn invalid_hook_is_refused_by_field() {
        for (fields, field) in [
            (json!({"on_end": " "}), "on_end"),
            (json!({"on_failure": "a\0"}), "on_failure"),
            (json!({"on_end": "a", "queue": {"name": "q", "for_all": true}}), "on_end"),
            (json!({"on_end": "a", "array": {"range": "1-2"}, "user": "u{}"}), "on_end"),
        ] {
            assert_eq!(Spec { command: vec!["true".into()], ..spec(fields) }.validate().unwrap_err().field, field);
        }
    }

    #[test]
    fn hook_gets_no_values_of_single_tasks_and_no_paths_of_an_image() {
        let array = json!({"array": {"range": "1-2"}, "cwd": "/d{}", "env": {"A": "{}", "B": "{braces}"}, "gpus": 1});
        assert_eq!(context_of_job(&spec(array), None), spec(json!({"env": {"B": "{}"}})));
        let container = json!({"driver": "container", "image": "a", "cwd": "/a", "env": {"PATH": "/a"}, "user": "7"});
        assert_eq!(context_of_job(&spec(container), None), spec(json!({"user": "7"})));
    }

    #[test]
    fn hook_of_a_flow_gets_the_variables_of_its_own_steps() {
        let flow = spec(json!({"user": "isolated", "steps": [
            {"spec": {"cwd": "/all", "user": "a", "env": {"A": "1", "PATH": "/a", "URL": "plain"}}},
            {"spec": {"cwd": "/all", "env": {"A": "2", "B": "2"}, "secrets": ["URL"]}},
            {"spec": {"submitted_by": "bo", "env": {"PASSWORD": "3"}}},
        ]}));
        let context = json!({"cwd": "/all", "user": "isolated", "env": {"A": "1", "B": "2"}, "secrets": ["URL"]});
        assert_eq!(context_of_flow(&flow, None), spec(context));
    }

    #[test]
    fn any_output_fits_into_a_variable() {
        let long = "€".repeat(5_000);
        assert_eq!(output_text([long.as_bytes(), b"a\0\xff\n"]), format!("{}\na\u{fffd}", "€".repeat(341)));
    }
}

//! Builds the specs of the arrays that run the tasks. The commands are the lines of an array.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use flockwork_client::http::Client;
use flockwork_client::jobs::of_parallel::ENTER_DIR;
use flockwork_client::output::error::Failure;
use flockwork_client::output::render::{note, warn};
use flockwork_client::session::Session;
use flockwork_client::settings::process::umask;
use flockwork_model::array::shell_line::PARALLEL_NUMBER_VARIABLE;
use flockwork_model::array::{Array, MAX_TASKS, range_text, with_literal_braces};
use flockwork_model::crowding::GATE_VARIABLE;
use flockwork_model::file::FileRef;
use flockwork_model::shell;
use flockwork_model::spec::{Backoff, Driver, MAX_SPEC_BYTES, Spec};
use flockwork_run::submit::context::SubmitContext;
use flockwork_run::submit::current_dir;
use flockwork_workspace::input_files::{LocalInputs, Project, SharedInputs, Stored};
use flockwork_workspace::software::{SoftwareSender, environments_among, is_index_variable, without_index_logins};

use super::environment::{Environment, may_hold_function};
use super::files::columns;
use super::files::paths::PathTemplates;
use super::fingerprint::Fingerprints;
use super::missing_dir::enter_without_cwd;
use super::options::ParallelArgs;
use super::task::Task;
use super::template::quoted;

/// The waiting time before a failed task is tried again for the first time, and at most.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(1)];

/// The number of further tries for `--retries 0`, which has no limit in GNU parallel.
const ENDLESS_RETRIES: u32 = 1_000_000;

/// Each task has a copy of the environment. All copies of one array have at most this size, a quarter of a node's limit.
const MAX_COPIED_BYTES: usize = 256 << 20;

/// A larger block of `--pipe` is stored as a file. JSON takes up to six bytes for each byte in a spec.
pub(super) const MAX_BLOCK_BYTES_IN_SPEC: usize = 48 << 10;

/// The path of such a file in the directory of the attempt.
const BLOCK_FILE: &str = ".flockwork-block";

/// Runs its arguments, and ends when all processes that have inherited descriptor 7 from them have ended.
///
/// No shell waits for `>(...)`, and a node kills what a task leaves behind. Only tasks with that syntax get this script,
/// because it turns the signal that has ended a task into an exit code.
const AWAIT_PROCESSES: &str = r#"trap : TERM; exec 8>&1; exit "$(trap : TERM; "$@" 7>&1 >&8 8>&-; echo $?)""#;

/// The variable with the value of `{%}`.
pub(super) const SLOT_VARIABLE: &str = "PARALLEL_JOBSLOT";

/// The common part of all arrays of one command.
#[derive(Debug)]
pub(super) struct Specs {
    /// Its command lacks the placeholder for the line.
    template: Spec,
    /// The shell of the tasks.
    shell: String,
    /// A shell that reads the syntax of `sh`. It is that of the tasks if possible, because dash drops exported functions.
    posix_shell: String,
    /// The name that `--process-slot-var` gives.
    slot_variable: Option<String>,
    variables_hash: u64,
    /// The files that all tasks get.
    pub(super) stored: Stored,
    /// Their local files, for a second upload.
    pub(super) local: Option<(LocalInputs, Option<Project>)>,
    /// When the directory of `--sync` had been sent.
    synced_at: Option<SystemTime>,
    /// Whether a task names a file that was written after that. Its result is then no whole one.
    pub(super) has_late_file: Rc<Cell<bool>>,
}

impl Specs {
    /// With `has_dirs`, `--wd` differs between tasks.
    pub(super) fn new(args: &ParallelArgs, command: &[String], has_dirs: bool) -> Result<Self, Failure> {
        let environment = Environment::of_caller(args, &command.join(" "))?;
        let posix_shell = if environment.has_posix_shell() { &environment.shell } else { "/bin/sh" }.to_owned();
        let Environment { shell, variables: mut env, inherited, prelude, variables_hash } = environment;
        env.insert(PARALLEL_NUMBER_VARIABLE.to_owned(), "{#}".to_owned());
        env.insert(GATE_VARIABLE.to_owned(), rand::random::<u32>().to_string());
        let dir = args.work_dir();
        let dir = dir.as_deref().filter(|_| !has_dirs).unwrap_or(".");
        let SubmitContext { cwd, submitter_env, .. } = SubmitContext::read(Driver::Process, Some(dir), &env)?;
        let cwd_optional = args.work_dir().is_some();
        // The directory may be possible only on the nodes.
        let _ = std::fs::create_dir_all(dir);
        let program = program_of(command).unwrap_or("commands");
        let nice = args.nice.into_iter().flat_map(|nice| ["nice".to_owned(), "-n".to_owned(), nice.to_string()]);
        let [initial, max] = RETRY_DELAYS;
        let mut template = Spec {
            command: nice.chain([shell.clone(), "-c".to_owned(), prelude]).collect(),
            name: Some(format!("parallel {}", program.replace(['{', '}'], "")).chars().take(64).collect()),
            env,
            cwd: if cwd_optional { cwd } else { cwd.as_deref().map(with_literal_braces) },
            cwd_optional,
            cwd_origin: if cwd_optional { None } else { current_dir::origin(None) },
            submitter_env,
            umask: Some(umask()),
            // GNU parallel also counts the first run of a task.
            retries: args.retries.unwrap_or(1).checked_sub(1).unwrap_or(ENDLESS_RETRIES),
            backoff: Backoff { initial, max, ..Backoff::default() },
            timeout: args.timeout.filter(|timeout| !timeout.is_zero()),
            ..args.needs()
        };
        template.mark_inherited(&inherited);
        Ok(Self {
            template,
            shell,
            posix_shell,
            slot_variable: args.process_slot_var.clone(),
            variables_hash,
            stored: Stored::default(),
            local: None,
            synced_at: None,
            has_late_file: Rc::default(),
        })
    }

    /// Stores the files that all tasks get. The tasks then start in directories of their own.
    pub(super) async fn store_inputs(
        &mut self,
        session: &Session,
        client: &Client,
        args: &ParallelArgs,
        command: &[String],
        paths: &PathTemplates,
        fingerprints: Option<&mut Fingerprints>,
    ) -> Result<SharedInputs, Failure> {
        let sends_program = args.project_kind().is_some() || !args.data.is_empty();
        if !sends_program && !args.has_own_dirs() {
            return Ok(SharedInputs::default());
        }
        let here = Path::new("");
        let mut inputs = LocalInputs::scan(here, &[], &args.data, &[])?;
        paths.add_shared(&mut inputs)?;
        let shared = inputs.shared();
        let mut taken_out = inputs.taken_out().clone();
        taken_out.local.extend(args.joblog.iter().map(|file| file.trim_start_matches('+').into()));
        let mut project = args.project_kind().map(|kind| Project::scan(kind, &taken_out)).transpose()?;
        let mut software = None;
        if let Some(project) = &mut project {
            let environments = environments_among(inputs.local_paths().chain(project.local_paths()));
            let mut sender = SoftwareSender::new(session, false, args.node_software, environments)?;
            // Without a command, the inputs are commands.
            let line = if command.is_empty() { "{}".to_owned() } else { command.join(" ") };
            let is_named = |name: &str| args.env.iter().any(|text| text.split([',', '=']).any(|word| word == name));
            let mut with_login = Vec::new();
            for (name, value) in std::mem::take(&mut self.template.env) {
                let clean = if is_named(&name) { Some(value.clone()) } else { without_index_logins(&name, &value) };
                if clean.as_ref() != Some(&value) {
                    with_login.push(name.clone());
                }
                self.template.env.extend(clean.map(|clean| (name, clean)));
            }
            let mut job = Spec { command: vec!["sh".to_owned(), "-c".to_owned(), line], ..self.template.clone() };
            // The software brings these settings.
            job.env.retain(|name, _| !(is_index_variable(name) || name == "PYTHONPATH") || is_named(name));
            software = Box::pin(sender.send_for(&job)).await?;
            if let Some(software) = &software {
                project.note_sent_environment(software.origin());
                self.template.env = job.env;
                software.add_to(&mut self.template);
            } else if !with_login.is_empty() {
                let names = with_login.join(",");
                note(&format!("the tasks do not get the login in {names}; `--env {names}` stores it with the job"));
            }
        }
        if sends_program
            && !paths.has_transfers()
            && let Some(program) = program_of(command)
            && !software.is_some_and(|software| software.has(program))
        {
            inputs.add_program(here, program, project.as_ref())?;
        }
        if let Some(fingerprints) = fingerprints {
            fingerprints.add_common_files(inputs.local_paths().chain(project.iter().flat_map(Project::local_paths)));
        }
        self.stored = inputs.store_with(Some(client), project.as_ref()).await?;
        self.local = Some((inputs, project));
        let Stored { files_in, data, .. } = self.stored.clone();
        self.template.sync = args.sync;
        self.synced_at = args.sync.then(SystemTime::now);
        (self.template.files_in, self.template.data, self.template.cwd) = (files_in, data, None);
        self.template.cwd_optional = false;
        self.template.cwd_origin = None;
        if args.project_kind().is_some() {
            self.template.submitter_env.clear();
        }
        Ok(shared)
    }

    /// Adds the settings on which the results of all tasks depend.
    pub(super) fn add_settings_to(&self, fingerprints: &mut Fingerprints) {
        let Spec { cwd, submitter_env, retries, timeout, files_in, .. } = &self.template;
        let names: Vec<&String> = files_in.keys().collect();
        fingerprints.add_common((&self.shell, self.variables_hash, &self.slot_variable, submitter_env));
        fingerprints.add_common((cwd, retries, timeout, names, self.template.sync));
        // A task that still waits for a node with the earlier needs must not stand for one with new needs.
        fingerprints.add_common((self.template.cpus.millis, self.template.memory.bytes, &self.template.require));
    }

    pub(super) fn has_shared_files(&self) -> bool {
        !self.template.files_in.is_empty()
    }

    /// Whether an option, the command or an exported function uses a variable with the slot.
    pub(super) fn uses_slot(&self, command: &[String]) -> bool {
        let mut texts = command.iter().chain(self.template.env.values());
        self.slot_variable.is_some() || texts.any(|text| text.contains(SLOT_VARIABLE))
    }

    /// Splits the tasks into arrays that fit into a spec. Without files, there is almost always one.
    pub(super) fn chunks<'a>(&self, tasks: &'a [Rc<Task>]) -> Result<Vec<&'a [Rc<Task>]>, Failure> {
        // The number of a task also takes space, and so do two commas.
        const NUMBER_BYTES: usize = 12;
        // An array adds scripts and the columns of files to the template.
        const ADDED_BYTES: usize = 4 << 10;
        let space = MAX_SPEC_BYTES.saturating_sub(serde_json::to_string(&self.template)?.len() + ADDED_BYTES);
        let most = (MAX_COPIED_BYTES / self.template.memory_bytes().max(1)).clamp(1, MAX_TASKS);
        let (mut chunks, mut begin, mut bytes) = (Vec::new(), 0, 0);
        for (at, task) in tasks.iter().enumerate() {
            let size = serde_json::to_string(&line_of(task))?.len() + NUMBER_BYTES;
            if at > begin
                && (at - begin == most || bytes + size > space || !columns::fit_one_array(&tasks[begin], task))
            {
                chunks.push(&tasks[begin..at]);
                (begin, bytes) = (at, 0);
            }
            bytes += size;
        }
        chunks.extend(Some(&tasks[begin..]).filter(|rest| !rest.is_empty()));
        Ok(chunks)
    }

    /// All tasks get the directory as it was at the start, also those whose lines arrive much later from a pipe.
    fn warn_of_late_files(&self, tasks: &[Rc<Task>]) {
        let Some(synced_at) = self.synced_at.filter(|_| !self.has_late_file.get()) else { return };
        let is_late = |path: &&Path| {
            let found = path.metadata().ok().filter(|found| path.is_relative() && found.is_file());
            found.is_some_and(|found| found.modified().is_ok_and(|time| time > synced_at))
        };
        if let Some(path) = tasks.iter().flat_map(|task| paths_in(&task.command)).find(is_late) {
            let advice = "--transfer sends the file of each task when its line arrives";
            let text = format!(
                "{} was written after --sync had sent the directory, so its task lacks that version",
                path.display()
            );
            warn(format!("{text}; {advice}"));
            self.has_late_file.set(true);
        }
    }

    /// Returns the spec of an array. A task with a slot must be the only one.
    pub(super) fn array(&self, tasks: &[Rc<Task>]) -> Spec {
        self.warn_of_late_files(tasks);
        let numbers: Vec<u32> = tasks.iter().map(|task| task.number).collect();
        let lines = tasks.iter().map(|task| line_of(task)).collect();
        let array = Some(Box::new(Array { lines, ..Array::of_range(range_text(&numbers)) }));
        let mut spec = Spec { array, ..self.template.clone() };
        if let (Some(script), Some(task)) = (spec.command.last_mut(), tasks.first()) {
            script.push_str(&columns::command_placeholder(task));
        }
        let functions = spec.env.iter().filter(|(name, _)| may_hold_function(name)).map(|(_, text)| text);
        if tasks.iter().map(|task| &task.command).chain(functions).any(|text| text.contains(">(")) {
            let start = [&self.posix_shell, "-c", AWAIT_PROCESSES, &self.shell];
            spec.command.splice(..0, start.map(str::to_owned));
        }
        if let (Some(dir), true) = (&spec.cwd, spec.cwd_optional) {
            let start = [&self.posix_shell, "-c", ENTER_DIR, &self.shell].map(str::to_owned);
            spec.command.splice(..0, start.into_iter().chain([with_literal_braces(dir)]));
        }
        if let [task] = tasks
            && task.slot > 0
        {
            spec.env.insert(SLOT_VARIABLE.to_owned(), task.slot.to_string());
            spec.env.extend(self.slot_variable.clone().map(|name| (name, (task.slot - 1).to_string())));
        }
        spec
    }

    /// Gives the only task of an array a stored file as its standard input.
    pub(super) fn add_block(&self, spec: &mut Spec, file: FileRef) {
        spec.files_in.insert(BLOCK_FILE.to_owned(), file);
        // A job with files starts beside them. Programs such as `wc` treat a file differently, so they get a pipe.
        let mut dir = spec.cwd.take().unwrap_or_else(|| ".".to_owned());
        if std::mem::take(&mut spec.cwd_optional) {
            // `ENTER_DIR` follows.
            dir = with_literal_braces(&dir);
        } else if dir != "." {
            enter_without_cwd(spec, &self.posix_shell, &dir);
        }
        let script = format!("exec <{BLOCK_FILE}; cd \"$1\" 2>/dev/null; shift; cat | \"$@\"");
        let start = [self.posix_shell.clone(), "-c".to_owned(), script, self.shell.clone()];
        spec.command.splice(..0, start.into_iter().chain([dir]));
    }
}

fn program_of(command: &[String]) -> Option<&str> {
    command.first()?.split_whitespace().next()
}

/// The words of a shell line that may name its input files. The target of a redirection is none.
fn paths_in(line: &str) -> impl Iterator<Item = &Path> {
    let parts = line.split('>').enumerate();
    parts.flat_map(|(at, part)| shell::possible_values(part).skip(at.min(1))).map(Path::new)
}

/// The paths that the words of a command may name, also those with spaces.
pub(super) fn named_paths(command: &[String]) -> Vec<PathBuf> {
    let words = shell::words(&command.join(" ")).into_iter().chain(command.iter().cloned());
    let with_spaces = words.filter(|word| word.contains(' ')).map(PathBuf::from);
    command.iter().flat_map(|text| paths_in(text)).map(Path::to_owned).chain(with_spaces).collect()
}

fn line_of(task: &Task) -> String {
    match &task.dir {
        // With `./`, no shell reads the directory as an option or searches it in `CDPATH`.
        Some(dir) => {
            let dir = quoted(&Path::new(".").join(dir).to_string_lossy());
            format!("test -d {dir} || mkdir -p {dir}; cd {dir} || exit 255; {}", task.command)
        }
        None if task.has_files() => columns::row_of(task),
        None => task.command.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of tasks in each array.
    fn lengths(template: Spec, tasks: u32, command: &str) -> Vec<usize> {
        let specs = Specs {
            template,
            shell: "sh".into(),
            posix_shell: "sh".into(),
            slot_variable: None,
            variables_hash: 0,
            stored: Stored::default(),
            local: None,
            synced_at: None,
            has_late_file: Rc::default(),
        };
        let task = |number| Rc::new(Task { number, command: command.to_owned(), ..Task::default() });
        let tasks: Vec<_> = (1..=tasks).map(task).collect();
        specs.chunks(&tasks).unwrap().iter().map(|chunk| chunk.len()).collect()
    }

    #[test]
    fn many_tasks_become_several_arrays() {
        assert_eq!(lengths(Spec::default(), MAX_TASKS as u32 + 5, ":"), [MAX_TASKS, 5]);
        assert_eq!(lengths(Spec::default(), 5, &"x".repeat(MAX_SPEC_BYTES / 3)), [2, 2, 1]);
        let large = Spec { env: [("A".into(), "x".repeat(100 << 10))].into(), ..Spec::default() };
        assert_eq!(lengths(large, 4_000, ":").len(), 2);
    }
}

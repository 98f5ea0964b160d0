//! `sbatch` submits a script as a job, and `srun` outside of a job runs a command as one.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::path::Path;
use std::time::Duration;

use flockwork_client::jobs::facts::exit_code_for_shell;
use flockwork_client::jobs::watcher::wait_once;
use flockwork_client::output::error::{Failure, Outcome, exit};
use flockwork_client::session::Session;
use flockwork_client::settings::os_user::user;
use flockwork_client::settings::process::umask;
use flockwork_client::settings::text;
use flockwork_client::signals::sigterm::OnSigterm;
use flockwork_client::spec_check::check;
use flockwork_model::array::{Array, numbers_of, with_literal_braces};
use flockwork_model::crowding::{GATE_VARIABLE, hash_of_scripts};
use flockwork_model::job::JobState;
use flockwork_model::resources::{Cpus, Gpus, Memory};
use flockwork_model::spec::{Driver, SEARCH_PATH_VARIABLES, Spec, Stdin};
use flockwork_run::submit::context::SubmitContext;
use flockwork_run::submit::current_dir;
use flockwork_run::submit::current_dir::{is_on_no_node, path_in_command, path_in_scripts};
use flockwork_run::submit::job_options::read_stdin;
use flockwork_run::submit::piped_input::{Source, fail_for_late_data};
use flockwork_run::submit::run::run_spec;
use flockwork_run::submit::send::submit_one;
use jiff::ZonedDateTime;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::allocation::Allocation;
use super::batch_job::{BatchJob, COMMAND, Export, NO_REQUEUE_VARIABLE, exported};
use super::dependencies::dependencies;
use super::names::CLUSTER_NAME;
use super::numbers::JobNumber;
use super::options::{JobFlags, ParseError, SrunArgs, sbatch, sbatch_with_script};
use super::placement::{Placement, candidates, fits, subtract_services};
use super::{advise, header, note_ignored, say};

/// How long `srun` waits for the first byte of a pipe. Many callers leave a pipe open and never write to it.
const FIRST_INPUT_TIMEOUT: Timespec = Timespec { tv_sec: 2, tv_nsec: 0 };

/// The name of the file with the output, for a job and for the tasks of an array.
const DEFAULT_OUTPUT: [&str; 2] = ["slurm-%j.out", "slurm-%A_%a.out"];

pub(super) async fn run_sbatch(session: &Session, arguments: Vec<String>) -> Result<u8, ParseError> {
    let given = sbatch(arguments.clone())?;
    let (script, default_name) = match (&given.wrap, given.script.first()) {
        (Some(_), Some(script)) => {
            return Err(Failure::usage(format!("--wrap cannot be used with the script {script}")).into());
        }
        (Some(command), None) => (format!("#!/bin/sh\n{command}\n").into_bytes(), "wrap"),
        (None, Some(file)) => {
            let name = Path::new(file).file_name().and_then(|name| name.to_str()).unwrap_or(file);
            (text::read(file, text::SMALL)?.script(), name)
        }
        (None, None) => (text::read("-", text::SMALL)?.script(), "sbatch"),
    };
    if !script.starts_with(b"#!") {
        let message = "the script must begin with #! and the path of its interpreter, such as #!/bin/sh";
        return Err(Failure::usage(message).into());
    }
    let script_text = String::from_utf8_lossy(&script);
    let args = sbatch_with_script(&arguments, &script_text, |name| std::env::var(name).ok())?;
    args.flags.check()?;
    note_ignored("sbatch", &args.flags);
    if header::has_foreign_directives(&script_text) && !args.ignore_pbs {
        advise("sbatch", &args.flags, "lines with #PBS or #BSUB have no effect");
    }
    if args.flags.dependency.as_ref().is_some_and(|list| list.contains("aftercorr")) {
        advise("sbatch", &args.flags, "aftercorr waits until all tasks of the other array have succeeded");
    }
    let array = args.array.as_deref().map(read_array).transpose()?;
    let output = DEFAULT_OUTPUT[usize::from(array.is_some())];
    let named_path = path_in_scripts(script_text.lines().filter(|line| !line.starts_with('#')));
    let job = BatchJob {
        script: Some(Stdin(script)),
        arguments: args.script.get(1..).unwrap_or_default().to_vec(),
        output: Some(args.flags.output.clone().unwrap_or_else(|| output.to_owned())),
        error: args.flags.error.clone(),
        input_file: args.flags.input.clone(),
        environment: args.array.as_deref().map(array_variables).unwrap_or_default(),
        command: given
            .script
            .first()
            .and_then(|file| std::path::absolute(file).ok()?.into_os_string().into_string().ok()),
        ..BatchJob::default()
    };
    let mut spec = spec_of(session, "sbatch", &args.flags, job, default_name, named_path).await?;
    if let Some((array, parallel)) = array {
        let cwd = spec.cwd.map(|dir| if spec.cwd_optional { dir } else { with_literal_braces(&dir) });
        spec = Spec { array: Some(Box::new(array)), parallel, cwd, ..spec };
    }
    check(&spec)?;
    let client = session.client()?.persistent();
    if args.test_only {
        let need = Allocation::of(&args.flags)?;
        let fitting = candidates(&client).await?.into_iter().filter(|node| fits(node, &spec.require, &need));
        let names: Vec<String> = fitting.take(need.nodes as usize).map(|node| node.name).collect();
        if names.len() < need.nodes as usize {
            let too_few = if names.is_empty() { "no node has" } else { "too few nodes have" };
            return Err(Failure::usage(format!("{too_few} the labels and the capacity for this job")).into());
        }
        say("sbatch", &format!("the job can run on node {}; it was not submitted", names.join(",")));
        return Ok(exit::SUCCESS);
    }
    let id = submit_one(session, &client, &mut spec).await.map_err(with_slurm_options)?.view.id;
    let number =
        JobNumber::of_id(&id.to_string()).ok_or_else(|| Failure::internal(format!("the job id {id} is invalid")))?;
    let answer = if args.parsable { number.to_string() } else { format!("Submitted batch job {number}") };
    if args.parsable || !args.flags.quiet {
        session.printer.line(&answer).map_err(Failure::from)?;
    }
    if !args.wait {
        return Ok(exit::SUCCESS);
    }
    OnSigterm::Continue.watch(&[id]);
    let ended = wait_once(&client, id, None).await.map_err(|failure| failure.while_waiting_for(&[id]))?.0;
    if ended.tasks.is_none() || ended.state != JobState::Failed {
        return Ok(exit_code_for_shell(&ended));
    }
    // An array ends with the highest exit code of its tasks.
    let mut highest = exit::FAILED;
    let failed = client.tasks(id).in_state(JobState::Failed);
    failed.for_each(|task| highest = highest.max(exit_code_for_shell(&task))).await?;
    Ok(highest)
}

/// Runs a command as a job, and shows its output.
pub(super) async fn run_srun(session: &Session, args: SrunArgs) -> Outcome {
    let Allocation { tasks, nodes, .. } = Allocation::of(&args.flags)?;
    let tasks = tasks.unwrap_or(nodes);
    args.check(tasks)?;
    note_ignored("srun", &args.flags);
    let name = args.command.first().and_then(|program| Path::new(program).file_name()?.to_str()).unwrap_or("srun");
    let named_path = path_in_command(&args.command);
    if args.pty && args.flags.ignored.iter().any(|(name, _)| *name == "jobid") {
        return Err(
            Failure::usage("--pty cannot enter the job of --jobid").with_hint("use `flockwork exec -it ID -- bash`")
        );
    }
    let job = if args.pty {
        BatchJob { arguments: args.command.clone(), has_terminal: true, ..BatchJob::default() }
    } else {
        job_with_step(&args, tasks)?
    };
    let spec = Spec { terminal: args.pty, ..spec_of(session, "srun", &args.flags, job, name, named_path).await? };
    check(&spec)?;
    let code = run_spec(session, spec, true, OnSigterm::Cancel).await.map_err(with_slurm_options)?;
    if args.pty || args.flags.input.is_some() {
        return Ok(code);
    }
    fail_for_late_data(code)
        .map_err(|failure| failure.with_hint("--input=all waits for it, and --input=none leaves it out"))
}

/// Returns a job in which another `srun` starts the tasks.
fn job_with_step(args: &SrunArgs, tasks: u32) -> Result<BatchJob, Failure> {
    // The job already has the exported variables.
    let mut step = vec!["srun".to_owned(), format!("--ntasks={tasks}"), "--export=ALL".to_owned()];
    let switches = [("--label", args.label), ("--unbuffered", args.unbuffered), ("--multi-prog", args.multi_prog)];
    step.extend(switches.iter().filter(|(_, is_given)| *is_given).map(|(name, _)| (*name).to_owned()));
    step.extend(args.kill_on_bad_exit.map(|value| format!("--kill-on-bad-exit={value}")));
    step.extend(args.wait.map(|seconds| format!("--wait={seconds}")));
    step.extend(args.flags.output.iter().map(|file| format!("--output={file}")));
    step.extend(args.flags.error.iter().map(|file| format!("--error={file}")));
    let input = match args.flags.input.as_deref() {
        None => piped_input()?,
        Some("none") => None,
        Some("all") => Some(read_stdin("-")?),
        Some(source) if source.contains('%') || source.parse::<u32>().is_ok() => {
            step.push(format!("--input={source}"));
            if source.contains('%') { None } else { piped_input()? }
        }
        Some(file) => Some(read_stdin(file)?),
    };
    Ok(BatchJob { arguments: [step, args.command.clone()].concat(), input, ..BatchJob::default() })
}

/// Words the refusal for a directory that no node has.
fn with_slurm_options(failure: Failure) -> Failure {
    if !is_on_no_node(&failure) {
        return failure;
    }
    failure.with_hint("submit from a shared directory, or use `flockwork run --sync`; `--chdir .` uses a node's own copy at this path")
}

/// Reads all of standard input, which the job gets with its submit. A terminal and a silent pipe give nothing.
fn piped_input() -> Result<Option<Stdin>, Failure> {
    let input = std::io::stdin();
    if input.is_terminal() {
        return Ok(None);
    }
    let is_whole = Source::of_this_command() == Source::Whole;
    if is_whole
        || poll(&mut [PollFd::new(&input, PollFlags::IN)], Some(&FIRST_INPUT_TIMEOUT)).is_ok_and(|ready| ready > 0)
    {
        return Ok(Some(read_stdin("-")?).filter(|input| !input.0.is_empty()));
    }
    say("srun", "standard input is silent, so the job gets none; --input=all waits for it, --input=none does not");
    Ok(None)
}

/// Returns the variables that describe an array. `text` is the value of `--array`.
fn array_variables(text: &str) -> BTreeMap<String, String> {
    let range = text.split_once('%').map_or(text, |(range, _)| range);
    let numbers = numbers_of(range).unwrap_or_default();
    let step = range.split_once(':').and_then(|(_, step)| step.parse().ok());
    let values = [
        ("MIN", numbers.iter().min().copied()),
        ("MAX", numbers.iter().max().copied()),
        ("COUNT", u32::try_from(numbers.len()).ok()),
        ("STEP", step.filter(|_| !range.contains(',')).or(Some(1))),
    ];
    let named = |(name, value): (&str, Option<u32>)| Some((format!("SLURM_ARRAY_TASK_{name}"), value?.to_string()));
    values.into_iter().filter_map(named).collect()
}

/// Reads `1-9:2%5`: the numbers of the tasks, and how many of them run at once.
fn read_array(text: &str) -> Result<(Array, Option<u32>), Failure> {
    let wrong = |why: String| Failure::usage(format!("--array={text}: {why}"));
    let (range, parallel) = text.split_once('%').map_or((text, None), |(range, parallel)| (range, Some(parallel)));
    let array = Array::of_range(range);
    numbers_of(range).map_err(|invalid| wrong(invalid.message))?;
    let read = |text: &str| text.parse().map_err(|_| wrong(format!("`{text}` is no number")));
    Ok((array, parallel.map(read).transpose()?))
}

/// Returns the spec of a job that runs `job` under the conditions in `flags`. `program` is `sbatch` or `srun`.
///
/// `named_path` is a file in the current directory that the command names.
async fn spec_of(
    session: &Session,
    program: &str,
    flags: &JobFlags,
    mut job: BatchJob,
    default_name: &str,
    named_path: Option<String>,
) -> Result<Spec, Failure> {
    let (environment, has_path) = exported(flags.export.as_deref(), std::env::vars_os().filter_map(in_text));
    let mut inherited = environment.clone();
    let name = flags.job_name.clone().unwrap_or_else(|| default_name.to_owned());
    let timeout = flags.time.and_then(|limit| limit.0);
    let delay = time_until("begin", flags.begin.as_deref())?;
    let total_timeout = time_until("deadline", flags.deadline.as_deref())?;
    if total_timeout.is_some_and(|left| left <= delay.unwrap_or_default()) {
        return Err(Failure::usage("--deadline must be after the begin of the job"));
    }
    let mut need = Allocation::of(flags)?;
    let mut nodes = match Placement::depends_on_nodes(flags, &need) {
        true => candidates(&session.client()?.persistent()).await?,
        false => Vec::new(),
    };
    let mut placement = Placement::choose(flags, &need, &nodes)?;
    let whole = if flags.takes_whole_nodes {
        let serving = subtract_services(&session.client()?, &mut nodes).await;
        placement.take_whole_nodes(&need, &nodes, &serving)
    } else {
        None
    };
    if let Some(whole) = &whole {
        let mut widened = flags.clone();
        widened.mincpus = Some(whole.size.cpus);
        need = Allocation::of(&widened)?;
        need.memory_bytes = need.memory_bytes.min(whole.memory_bytes);
        need.gpus = if need.gpus == 0 { whole.size.gpus } else { need.gpus };
    }
    if flags.takes_whole_nodes && whole.as_ref().is_none_or(|whole| whole.may_share) {
        advise(program, flags, "--exclusive: too few nodes of one size fit the job now, so it may share a node");
    }
    if !placement.unknown.is_empty() {
        let labels = placement.unknown.join(", ");
        advise(program, flags, &format!("no node has {labels}; a node with --label 'partition=*' accepts any name"));
    }
    let context = SubmitContext::read(Driver::Process, Some(flags.chdir.as_deref().unwrap_or(".")), &BTreeMap::new())?;
    let files = [&job.output, &flags.output, &flags.error, &job.input_file];
    let file_here = files
        .into_iter()
        .flatten()
        .find(|file| (!file.starts_with('/') || current_dir::below_here(file).is_some()) && *file != "none");
    let needed_for = named_path.or_else(|| file_here.cloned());
    let (after, queue) = dependencies(session, flags.dependency.as_deref().unwrap_or_default(), &name).await?;

    // The node checks search paths, but sees only those in the spec.
    let (mut env, mut environment): (BTreeMap<_, _>, _) =
        environment.into_iter().partition(|(name, _)| SEARCH_PATH_VARIABLES.contains(&name.as_str()));
    let mut submitter_env = if has_path { context.submitter_env } else { BTreeMap::new() };
    // The node adds its own directories to this `PATH`, because the job needs them to start.
    submitter_env.extend(env.remove_entry("PATH"));
    env.insert("SLURM_JOB_USER".to_owned(), user());
    let text =
        job.script.as_ref().map_or_else(|| job.arguments.join(" ").into(), |script| String::from_utf8_lossy(&script.0));
    env.insert(GATE_VARIABLE.to_owned(), hash_of_scripts(&text).to_string());
    if flags.partition.is_some() {
        env.insert("SLURM_JOB_PARTITION".to_owned(), placement.partition.clone());
    }
    let mut own = std::mem::take(&mut job.environment);
    own.extend(need.variables(flags));
    own.extend(flags.no_requeue.then(|| (NO_REQUEUE_VARIABLE.to_owned(), "1".to_owned())));
    own.extend(submit_variables(flags, &name, &placement.partition));
    // `squeue` and `scontrol` read the variables that describe the job.
    inherited.retain(|name, _| !own.contains_key(name) && name != "SLURM_JOB_USER");
    environment.append(&mut own);
    (job.environment, job.appends) = (environment, flags.appends());
    (job.signal, job.time_limit_seconds) = (flags.signal, timeout.map(|limit| limit.as_secs()));
    let nodes = (need.nodes > 1).then_some(need.nodes);
    job.tasks_on_nodes = nodes.map(|_| need.tasks_on_nodes()).unwrap_or_default();
    let mut spec = Spec {
        nodes,
        launcher: nodes.is_some(),
        command: COMMAND.map(str::to_owned).to_vec(),
        name: Some(name),
        env,
        stdin: Some(Stdin(serde_json::to_vec(&job)?)),
        cwd: context.cwd,
        cwd_origin: if flags.chdir.is_none() { current_dir::origin(needed_for) } else { None },
        submitter_env,
        umask: Some(umask()),
        cpus: if need.reserves_cpus { Cpus::whole(need.cpus) } else { Cpus::default() },
        slots: whole.map_or(1, |whole| whole.size.slots),
        memory: Memory { bytes: need.memory_bytes },
        gpus: Gpus { millis: need.gpus.saturating_mul(1_000) },
        resources: need.named,
        require: placement.labels,
        timeout,
        total_timeout,
        lost_limit: if flags.no_requeue { 0 } else { Spec::default().lost_limit },
        delay: delay.filter(|delay| !delay.is_zero()),
        after,
        queue,
        hold: flags.hold,
        ..Spec::default()
    };
    spec.mark_inherited(&inherited);
    Ok(spec)
}

/// Returns the variables that describe the submit of a job.
fn submit_variables(flags: &JobFlags, name: &str, partition: &str) -> impl Iterator<Item = (String, String)> {
    let ignored =
        |option: &str| flags.ignored.iter().find(|(name, _)| *name == option).and_then(|(_, value)| value.clone());
    let variables = [
        ("CLUSTER_NAME", Some(CLUSTER_NAME.to_owned())),
        ("JOB_NAME", Some(name.to_owned())),
        ("JOB_PARTITION", Some(partition.to_owned())),
        ("JOB_ACCOUNT", ignored("account")),
        ("JOB_QOS", ignored("qos")),
        ("JOB_DEPENDENCY", flags.dependency.clone()),
        ("SUBMIT_DIR", std::env::current_dir().ok().map(|dir| dir.display().to_string())),
        ("SUBMIT_HOST", Some(rustix::system::uname().nodename().to_string_lossy().into_owned())),
        // `srun` within the job reads these two.
        ("OPEN_MODE", flags.appends().then(|| "a".to_owned())),
        ("EXPORT_ENV", flags.export.clone().filter(|list| !Export::read(Some(list)).all)),
    ];
    variables.into_iter().filter_map(|(name, value)| Some((format!("SLURM_{name}"), value?)))
}

/// Returns the time from now until the value of an option.
fn time_until(option: &str, value: Option<&str>) -> Result<Option<Duration>, Failure> {
    let read = |text| {
        super::values::delay(text, &ZonedDateTime::now())
            .map_err(|why| Failure::usage(format!("--{option}={text}: {why}")))
    };
    value.map(read).transpose()
}

fn in_text((name, value): (std::ffi::OsString, std::ffi::OsString)) -> Option<(String, String)> {
    Some((name.into_string().ok()?, value.into_string().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn array_has_a_range_and_a_limit() {
        let (array, parallel) = read_array("0-9:3%2").unwrap();
        assert_eq!((array.numbers().unwrap(), parallel), (vec![0, 3, 6, 9], Some(2)));
        assert!(read_array("5-1").is_err() && read_array("1-2%x").is_err());
    }
}

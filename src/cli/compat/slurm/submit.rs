//! `sbatch` submits a script as a job, and `srun` outside of a job runs a command as one.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::path::Path;

use flockwork::model::array::{Array, numbers_of, with_literal_braces};
use flockwork::model::queue::Queue;
use flockwork::model::resources::{Cpus, Gpus, Memory};
use flockwork::model::spec::{Driver, SEARCH_PATH_VARIABLES, Spec, Stdin};
use jiff::ZonedDateTime;

use super::batch_job::{BatchJob, COMMAND, exported, first_secret};
use super::listing::user;
use super::names::{CLUSTER_NAME, DEFAULT_PARTITION};
use super::numbers::{JobName, JobNumber, with_numbers};
use super::options::{JobFlags, ParseError, SrunArgs, sbatch, sbatch_with_script};
use crate::cli::client::jobs::wait_once;
use crate::cli::output::error::{Failure, Outcome, exit};
use crate::cli::session::Session;
use crate::cli::settings::text;
use crate::cli::submit::context::SubmitContext;
use crate::cli::submit::job_options::{check, read_stdin};
use crate::cli::submit::run::run_spec;
use crate::cli::submit::send::{accepted, submit_all};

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
    let args = sbatch_with_script(&arguments, &String::from_utf8_lossy(&script), |name| std::env::var(name).ok())?;
    args.flags.check()?;
    let array = args.array.as_deref().map(read_array).transpose()?;
    let output = DEFAULT_OUTPUT[usize::from(array.is_some())];
    let job = BatchJob {
        script: Some(Stdin(script)),
        arguments: args.script.get(1..).unwrap_or_default().to_vec(),
        output: Some(args.flags.output.clone().unwrap_or_else(|| output.to_owned())),
        ..BatchJob::default()
    };
    let mut spec = spec_of(session, &args.flags, job, array.as_ref().map(|(array, _)| array), default_name).await?;
    if let Some((array, parallel)) = array {
        let cwd = spec.cwd.map(|dir| if spec.cwd_optional { dir } else { with_literal_braces(&dir) });
        spec = Spec { array: Some(Box::new(array)), parallel, cwd, ..spec };
    }
    check(&spec)?;
    let client = session.client()?.persistent();
    let outcomes =
        submit_all(session, &client, vec![serde_json::to_value(&spec).map_err(Failure::from)?], &|_| Ok(())).await?;
    let [outcome] = outcomes.as_slice() else {
        return Err(Failure::internal("the node did not answer with exactly one job").into());
    };
    let id = accepted(&outcome.answer)?;
    let number = JobNumber::of_id(&id).ok_or_else(|| Failure::internal(format!("the job id {id} is invalid")))?;
    let answer = if args.parsable { number.to_string() } else { format!("Submitted batch job {number}") };
    session.printer.line(&answer).map_err(Failure::from)?;
    if !args.wait {
        return Ok(exit::SUCCESS);
    }
    Ok(wait_once(&client, &id, None).await?.0.exit_code_for_shell())
}

/// Runs a command as a job, and shows its output.
pub(super) async fn run_srun(session: &Session, args: SrunArgs) -> Outcome {
    args.flags.check()?;
    let name = args.command.first().map_or("srun", String::as_str).to_owned();
    let name = Path::new(&name).file_name().and_then(|name| name.to_str()).unwrap_or("srun");
    // Within the job, `srun` starts as many processes as the options ask for.
    let tasks = format!("--ntasks={}", args.flags.tasks());
    let arguments = ["srun".to_owned(), tasks].into_iter().chain(args.command).collect();
    let input = match args.input.as_deref() {
        None | Some("none") => None,
        Some("all") => Some(read_stdin("-")?),
        Some(file) => Some(read_stdin(file)?),
    };
    let job = BatchJob { arguments, input, output: args.flags.output.clone(), ..BatchJob::default() };
    let spec = spec_of(session, &args.flags, job, None, name).await?;
    check(&spec)?;
    run_spec(session, &spec, true).await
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

/// Returns the spec of a job that runs `job` under the conditions in `flags`.
async fn spec_of(
    session: &Session,
    flags: &JobFlags,
    mut job: BatchJob,
    array: Option<&Array>,
    default_name: &str,
) -> Result<Spec, Failure> {
    let (environment, has_path) = exported(flags.export.as_deref(), std::env::vars_os().filter_map(in_text));
    if let Some(name) = first_secret(&environment).filter(|_| std::io::stderr().is_terminal()) {
        crate::cli::output::render::note(&format!(
            "the cluster stores the environment of the job, with {name}; --export=NONE leaves it out"
        ));
    }
    let name = flags.job_name.clone().unwrap_or_else(|| default_name.to_owned());
    let timeout = flags.time.and_then(|limit| limit.0);
    let cpus = flags.tasks().saturating_mul(flags.cpus_per_task.unwrap_or(1));
    let has_cpus = flags.cpus_per_task.or(flags.ntasks).or(flags.ntasks_per_node).is_some();
    let per_cpu = flags.mem_per_cpu.map(|memory| memory.bytes.saturating_mul(cpus.into()));
    let memory = flags.mem.map(|memory| memory.bytes).or(per_cpu).unwrap_or_default();
    let context = SubmitContext::read(Driver::Process, Some(flags.chdir.as_deref().unwrap_or(".")), &BTreeMap::new())?;
    let (after, queue) = dependencies(session, flags.dependency.as_deref().unwrap_or_default(), &name).await?;
    let begin = flags.begin.as_deref().map(|text| {
        super::values::delay(text, &ZonedDateTime::now())
            .map_err(|why| Failure::usage(format!("--begin={text}: {why}")))
    });

    let variables = [
        ("SLURM_CLUSTER_NAME", CLUSTER_NAME.to_owned()),
        ("SLURM_JOB_NAME", name.clone()),
        ("SLURM_JOB_PARTITION", flags.partition.clone().unwrap_or_else(|| DEFAULT_PARTITION.to_owned())),
        ("SLURM_SUBMIT_DIR", std::env::current_dir().unwrap_or_default().display().to_string()),
        ("SLURM_SUBMIT_HOST", rustix::system::uname().nodename().to_string_lossy().into_owned()),
        ("SLURM_NTASKS", flags.tasks().to_string()),
        ("SLURM_CPUS_PER_TASK", flags.cpus_per_task.unwrap_or(1).to_string()),
        ("SLURM_CPUS_ON_NODE", cpus.to_string()),
    ];
    // The node checks search paths, but sees only those in the spec.
    let (mut env, environment): (BTreeMap<_, _>, _) =
        environment.into_iter().partition(|(name, _)| SEARCH_PATH_VARIABLES.contains(&name.as_str()));
    let mut submitter_env = if has_path { context.submitter_env } else { BTreeMap::new() };
    // The node adds its own directories to this `PATH`, because the job needs them to start.
    submitter_env.extend(env.remove_entry("PATH"));
    env.insert("SLURM_JOB_USER".to_owned(), user());
    job.environment = environment;
    job.environment.extend(variables.map(|(name, value)| (name.to_owned(), value)));
    if memory > 0 {
        job.environment.insert("SLURM_MEM_PER_NODE".to_owned(), (memory >> 20).to_string());
    }
    if let Some(numbers) = array.and_then(|array| array.numbers().ok()) {
        for (name, value) in [
            ("MIN", numbers.first().copied().unwrap_or_default()),
            ("MAX", numbers.last().copied().unwrap_or_default()),
            ("COUNT", numbers.len() as u32),
        ] {
            job.environment.insert(format!("SLURM_ARRAY_TASK_{name}"), value.to_string());
        }
    }
    (job.error, job.appends) = (flags.error.clone(), flags.appends());
    if job.appends {
        // `srun` within the job then appends, too.
        job.environment.insert("SLURM_OPEN_MODE".to_owned(), "a".to_owned());
    }
    (job.signal, job.time_limit_seconds) = (flags.signal, timeout.map(|limit| limit.as_secs()));

    let mut require: BTreeMap<String, String> = BTreeMap::new();
    if let Some(partition) = flags.partition.as_ref().filter(|name| *name != DEFAULT_PARTITION) {
        require.insert("partition".to_owned(), partition.clone());
    }
    if let Some(constraint) = &flags.constraint {
        if constraint.contains(['|', '[', '*', '(']) {
            return Err(Failure::usage(format!("--constraint={constraint}: only NAME and NAME&NAME are possible")));
        }
        require.extend(constraint.split(['&', ',']).map(|name| (name.to_owned(), "yes".to_owned())));
    }
    if let Some(node) = &flags.nodelist {
        require.insert("node".to_owned(), node.clone());
    }
    let (gpus, model) = flags.gpus()?;
    require.extend(model.map(|model| ("gpu.model".to_owned(), model)));
    Ok(Spec {
        command: COMMAND.map(str::to_owned).to_vec(),
        name: Some(name),
        env,
        stdin: Some(Stdin(serde_json::to_vec(&job)?)),
        cwd: context.cwd,
        submitter_env,
        cpus: if has_cpus { Cpus::whole(cpus) } else { Cpus::default() },
        memory: Memory { bytes: memory },
        gpus: Gpus { millis: gpus.saturating_mul(1_000) },
        require,
        timeout,
        lost_limit: if flags.no_requeue { 0 } else { Spec::default().lost_limit },
        delay: begin.transpose()?.filter(|delay| !delay.is_zero()),
        after,
        queue,
        ..Spec::default()
    })
}

fn in_text((name, value): (std::ffi::OsString, std::ffi::OsString)) -> Option<(String, String)> {
    Some((name.into_string().ok()?, value.into_string().ok()?))
}

/// A part of `--dependency`.
#[derive(Debug, PartialEq, Eq)]
enum Wish {
    /// The condition and the jobs.
    After(&'static str, Vec<JobName>),
    Singleton,
}

/// Reads `afterok:17:18,afterany:19,singleton`.
fn wishes(text: &str) -> Result<Vec<Wish>, Failure> {
    let wrong = |why: String| Failure::usage(format!("--dependency={text}: {why}"));
    if text.contains('?') {
        return Err(wrong("flockwork can wait for all of the jobs, and not for any of them".to_owned()));
    }
    let read = |part: &str| {
        let (kind, jobs) = part.split_once(':').unwrap_or((part, ""));
        let condition = match kind {
            "singleton" => return Ok(Wish::Singleton),
            "afterok" => "ok",
            "afternotok" => "failed",
            "afterany" => "any",
            _ => return Err(wrong(format!("`{kind}` must be afterok, afternotok, afterany or singleton"))),
        };
        let jobs = jobs.split(':').map(|job| job.parse().map_err(wrong)).collect::<Result<_, _>>()?;
        Ok(Wish::After(condition, jobs))
    };
    text.split(',').filter(|part| !part.is_empty()).map(read).collect()
}

/// Returns the jobs that must end first, and the queue that lets one job of this name run at once.
async fn dependencies(
    session: &Session,
    text: &str,
    name: &str,
) -> Result<(Vec<flockwork::model::dependency::Dependency>, Option<Queue>), Failure> {
    let (mut after, mut queue) = (Vec::new(), None);
    for wish in wishes(text)? {
        match wish {
            Wish::Singleton => {
                let usable = |c: char| if c.is_ascii_lowercase() || c.is_ascii_digit() { c } else { '-' };
                let in_queue = |text: &str| text.to_lowercase().chars().map(usable).collect::<String>();
                let name = format!("singleton/{}/{}", in_queue(&user()), in_queue(name));
                queue = Some(Queue { name, limit: 1, for_all: false, rate: None });
            }
            Wish::After(condition, jobs) => {
                let client = session.client()?;
                for job in jobs.iter().flat_map(JobName::path_names) {
                    let id = session.resolve(&client, &job).await;
                    let id = id.map_err(|failure| with_numbers(failure, &jobs))?;
                    let dependency = format!("{id}:{condition}").parse();
                    after.push(dependency.map_err(Failure::internal)?);
                }
            }
        }
    }
    Ok((after, queue))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dependencies_are_read() {
        let jobs = |names: &[&str]| names.iter().map(|name| name.parse().unwrap()).collect::<Vec<JobName>>();
        let read = wishes("afterok:17:18_2,afterany:19,singleton").unwrap();
        assert_eq!(
            read,
            [Wish::After("ok", jobs(&["17", "18_2"])), Wish::After("any", jobs(&["19"])), Wish::Singleton]
        );
        for wrong in ["afterok", "after:17", "afterok:x", "afterok:17?afterok:18"] {
            assert!(wishes(wrong).unwrap_err().message.contains(wrong), "{wrong}");
        }
    }

    #[test]
    fn array_has_a_range_and_a_limit() {
        let (array, parallel) = read_array("0-9:3%2").unwrap();
        assert_eq!((array.numbers().unwrap(), parallel), (vec![0, 3, 6, 9], Some(2)));
        assert!(read_array("5-1").is_err() && read_array("1-2%x").is_err());
    }
}

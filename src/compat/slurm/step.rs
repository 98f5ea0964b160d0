//! `srun` within a job runs a step: tasks that belong to the job, and use a part of its resources.
//!
//! - A step waits until the other steps leave enough processors, memory and GPUs.
//! - The tasks stay in the process group of the job, so that the node can end them.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use flockwork_client::output::error::{Failure, Outcome, exit};
use flockwork_client::settings::process::variable;
use flockwork_client::settings::text;
use flockwork_client::signals::caught::CaughtSignals;
use flockwork_run::pod::inheritance::DEVICE_VARIABLES;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use rustix::process::Signal;
use tokio::process::{Child, Command};
use tokio::time::Instant;

use super::allocation::{Allocation, gpus_of};
use super::batch::{JobIdentity, exit_code, signal_descendants};
use super::batch_job::Export;
use super::job_limits::JobLimits;
use super::options::{JobFlags, SrunArgs, TimeLimit};
use super::step_nodes::{JobNodes, per_node_text, spread};
use super::step_shares::{Need, Reservation, Share, Steps};
use super::step_streams::Streams;
use super::{multi_prog, remote_tasks, say};

/// The most tasks of one step on one node. Slurm has the same limit by default.
const MAX_TASKS: u32 = 512;

/// How long tasks may take to end after `SIGTERM`, as with the default `KillWait` of Slurm.
const KILL_DELAY: Duration = Duration::from_secs(30);

fn number(name: &str) -> Option<u32> {
    variable(name)?.parse().ok()
}

/// Returns the ranks on which the step may run, and sets its numbers of nodes and tasks.
fn choose_nodes(flags: &mut JobFlags, job: Option<&JobNodes>) -> Result<Vec<usize>, Failure> {
    let mut ranks: Vec<usize> = (0..job.map_or(1, |job| job.addresses.len())).collect();
    if let Some(job) = job {
        let ignored = |option: &str| flags.ignored.iter().find(|(name, _)| *name == option)?.1.as_deref();
        if let Some(list) = &flags.nodelist {
            ranks = job.ranks_of("--nodelist", list)?;
        }
        let excluded =
            flags.exclude.as_deref().map(|list| job.ranks_of("--exclude", list)).transpose()?.unwrap_or_default();
        let first =
            ignored("relative").map(|text| text.parse().map_err(|_| Failure::usage("--relative needs a number")));
        let first: usize = first.transpose()?.unwrap_or(0);
        ranks.retain(|rank| *rank >= first && !excluded.contains(rank));
    }
    let (least, most) = flags.node_range()?.unwrap_or((1, u32::MAX));
    if least as usize > ranks.len() {
        return Err(Failure::usage(format!("the step asks for {least} nodes, and its job has {} for it", ranks.len())));
    }
    let nodes = most.min(ranks.len() as u32);
    let per_node = flags.ntasks_per_node.or_else(|| number("SLURM_NTASKS_PER_NODE").filter(|_| job.is_some()));
    let is_whole_job = flags.ntasks_per_node.is_none() && job.is_none_or(|job| job.addresses.len() == nodes as usize);
    let of_job = || number("SLURM_NTASKS").filter(|_| is_whole_job || per_node.is_none());
    let tasks = flags.ntasks.or_else(of_job).unwrap_or(per_node.unwrap_or(1).saturating_mul(nodes)).max(1);
    let needed = flags.ntasks_per_node.map_or(tasks, |each| tasks.div_ceil(each).max(least));
    (flags.ntasks, flags.ntasks_per_node) = (Some(tasks), None);
    flags.nodes = Some(nodes.min(needed).min(tasks).to_string());
    Ok(ranks)
}

/// Fills the other options that the command line lacks from the variables of the job.
fn inherit(args: &mut SrunArgs, job: &Share) -> Result<(), Failure> {
    let is_on = |name: &str| variable(name).is_some_and(|value| value != "0");
    let flags = &mut args.flags;
    let tasks = flags.ntasks.unwrap_or(1).div_ceil(flags.node_range()?.map_or(1, |(nodes, _)| nodes));
    // More tasks than the job has divide its processors anew.
    let inherited = || number("SLURM_CPUS_PER_TASK").map(|cpus| cpus.min(job.cpus / tasks));
    flags.cpus_per_task =
        flags.cpus_per_task.or_else(|| number("SRUN_CPUS_PER_TASK").or_else(inherited).map(|cpus| cpus.max(1)));
    if flags.gpus.is_none() && flags.gpus_per_node.is_none() && flags.gres.is_none() {
        flags.gpus_per_task = flags.gpus_per_task.take().or_else(|| variable("SLURM_GPUS_PER_TASK"));
    }
    flags.export = flags.export.take().or_else(|| variable("SRUN_EXPORT_ENV").or_else(|| variable("SLURM_EXPORT_ENV")));
    flags.open_mode = flags.open_mode.take().or_else(|| variable("SLURM_OPEN_MODE"));
    flags.overcommit |= is_on("SLURM_OVERCOMMIT");
    args.label |= is_on("SLURM_LABELIO");
    args.unbuffered |= is_on("SLURM_UNBUFFEREDIO");
    // A step within a step would wait for the resources of its parent.
    args.overlap |= is_on("SLURM_OVERLAP") || variable("SLURM_STEP_ID").is_some();
    args.kill_on_bad_exit = args.kill_on_bad_exit.or_else(|| number("SLURM_KILL_BAD_EXIT"));
    Ok(())
}

/// What the caller of `srun` has said about the size of the step.
#[derive(Debug, Clone, Copy)]
enum StatedSize {
    Nothing,
    Tasks,
    Cpus,
}

impl StatedSize {
    fn of(flags: &JobFlags) -> Self {
        let cpus = flags.cpus_per_task.or(flags.cpus_per_gpu).or_else(|| number("SRUN_CPUS_PER_TASK"));
        if cpus.is_some() || variable("SLURM_STEP_ID").is_some() {
            Self::Cpus
        } else if flags.ntasks.or(flags.ntasks_per_node).is_some() {
            Self::Tasks
        } else {
            Self::Nothing
        }
    }

    /// Returns the CPUs that the step may use on a node. It reserves only those of its tasks, so others can run beside it.
    fn usable_cpus(self, asked: &Allocation, job: &Share) -> u32 {
        match (self, asked.gpus, number("SLURM_CPUS_PER_GPU")) {
            (Self::Nothing | Self::Tasks, gpus @ 1.., Some(each)) => {
                each.saturating_mul(gpus).min(job.cpus).max(asked.cpus)
            }
            (Self::Nothing, ..) => job.cpus,
            (Self::Tasks | Self::Cpus, ..) => asked.cpus,
        }
    }
}

/// Runs the tasks of a step, and returns their highest exit code.
pub(super) async fn run(identity: &JobIdentity, mut args: SrunArgs) -> Outcome {
    if args.pty {
        return Err(Failure::usage("--pty is not possible within a job").with_hint("run the command without srun"));
    }
    let unknown = || Failure::usage("srun needs the variable FLOCKWORK_JOB_LIMITS of its job, which was removed");
    let job = JobLimits::of_this_job().ok_or_else(unknown)?.into_share();
    let job_nodes = JobNodes::of_this_job();
    let stated_size = StatedSize::of(&args.flags);
    let ranks = choose_nodes(&mut args.flags, job_nodes.as_ref())?;
    inherit(&mut args, &job)?;
    let asked = Allocation::of(&args.flags)?;
    let tasks = asked.tasks.unwrap_or(1);
    args.check(tasks)?;
    if tasks.div_ceil(asked.nodes) > MAX_TASKS {
        return Err(Failure::usage(format!("--ntasks={tasks}: a step has at most {MAX_TASKS} tasks on a node")));
    }
    let commands = commands_of(&args, tasks)?;
    let need = Need { cpus: asked.cpus, memory_bytes: asked.memory_bytes, gpus: asked.gpus as usize };
    let part = job.part(need).ok_or_else(|| too_large(need, &job))?;
    let (steps, nodes) = (Steps::open(&identity.own_dir(), job.clone())?, asked.nodes as usize);
    let step = match args.overlap {
        true => steps.reserve(Need::default(), nodes, &ranks).await?.with_share(&part),
        false => steps.reserve(need, nodes, &ranks).await?,
    };
    let tasks_on_nodes = spread(tasks, asked.nodes);
    let mut environment = environment_of(&args, &tasks_on_nodes, &step, job_nodes.as_ref());
    environment.insert("SLURM_CPUS_ON_NODE".into(), stated_size.usable_cpus(&asked, &job).to_string().into());
    let gpus_per_task = args.flags.gpus_per_task.as_ref().map(|text| gpus_of("--gpus-per-task", text)).transpose()?;
    let hides_gpus = args.flags.gres.as_ref().is_some_and(|list| list.eq_ignore_ascii_case("none"));
    let places =
        tasks_on_nodes.iter().enumerate().flat_map(|(node, count)| (0..*count).map(move |local| (node, local)));

    let signals = CaughtSignals::new()?;
    let mut streams = Streams::new(&args, tasks);
    let mut children = Vec::new();
    let mut names = identity.file_name_values();
    names.step = Some(step.number);
    for ((task, words), (node, local)) in (0u32..).zip(&commands).zip(places) {
        let Some((program, arguments)) = words.split_first() else { continue };
        let (rank, share) = &step.shares[node];
        let mut command = if *rank == 0 {
            let mut command = Command::new(find_program(program, args.flags.chdir.as_deref()));
            command.arg0(program).args(arguments);
            command
        } else {
            remote_tasks::stand_in_command(*rank, words)?
        };
        command.kill_on_drop(true).env_clear().envs(&environment);
        let on_node: Vec<String> =
            (task - local..).take(tasks_on_nodes[node] as usize).map(|it| it.to_string()).collect();
        command.env("SLURM_PROCID", task.to_string()).env("SLURM_LOCALID", local.to_string());
        command.envs(job_nodes.as_ref().map(|nodes| ("SLURMD_NODENAME", &nodes.addresses[*rank])));
        command.env("SLURM_NODEID", node.to_string()).env("SLURM_GTIDS", on_node.join(","));
        if !share.gpus.is_empty() || hides_gpus {
            let of_task = gpus_per_task
                .as_ref()
                .and_then(|(each, _)| share.gpus.chunks((*each).max(1) as usize).nth(local as usize));
            let gpus = of_task.unwrap_or(&share.gpus);
            let positions = gpus.iter().filter_map(|gpu| Some(job.gpus.iter().position(|it| it == gpu)?.to_string()));
            command.env("CUDA_VISIBLE_DEVICES", gpus.join(",")).env("SLURM_STEP_GPUS", share.gpus.join(","));
            command.env("SLURM_GPUS_ON_NODE", share.gpus.len().to_string());
            command.envs((*rank > 0).then(|| (remote_tasks::GPU_POSITIONS, positions.collect::<Vec<_>>().join(","))));
        }
        if let Some(dir) = &args.flags.chdir {
            command.current_dir(dir);
        }
        (names.process, names.node_number) = (task, node);
        job_nodes.iter().filter_map(|nodes| nodes.names.get(*rank)).for_each(|name| names.node.clone_from(name));
        match streams.spawn(command, &names)? {
            Ok(child) => children.push(child),
            Err(error) => {
                say("srun", &format!("error: cannot start {program}: {error}"));
                // Slurm uses the number of the error as the exit code.
                return Ok(error.raw_os_error().and_then(|code| u8::try_from(code).ok()).unwrap_or(exit::FAILED));
            }
        }
    }
    streams.broadcast_input();
    let code = wait_for_tasks(identity, &args, &mut children, signals).await?;
    streams.finish().await;
    Ok(code)
}

fn too_large(need: Need, job: &Share) -> Failure {
    let (asked, has, unit) = if need.cpus > job.cpus {
        (u64::from(need.cpus), u64::from(job.cpus), "processors")
    } else if need.gpus > job.gpus.len() {
        (need.gpus as u64, job.gpus.len() as u64, "GPUs")
    } else {
        (need.memory_bytes >> 20, job.memory_bytes >> 20, "MiB of memory")
    };
    Failure::usage(format!("the step asks for {asked} {unit}, and its job has {has}"))
        .with_hint("ask for more in the options of sbatch; with --overcommit, tasks share processors")
}

fn commands_of(args: &SrunArgs, tasks: u32) -> Result<Vec<Vec<String>>, Failure> {
    match args.command.split_first().filter(|_| args.multi_prog) {
        None => Ok(vec![args.command.clone(); tasks as usize]),
        Some((file, extra)) => {
            let content = text::read(file, text::SMALL)?.script();
            multi_prog::commands(&String::from_utf8_lossy(&content), tasks, extra)
                .map_err(|why| Failure::usage(format!("--multi-prog {file}: {why}")))
        }
    }
}

/// Searches a program in the `PATH` of `srun`, which its tasks may lack, and then in the working directory.
pub(super) fn find_program(program: &str, chdir: Option<&str>) -> PathBuf {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let dirs = std::env::split_paths(&path).chain([Path::new(chdir.unwrap_or(".")).to_owned()]);
    let is_program =
        |file: &PathBuf| file.metadata().is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o111 != 0);
    let found = dirs.map(|dir| dir.join(program)).find(is_program).filter(|_| !program.contains('/'));
    found.and_then(|file| std::path::absolute(file).ok()).unwrap_or_else(|| program.into())
}

/// Returns the variables that all tasks get.
fn environment_of(
    args: &SrunArgs,
    tasks_on_nodes: &[u32],
    step: &Reservation,
    job_nodes: Option<&JobNodes>,
) -> BTreeMap<OsString, OsString> {
    let export = Export::read(args.flags.export.as_deref());
    let describes_job =
        |name: &str| name.starts_with("SLURM") || name.starts_with("FLOCKWORK_") || DEVICE_VARIABLES.contains(&name);
    let is_passed = |name: &str| export.all || export.names(name) || describes_job(name) || name == "TMPDIR";
    let mut environment: BTreeMap<OsString, OsString> =
        std::env::vars_os().filter(|(name, _)| is_passed(&name.to_string_lossy())).collect();
    environment.extend(export.values().map(|(name, value)| (name.into(), value.into())));
    // This is the id of the script's process.
    environment.remove(std::ffi::OsStr::new("SLURM_TASK_PID"));
    let mut set = |name: &str, value: String| environment.insert(name.into(), value.into());
    for name in ["NTASKS", "NPROCS", "STEP_NUM_TASKS"] {
        set(&format!("SLURM_{name}"), tasks_on_nodes.iter().sum::<u32>().to_string());
    }
    for name in ["TASKS_PER_NODE", "STEP_TASKS_PER_NODE"] {
        set(&format!("SLURM_{name}"), per_node_text(tasks_on_nodes));
    }
    for name in ["NNODES", "STEP_NUM_NODES"] {
        set(&format!("SLURM_{name}"), step.shares.len().to_string());
    }
    set("SLURM_STEP_ID", step.number.to_string());
    set("SLURM_STEPID", step.number.to_string());
    let hosts = job_nodes.map(|nodes| step.shares.iter().map(|(rank, _)| &*nodes.addresses[*rank]).collect::<Vec<_>>());
    set(
        "SLURM_STEP_NODELIST",
        hosts.map(|hosts| hosts.join(",")).or_else(|| variable("SLURM_JOB_NODELIST")).unwrap_or_default(),
    );
    set("SLURM_LAUNCH_NODE_IPADDR", job_nodes.map_or("127.0.0.1", |nodes| &nodes.addresses[0]).to_owned());
    set("SLURM_CPUS_PER_TASK", args.flags.cpus_per_task.unwrap_or(1).to_string());
    environment
}

/// Waits for all tasks. Meanwhile it passes signals on, and ends the tasks for `--time`, `--wait` and `-K`.
async fn wait_for_tasks(
    identity: &JobIdentity,
    args: &SrunArgs,
    children: &mut [Child],
    mut signals: CaughtSignals,
) -> Outcome {
    let after = |wait: Duration, cause: &'static str| Some((Instant::now().checked_add(wait)?, cause));
    let mut deadline = args.flags.time.and_then(|TimeLimit(limit)| after(limit?, "its time limit"));
    let mut running: FuturesUnordered<_> =
        children.iter_mut().enumerate().map(|(task, child)| async move { (task, child.wait().await) }).collect();
    let (mut highest, mut ending) = (exit::SUCCESS, Signal::TERM);
    while !running.is_empty() {
        let (at, cause) = deadline.unwrap_or((Instant::now(), ""));
        tokio::select! {
            Some((task, status)) = running.next() => {
                let code = exit_code(status?);
                highest = highest.max(code);
                if code != exit::SUCCESS {
                    say("srun", &format!("error: task {task} ended with exit code {code}"));
                }
                let end = match (args.kill_on_bad_exit, args.wait) {
                    (Some(1..), _) if code != exit::SUCCESS => after(Duration::ZERO, "--kill-on-bad-exit"),
                    (_, Some(seconds @ 1..)) => after(Duration::from_secs(seconds.into()), "--wait"),
                    _ => None,
                };
                deadline = deadline.into_iter().chain(end.filter(|_| ending == Signal::TERM)).min();
            }
            () = tokio::time::sleep_until(at), if deadline.is_some() => {
                say("srun", &format!("error: the step is ended because of {cause}"));
                signal_descendants(std::mem::replace(&mut ending, Signal::KILL));
                deadline = after(KILL_DELAY, cause);
            }
            signal = signals.next() => {
                tokio::spawn(pass_on(signal, identity.own_dir()));
            }
        }
    }
    Ok(highest)
}

/// Sends a signal to the tasks, unless the node has sent it to all processes of the job.
async fn pass_on(signal: Signal, own_dir: PathBuf) {
    if !super::batch::was_sent_to_job(signal, &own_dir).await {
        signal_descendants(signal);
    }
}

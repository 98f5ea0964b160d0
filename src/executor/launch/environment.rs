//! Chooses the environment variables that pods inherit from their node, and the defaults for common programs.

use std::ffi::{OsStr, OsString};
use std::path::Path;

use crate::ranks::mpi;
use flockwork_io::binary;
use flockwork_model::pod::PodStart;
use flockwork_model::shell::possible_values;
use flockwork_model::spec::{Spec, is_mpi_launcher};

/// Variables of the node's environment that every pod inherits beside `PATH`: the user, the shell, the language and the
/// time zone. All others are left out, so that a job does not depend on how its node was started.
const INHERITED_VARIABLES: [&str; 8] = ["HOME", "USER", "LOGNAME", "SHELL", "LANG", "LC_ALL", "LC_CTYPE", "TZ"];

/// Variables that limit the node to some GPUs of AMD or Intel, for example inside of a Slurm job. Without them, its pods
/// would use the GPUs of others.
const GPU_VARIABLES: [&str; 2] = ["ROCR_VISIBLE_DEVICES", "ZE_AFFINITY_MASK"];

/// The `PATH` of pods if neither the job nor the node's environment has one.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The environment variables that every pod inherits from the node. If the node is the `flockwork` program, its
/// directory is added to `PATH`, so that scripts find `flockwork pod`, and `FLOCKWORK_PROGRAM` is its path. An upgrade
/// may replace the file while the node runs, so the path is read only once.
pub(crate) fn inherited_environment() -> Vec<(&'static str, OsString)> {
    let mut path = std::env::var_os("PATH").unwrap_or_else(|| DEFAULT_PATH.into());
    let program =
        binary::installed().map(Path::to_owned).filter(|file| file.file_name() == Some(OsStr::new("flockwork")));
    if let Some(dir) = program.as_deref().and_then(Path::parent)
        && !std::env::split_paths(&path).any(|known| known == dir)
        && let Ok(longer) = std::env::join_paths(std::env::split_paths(&path).chain([dir.to_owned()]))
    {
        path = longer;
    }
    let others =
        INHERITED_VARIABLES.into_iter().chain(GPU_VARIABLES).filter_map(|name| Some((name, std::env::var_os(name)?)));
    let program = program.map(|program| ("FLOCKWORK_PROGRAM", program.into_os_string()));
    [("PATH", path)].into_iter().chain(others).chain(program).collect()
}

/// Returns those of the operator's variables that the node has.
pub(crate) fn chosen_environment(names: &[String]) -> Vec<(&'static str, OsString)> {
    names.iter().filter_map(|name| std::env::var_os(name).map(|value| (&*name.clone().leak(), value))).collect()
}

/// Tells `slurm batch` and `srun` the limits in the record of their job. `None` for other jobs.
pub(super) fn slurm_limits(start: &PodStart) -> Option<(&'static str, String)> {
    let spec = Some(&start.submission.spec).filter(|spec| spec.env.contains_key("SLURM_JOB_USER"))?;
    let limits = serde_json::json!({
        "cpus": spec.cpus.millis.div_ceil(1_000).max(1),
        "memory_bytes": spec.memory.bytes,
        "gpus": start.gpus.as_deref().unwrap_or_default(),
        "timeout_seconds": spec.timeout.map(|limit| limit.as_secs()),
    });
    Some(("FLOCKWORK_JOB_LIMITS", limits.to_string()))
}

/// Limits the threads of a job to its share of the CPUs. Any other value of the variable replaces this one.
pub(crate) fn shared_threads(start: &PodStart) -> Vec<(&'static str, String)> {
    thread_variables(&start.submission.spec, start.threads)
}

/// `FLOCKWORK_THREADS` tells commands in the job that the value is ours, so that they do not pass it to other jobs.
fn thread_variables(spec: &Spec, threads: Option<u32>) -> Vec<(&'static str, String)> {
    let Some(threads) = threads.filter(|_| !spec.env.contains_key("OMP_NUM_THREADS")) else { return Vec::new() };
    // GROMACS aborts if the variable differs from `-ntomp`.
    let mut named = values_of(spec, &["-ntomp"]).filter_map(|value| value.parse::<u32>().ok());
    let threads = named.next().filter(|named| *named > 0).unwrap_or(threads);
    if named.any(|other| other != threads) {
        return Vec::new();
    }
    ["OMP_NUM_THREADS", "FLOCKWORK_THREADS"].map(|name| (name, threads.to_string())).into()
}

/// The variables that let common programs follow the options of a job. The job's own `env` replaces them.
pub(crate) fn defaults_for_programs(start: &PodStart) -> impl Iterator<Item = (&'static str, String)> {
    let spec = &start.submission.spec;
    // Python would collect its output until the end, and users could not follow a running job.
    let unbuffered = ("PYTHONUNBUFFERED", "1".to_owned());
    // torchrun would kill its workers 30 s after SIGTERM.
    let grace = spec.stop_grace.map(|grace| ("TORCH_ELASTIC_SHUTDOWN_TIMEOUT", grace.as_secs().max(30).to_string()));
    let threads = thread_variables(spec, threads_of_process(spec));
    [unbuffered].into_iter().chain(grace).chain(threads).chain(mpi::without_binding(start))
}

/// Divides the reserved CPUs among the processes of a job. `None` if a script decides their number, as with `sbatch`.
fn threads_of_process(spec: &Spec) -> Option<u32> {
    let (cpus, gpus) = (spec.cpus.millis.div_ceil(1_000), spec.gpus.millis / 1_000);
    let processes = match (is_mpi_launcher(&spec.command), gpus) {
        _ if cpus == 0 || spec.env.contains_key("SLURM_JOB_USER") => return None,
        (true, 0) => cpus,
        (true, _) => gpus,
        (false, _) if spec.launcher => return None,
        (false, _) => match workers_of_torchrun(spec) {
            Some("gpu" | "auto") if gpus > 0 => gpus,
            // If only a shell knows the number, each worker gets one thread. That is the default of torchrun.
            Some(workers) => workers.parse().unwrap_or(cpus),
            None if spec.nodes.is_some() => gpus,
            None => 1,
        },
    };
    Some((cpus / processes.max(1)).max(1))
}

fn workers_of_torchrun(spec: &Spec) -> Option<&str> {
    let from_option = values_of(spec, &["--nproc-per-node", "--nproc_per_node"]).next();
    from_option.or_else(|| spec.env.get("PET_NPROC_PER_NODE").map(String::as_str))
}

/// Returns the values of an option with one of these `names`, also behind `uv run` or in the text of `sh -c`.
fn values_of<'a>(spec: &'a Spec, names: &'static [&'static str]) -> impl Iterator<Item = &'a str> {
    let words = spec.command.iter().flat_map(|text| possible_values(text));
    words.clone().zip(words.skip(1)).filter(move |(word, _)| names.contains(word)).map(|(_, value)| value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variable_agrees_with_the_option_of_gromacs() {
        for (command, threads) in [
            ("gmx mdrun -ntomp 2; gmx energy", Some("2")),
            ("gmx mdrun -ntomp $OMP_NUM_THREADS", Some("8")),
            ("gmx mdrun -ntomp 2 && gmx mdrun -ntomp 4", None),
            ("blastn -num_threads 2", Some("8")),
        ] {
            let spec = Spec { command: ["sh", "-c", command].map(str::to_owned).into(), ..Spec::default() };
            assert_eq!(thread_variables(&spec, Some(8)).first().map(|(_, value)| &**value), threads, "{command}");
        }
    }

    #[test]
    fn workers_of_torchrun_divide_the_cpus() {
        for (command, threads) in [
            (&["torchrun", "--standalone", "--nproc-per-node", "4", "train.py"][..], 2),
            (&["uv", "run", "torchrun", "--nproc_per_node=gpu", "train.py"], 2),
            (&["sh", "-c", "cd src && torchrun --nproc-per-node '2' train.py"], 4),
            (&["sh", "-c", "torchrun --nproc-per-node=$N train.py"], 1),
            (&["torchrun", "--nproc-per-node=0", "train.py"], 8),
            (&["python", "train.py"], 8),
        ] {
            let spec = serde_json::from_value(serde_json::json!({"command": command, "cpus": 8, "gpus": 4})).unwrap();
            assert_eq!(threads_of_process(&spec), Some(threads), "{command:?}");
        }
    }
}

//! `JobLimits` gives `slurm batch` and `srun` the resources and the time limit in the record of their job.
//!
//! The `SLURM_` variables only describe them to a script: a program may remove these, and `flockwork retry` outdates them.

use std::collections::BTreeMap;
use std::time::Duration;

use flockwork_run::pod::PodApi;
use serde::Deserialize;
use tokio::time::{Instant, sleep, timeout};

use super::step_nodes::per_node_text;
use super::step_shares::Share;

/// How often a job with `--signal` asks its node for a changed time limit, and how long it waits for the response.
const TIME_LIMIT_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The limits of a job on this node, at the start of its attempt.
#[derive(Debug, Deserialize)]
pub(super) struct JobLimits {
    cpus: u32,
    /// 0 if the job reserves no memory.
    memory_bytes: u64,
    gpus: Vec<String>,
    pub(super) timeout_seconds: Option<u64>,
}

impl JobLimits {
    /// `None` if the variable was removed from the environment.
    pub(super) fn of_this_job() -> Option<Self> {
        serde_json::from_str(&std::env::var("FLOCKWORK_JOB_LIMITS").ok()?).ok()
    }

    /// Returns the resources that steps divide. A job that reserves no memory sets no limit for its steps.
    pub(super) fn into_share(self) -> Share {
        let memory_bytes = if self.memory_bytes == 0 { u64::MAX } else { self.memory_bytes };
        Share { cpus: self.cpus, memory_bytes, gpus: self.gpus }
    }

    /// Replaces the variables of the submit that differ from the record. The number of tasks stays.
    pub(super) fn correct(&self, variables: &mut BTreeMap<String, String>, nodes: usize) {
        let submitted = |name: &str| variables.get(&format!("SLURM_{name}"));
        let number = |name: &str| submitted(name)?.split(['(', ',']).next()?.parse::<u64>().ok();
        let (cpus, gpus) = (u64::from(self.cpus), self.gpus.len() as u64);
        let tasks = number("TASKS_PER_NODE").unwrap_or(1).max(1);
        let (has_new_cpus, has_new_gpus) =
            (number("CPUS_ON_NODE") != Some(cpus), number("GPUS_ON_NODE").unwrap_or(0) != gpus);
        let mebibytes = |parts: u64| self.memory_bytes.checked_div(parts).unwrap_or(0).div_ceil(1 << 20);
        let has = |name: &str| submitted(name).is_some();
        let corrections = [
            ("CPUS_ON_NODE", has_new_cpus, cpus),
            ("CPUS_PER_TASK", has_new_cpus, if has("OVERCOMMIT") { cpus } else { (cpus / tasks).max(1) }),
            (
                "CPUS_PER_GPU",
                (has_new_cpus || has_new_gpus) && has("CPUS_PER_GPU"),
                cpus.checked_div(gpus).unwrap_or(0),
            ),
            ("GPUS_ON_NODE", has_new_gpus, gpus),
            ("GPUS", has_new_gpus && has("GPUS"), gpus * nodes as u64),
            ("GPUS_PER_NODE", has_new_gpus && has("GPUS_PER_NODE"), gpus),
            ("GPUS_PER_TASK", has_new_gpus && has("GPUS_PER_TASK"), gpus / tasks),
            ("MEM_PER_CPU", has("MEM_PER_CPU"), mebibytes(cpus)),
            ("MEM_PER_GPU", has("MEM_PER_GPU"), mebibytes(gpus)),
            ("MEM_PER_NODE", !has("MEM_PER_CPU") && !has("MEM_PER_GPU"), mebibytes(1)),
        ];
        for (name, _, value) in corrections.into_iter().filter(|(_, applies, _)| *applies) {
            match value {
                0 => variables.remove(&format!("SLURM_{name}")),
                _ => variables.insert(format!("SLURM_{name}"), value.to_string()),
            };
        }
        variables.insert("SLURM_JOB_CPUS_PER_NODE".to_owned(), per_node_text(&vec![self.cpus; nodes]));
    }
}

/// Returns `seconds_before` the time limit of the job, which counts from now. Follows `scontrol update`.
pub(super) async fn until_before_time_limit(mut limit_seconds: Option<u64>, seconds_before: u64) {
    let (begun, node) = (Instant::now(), PodApi::of_this_job());
    loop {
        // Without a response, as during a restart of the node, the last known limit counts.
        if let Ok(node) = &node
            && let Ok(Ok(answer)) = timeout(TIME_LIMIT_POLL_INTERVAL, node.send("heartbeat", Vec::new())).await
            && let Some(changed) = answer.time_limit
        {
            limit_seconds = changed.seconds;
        }
        let due =
            limit_seconds.map_or(Duration::MAX, |limit| Duration::from_secs(limit.saturating_sub(seconds_before)));
        match due.checked_sub(begun.elapsed()) {
            Some(left) => sleep(left.min(TIME_LIMIT_POLL_INTERVAL)).await,
            None => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::allocation::Allocation;
    use super::super::options::sbatch;
    use super::*;

    #[test]
    fn variables_become_those_of_a_submit_with_the_new_limits() {
        let submit = |options: &str| {
            let flags = sbatch(options.split(' ').map(str::to_owned).collect()).unwrap().flags;
            let need = Allocation::of(&flags).unwrap();
            (need.variables(&flags), need)
        };
        for (old, new) in [
            ("--mincpus=3 -G a100:2 --mem-per-gpu=1G", "--mincpus=3 -G a100:2 --mem-per-gpu=1G"),
            ("-J plain", "-c4 --mem=1G --gres=gpu:2"),
            ("-N2 -n3 --mem-per-cpu=100 -G2", "-N2 -n3 -c3 --mem-per-cpu=50 -G4"),
            ("-n2 -O --gpus-per-task=1", "-n2 -O -c2 --gpus-per-task=2"),
            ("-c2 --mem=1G -G1", "-c1"),
        ] {
            let ((mut variables, _), (expected, need)) = (submit(old), submit(new));
            let gpus = vec![String::new(); need.gpus as usize];
            let limits = JobLimits { cpus: need.cpus, memory_bytes: need.memory_bytes, gpus, timeout_seconds: None };
            limits.correct(&mut variables, need.nodes as usize);
            assert_eq!(variables, expected, "{old}");
        }
    }
}

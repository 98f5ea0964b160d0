//! Computes the tasks, processors, memory and GPUs that the options of a job or a step ask for.

use std::collections::BTreeMap;

use flockwork_client::output::error::Failure;
use flockwork_model::round::MAX_RANKS;

use super::options::JobFlags;
use super::step_nodes::{per_node_text, spread};

/// The resources that a job reserves on each of its nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Allocation {
    pub(super) nodes: u32,
    /// The number of tasks on all nodes together, if an option states it.
    pub(super) tasks: Option<u32>,
    /// The number of tasks for which the job has room on one node.
    task_room: u32,
    pub(super) cpus: u32,
    /// Whether an option asks for processors. Otherwise the job takes only a slot.
    pub(super) reserves_cpus: bool,
    pub(super) memory_bytes: u64,
    pub(super) gpus: u32,
    pub(super) gpu_model: Option<String>,
    /// The resources of `--gres` and `--licenses`, except GPUs.
    pub(super) named: BTreeMap<String, u32>,
}

impl Allocation {
    pub(super) fn of(flags: &JobFlags) -> Result<Self, Failure> {
        let nodes = nodes_of(flags)?;
        let tasks = flags.ntasks.or(flags.ntasks_per_node.map(|each| each.saturating_mul(nodes)));
        let mut allocation = Self { nodes, tasks, ..Self::default() };
        allocation.add_named("--gres", flags.gres.as_deref().filter(|list| !list.eq_ignore_ascii_case("none")))?;
        allocation.add_named("--licenses", flags.licenses.as_deref())?;
        if let Some(gpus) = &flags.gpus {
            let (all, model) = gpus_of("--gpus", gpus)?;
            (allocation.gpus, allocation.gpu_model) = (all.div_ceil(nodes), model);
        } else if let Some(gpus) = &flags.gpus_per_node {
            (allocation.gpus, allocation.gpu_model) = gpus_of("--gpus-per-node", gpus)?;
        } else if let Some(gpus) = &flags.gpus_per_task {
            let (each, model) = gpus_of("--gpus-per-task", gpus)?;
            (allocation.gpus, allocation.gpu_model) = (each.saturating_mul(tasks.unwrap_or(1).div_ceil(nodes)), model);
        }
        match (flags.ntasks_per_gpu, allocation.tasks, allocation.gpus) {
            (Some(each), Some(tasks), 0) => allocation.gpus = tasks.div_ceil(nodes).div_ceil(each),
            (Some(each), None, gpus @ 1..) => allocation.tasks = Some(gpus.saturating_mul(each).saturating_mul(nodes)),
            _ => {}
        }
        let tasks = flags.ntasks_per_node.or(allocation.tasks.map(|tasks| tasks.div_ceil(nodes)));
        let per_task = flags.cpus_per_task.unwrap_or(1);
        let for_tasks = per_task.saturating_mul(tasks.filter(|_| !flags.overcommit).unwrap_or(1));
        let for_gpus = flags.cpus_per_gpu.map(|each| each.saturating_mul(allocation.gpus));
        allocation.cpus = for_tasks.max(for_gpus.unwrap_or(0)).max(flags.mincpus.unwrap_or(0));
        allocation.reserves_cpus = tasks.or(flags.cpus_per_task).or(for_gpus).or(flags.mincpus).is_some();
        allocation.task_room = tasks.unwrap_or(allocation.cpus / per_task);
        let amounts = [
            (flags.memory.mem, 1),
            (flags.memory.mem_per_cpu, allocation.cpus),
            (flags.memory.mem_per_gpu, allocation.gpus),
        ];
        let bytes = amounts.into_iter().find_map(|(each, count)| Some(each?.bytes.saturating_mul(count.into())));
        allocation.memory_bytes = bytes.unwrap_or(0);
        Ok(allocation)
    }

    /// The number of tasks on each node. A job on one node has as many as it has room for.
    pub(super) fn tasks_on_nodes(&self) -> Vec<u32> {
        let all = self.tasks.filter(|_| self.nodes > 1);
        spread(all.unwrap_or(self.task_room.saturating_mul(self.nodes)), self.nodes)
    }

    /// Adds a list such as `gpu:a100:2,scratch:1`.
    fn add_named(&mut self, option: &str, list: Option<&str>) -> Result<(), Failure> {
        for entry in list.unwrap_or_default().split(',').filter(|entry| !entry.is_empty()) {
            let entry = entry.strip_prefix("gres/").unwrap_or(entry);
            let (name, count) = entry.split_once(':').unwrap_or((entry, "1"));
            if name == "gpu" {
                let (gpus, model) = gpus_of(option, count)?;
                if self.gpus > 0 && model != self.gpu_model {
                    return Err(Failure::usage(format!("{option}={entry}: all GPUs of a job have one model")));
                }
                (self.gpus, self.gpu_model) = (self.gpus.saturating_add(gpus), model);
                continue;
            }
            let wrong = |_| Failure::usage(format!("{option}={entry}: write NAME or NAME:NUMBER"));
            let count: u32 = count.parse().map_err(wrong)?;
            if count > 0 {
                self.named.insert(name.to_ascii_lowercase(), count);
            }
        }
        Ok(())
    }

    /// Returns the variables that describe the resources to a script. Most exist only if their option is given.
    pub(super) fn variables(&self, flags: &JobFlags) -> BTreeMap<String, String> {
        let number = |number: Option<u32>| number.map(|number| number.to_string());
        let mebibytes = |memory: Option<flockwork_model::resources::Memory>| {
            memory.filter(|memory| memory.bytes > 0).map(|memory| memory.bytes.div_ceil(1 << 20).to_string())
        };
        let variables = [
            ("NTASKS", number(self.tasks)),
            ("NPROCS", number(self.tasks)),
            ("NTASKS_PER_NODE", number(flags.ntasks_per_node)),
            ("NTASKS_PER_GPU", number(flags.ntasks_per_gpu)),
            ("TASKS_PER_NODE", Some(per_node_text(&self.tasks_on_nodes()))),
            // Slurm sets this variable only with its option. The manual promises a default.
            ("CPUS_PER_TASK", number(flags.cpus_per_task.or(Some(1)))),
            ("CPUS_PER_GPU", number(flags.cpus_per_gpu)),
            ("CPUS_ON_NODE", number(Some(self.cpus))),
            ("JOB_CPUS_PER_NODE", Some(per_node_text(&vec![self.cpus; self.nodes as usize]))),
            ("OVERCOMMIT", number(flags.overcommit.then_some(1))),
            ("MEM_PER_NODE", mebibytes(flags.memory.mem)),
            ("MEM_PER_CPU", mebibytes(flags.memory.mem_per_cpu)),
            ("MEM_PER_GPU", mebibytes(flags.memory.mem_per_gpu)),
            ("GPUS", flags.gpus.clone().or_else(|| flags.gpus_per_node.clone().filter(|_| self.nodes == 1))),
            ("GPUS_PER_NODE", flags.gpus_per_node.clone().or_else(|| flags.gpus.clone().filter(|_| self.nodes == 1))),
            ("GPUS_PER_TASK", flags.gpus_per_task.clone()),
            ("GPUS_ON_NODE", number(Some(self.gpus).filter(|gpus| *gpus > 0))),
            ("JOB_LICENSES", flags.licenses.clone()),
        ];
        variables.into_iter().filter_map(|(name, value)| Some((format!("SLURM_{name}"), value?))).collect()
    }
}

/// Returns the least number of nodes that the options allow.
fn nodes_of(flags: &JobFlags) -> Result<u32, Failure> {
    let (least, most) = flags.node_range()?.unwrap_or((1, u32::MAX));
    let for_tasks = flags.ntasks.zip(flags.ntasks_per_node).map_or(1, |(tasks, each)| tasks.div_ceil(each));
    if for_tasks > most {
        return Err(Failure::usage(format!(
            "--ntasks with --ntasks-per-node needs {for_tasks} nodes, and --nodes allows {most}"
        )));
    }
    // As in Slurm, a node without a task is left out.
    let nodes = least.max(for_tasks).min(flags.ntasks.unwrap_or(u32::MAX));
    if nodes as usize > MAX_RANKS {
        return Err(Failure::usage(format!("--nodes={nodes}: a job has at most {MAX_RANKS} nodes")));
    }
    Ok(nodes)
}

/// Reads `N`, `MODEL` or `MODEL:N`.
pub(super) fn gpus_of(option: &str, text: &str) -> Result<(u32, Option<String>), Failure> {
    let (model, number) = match text.rsplit_once(':') {
        Some((model, number)) => (Some(model), number),
        None if text.parse::<u32>().is_err() => (Some(text), "1"),
        None => (None, text),
    };
    let wrong = || Failure::usage(format!("{option}={text}: write N or MODEL:N"));
    let number = number.parse().ok().filter(|_| !text.contains(',')).ok_or_else(wrong)?;
    Ok((number, model.map(str::to_ascii_lowercase)))
}

#[cfg(test)]
mod tests {
    use super::super::options::sbatch;
    use super::*;

    fn allocation(options: &str) -> Result<Allocation, Failure> {
        Allocation::of(&sbatch(options.split(' ').map(str::to_owned).collect()).unwrap().flags)
    }

    #[test]
    fn gpus_have_a_number_and_a_model() {
        for (text, number, model) in [
            ("-c 2", 0, None),
            ("--gres=none", 0, None),
            ("-G 2", 2, None),
            ("--gpus-per-node=A100:2", 2, Some("a100")),
            ("--gpus-per-task=2 -n 3", 6, None),
            ("--ntasks-per-gpu=2 -n 3", 2, None),
            ("--gres=gpu", 1, None),
            ("--gres=gpu:h200", 1, Some("h200")),
            ("--gres=x:2,gpu:h200:4", 4, Some("h200")),
        ] {
            let read = allocation(text).unwrap();
            assert_eq!((read.gpus, read.gpu_model.as_deref()), (number, model), "{text}");
        }
        for wrong in ["-G a100:many", "-G a:1,b:1", "--gres=gpu:a:1,gpu:b:1", "-L x:y", "-N 1 -n 4 --ntasks-per-node=2"]
        {
            assert!(allocation(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn amounts_are_divided_among_the_nodes() {
        for (text, nodes, tasks, cpus, gpus) in [
            ("-N 2", 2, None, 1, 0),
            ("-N 2 -n 5 -c 2 -G 8", 2, Some(5), 6, 4),
            ("-N 2-4 --ntasks-per-node=4 --gpus-per-task=1", 2, Some(8), 4, 4),
            ("-n 5 --ntasks-per-node=2 --gpus-per-node=2", 3, Some(5), 2, 2),
            ("-N 4 -n 2", 2, Some(2), 1, 0),
        ] {
            let read = allocation(text).unwrap();
            assert_eq!((read.nodes, read.tasks, read.cpus, read.gpus), (nodes, tasks, cpus, gpus), "{text}");
        }
    }

    #[test]
    fn amounts_per_gpu_are_multiplied() {
        let read = allocation("--gres=gpu:2,x:3 -L Matlab --cpus-per-gpu=4 --mem-per-gpu=1G").unwrap();
        assert_eq!((read.cpus, read.memory_bytes), (8, 2 << 30));
        assert_eq!(read.named, BTreeMap::from([("matlab".to_owned(), 1), ("x".to_owned(), 3)]));
    }
}

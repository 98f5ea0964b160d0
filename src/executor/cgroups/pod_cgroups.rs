//! Gives a pod its own control group, which enforces the pod's limits and ends all of its processes.
//!
//! A process can leave its process group with `setsid`, and limits by `setrlimit` apply to each process alone. A
//! process cannot leave its control group, and the group's limits apply to all of its processes together.
//!
//! - Making a control group takes time, so a pod gets one only if its job needs it: the job requests CPU or memory, or
//!   it runs as root and limits its number of processes. For root, `setrlimit` has no effect on that number.
//! - Jobs of other people always get one, below the common group [`OTHER_PEOPLE_GROUP`]. It limits their memory
//!   together, and gets less processor time than the node and the jobs of administrators.
//! - Not every machine allows a node to make control groups. Then CPU and memory are reserved but not enforced, and the
//!   node logs this when it starts.
//! - The groups are made below the node's own group, so that the limits of the node also apply to its pods.
//! - Both versions of Linux control groups are supported, also side by side. In version 1, each controller has its own
//!   hierarchy. Version 2 has one hierarchy for all. Even without controllers, it counts CPU time and can kill a whole
//!   group at once.
//! - In version 2, a group that contains processes cannot enable controllers for the groups below it. So a node that is
//!   alone in its group moves to a child group. A node that is not alone makes no control groups.
//!
//! In each hierarchy, the path is `flockwork-<id of the node's directory>-<start>/<pod>`. When the node has ended, its
//! guard kills the remaining processes and removes the groups. If the guard was killed too, the next start of the node
//! does this. Each start has its own directory, so the guard of an earlier start does not affect newer pods.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::{Pid, Signal};
use serde::{Deserialize, Serialize};

use super::cgroup_entry::CgroupJoin;
use crate::reaping::pod_marker::{self, NodeRunMarker};
use crate::sandbox::isolation::Isolation;
use flockwork_io::log::warn;
use flockwork_io::machine::{OwnGroups, entry_in, number_in};
use flockwork_io::process_handle::ProcessHandle;
use flockwork_model::id::AttemptKey;
use flockwork_model::resources::Memory;
use flockwork_model::spec::Spec;

/// Period over which CPU time is limited, in microseconds.
pub(crate) const CPU_PERIOD_US: i64 = 100_000;

/// The lowest limit of processor time that the kernel accepts, in thousandths of a processor.
const MIN_CPU_MILLIS: u32 = 10;

/// The same for a job that must stay apart. With less, thousands of threads would need many seconds to pause or to end.
const MIN_CPU_MILLIS_APART: u32 = 100;

/// How often the node tries to empty or remove a group, and the pause between two tries.
const MAX_TRIES: u32 = 200;
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// How many processes the node opens at a time to kill them.
const MAX_OPEN_PROCESSES: usize = 64;

/// The name of the group with the groups of other people's pods.
const OTHER_PEOPLE_GROUP: &str = "others";

/// The group [`OTHER_PEOPLE_GROUP`] has this part of the default weight for processor time. With the lowest weight, one
/// person could stop the jobs of all others by keeping the node busy.
const OTHER_PEOPLE_WEIGHT_DIVISOR: u32 = 4;

/// Makes the control groups of a node's pods.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct PodCgroups {
    /// The parent directory of all pods' groups in the hierarchy with the memory controller.
    memory: Hierarchy,
    cpu: Hierarchy,
    /// The same with the pids controller, which limits the number of processes. `None` if it is not available.
    pids: Option<Hierarchy>,
    /// The same in the hierarchy of version 2, if it exists beside controllers of version 1.
    unified: Option<PathBuf>,
    /// The controller that this node may not use, if it has only the other one. Both then name the same hierarchy.
    missing: Option<String>,
}

/// Limits for all processes of a group together. Zero or `None` means no limit.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct CgroupLimits {
    /// The processor time for each period, in microseconds.
    pub(crate) cpu_quota_us: Option<i64>,
    pub(crate) memory: Memory,
    /// Maximum number of processes and threads.
    pub(crate) processes: Option<u64>,
    /// For a pod of another person: the limit for the memory of all such pods together.
    pub(crate) among_others: Option<Memory>,
}

/// Directory of a group, with the version of its hierarchy.
#[derive(Debug, Clone, Serialize, Deserialize)]
enum Hierarchy {
    V1(PathBuf),
    V2(PathBuf),
}

impl Hierarchy {
    fn path(&self) -> &Path {
        match self {
            Self::V1(path) | Self::V2(path) => path,
        }
    }

    /// Limits the memory of the group, and gives it no swap space where the kernel supports this.
    fn limit_memory(&self, memory: Memory) -> io::Result<()> {
        let bytes = memory.bytes.to_string();
        match self {
            Self::V1(dir) => {
                fs::write(dir.join("memory.limit_in_bytes"), &bytes)?;
                // The limit for memory and swap together.
                let _ = fs::write(dir.join("memory.memsw.limit_in_bytes"), &bytes);
            }
            Self::V2(dir) => {
                fs::write(dir.join("memory.max"), &bytes)?;
                let _ = fs::write(dir.join("memory.swap.max"), "0");
            }
        }
        Ok(())
    }

    fn of(&self, pod: &str) -> Self {
        match self {
            Self::V1(path) => Self::V1(path.join(pod)),
            Self::V2(path) => Self::V2(path.join(pod)),
        }
    }
}

/// The control group of one pod. [`end`](Self::end) kills all of its processes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct PodCgroup {
    memory: Hierarchy,
    cpu: Hierarchy,
    pids: Option<Hierarchy>,
    unified: Option<PathBuf>,
}

/// The counters of the memory controller for a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MemoryEvents {
    /// The processes that the kernel has killed, except at a limit that the pod's program has set in a group below.
    pub(crate) kills: u64,
    /// How often the group has reached its own limit.
    pub(crate) limit_hits: u64,
}

/// The processor time that a job may use in each period, in microseconds. `None` if it has no limit.
pub(crate) fn cpu_quota_us(spec: &Spec, isolation: Isolation) -> Option<i64> {
    let least = if isolation >= Isolation::Apart { MIN_CPU_MILLIS_APART } else { MIN_CPU_MILLIS };
    (spec.cpus.millis > 0).then(|| i64::from(spec.cpus.millis.max(least)) * CPU_PERIOD_US / 1_000)
}

/// Name of a pod's group.
pub(crate) fn name_of(key: &AttemptKey) -> String {
    format!("{}.{}", key.job, pod_marker::claim_name(key.claim))
}

/// Kills all processes in the group of a pod, if it has one below `base`. Blocks.
pub(crate) fn kill_pod_in(base: &Path, key: &AttemptKey) {
    [base, &base.join(OTHER_PEOPLE_GROUP)].iter().for_each(|parent| kill_all_in(&parent.join(name_of(key))));
}

impl PodCgroups {
    /// Finds out whether this node can make control groups.
    ///
    /// # Errors
    /// A text for people that says why not.
    pub(crate) fn find(own: OwnGroups, origin: &NodeRunMarker) -> Result<Self, String> {
        let name = format!("{}{:016x}", prefix_of(origin), origin.start);
        let memory = find_controller("memory", own.memory, own.unified.as_deref(), &name);
        let (memory, cpu, missing) = match (memory, find_controller("cpu", own.cpu, own.unified.as_deref(), &name)) {
            (Ok(memory), Ok(cpu)) => (memory, cpu, None),
            (Ok(memory), Err(_)) => (memory.clone(), memory, Some("cpu".to_owned())),
            (Err(_), Ok(cpu)) => (cpu.clone(), cpu, Some("memory".to_owned())),
            (Err(why), Err(_)) => return Err(why),
        };
        // Optional, because few jobs need it.
        let pids = find_controller("pids", own.pids, own.unified.as_deref(), &name).ok();
        let is_pure = matches!((&memory, &cpu), (Hierarchy::V2(_), Hierarchy::V2(_)));
        // Optional: it is used to count CPU time, and to pause or kill a group at once.
        let unified = own.unified.filter(|_| !is_pure).map(|group| group.join(&name));
        let unified = unified.filter(|base| has_freezer(base));
        let groups = Self { memory, cpu, pids, unified, missing };
        // Finding the controllers has created these groups. Most nodes never need them.
        for base in groups.bases() {
            let _ = fs::remove_dir(base);
        }
        Ok(groups)
    }

    /// Creates the parent directories of the pods' groups if they do not exist.
    fn open(&self) -> io::Result<()> {
        let pids = self.pids.as_ref().map(|hierarchy| (hierarchy, "pids"));
        for (hierarchy, controller) in [(&self.memory, "memory"), (&self.cpu, "cpu")].into_iter().chain(pids) {
            make(hierarchy.path())?;
            if let Hierarchy::V2(base) = hierarchy
                && self.missing() != Some(controller)
            {
                enable_controller(base, controller)?;
            }
        }
        self.unified.iter().try_for_each(|base| make(base))
    }

    /// The parent directories of the pods' groups. All processes below them belong to this node.
    pub(crate) fn bases(&self) -> Vec<PathBuf> {
        unique_dirs(&self.memory, &self.cpu, self.pids.as_ref(), self.unified.as_deref())
    }

    /// Creates the group [`OTHER_PEOPLE_GROUP`] with this limit, if it does not exist. Returns the maker of the groups below it.
    fn open_others(&self, memory: Memory) -> io::Result<Self> {
        let others = Self {
            memory: self.memory.of(OTHER_PEOPLE_GROUP),
            cpu: self.cpu.of(OTHER_PEOPLE_GROUP),
            pids: self.pids.as_ref().map(|hierarchy| hierarchy.of(OTHER_PEOPLE_GROUP)),
            unified: self.unified.as_ref().map(|base| base.join(OTHER_PEOPLE_GROUP)),
            missing: self.missing.clone(),
        };
        self.open()?;
        others.open()?;
        match &others.cpu {
            _ if self.missing() == Some("cpu") => {}
            Hierarchy::V1(dir) => fs::write(dir.join("cpu.shares"), (1_024 / OTHER_PEOPLE_WEIGHT_DIVISOR).to_string())?,
            Hierarchy::V2(dir) => fs::write(dir.join("cpu.weight"), (100 / OTHER_PEOPLE_WEIGHT_DIVISOR).to_string())?,
        }
        if memory.bytes > 0 && self.missing() != Some("memory") {
            others.memory.limit_memory(memory)?;
        }
        Ok(others)
    }

    /// The controller that this node may not use: `cpu` or `memory`.
    pub(crate) fn missing(&self) -> Option<&str> {
        self.missing.as_deref()
    }

    /// Whether the groups of pods can be paused. Call this before the first pod starts. Blocks.
    pub(crate) fn can_pause(&self) -> bool {
        match &self.memory {
            Hierarchy::V1(_) => self.unified.is_some(),
            Hierarchy::V2(base) => has_freezer(base),
        }
    }

    /// Whether the number of processes can be limited.
    pub(crate) fn can_count_processes(&self) -> bool {
        self.pids.is_some()
    }

    /// Makes a group with these limits. Blocks.
    ///
    /// # Errors
    /// If the group cannot be made. Nothing is left of it then.
    pub(crate) fn make(&self, pod: &str, bounds: CgroupLimits) -> io::Result<PodCgroup> {
        if let Some(memory) = bounds.among_others {
            return self.open_others(memory)?.make(pod, CgroupLimits { among_others: None, ..bounds });
        }
        let group = PodCgroup {
            memory: self.memory.of(pod),
            cpu: self.cpu.of(pod),
            pids: self.pids.as_ref().filter(|_| bounds.processes.is_some()).map(|hierarchy| hierarchy.of(pod)),
            unified: self.unified.as_ref().map(|base| base.join(pod)),
        };
        self.open()?;
        let bounds = match self.missing() {
            Some("cpu") => CgroupLimits { cpu_quota_us: None, ..bounds },
            Some(_) => CgroupLimits { memory: Memory::default(), ..bounds },
            None => bounds,
        };
        let made = group.dirs().iter().try_for_each(|dir| make(dir)).and_then(|()| group.limit(bounds));
        if made.is_err() {
            group.dirs().iter().for_each(|dir| remove(dir));
        }
        made.map(|()| group)
    }

    /// Kills and removes the groups of earlier starts of this node. Blocks.
    pub(crate) fn clear_earlier(&self, origin: &NodeRunMarker) {
        self.bases().iter().for_each(|base| clear_beside(base, origin));
    }

    /// Kills all processes in the groups of this start, and removes the groups. Blocks.
    pub(crate) fn remove(&self) {
        self.bases().iter().for_each(|base| kill_and_remove(base));
    }
}

/// Kills and removes the groups that earlier starts of this node left next to the directory `base` of this start.
/// Blocks.
pub(super) fn clear_beside(base: &Path, origin: &NodeRunMarker) {
    let is_earlier = |other: &PathBuf| {
        let name = other.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        *other != base && name.starts_with(&prefix_of(origin))
    };
    let siblings = base.parent().map(subdirectories).unwrap_or_default();
    siblings.iter().filter(|other| is_earlier(other)).for_each(|other| kill_and_remove(other));
}

/// The directory of this start within the group `above`.
pub(super) fn base_in(above: &Path, origin: &NodeRunMarker) -> PathBuf {
    above.join(format!("{}{:016x}", prefix_of(origin), origin.start))
}

fn prefix_of(origin: &NodeRunMarker) -> String {
    format!("flockwork-{:016x}-", origin.directory)
}

/// Kills all processes in a group and below it, and removes the group. Blocks.
pub(crate) fn kill_and_remove(dir: &Path) {
    kill_all_in(dir);
    remove(dir);
}

impl PodCgroup {
    fn dirs(&self) -> Vec<PathBuf> {
        unique_dirs(&self.memory, &self.cpu, self.pids.as_ref(), self.unified.as_deref())
    }

    /// The directory in the hierarchy of version 2, if there is one.
    pub(crate) fn unified_dir(&self) -> Option<&Path> {
        match &self.memory {
            Hierarchy::V1(_) => self.unified.as_deref(),
            Hierarchy::V2(dir) => Some(dir),
        }
    }

    fn limit(&self, CgroupLimits { cpu_quota_us, memory, processes, .. }: CgroupLimits) -> io::Result<()> {
        if let (Some(processes), Some(pids)) = (processes, &self.pids) {
            // The file has the same name in both versions.
            fs::write(pids.path().join("pids.max"), processes.to_string())?;
        }
        if memory.bytes > 0 {
            self.memory.limit_memory(memory)?;
            if let Hierarchy::V2(dir) = &self.memory {
                // If memory runs out, the kernel kills the whole pod, because a part of it would be of no use.
                let _ = fs::write(dir.join("memory.oom.group"), "1");
            }
        }
        if let Some(quota) = cpu_quota_us {
            match &self.cpu {
                Hierarchy::V1(dir) => {
                    fs::write(dir.join("cpu.cfs_period_us"), CPU_PERIOD_US.to_string())?;
                    fs::write(dir.join("cpu.cfs_quota_us"), quota.to_string())?;
                }
                Hierarchy::V2(dir) => fs::write(dir.join("cpu.max"), format!("{quota} {CPU_PERIOD_US}"))?,
            }
        }
        Ok(())
    }

    /// Opens the files with which a new process joins the group.
    ///
    /// # Errors
    /// If the group does not exist any more.
    pub(crate) fn prepare_join(&self, is_of_other_person: bool) -> io::Result<CgroupJoin> {
        let mut join = CgroupJoin::default();
        for dir in self.dirs() {
            // Only version 1 has this file. It moves the one thread of the process without the lock of `cgroup_entry`.
            let members = match dir.join("tasks") {
                threads if threads.exists() => threads,
                _ if is_of_other_person => {
                    join.begin_in(&dir)?;
                    continue;
                }
                _ => dir.join("cgroup.procs"),
            };
            join.add_move(&members)?;
        }
        Ok(join)
    }

    /// Returns a step that removes the limit of processor time. The step blocks.
    ///
    /// Killed processes free their memory within that limit, which can take minutes.
    pub(crate) fn lift_cpu_limit(&self) -> impl FnOnce() + use<> {
        let (file, no_limit) = match &self.cpu {
            Hierarchy::V1(dir) => (dir.join("cpu.cfs_quota_us"), "-1"),
            Hierarchy::V2(dir) => (dir.join("cpu.max"), "max"),
        };
        // This fails if the group is gone.
        move || drop(fs::write(file, no_limit))
    }

    /// Kills the remaining processes, and removes the group. Returns the processor time of the group in milliseconds. Blocks
    /// until all processes have ended.
    pub(crate) fn end(self) -> Option<u64> {
        kill_all_in(self.unified.as_deref().unwrap_or(self.memory.path()));
        let cpu_us = entry_in(&self.unified.as_deref().unwrap_or(self.cpu.path()).join("cpu.stat"), "usage_usec");
        self.dirs().iter().for_each(|dir| remove(dir));
        cpu_us.map(|us| us / 1_000)
    }

    /// Returns `None` if the group has no memory controller, or was removed. Blocks briefly.
    pub(crate) fn memory_events(&self) -> Option<MemoryEvents> {
        match &self.memory {
            // These counters leave out the groups below.
            Hierarchy::V1(dir) => Some(MemoryEvents {
                kills: entry_in(&dir.join("memory.oom_control"), "oom_kill")?,
                limit_hits: ["memory.failcnt", "memory.memsw.failcnt"]
                    .iter()
                    .filter_map(|file| number_in(&dir.join(file)))
                    .sum(),
            }),
            Hierarchy::V2(dir) => {
                let (all, local) = (dir.join("memory.events"), dir.join("memory.events.local"));
                // A hit is counted before its kill, so it is read afterwards.
                let (kills, local_kills) = (entry_in(&all, "oom_kill")?, entry_in(&local, "oom_kill"));
                let hits = entry_in(&all, "oom")?;
                let limit_hits = entry_in(&local, "oom").unwrap_or(hits);
                let has_inner_limit = hits > limit_hits;
                Some(MemoryEvents { kills: if has_inner_limit { local_kills? } else { kills }, limit_hits })
            }
        }
    }
}

/// The directories of the hierarchies, without duplicates: several controllers can share one hierarchy.
fn unique_dirs(memory: &Hierarchy, cpu: &Hierarchy, pids: Option<&Hierarchy>, unified: Option<&Path>) -> Vec<PathBuf> {
    let all = [memory.path(), cpu.path()].into_iter().chain(pids.map(Hierarchy::path)).chain(unified);
    let mut dirs: Vec<PathBuf> = Vec::new();
    for dir in all {
        if !dirs.iter().any(|known| known == dir) {
            dirs.push(dir.to_owned());
        }
    }
    dirs
}

/// Finds the directory for groups with this controller: in its own hierarchy `v1` if there is one, or in that of
/// version 2.
fn find_controller(
    controller: &str,
    v1: Option<PathBuf>,
    unified: Option<&Path>,
    name: &str,
) -> Result<Hierarchy, String> {
    if let Some(own) = v1 {
        let base = own.join(name);
        return match make(&base) {
            Ok(()) => Ok(Hierarchy::V1(base)),
            Err(error) => Err(format!("cannot create {}: {error}", base.display())),
        };
    }
    let own = unified.ok_or("no control groups are mounted")?;
    let offered = fs::read_to_string(own.join("cgroup.controllers")).unwrap_or_default();
    if !offered.split_whitespace().any(|one| one == controller) {
        return Err(format!("{} has no {controller} controller: it is not delegated to this node", own.display()));
    }
    let cannot = |error: io::Error| format!("cannot use the {controller} controller of {}: {error}", own.display());
    enable_controller(own, controller)
        .or_else(|_| move_into_leaf(own).and_then(|()| enable_controller(own, controller)))
        .map_err(cannot)?;
    let base = own.join(name);
    make(&base).and_then(|()| enable_controller(&base, controller)).map_err(cannot)?;
    Ok(Hierarchy::V2(base))
}

/// Creates an unused group of version 2 for a moment, to see whether it can be paused. That needs Linux 5.2.
fn has_freezer(group: &Path) -> bool {
    let has_file = make(group).is_ok() && group.join("cgroup.freeze").exists();
    let _ = fs::remove_dir(group);
    has_file
}

/// Enables a controller for the groups below this one.
fn enable_controller(group: &Path, controller: &str) -> io::Result<()> {
    let control = group.join("cgroup.subtree_control");
    if fs::read_to_string(&control)?.split_whitespace().any(|one| one == controller) {
        return Ok(());
    }
    fs::write(control, format!("+{controller}"))
}

/// Moves this process to a child group, if it is alone in its group.
fn move_into_leaf(group: &Path) -> io::Result<()> {
    let me = std::process::id().to_string();
    let members = fs::read_to_string(group.join("cgroup.procs"))?;
    if members.split_whitespace().any(|pid| pid != me) {
        return Err(io::Error::other("this node shares its control group with other processes"));
    }
    let leaf = group.join("node");
    make(&leaf)?;
    fs::write(leaf.join("cgroup.procs"), me)
}

/// Creates a group, unless it exists. Other users can read its files, but not list them.
///
/// A job that lists a directory holds its lock for as long as it likes, and `mkdir` waits for that lock.
pub(crate) fn make(dir: &Path) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    match fs::DirBuilder::new().mode(0o711).create(dir) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}

/// Removes a group and all groups below it, as soon as they are empty. Blocks.
fn remove(dir: &Path) {
    subdirectories(dir).iter().for_each(|below| remove(below));
    for _ in 0..MAX_TRIES {
        match fs::remove_dir(dir) {
            Err(error) if error.kind() != ErrorKind::NotFound => std::thread::sleep(RETRY_DELAY),
            _ => return,
        }
    }
    warn!(group = %dir.display(), "cannot remove a control group; the next start of this node tries again");
}

/// Kills all processes in a group and below it except this one, including those that are just being forked. Blocks
/// until they have ended.
pub(crate) fn kill_all_in(dir: &Path) {
    let myself = rustix::process::getpid();
    for _ in 0..MAX_TRIES {
        let mut members = members_of(dir);
        let contains_this_process = members.contains(&myself);
        members.retain(|pid| *pid != myself);
        if members.is_empty() {
            return;
        }
        let kill_at_once = || {
            let mut file = File::options().write(true).open(dir.join("cgroup.kill"))?;
            file.write_all(b"1")
        };
        if contains_this_process || kill_at_once().is_err() {
            kill_listed(|| members_of(dir));
        }
        std::thread::sleep(RETRY_DELAY);
    }
}

/// Sends SIGKILL to the processes that `list` returns, except this one. It misses processes that are just being forked.
pub(super) fn kill_listed(list: impl Fn() -> Vec<Pid>) {
    let others: Vec<Pid> = list().into_iter().filter(|pid| *pid != rustix::process::getpid()).collect();
    for some in others.chunks(MAX_OPEN_PROCESSES) {
        // A pid may belong to another process by now. A handle refers to one process only, so the list is read again.
        let open = |pid: &Pid| Some((*pid, ProcessHandle::open(*pid)?));
        let opened: Vec<_> = some.iter().filter_map(open).collect();
        let still_listed: HashSet<Pid> = list().into_iter().collect();
        for (_, process) in opened.iter().filter(|(pid, _)| still_listed.contains(pid)) {
            process.signal(Signal::KILL);
        }
    }
}

/// The processes in a group and below it.
pub(super) fn members_of(dir: &Path) -> Vec<Pid> {
    let mut members = parse_ids(&fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default());
    members.extend(subdirectories(dir).iter().flat_map(|below| members_of(below)));
    members
}

/// Reads a list of processes or threads. Leaves out init, and those of other namespaces, which are listed as 0.
pub(super) fn parse_ids(listed: &str) -> Vec<Pid> {
    listed.split_whitespace().filter_map(|pid| Pid::from_raw(pid.parse().ok().filter(|pid| *pid > 1)?)).collect()
}

fn subdirectories(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path()).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn groups_are_made_only_with_delegated_controllers() {
        let root = tempfile::tempdir().unwrap();
        let own = root.path().to_owned();
        let nothing = OwnGroups { unified: None, memory: None, cpu: None, pids: None };
        let origin = NodeRunMarker { directory: 1, start: 2 };
        assert!(PodCgroups::find(nothing, &origin).unwrap_err().contains("no control groups"));
        let unified = || OwnGroups { unified: Some(own.clone()), memory: None, cpu: None, pids: None };
        fs::write(own.join("cgroup.controllers"), "cpu io\n").unwrap();
        assert!(PodCgroups::find(unified(), &origin).unwrap_err().contains("memory"), "a controller is missing");
        // Regular files are enough to check what the node would write to a control group.
        fs::write(own.join("cgroup.controllers"), "cpu io memory\n").unwrap();
        fs::write(own.join("cgroup.subtree_control"), "cpu memory\n").unwrap();
        let base = own.join("flockwork-0000000000000001-0000000000000002");
        fs::create_dir(&base).unwrap();
        fs::write(base.join("cgroup.subtree_control"), "cpu memory\n").unwrap();
        let groups = PodCgroups::find(unified(), &origin).unwrap();
        assert_eq!(groups.bases(), std::slice::from_ref(&base), "one hierarchy for everything");
        assert!(!groups.can_count_processes());
        let bounds =
            CgroupLimits { cpu_quota_us: Some(150_000), memory: Memory { bytes: 1 << 20 }, ..CgroupLimits::default() };
        groups.make("pod", bounds).unwrap();
        let written = |name| fs::read_to_string(base.join("pod").join(name)).unwrap();
        assert_eq!(fs::metadata(base.join("pod")).unwrap().permissions().mode() & 0o066, 0);
        assert_eq!((written("cpu.max"), written("memory.max")), ("150000 100000".into(), "1048576".into()));

        fs::create_dir(base.join(OTHER_PEOPLE_GROUP)).unwrap();
        fs::write(base.join("others/cgroup.subtree_control"), "cpu memory\n").unwrap();
        groups.make("pod", CgroupLimits { among_others: Some(Memory { bytes: 1 << 30 }), ..bounds }).unwrap();
        let limits =
            ["others/memory.max", "others/pod/memory.max"].map(|file| fs::read_to_string(base.join(file)).unwrap());
        assert_eq!(limits, ["1073741824", "1048576"]);
        assert_eq!(fs::read_to_string(base.join("others/cpu.weight")).unwrap(), "25");
    }

    #[test]
    fn kills_and_hits_of_the_limit_are_read_in_both_versions() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
        let read = |version: fn(PathBuf) -> Hierarchy| {
            let memory = version(dir.path().to_owned());
            let events = PodCgroup { cpu: memory.clone(), memory, pids: None, unified: None }.memory_events();
            events.map(|events| (events.kills, events.limit_hits))
        };
        assert_eq!([read(Hierarchy::V1), read(Hierarchy::V2)], [None, None]);
        write("memory.oom_control", "oom_kill_disable 0\nunder_oom 0\noom_kill 3\n");
        write("memory.failcnt", "0\n");
        write("memory.memsw.failcnt", "46\n");
        assert_eq!(read(Hierarchy::V1), Some((3, 46)));
        write("memory.events", "oom 2\noom_kill 1\noom_group_kill 1\n");
        assert_eq!(read(Hierarchy::V2), Some((1, 2)));
        write("memory.events.local", "oom 0\noom_kill 0\n");
        assert_eq!(read(Hierarchy::V2), Some((0, 0)), "the program has set this limit");
        write("memory.events", "oom 0\noom_kill 1\n");
        assert_eq!(read(Hierarchy::V2), Some((1, 0)), "the machine was full");
    }
}

//! Makes a control group for the node and all its pods, to find processes that outlive their pod.
//!
//! A process can leave its process group and session, and clear its environment. Then nothing else shows where it came
//! from. But it inherits its control group, and cannot leave it without special rights. A control group for each pod
//! would cost more than a short job. So the node makes one group and moves into it before its first pod, and all
//! processes of its pods inherit it. Only pods with limits have groups of their own (`pod_cgroups`).
//!
//! - The guard stays outside of the group. When its node has ended, it kills all processes in the group.
//! - While the node runs, a process of unknown origin that is older than every running pod must belong to an ended pod,
//!   and is killed. A younger one may belong to a running pod, and stays until that pod has ended.
//! - Only the `flockwork` program does this. A program that embeds a node may have children of its own.
//! - It needs permission to make control groups: in the hierarchy of version 2, even if that has no controllers, or
//!   else in the hierarchy of version 1's `pids` controller.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use rustix::process::{Pid, Signal};
use rustix::time::ClockId;
use serde::{Deserialize, Serialize};

use super::pod_cgroups::{self, PodCgroups};
use crate::reaping::guard::GuardProgram;
use crate::reaping::pod_marker::NodeRunMarker;
use flockwork_io::log::{debug, info, warn};
use flockwork_io::machine::OwnGroups;
use flockwork_io::process_handle::ProcessHandle;
use flockwork_io::procfs::Stat;

/// The control group of this node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct NodeCgroup {
    /// The directory of this start. It may also contain the groups of single pods.
    base: PathBuf,
    /// The group below `base` that contains the node.
    group: PathBuf,
    /// The group in which the node was started. The guard stays there.
    original_group: PathBuf,
}

/// A time since the machine was started, in the kernel's clock ticks (usually 10 ms), as in `/proc/<pid>/stat`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Tick(u64);

impl Tick {
    pub(crate) fn now() -> Self {
        let now = rustix::time::clock_gettime(ClockId::Boottime);
        let per_second = rustix::param::clock_ticks_per_second();
        let (seconds, nanos) = (u64::try_from(now.tv_sec).unwrap_or(0), u64::try_from(now.tv_nsec).unwrap_or(0));
        Self(seconds * per_second + nanos * per_second / 1_000_000_000)
    }
}

impl NodeCgroup {
    /// Makes the group, which is still empty. `own` are the groups below which it can be made, as for
    /// [`pod_cgroups::PodCgroups`].
    ///
    /// # Errors
    /// A text for people that says why there is no group.
    pub(crate) fn make(own: &OwnGroups, origin: &NodeRunMarker) -> Result<Self, String> {
        let now = OwnGroups::of_this_process();
        let places = [(&own.unified, now.unified), (&own.pids, now.pids)];
        let mut why = "no control groups are mounted".to_owned();
        for (above, original_group) in places {
            let (Some(above), Some(original_group)) = (above, original_group) else { continue };
            let base = pod_cgroups::base_in(above, origin);
            let group = base.join("all");
            match pod_cgroups::make(&base).and_then(|()| pod_cgroups::make(&group)) {
                Ok(()) if group.join("cgroup.procs").exists() => return Ok(Self { base, group, original_group }),
                Ok(()) => why = format!("{} is not a control group", group.display()),
                Err(error) => why = format!("cannot create {}: {error}", group.display()),
            }
        }
        Err(why)
    }

    /// Moves this process into the group. Its earlier children stay where they are.
    ///
    /// # Errors
    /// If the process cannot be moved. The group is removed then.
    pub(crate) fn enter(&self) -> io::Result<()> {
        let entered = move_to(&self.group, std::process::id());
        if entered.is_err() {
            let _ = fs::remove_dir(&self.group);
            let _ = fs::remove_dir(&self.base);
        }
        entered
    }

    /// All processes below this directory belong to the node.
    pub(crate) fn base(&self) -> &Path {
        &self.base
    }

    /// The group for the guard.
    pub(crate) fn original_group(&self) -> &Path {
        &self.original_group
    }

    /// Kills all processes in the group that started before `bound`, except this process and its children. Returns
    /// their number. Blocks.
    ///
    /// A process that was just forked for a pod is a child of this one. All of its own children are younger than the
    /// pod.
    pub(crate) fn kill_older_than(&self, bound: Tick) -> usize {
        let is_meant = |pid: &Pid| origin_of(*pid).is_some_and(|of| of.started < bound && !of.is_ours);
        let older = pod_cgroups::members_of(&self.group).into_iter().filter(is_meant);
        older.filter(|pid| self.kill_if_still(*pid, bound)).count()
    }

    /// Kills a process if the conditions still hold. The pid may belong to another process by now. A handle refers to
    /// one process only, so the conditions are checked again after opening it.
    fn kill_if_still(&self, pid: Pid, bound: Tick) -> bool {
        let Some(process) = ProcessHandle::open(pid) else { return false };
        let is_it = pod_cgroups::members_of(&self.group).contains(&pid)
            && origin_of(pid).is_some_and(|of| of.started < bound && !of.is_ours);
        is_it && process.signal(Signal::KILL)
    }

    /// Kills and removes the groups of earlier starts of this node. Blocks.
    pub(crate) fn clear_earlier(&self, origin: &NodeRunMarker) {
        pod_cgroups::clear_beside(&self.base, origin);
    }

    /// Moves this process back to its first group, and kills all others in the node's group. Blocks.
    pub(crate) fn leave_and_remove(&self) {
        if let Err(error) = move_to(&self.original_group, std::process::id()) {
            warn!(%error, group = %self.group.display(), "cannot move this node out of its control group");
            pod_cgroups::kill_all_in(&self.base);
            return;
        }
        pod_cgroups::kill_and_remove(&self.base);
    }
}

/// The control groups that contain only this node and its pods.
pub(crate) fn bases_of(groups: Option<&PodCgroups>, node_cgroup: Option<&NodeCgroup>) -> Vec<PathBuf> {
    let mut bases = groups.map(PodCgroups::bases).unwrap_or_default();
    let shared = node_cgroup.map(|node_cgroup| node_cgroup.base().to_owned()).filter(|base| !bases.contains(base));
    bases.extend(shared);
    bases
}

/// Makes the control group of a node. Returns `None` unless this process is the `flockwork` program, whose guard knows
/// control groups.
pub(crate) fn make(guard: &GuardProgram, own: &OwnGroups, origin: &NodeRunMarker) -> Option<NodeCgroup> {
    if *guard != GuardProgram::ThisProgram {
        return None;
    }
    NodeCgroup::make(own, origin).map_err(|why| log_missing_group(&why)).ok()
}

pub(crate) fn enter(node_cgroup: NodeCgroup) -> Option<NodeCgroup> {
    let entered = node_cgroup.enter();
    entered.map(|()| node_cgroup).map_err(|error| log_missing_group(&error.to_string())).ok()
}

fn log_missing_group(why: &str) {
    info!("no control group for this node: processes that clear their environment can outlive their job");
    debug!(why, "cannot use a cgroup for this node");
}

/// Moves a process to a group. Fails if `group` is not a control group, because then it has no such file.
pub(crate) fn move_to(group: &Path, process: u32) -> io::Result<()> {
    let mut file = fs::File::options().write(true).open(group.join("cgroup.procs"))?;
    file.write_all(process.to_string().as_bytes())
}

struct ProcessAncestry {
    /// Whether the process is this one or one of its children.
    is_ours: bool,
    started: Tick,
}

/// Reads the parent and the start time of a process. Returns `None` if the process has ended, even if it is not reaped
/// yet.
fn origin_of(pid: Pid) -> Option<ProcessAncestry> {
    let stat = Stat::of(pid)?;
    let started = Tick(stat.start_ticks()?);
    let is_ours = pid == rustix::process::getpid() || stat.parent() == Some(std::process::id());
    (!stat.has_ended()).then_some(ProcessAncestry { is_ours, started })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_time_and_parent_of_a_process_are_read() {
        let before = Tick::now();
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let after = Tick::now();
        let found = origin_of(Pid::from_child(&child)).unwrap();
        assert!(before <= found.started && found.started <= after, "{before:?} {:?} {after:?}", found.started);
        assert!(found.is_ours && origin_of(rustix::process::getpid()).unwrap().is_ours);
        assert!(!origin_of(Pid::INIT).unwrap().is_ours);
        child.kill().unwrap();
        while origin_of(Pid::from_child(&child)).is_some() {
            std::thread::yield_now();
        }
        child.wait().unwrap();
    }
}

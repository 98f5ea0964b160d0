//! Puts the node before its jobs once their threads keep it from the CPUs.
//!
//! - Nothing changes while the node keeps up, or if only other programs delay it. A job with a lower priority loses time
//!   to all programs of the machine, and only root could undo that.
//! - A node that may raise its own priority does so, and leaves its jobs alone. Another node lowers its busy jobs.
//! - A container or a job with a CPU cgroup competes like one thread, so it does not count. Neither does the job of another
//!   user, which has the lowest priority from its start.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Pid, getpid, getpriority_process};

use super::usage::process_tree;
use crate::cgroups::pod_cgroups::PodCgroups;
use crate::context::Core;
use crate::pod::Pod;
use crate::reaping::guard::GuardProgram;
use crate::sandbox::isolation::Isolation;
use flockwork_io::log::info;
use flockwork_io::priority::{self, SchedulerTimes};
use flockwork_io::procfs::{self, Status};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The CPUs are crowded if each has more runnable threads than this. A thread then waits this many times as long as it runs.
const CROWD_FACTOR: u32 = 4;

/// With this difference of nice values, a thread of the node weighs as much as 28 threads of a job.
const NICE_DISTANCE: i32 = 15;
const MAX_NICE: i32 = 19;

/// Ends the search in a job that starts processes faster than the node lists them.
const MAX_THREADS: usize = 1 << 15;

/// Runs until the executor closes.
pub(crate) async fn keep_node_first(core: Arc<Core>) {
    let mut watch = CpuWatch::default();
    while tokio::time::timeout(CHECK_INTERVAL, core.tasks.closing.cancelled()).await.is_err() {
        if core.registry.count() == 0 {
            watch.times.clear();
            continue;
        }
        let core = Arc::clone(&core);
        let checking = tokio::task::spawn_blocking(move || {
            watch.check(&core);
            watch
        });
        watch = checking.await.unwrap_or_default();
    }
}

#[derive(Default)]
struct CpuWatch {
    /// The times of the node's threads at the last check.
    times: HashMap<Pid, SchedulerTimes>,
    has_logged: bool,
}

impl CpuWatch {
    /// Blocks.
    fn check(&mut self, core: &Core) {
        if !is_delayed(self.times_since_last_check()) {
            return;
        }
        let jobs: Vec<BusyJob> = core.registry.pods().iter().filter_map(|pod| BusyJob::of(core, pod)).collect();
        let threads: usize = jobs.iter().map(|job| job.runnable).sum();
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        if threads <= cpus * CROWD_FACTOR as usize {
            return;
        }
        let nice = getpriority_process(Some(getpid())).unwrap_or(0);
        // The priority that an operator has chosen stays, and so does that of a program with an embedded node.
        let may_raise = [0, -NICE_DISTANCE].contains(&nice) && core.config.guard == GuardProgram::ThisProgram;
        let measure = if may_raise && priority::raise_without_children(getpid(), -NICE_DISTANCE) {
            for thread in procfs::threads_of(getpid()) {
                priority::raise_without_children(thread, -NICE_DISTANCE);
            }
            "raises its own priority"
        } else {
            for thread in jobs.iter().flat_map(|job| &job.threads) {
                priority::lower(*thread, (nice + NICE_DISTANCE).min(MAX_NICE));
            }
            "lowers the priority of busy jobs"
        };
        if !std::mem::replace(&mut self.has_logged, true) {
            info!(threads, cpus, "the threads of jobs delay this node, so it {measure}");
        }
    }

    /// Adds up the threads that both checks have seen. Blocks.
    fn times_since_last_check(&mut self) -> SchedulerTimes {
        let earlier = std::mem::take(&mut self.times);
        let mut sum = SchedulerTimes::default();
        for thread in procfs::threads_of(getpid()) {
            let Some(now) = SchedulerTimes::of(thread) else { continue };
            if let Some(before) = earlier.get(&thread) {
                sum.running += now.running.saturating_sub(before.running);
                sum.waiting += now.waiting.saturating_sub(before.waiting);
            }
            self.times.insert(thread, now);
        }
        sum
    }
}

fn is_delayed(times: SchedulerTimes) -> bool {
    times.waiting > CHECK_INTERVAL / 10 && times.waiting > times.running * CROWD_FACTOR
}

/// A job with threads that compete with those of the node.
struct BusyJob {
    threads: Vec<Pid>,
    runnable: usize,
}

impl BusyJob {
    /// Blocks.
    fn of(core: &Core, pod: &Pod) -> Option<Self> {
        let has_cpu_cgroup = pod.entrance.surroundings.get().is_some_and(|around| around.cgroup.is_some())
            && core.cgroups.of_pods.as_ref().and_then(PodCgroups::missing) != Some("cpu");
        let is_of_other_user = pod.sandbox.user().is_some() && pod.sandbox.isolation() >= Isolation::Apart;
        if has_cpu_cgroup || is_of_other_user {
            return None;
        }
        let threads: Vec<Pid> =
            process_tree(pod.entrance.first_process()?, MAX_THREADS).flat_map(|(_, threads)| threads).collect();
        let states = threads.iter().filter_map(|thread| Status::of(*thread)?.state());
        let runnable = states.filter(|state| *state == 'R').count();
        (runnable > 0).then_some(Self { threads, runnable })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_that_waits_briefly_or_is_busy_itself_keeps_up() {
        let delayed = |running, waiting| {
            is_delayed(SchedulerTimes {
                running: Duration::from_millis(running),
                waiting: Duration::from_millis(waiting),
            })
        };
        assert_eq!([delayed(1, 50), delayed(600, 900), delayed(20, 700)], [false, false, true]);
    }
}

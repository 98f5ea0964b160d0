//! Logs at the start of a node which parts of the sandbox its kernel or its container lacks.

use super::{private_mounts, private_processes};
use crate::cgroups::pod_cgroups::PodCgroups;
use crate::output::streams;
use flockwork_io::log::warn;

/// Call this before the first pod starts. Blocks.
pub(crate) fn report(cgroups: Option<&PodCgroups>) {
    // Only root runs jobs as other users.
    if !rustix::process::geteuid().is_root() {
        return;
    }
    // The first call logs the gaps of the mounts.
    private_mounts::may_mount();
    if let Some(gap) = private_processes::gap() {
        warn!("jobs of tokens with --os-user can {gap}");
    }
    // A node without any cgroups has said so already.
    if cgroups.is_some_and(|cgroups| !cgroups.can_pause()) {
        warn!("jobs of other people are not paused if they block the machine: that needs cgroup v2 and Linux 5.2");
    }
    let trying = std::thread::Builder::new().name("pod-output".to_owned()).spawn(streams::leave_descriptors);
    if trying.is_ok_and(|thread| matches!(thread.join(), Ok(Ok(false)))) {
        warn!("jobs of other people can keep the ports of a killed node open: close_range and unshare are refused");
    }
}

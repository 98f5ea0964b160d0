//! Remembers where each process of the machine has come from, so that a sample of a pod finds its detached processes.
//!
//! A large machine has thousands of processes, and each of its pods takes several samples in its first second. So all pods
//! share one list, and a new list reads only the new processes.

use std::collections::HashMap;
use std::time::Duration;

use rustix::process::Pid;
use tokio::time::Instant;

use super::pod_marker::{self, PodMarker};
use super::proc_environ::EnvironmentReader;
use flockwork_io::job_processes::number;
use flockwork_io::procfs::{self, ListedProcess, Stat};

/// A list serves for this multiple of the time that it took, so the lists use about a hundredth of one CPU.
const REUSE_FACTOR: u32 = 100;
const MAX_REUSE: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(crate) struct ProcessOrigins {
    by_process: HashMap<ListedProcess, Origin>,
    latest: Option<Listing>,
}

#[derive(Debug)]
struct Origin {
    group: Option<u32>,
    session: Option<u32>,
    marker: Option<PodMarker>,
}

#[derive(Debug, Clone, Copy)]
struct Listing {
    begun_at: Instant,
    expires_at: Instant,
}

impl ProcessOrigins {
    /// Returns the processes that were first seen in the group or session of `leader`, or with this marker. The newest ones
    /// can be missing, but none that is older than `complete_until`. Blocks.
    pub(crate) fn find(&mut self, leader: Pid, marker: &PodMarker, complete_until: Option<Instant>) -> Vec<Pid> {
        let serves = |list: Listing| Instant::now() < list.expires_at && Some(list.begun_at) >= complete_until;
        if !self.latest.is_some_and(serves) {
            self.list_again();
        }
        let is_own = |origin: &Origin| {
            [origin.group, origin.session].contains(&Some(number(leader))) || origin.marker.as_ref() == Some(marker)
        };
        self.by_process.iter().filter(|(_, origin)| is_own(origin)).map(|((process, _), _)| *process).collect()
    }

    fn list_again(&mut self) {
        let begun_at = Instant::now();
        let (mut earlier, mut environments) = (std::mem::take(&mut self.by_process), EnvironmentReader::default());
        let mut read = |process: Pid| {
            let stat = Stat::of(process)?;
            let marker = pod_marker::mark_of(process, &mut environments);
            Some(Origin { group: stat.group(), session: stat.session(), marker })
        };
        let with_origin = |listed: ListedProcess| Some((listed, earlier.remove(&listed).or_else(|| read(listed.0))?));
        self.by_process = procfs::processes().filter_map(with_origin).collect();
        let expires_at = Instant::now() + (begun_at.elapsed() * REUSE_FACTOR).min(MAX_REUSE);
        self.latest = Some(Listing { begun_at, expires_at });
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt;
    use std::process::{Command, Stdio};

    use super::*;
    use flockwork_model::id::{NodeId, ObjectId};

    #[test]
    fn a_list_is_reused_until_it_expires_or_a_sample_needs_a_newer_one() {
        let marker = PodMarker::parse(&format!("1/2/{}/{}-1-1", ObjectId(3), NodeId(4))).unwrap();
        for is_urgent in [true, false] {
            let begun_at = Instant::now();
            let latest = Some(Listing { begun_at, expires_at: begun_at + Duration::from_hours(1) });
            let mut origins = ProcessOrigins { latest, ..ProcessOrigins::default() };
            let mut child = Command::new("cat").stdin(Stdio::piped()).process_group(0).spawn().unwrap();
            let leader = Pid::from_child(&child);
            assert_eq!(origins.find(leader, &marker, None), []);
            assert_eq!(origins.find(leader, &marker, Some(begun_at)), []);

            if !is_urgent {
                origins.latest = Some(Listing { begun_at, expires_at: begun_at });
            }
            assert_eq!(origins.find(leader, &marker, is_urgent.then(Instant::now)), [leader]);
            child.wait().unwrap();
        }
    }
}

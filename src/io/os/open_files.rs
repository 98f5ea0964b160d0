//! Raises the soft limit of open files for a node, and keeps the earlier limit for its jobs.
//!
//! Jobs keep their limit, because programs that call `select` fail on descriptors above 1023.

use std::sync::OnceLock;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::log::warn;

/// For the store and the connections to other nodes.
const FILES_OF_NODE: u64 = 256;
/// For the pipes, logs and process of a pod, and their copies during a restart.
const FILES_PER_SLOT: u64 = 12;

static LIMIT_OF_JOBS: OnceLock<u64> = OnceLock::new();

/// Raises the soft limit to the hard one, if the slots may need it. `carried` is [`limit_of_jobs`] before a restart.
pub fn raise_for(slots: u32, carried: Option<u64>) {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let needed = FILES_OF_NODE + FILES_PER_SLOT * u64::from(slots);
    // The connections of clients may take half of the limit.
    let is_low = current != maximum && current.is_some_and(|soft| soft < 2 * needed);
    let is_raised = is_low && setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).is_ok();
    if let Some(limit) = carried.or(current.filter(|_| is_raised)) {
        LIMIT_OF_JOBS.get_or_init(|| limit);
    }
    if let Some(limit) = getrlimit(Resource::Nofile).current.filter(|limit| *limit < needed) {
        warn!(
            "{slots} slots can need {needed} open files, and the limit is {limit}, so jobs may fail: raise `ulimit -Hn` \
             or LimitNOFILE, or lower --slots"
        );
    }
}

/// The soft limit with which the node was started, if it has a higher one now.
pub fn limit_of_jobs() -> Option<u64> {
    LIMIT_OF_JOBS.get().copied()
}

//! Finds the job that has used up the kernel's memory for TCP, which all processes of a machine share.
//!
//! Without this memory, the node transfers files so slowly that jobs do not start. Control groups of version 2 count the
//! memory of sockets, but have no separate limit for it.

use std::fs;
use std::path::Path;

use super::pod_cgroups::entry_in;

/// Returns the bytes that TCP uses, if this is more than nine tenths of its limit, see `tcp_mem` in tcp(7). Blocks.
///
/// A node in a network namespace of its own cannot read the limit.
pub(super) fn used_if_nearly_full() -> Option<u64> {
    let limits = fs::read_to_string("/proc/sys/net/ipv4/tcp_mem").ok()?;
    let pages = pages_if_nearly_full(&fs::read_to_string("/proc/net/sockstat").ok()?, &limits)?;
    Some(pages * rustix::param::page_size() as u64)
}

fn pages_if_nearly_full(statistics: &str, limits: &str) -> Option<u64> {
    let last_number = |line: &str| line.split_whitespace().next_back()?.parse::<u64>().ok();
    let used = last_number(statistics.lines().find(|line| line.starts_with("TCP:"))?)?;
    (used > last_number(limits)? / 10 * 9).then_some(used)
}

/// Returns the bytes in the sockets of a control group. Blocks.
pub(super) fn used_by(group: &Path) -> u64 {
    entry_in(&group.join("memory.stat"), "sock").unwrap_or(0)
}

/// Chooses the job that must end: the largest one, if the jobs together have a quarter of the `total` bytes.
pub(super) fn largest_user<Job>(jobs: Vec<(Job, u64)>, total: u64) -> Option<Job> {
    let of_jobs: u64 = jobs.iter().map(|(_, bytes)| bytes).sum();
    jobs.into_iter().max_by_key(|(_, bytes)| *bytes).filter(|_| of_jobs > total / 4).map(|(job, _)| job)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_nearly_full_above_nine_tenths_of_the_highest_limit() {
        let found = |pages| {
            let statistics = format!("sockets: used 9\nTCP: inuse 1 tw 0 alloc 1 mem {pages}\nUDP: inuse 0 mem 5000\n");
            pages_if_nearly_full(&statistics, "500\t700\t1000\n")
        };
        assert_eq!([found(900), found(901)], [None, Some(901)]);
    }

    #[test]
    fn no_job_ends_if_other_programs_use_the_memory() {
        let jobs = || vec![("small", 100), ("large", 200)];
        assert_eq!([largest_user(jobs(), 1_000), largest_user(jobs(), 2_000)], [Some("large"), None]);
    }
}

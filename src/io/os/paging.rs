//! Counts how often programs on this machine wait for a page from the disk, which shows that the machine swaps.

/// The number of major page faults since the machine started. 0 if the kernel does not report it.
pub fn major_faults() -> u64 {
    let text = std::fs::read_to_string("/proc/vmstat").unwrap_or_default();
    text.lines().find_map(|line| line.strip_prefix("pgmajfault ")?.trim().parse().ok()).unwrap_or(0)
}

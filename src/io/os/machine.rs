//! Measures the capacity and the load of this machine for the node info.
//!
//! - The capacity is what this process may use. It is limited by the processors that the process may run on, by the
//!   machine's memory, and by control groups (of a container, or of a service with limits).
//! - Limits apply at every level of the control group hierarchy, and the lowest one counts. Versions 1 and 2 of Linux
//!   control groups are supported, wherever they are mounted.
//! - If a file is missing or cannot be parsed, its value is unknown, which is not an error. An unknown limit counts as
//!   no limit, and an unknown load as zero. Unknown memory counts as none, so the node gets only jobs that request no
//!   memory.
//!
//! Most values come from small text files that the kernel generates. One sample takes a fifth of a millisecond.

use std::fs;
use std::path::{Component, Path, PathBuf};

use super::procfs::Stat;
use flockwork_model::resources::{Cpus, Memory, Resources};
use flockwork_model::stored::Disk;
use flockwork_model::time::Timestamp;

/// The load of the machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MachineLoad {
    /// The use of the processors that this process may run on, since the previous sample, in thousandths.
    pub cpu_permille: u16,
    /// Memory that is available without swapping, in bytes.
    pub memory_available_bytes: u64,
}

/// Measures this machine.
#[derive(Debug)]
pub struct Machine {
    /// `/`, except in tests.
    root: PathBuf,
    disk: PathBuf,
    /// The numbers of the processors that this process may run on.
    processors: Vec<usize>,
    groups: ControlGroups,
    before: Option<Usage>,
}

/// The control groups of this process, beginning with the innermost one.
#[derive(Debug, Default)]
struct ControlGroups {
    cpu: Vec<PathBuf>,
    memory: Vec<PathBuf>,
    processes: Vec<PathBuf>,
}

/// The innermost control groups of this process, if they are mounted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnGroups {
    /// The group in the single hierarchy of version 2.
    pub unified: Option<PathBuf>,
    /// The group in the hierarchy of the memory controller (version 1).
    pub memory: Option<PathBuf>,
    /// The group in the hierarchy of the CPU controller (version 1).
    pub cpu: Option<PathBuf>,
    /// The group in the hierarchy of the pids controller (version 1), which limits the number of processes.
    pub pids: Option<PathBuf>,
}

impl OwnGroups {
    /// Reads the groups now. They can change, because a process can be moved.
    pub fn of_this_process() -> Self {
        Self::of_process("self")
    }

    /// The same for the process with this name in `/proc`.
    pub fn of_process(name: &str) -> Self {
        let root = Path::new("/");
        let read = |path: &str| fs::read_to_string(root.join(path)).unwrap_or_default();
        let (memberships, mounts) = (read(&format!("proc/{name}/cgroup")), read("proc/self/mountinfo"));
        let innermost = |controller| levels(root, &memberships, &mounts, controller).into_iter().next();
        Self {
            unified: innermost(None),
            memory: innermost(Some("memory")).filter(|group| group.join("memory.limit_in_bytes").exists()),
            cpu: innermost(Some("cpu")).filter(|group| group.join("cpu.cfs_quota_us").exists()),
            // The root group of this hierarchy has no file with a name of its own.
            pids: innermost(Some("pids")).filter(|group| group.join("cgroup.procs").exists()),
        }
    }
}

/// A reading of the processor time counters. Its unit does not matter, because only ratios are used.
#[derive(Debug, Clone, Copy)]
struct Usage {
    busy: u64,
    total: u64,
}

impl Machine {
    /// Creates a measurement for this machine and for the disk that holds `disk`.
    pub fn new(disk: &Path) -> Self {
        Self::under(Path::new("/"), disk, allowed_processors())
    }

    /// A path on the disk that holds the data directory.
    pub fn disk(&self) -> &Path {
        &self.disk
    }

    fn under(root: &Path, disk: &Path, processors: Vec<usize>) -> Self {
        let groups = ControlGroups::of_this_process(root);
        let mut machine = Self { root: root.to_owned(), disk: disk.to_owned(), processors, groups, before: None };
        machine.before = machine.usage();
        machine
    }

    /// The resources that jobs can use. There is one slot for each processor, rounded up.
    pub fn capacity(&self) -> Resources {
        let granted = self.groups.cpu_quota_millis().unwrap_or(u64::MAX);
        let millis = u32::try_from(granted.min(self.processors.len() as u64 * 1_000)).unwrap_or(u32::MAX).max(1);
        let memory = self.memory_total().min(self.groups.memory_limit());
        Resources {
            cpus: Cpus { millis },
            memory: Memory { bytes: memory },
            slots: millis.div_ceil(1_000),
            ..Resources::default()
        }
    }

    /// The load now.
    pub fn sample(&mut self) -> MachineLoad {
        let now = self.usage();
        let cpu_permille = match (self.before, now) {
            (Some(before), Some(now)) => {
                let total = now.total.saturating_sub(before.total);
                let busy = now.busy.saturating_sub(before.busy).min(total);
                u16::try_from((u128::from(busy) * 1_000).checked_div(u128::from(total)).unwrap_or(0)).unwrap_or(1_000)
            }
            (Some(_) | None, None) | (None, Some(_)) => 0,
        };
        self.before = now.or(self.before);
        MachineLoad { cpu_permille, memory_available_bytes: self.available_bytes() }
    }

    /// The memory that is available without swapping.
    pub fn available_bytes(&self) -> u64 {
        let free = self.meminfo("MemAvailable").or_else(|| self.meminfo("MemFree")).unwrap_or(0);
        (free + self.shrinkable_zfs_cache(free).unwrap_or(0)).min(self.groups.memory_available())
    }

    /// The cache of ZFS gives way to programs down to its minimum, but `MemAvailable` leaves it out.
    fn shrinkable_zfs_cache(&self, free: u64) -> Option<u64> {
        let text = fs::read_to_string(self.root.join("proc/spl/kstat/zfs/arcstats")).ok()?;
        // Each line has a name, a type and a value.
        let of = |name: &str| -> Option<u64> {
            text.lines()
                .find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.split_whitespace().nth(1)?.parse().ok())
        };
        let shrinkable = of("size")?.saturating_sub(of("c_min")?);
        // A container may see a `meminfo` of its own beside the cache of its whole host.
        (shrinkable <= self.memory_total().saturating_sub(free)).then_some(shrinkable)
    }

    /// Free space for this process on the disk of the data directory, in bytes. 0 if it cannot be measured.
    pub fn free_disk_bytes(&self) -> u64 {
        rustix::fs::statvfs(&self.disk).map_or(0, |disk| disk.f_bavail.saturating_mul(disk.f_frsize))
    }

    fn memory_total(&self) -> u64 {
        self.meminfo("MemTotal").unwrap_or(0)
    }

    fn meminfo(&self, name: &str) -> Option<u64> {
        let text = fs::read_to_string(self.root.join("proc/meminfo")).ok()?;
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
        let kibibytes: u64 = value.trim().trim_end_matches("kB").trim_end().parse().ok()?;
        kibibytes.checked_mul(1 << 10)
    }

    /// Reads the busy time and the total time of the allowed processors since the machine started.
    fn usage(&self) -> Option<Usage> {
        let text = fs::read_to_string(self.root.join("proc/stat")).ok()?;
        let lines = text.lines().filter_map(|line| line.strip_prefix("cpu")?.split_once(' '));
        let is_allowed = |name: &str| name.parse().is_ok_and(|number| self.processors.binary_search(&number).is_ok());
        let (own, others): (Vec<_>, Vec<_>) = lines.partition(|(name, _)| is_allowed(name));
        // The line of the sum has no number. A container may list only that line, or number its processors anew.
        let is_pinned = own.len() == self.processors.len() && others.len() > 1;
        if !is_pinned {
            return Usage::parse(others.iter().find(|(name, _)| name.is_empty())?.1);
        }
        own.iter().try_fold(Usage { busy: 0, total: 0 }, |sum, (_, counters)| {
            let one = Usage::parse(counters)?;
            Some(Usage { busy: sum.busy.saturating_add(one.busy), total: sum.total.saturating_add(one.total) })
        })
    }
}

impl Usage {
    fn parse(counters: &str) -> Option<Self> {
        // The fields are user, nice, system, idle, iowait, irq, softirq and steal. The fields after them are included
        // in the first two.
        let times: Vec<u64> = counters.split_whitespace().take(8).map_while(|time| time.parse().ok()).collect();
        let total = times.iter().fold(0, |sum: u64, time| sum.saturating_add(*time));
        let idle = times.get(3)?.saturating_add(times.get(4).copied().unwrap_or(0));
        Some(Self { busy: total.saturating_sub(idle), total })
    }
}

/// The CPU time of this process, without that of its children.
#[doc(hidden)]
pub fn own_cpu_ms() -> u64 {
    let ticks = Stat::of(rustix::process::getpid()).and_then(|stat| stat.cpu_ticks()).unwrap_or(0);
    ticks * 1_000 / rustix::param::clock_ticks_per_second()
}

/// The processors that this process may run on, in ascending order. The list in `/proc` would include those that are offline.
fn allowed_processors() -> Vec<usize> {
    match rustix::thread::sched_getaffinity(Some(rustix::process::getpid())) {
        Ok(allowed) => (0..rustix::thread::CpuSet::MAX_CPU).filter(|number| allowed.is_set(*number)).collect(),
        // The set of this call has room for 1,024 processors.
        Err(_) => (0..std::thread::available_parallelism().map_or(1, |count| count.get())).collect(),
    }
}

/// The number of processes and threads that can run at the same time: on this machine, or in the control groups of this
/// process if these allow less.
pub fn max_processes() -> u64 {
    max_processes_under(Path::new("/"))
}

fn max_processes_under(root: &Path) -> u64 {
    let groups = ControlGroups::of_this_process(root).processes.into_iter().map(|level| level.join("pids.max"));
    let files = ["proc/sys/kernel/pid_max", "proc/sys/kernel/threads-max"].map(|file| root.join(file));
    // A group without a limit has the text `max`, which is no number.
    groups.chain(files).filter_map(|file| number_in(&file)).min().unwrap_or(u64::MAX)
}

/// Counts the processes that the kernel has killed because memory ran out. Covers the memory cgroup of this process, without
/// the groups that have their own counter, or else the whole machine.
#[derive(Debug)]
pub struct MemoryKills {
    files: Vec<PathBuf>,
}

impl MemoryKills {
    pub fn around_this_process() -> Self {
        Self::under(Path::new("/"))
    }

    fn under(root: &Path) -> Self {
        // In version 2, a group without the controller counts in the nearest one above it, until it gets the controller.
        let mut files = Vec::new();
        for level in ControlGroups::of_this_process(root).memory {
            let known = ["memory.events.local", "memory.events", "memory.oom_control"].map(|file| level.join(file));
            if let Some(file) = known.iter().find(|file| entry_in(file, "oom_kill").is_some()) {
                files.push(file.clone());
                return Self { files };
            }
            files.push(known[0].clone());
        }
        Self { files: vec![root.join("proc/vmstat")] }
    }

    pub fn is_of_cgroup(&self) -> bool {
        !self.files[0].ends_with("vmstat")
    }

    /// The number of killed processes so far. `None` if the kernel does not report it.
    pub fn count(&self) -> Option<u64> {
        self.files.iter().filter_map(|file| entry_in(file, "oom_kill")).reduce(u64::saturating_add)
    }
}

/// Reads a number from a file with lines of the form `NAME NUMBER`.
pub fn entry_in(file: &Path, name: &str) -> Option<u64> {
    let text = fs::read_to_string(file).ok()?;
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.trim().parse().ok())
}

impl ControlGroups {
    fn of_this_process(root: &Path) -> Self {
        let read = |path| fs::read_to_string(root.join(path)).unwrap_or_default();
        let (memberships, mounts) = (read("proc/self/cgroup"), read("proc/self/mountinfo"));
        // Both versions can be in use at the same time, with each controller in one of them.
        let with_controller = |controller, file_of_v1| {
            let v1 = levels(root, &memberships, &mounts, Some(controller));
            let is_there = v1.iter().any(|level| level.join(file_of_v1).exists());
            if is_there { v1 } else { levels(root, &memberships, &mounts, None) }
        };
        Self {
            cpu: with_controller("cpu", "cpu.cfs_quota_us"),
            memory: with_controller("memory", "memory.limit_in_bytes"),
            processes: with_controller("pids", "pids.max"),
        }
    }

    /// The lowest processor limit, in thousandths of a processor.
    fn cpu_quota_millis(&self) -> Option<u64> {
        let millis = |quota: u64, period: u64| quota.checked_mul(1_000)?.checked_div(period);
        let limits = self.cpu.iter().filter_map(|level| {
            if let Ok(text) = fs::read_to_string(level.join("cpu.max")) {
                let (quota, period) = text.trim().split_once(' ')?;
                return millis(quota.parse().ok()?, period.parse().ok()?);
            }
            // Version 1 writes -1 if there is no limit. That cannot be parsed as a number, so it is ignored.
            millis(number_in(&level.join("cpu.cfs_quota_us"))?, number_in(&level.join("cpu.cfs_period_us"))?)
        });
        limits.min()
    }

    fn memory_limit(&self) -> u64 {
        self.memory.iter().filter_map(|level| memory_limit_of(level)).min().unwrap_or(u64::MAX)
    }

    /// The memory that the limits leave. Page cache does not count as used, because the kernel frees it when memory is
    /// needed. The files of a tmpfs are on neither of its two lists.
    fn memory_available(&self) -> u64 {
        let left = self.memory.iter().filter_map(|level| {
            // Version 1 writes a large number if there is no limit. In this case the usage is not read. Reading it is
            // slow, because the kernel adds it up over all processors.
            let limit = memory_limit_of(level).filter(|limit| *limit < NO_LIMIT)?;
            let used =
                number_in(&level.join("memory.current")).or_else(|| number_in(&level.join("memory.usage_in_bytes")))?;
            let statistics = fs::read_to_string(level.join("memory.stat")).unwrap_or_default();
            let of = |name: &str| -> Option<u64> {
                statistics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.trim().parse().ok())
            };
            // In version 1, only the totals include the groups below.
            let list = |name: &str| of(&format!("total_{name}")).or_else(|| of(name)).unwrap_or(0);
            let cache = list("inactive_file").saturating_add(list("active_file"));
            Some(limit.saturating_sub(used.saturating_sub(cache)))
        });
        left.min().unwrap_or(u64::MAX)
    }
}

/// A limit of at least this many bytes means that there is no limit.
const NO_LIMIT: u64 = 1 << 62;

fn memory_limit_of(level: &Path) -> Option<u64> {
    number_in(&level.join("memory.max")).or_else(|| number_in(&level.join("memory.limit_in_bytes")))
}

/// The directories of this process's group and of all groups that enclose it, if they are mounted here. `controller`
/// names a hierarchy of version 1. `None` means the hierarchy of version 2.
fn levels(root: &Path, memberships: &str, mounts: &str, controller: Option<&str>) -> Vec<PathBuf> {
    let group = memberships.lines().find_map(|line| {
        let mut fields = line.splitn(3, ':');
        let (_, controllers, group) = (fields.next()?, fields.next()?, fields.next()?);
        let matches = match controller {
            Some(name) => controllers.split(',').any(|one| one == name),
            None => controllers.is_empty(),
        };
        matches.then_some(group)
    });
    let mount = mounts.lines().find_map(|line| {
        let (place, kind) = line.split_once(" - ")?;
        let mut place = place.split(' ').skip(3);
        let (mounted, at) = (place.next()?, place.next()?);
        let mut kind = kind.split(' ');
        let matches = match controller {
            Some(name) => kind.next()? == "cgroup" && kind.nth(1)?.split(',').any(|one| one == name),
            None => kind.next()? == "cgroup2",
        };
        matches.then_some((mounted, at))
    });
    let (Some(group), Some((mounted, at))) = (group, mount) else {
        return Vec::new();
    };
    let top = root.join(at.trim_start_matches('/'));
    // In a container, the group often has the name that the host uses, but only its own directory is mounted.
    let below = Path::new(group).strip_prefix(mounted).unwrap_or(Path::new(""));
    let innermost = top.join(below);
    // If a process was moved out of its cgroup namespace, the path of its group begins with "..".
    let is_visible = innermost.is_dir() && !below.components().any(|part| part == Component::ParentDir);
    let innermost = if is_visible { innermost } else { top.clone() };
    innermost.ancestors().take_while(|level| level.starts_with(&top)).map(Path::to_owned).collect()
}

pub fn number_in(path: &Path) -> Option<u64> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

/// Stored files leave a part of the disk free: its size divided by `FREE_SHARE`, but at most `MAX_FREE_BYTES`.
const FREE_SHARE: u64 = 10;
const MAX_FREE_BYTES: u64 = 1 << 30;

/// The space of a disk. Its last part is for the records of jobs, and the last quarter of that for administrators.
#[derive(Debug, Clone, Copy, Default)]
pub struct DiskSpace {
    size_bytes: u64,
    /// If a smaller share of the inodes is free than of the blocks, that share counts.
    free_bytes: u64,
}

impl DiskSpace {
    /// Measures the disk that holds `path`. It counts as full if that fails.
    pub fn at(path: &Path) -> Self {
        let Ok(disk) = rustix::fs::statvfs(path) else { return Self::default() };
        let size_bytes = disk.f_blocks.saturating_mul(disk.f_frsize);
        // Some file systems have no fixed number of inodes.
        let by_inodes = (u128::from(size_bytes) * u128::from(disk.f_favail)).checked_div(disk.f_files.into());
        let by_inodes = by_inodes.and_then(|bytes| u64::try_from(bytes).ok()).unwrap_or(u64::MAX);
        Self { size_bytes, free_bytes: disk.f_bavail.saturating_mul(disk.f_frsize).min(by_inodes) }
    }

    fn kept_bytes(self) -> u64 {
        (self.size_bytes / FREE_SHARE).min(MAX_FREE_BYTES)
    }

    /// Whether stored files of `bytes` bytes leave a tenth of the disk free, or 1 GiB if that is less.
    pub fn has_space_for_files(self, bytes: u64) -> bool {
        // The database writes new rows to its log first, and both grow in steps.
        self.free_bytes > 0 && self.free_bytes >= bytes.saturating_mul(3).saturating_add(self.kept_bytes())
    }

    /// The bytes that files outside of the database may take.
    #[doc(hidden)]
    pub fn room(self) -> u64 {
        self.free_bytes.saturating_sub(self.kept_bytes())
    }

    #[doc(hidden)]
    pub fn describe(self, stored: u64, cached: u64) -> Disk {
        Disk { size: self.size_bytes, free: self.free_bytes, reserved: self.kept_bytes(), stored, cached }
    }

    /// The bytes that must be freed before a cache may take `bytes` more. Caches leave twice as much free as stored files do,
    /// so they give way first.
    #[doc(hidden)]
    pub fn bytes_missing_for_cache(self, bytes: u64) -> u64 {
        bytes.saturating_add(2 * self.kept_bytes()).saturating_sub(self.free_bytes)
    }

    /// The free bytes that the jobs of people with the role `submit` can take in the database.
    pub fn free_bytes_for_people(self) -> u64 {
        self.free_bytes.saturating_sub(self.kept_bytes() / 4)
    }
}

/// The resources that this process uses.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ProcessUsage {
    /// Processor time since its start, in seconds.
    pub cpu_seconds: f64,
    /// Memory that is not swapped out, in bytes.
    pub resident_bytes: u64,
    /// The number of open files and sockets.
    pub open_files: usize,
    /// When the process was started, in seconds since 1970.
    pub started_at: f64,
}

impl ProcessUsage {
    /// Measures this process. `None` if the kernel does not report it.
    pub fn of_this_process() -> Option<Self> {
        let stat = Stat(fs::read_to_string("/proc/self/stat").ok()?);
        let ticks_per_second = rustix::param::clock_ticks_per_second() as f64;
        Some(Self {
            cpu_seconds: stat.cpu_ticks()? as f64 / ticks_per_second,
            resident_bytes: stat.resident_pages()?.saturating_mul(rustix::param::page_size() as u64),
            open_files: fs::read_dir("/proc/self/fd").ok()?.count(),
            started_at: booted_at()?.unix_ms() as f64 / 1_000.0 + stat.start_ticks()? as f64 / ticks_per_second,
        })
    }
}

/// The time at which the machine was started, by its wall clock. `None` if the kernel does not report it.
pub fn booted_at() -> Option<Timestamp> {
    let text = fs::read_to_string("/proc/stat").ok()?;
    let seconds: u64 = text.lines().find_map(|line| line.strip_prefix("btime ")?.trim().parse().ok())?;
    Some(Timestamp(seconds.checked_mul(1_000)?))
}

/// The host name of the machine without its domain. `None` if it has none.
pub fn hostname() -> Option<String> {
    let system = rustix::system::uname();
    let name = system.nodename().to_str().ok()?.split('.').next()?.trim();
    (!name.is_empty()).then(|| name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    /// A simulated machine with 4 processors and 8 GiB of memory, of which 6 GiB are available.
    fn machine(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        write(&root, "proc/meminfo", "MemTotal:        8388608 kB\nMemFree: 1 kB\nMemAvailable:    6291456 kB\n");
        write(&root, "proc/stat", "cpu  100 0 100 800 0 0 0 0 0 0\ncpu0 1 2 3 4\n");
        for (path, text) in files {
            write(&root, path, text);
        }
        root
    }

    fn write(root: &tempfile::TempDir, path: &str, text: &str) {
        let path = root.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn watch(root: &tempfile::TempDir) -> Machine {
        Machine::under(root.path(), root.path(), vec![0, 1, 2, 3])
    }

    #[test]
    fn offline_processors_are_not_offered() {
        let root = machine(&[("proc/self/status", "Cpus_allowed_list:\t0-4095\n")]);
        let online =
            fs::read_to_string("/proc/stat").unwrap().lines().filter(|line| line.starts_with("cpu")).count() - 1;
        let slots = Machine::under(root.path(), root.path(), allowed_processors()).capacity().slots as usize;
        assert!(slots >= std::thread::available_parallelism().unwrap().get() && slots <= online, "{slots}");
    }

    #[test]
    fn without_limits_the_capacity_is_that_of_the_machine() {
        let root = machine(&[]);
        let mut machine = watch(&root);
        let expected =
            Resources { cpus: Cpus::whole(4), memory: Memory { bytes: 8 * GIB }, slots: 4, ..Resources::default() };
        assert_eq!(machine.capacity(), expected);
        write(&root, "proc/stat", "cpu  150 0 150 1000 100 0 0 0 0 0\n");
        let load = machine.sample();
        assert_eq!((load.cpu_permille, load.memory_available_bytes), (250, 6 * GIB));
        assert!(machine.free_disk_bytes() > 0);
        assert_eq!(machine.sample().cpu_permille, 0, "no time has passed");
    }

    #[test]
    fn lowest_limit_of_nested_version_2_groups_counts() {
        let root = machine(&[
            ("proc/self/cgroup", "0::/outer/inner\n"),
            ("proc/self/mountinfo", "31 23 0:26 / /sys/fs/cgroup rw,nosuid shared:9 - cgroup2 cgroup2 rw\n"),
            ("sys/fs/cgroup/outer/cpu.max", "150000 100000\n"),
            ("sys/fs/cgroup/outer/memory.max", "max\n"),
            ("sys/fs/cgroup/outer/inner/cpu.max", "max 100000\n"),
            ("sys/fs/cgroup/outer/inner/memory.max", "2147483648\n"),
            ("sys/fs/cgroup/outer/inner/memory.current", "1610612736\n"),
            ("sys/fs/cgroup/outer/inner/memory.stat", "anon 5\ninactive_file 536870912\n"),
            ("sys/fs/cgroup/outer/inner/pids.max", "max\n"),
            ("sys/fs/cgroup/outer/pids.max", "2000\n"),
            ("proc/sys/kernel/pid_max", "32768\n"),
        ]);
        assert_eq!(max_processes_under(root.path()), 2_000);
        let mut machine = watch(&root);
        let expected = Resources {
            cpus: Cpus { millis: 1_500 },
            memory: Memory { bytes: 2 * GIB },
            slots: 2,
            ..Resources::default()
        };
        assert_eq!(machine.capacity(), expected);
        assert_eq!(machine.sample().memory_available_bytes, GIB);
    }

    #[test]
    fn limits_of_a_container_with_version_1_groups_count() {
        let root = machine(&[
            ("proc/self/cgroup", "4:memory:/docker/ab12\n3:cpu,cpuacct:/docker/ab12\n0::/\n"),
            (
                "proc/self/mountinfo",
                "40 30 0:35 /docker/ab12 /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory\n\
                 41 30 0:36 /docker/ab12 /sys/fs/cgroup/cpu ro master:2 - cgroup cgroup rw,cpu,cpuacct\n\
                 42 30 0:37 / /sys/fs/cgroup/unified ro - cgroup2 cgroup2 rw\n",
            ),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "1073741824\n"),
            ("sys/fs/cgroup/memory/memory.usage_in_bytes", "536870912\n"),
            ("sys/fs/cgroup/cpu/cpu.cfs_quota_us", "-1\n"),
            ("sys/fs/cgroup/cpu/cpu.cfs_period_us", "100000\n"),
        ]);
        let mut machine = watch(&root);
        let expected =
            Resources { cpus: Cpus::whole(4), memory: Memory { bytes: GIB }, slots: 4, ..Resources::default() };
        assert_eq!(machine.capacity(), expected);
        assert_eq!(machine.sample().memory_available_bytes, GIB / 2);
    }

    #[test]
    fn page_cache_below_a_limit_is_free_but_a_tmpfs_is_not() {
        let version_2 = machine(&[
            ("proc/self/cgroup", "0::/\n"),
            ("proc/self/mountinfo", "31 23 0:26 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw\n"),
            ("sys/fs/cgroup/memory.max", "1000\n"),
            ("sys/fs/cgroup/memory.current", "900\n"),
            ("sys/fs/cgroup/memory.stat", "anon 100\nfile 800\nshmem 200\ninactive_file 50\nactive_file 550\n"),
        ]);
        let statistics =
            "inactive_file 1\nactive_file 2\ntotal_cache 800\ntotal_inactive_file 50\ntotal_active_file 550\n";
        let version_1 = machine(&[
            ("proc/self/cgroup", "4:memory:/\n"),
            ("proc/self/mountinfo", "40 30 0:35 / /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory\n"),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "1000\n"),
            ("sys/fs/cgroup/memory/memory.usage_in_bytes", "900\n"),
            ("sys/fs/cgroup/memory/memory.stat", statistics),
        ]);
        assert_eq!([version_1, version_2].map(|root| watch(&root).sample().memory_available_bytes), [700, 700]);
    }

    #[test]
    fn cache_of_zfs_is_free_down_to_its_minimum() {
        let available = |size: u64| {
            let statistics =
                format!("name type data\nc 4 1\nc_min   4    {}\nsize   4    {size}\nhdr_size 4 1\n", GIB / 2);
            watch(&machine(&[("proc/spl/kstat/zfs/arcstats", &statistics)])).sample().memory_available_bytes
        };
        assert_eq!(available(3 * GIB / 2), 7 * GIB);
        assert_eq!(available(GIB / 4), 6 * GIB);
        assert_eq!(available(50 * GIB), 6 * GIB, "this is the cache of a container's host");
    }

    #[test]
    fn pinned_node_counts_only_the_load_of_its_processors() {
        let load = |processors: &[usize], later: &str| {
            let idle = later.replace("100", "0");
            let root = machine(&[("proc/stat", &idle)]);
            let mut machine = Machine::under(root.path(), root.path(), processors.to_vec());
            write(&root, "proc/stat", later);
            machine.sample().cpu_permille
        };
        let first_is_busy = "cpu  100 0 0 100\ncpu0 100 0 0 0\ncpu1 0 0 0 100\n";
        assert_eq!([load(&[0], first_is_busy), load(&[1], first_is_busy)], [1_000, 0]);
        assert_eq!(load(&[0, 1], first_is_busy), 500);
        assert_eq!(load(&[1, 5], first_is_busy), 500, "a container has numbered its processors anew");
        assert_eq!(load(&[1], "cpu  100 0 0 100\n"), 500);
    }

    #[test]
    fn machine_with_unreadable_files_has_a_processor_and_no_memory() {
        let silent = tempfile::tempdir().unwrap();
        let mut machine_of_nothing = watch(&silent);
        assert!(machine_of_nothing.capacity().cpus.millis >= 1_000);
        assert_eq!(machine_of_nothing.capacity().memory.bytes, 0);
        assert_eq!(machine_of_nothing.sample().cpu_permille, 0);

        let odd = machine(&[
            ("proc/meminfo", "MemTotal: 99999999999999999999 kB\nMemAvailable\n"),
            ("proc/stat", "cpu  18446744073709551615 18446744073709551615 1\n"),
            ("proc/self/cgroup", "::\n0::/../..\n"),
            ("proc/self/mountinfo", "- cgroup2\n1 2 3 / /sys/fs/cgroup rw - cgroup2\n"),
            ("sys/fs/cgroup/cpu.max", "5 0\n"),
        ]);
        let mut machine_of_nonsense = watch(&odd);
        assert!(machine_of_nonsense.capacity().cpus.millis >= 1_000);
        assert_eq!(machine_of_nonsense.sample().memory_available_bytes, 0);
    }

    #[test]
    fn out_of_memory_kills_are_counted_in_the_nodes_own_group() {
        let whole = machine(&[("proc/vmstat", "oom_killed_not 9\noom_kill 4\n")]);
        let kills = MemoryKills::under(whole.path());
        assert_eq!((kills.count(), kills.is_of_cgroup()), (Some(4), false));

        let grouped = machine(&[
            ("proc/self/cgroup", "0::/outer/inner\n"),
            ("proc/self/mountinfo", "31 23 0:26 / /sys/fs/cgroup rw,nosuid shared:9 - cgroup2 cgroup2 rw\n"),
            ("sys/fs/cgroup/outer/inner/cgroup.procs", ""),
            ("sys/fs/cgroup/outer/memory.events", "oom_kill 9\n"),
            ("sys/fs/cgroup/outer/memory.events.local", "low 0\noom 3\noom_kill 2\noom_group_kill 0\n"),
            ("proc/vmstat", "oom_kill 40\n"),
        ]);
        let kills = MemoryKills::under(grouped.path());
        assert_eq!((kills.count(), kills.is_of_cgroup()), (Some(2), true));
        fs::write(grouped.path().join("sys/fs/cgroup/outer/inner/memory.events.local"), "oom_kill 1\n").unwrap();
        assert_eq!(kills.count(), Some(3), "the inner group has got the controller");
        assert_eq!(MemoryKills::under(tempfile::tempdir().unwrap().path()).count(), None);
    }

    #[test]
    fn real_machine_has_plausible_values() {
        let mut here = Machine::new(Path::new("/"));
        let (capacity, load) = (here.capacity(), here.sample());
        assert!(capacity.cpus.millis > 0 && capacity.slots > 0 && load.cpu_permille <= 1_000);
        assert!(load.memory_available_bytes <= capacity.memory.bytes);
        assert!(hostname().is_none_or(|name| !name.is_empty() && !name.contains('.')));
    }
}

//! Reads and parses the files that describe processes in `/proc`, see proc(5).
//!
//! A process can end at any time, so a missing file or field is no error. All reads block.

use std::fs;
use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use rustix::process::{Pid, Signal};

/// A process, with the inode of its directory in `/proc`. A later process with the same id gets another inode.
pub type ListedProcess = (Pid, u64);

/// Lists the processes of this machine.
pub fn processes() -> impl Iterator<Item = ListedProcess> {
    ids_in("/proc".to_owned())
}

/// Lists the threads of a process, including its first one.
pub fn threads_of(process: Pid) -> impl Iterator<Item = Pid> {
    ids_in(format!("/proc/{process}/task")).map(|(thread, _)| thread)
}

fn ids_in(dir: String) -> impl Iterator<Item = ListedProcess> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?, entry.ino())))
}

/// Returns the text of `/proc/PID/FILE`, or `None` if the process has ended. A process chooses its own name, so the file can
/// contain bytes that are not UTF-8.
pub fn read(process: Pid, file: &str) -> Option<String> {
    let bytes = fs::read(format!("/proc/{}/{file}", process.as_raw_nonzero())).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns the process with this id, as the standard library gives it. `None` for 0, which is the parent of the first one.
pub fn pid(id: u32) -> Option<Pid> {
    Pid::from_raw(i32::try_from(id).ok()?)
}

/// Lists a process, its parent, and so on.
pub fn ancestors(process: Pid) -> impl Iterator<Item = Pid> {
    std::iter::successors(Some(process), |child| pid(Status::of(*child)?.parent()?))
}

/// Returns the link to the binary of a process. It also leads to a binary that was deleted.
pub fn program(process: Pid) -> PathBuf {
    format!("/proc/{process}/exe").into()
}

/// Lists the open files of a process, as links to them.
pub fn descriptors(process: Pid) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(format!("/proc/{process}/fd")).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Whether one of the [`descriptors`] is open for writing.
pub fn can_write(descriptor: &Path) -> bool {
    descriptor.symlink_metadata().is_ok_and(|link| link.mode() & 0o200 != 0)
}

/// Returns a text that differs between machines, containers and boots, but outlasts a change of the host name.
pub fn host_instance() -> Option<String> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(format!("{} {}", boot.trim(), fs::read_link("/proc/self/ns/uts").ok()?.display()))
}

/// The text of `/proc/PID/stat`, see proc_pid_stat(5). A read takes a lock that the process can hold.
#[derive(Debug)]
pub struct Stat(pub String);

impl Stat {
    pub fn of(process: Pid) -> Option<Self> {
        read(process, "stat").map(Self)
    }

    /// Whether the process has ended, and is not reaped yet.
    pub fn has_ended(&self) -> bool {
        matches!(self.field(3), Some('Z' | 'X'))
    }

    /// Whether a signal or a debugger has stopped the process.
    pub fn is_stopped(&self) -> bool {
        matches!(self.field(3), Some('T' | 't'))
    }

    /// Whether the process runs, or waits for a processor or a disk.
    pub fn is_busy(&self) -> bool {
        matches!(self.field(3), Some('R' | 'D'))
    }

    /// The first 15 bytes of the name of its program.
    pub fn name(&self) -> &str {
        self.0.split_once('(').and_then(|(_, rest)| rest.rsplit_once(')')).map_or("", |(name, _)| name)
    }

    pub fn parent(&self) -> Option<u32> {
        self.field(4)
    }

    /// The process group. It is 0 for a group outside of the reader's pid namespace.
    pub fn group(&self) -> Option<u32> {
        self.field(5)
    }

    pub fn session(&self) -> Option<u32> {
        self.field(6)
    }

    /// The process group in the foreground of its terminal. `None` without a terminal.
    pub fn foreground_group(&self) -> Option<u32> {
        self.field(8)
    }

    /// The processor time in user mode and in the kernel, in clock ticks.
    pub(crate) fn cpu_ticks(&self) -> Option<u64> {
        Some(self.field::<u64>(14)? + self.field::<u64>(15)?)
    }

    /// The same, with the time of the children that the process has reaped.
    pub fn cpu_ticks_with_children(&self) -> Option<u64> {
        Some(self.cpu_ticks()? + self.field::<u64>(16)? + self.field::<u64>(17)?)
    }

    /// The time from the start of the machine to the start of the process, in clock ticks.
    pub fn start_ticks(&self) -> Option<u64> {
        self.field(22)
    }

    pub fn resident_pages(&self) -> Option<u64> {
        self.field(24)
    }

    /// Returns a field by its number in the manual. The name of the program may contain any character, and the third field
    /// follows its closing parenthesis.
    fn field<T: FromStr>(&self, number: usize) -> Option<T> {
        self.0.rsplit_once(')')?.1.split_whitespace().nth(number - 3)?.parse().ok()
    }
}

/// The text of `/proc/PID/status`, see proc_pid_status(5).
#[derive(Debug)]
pub struct Status(pub String);

impl Status {
    pub fn of(process: Pid) -> Option<Self> {
        read(process, "status").map(Self)
    }

    /// The letter of the state, such as `R` for runnable.
    pub fn state(&self) -> Option<char> {
        self.field("State:")?.chars().next()
    }

    /// Whether the process has been sent SIGKILL, or has already given up its memory.
    pub fn is_ending(&self) -> bool {
        let pending = self.field("ShdPnd:").and_then(|signals| u64::from_str_radix(signals, 16).ok()).unwrap_or(0);
        pending & (1 << (rustix::process::Signal::KILL.as_raw() - 1)) != 0 || self.field("VmRSS:").is_none()
    }

    fn parent(&self) -> Option<u32> {
        self.field("PPid:")?.parse().ok()
    }

    /// A bit for each ignored signal. The lowest one is for signal 1.
    pub(crate) fn ignored_signals(&self) -> Option<u64> {
        self.signals("SigIgn:")
    }

    fn signals(&self, label: &str) -> Option<u64> {
        u64::from_str_radix(self.field(label)?, 16).ok()
    }

    /// Whether the process handles or ignores a signal.
    pub fn survives(&self, signal: Signal) -> bool {
        self.has_signal("SigCgt:", signal) || self.has_signal("SigIgn:", signal)
    }

    /// Whether the process blocks the signal and has no handler for it, as for `signalfd`.
    pub fn awaits(&self, signal: Signal) -> bool {
        self.has_signal("SigBlk:", signal) && !self.survives(signal)
    }

    fn has_signal(&self, label: &str, signal: Signal) -> bool {
        self.signals(label).unwrap_or(0) >> (signal.as_raw() - 1) & 1 == 1
    }

    pub fn real_user(&self) -> Option<u32> {
        self.field("Uid:")?.split_whitespace().next()?.parse().ok()
    }

    pub fn peak_resident_bytes(&self) -> Option<u64> {
        Some(self.field("VmHWM:")?.strip_suffix(" kB")?.parse::<u64>().ok()? << 10)
    }

    /// The process that traces this one, if there is one.
    pub fn tracer(&self) -> Option<Pid> {
        Pid::from_raw(self.field("TracerPid:")?.parse().ok()?)
    }

    fn field(&self, label: &str) -> Option<&str> {
        self.0.lines().find_map(|line| line.strip_prefix(label)).map(str::trim)
    }
}

/// A line of `/proc/PID/uid_map`: `count` ids that begin at `inside` in the user namespace, and at `outside` in its parent.
#[derive(Debug, Clone, Copy)]
pub struct IdRange {
    pub inside: u64,
    pub outside: u64,
    pub count: u64,
}

pub fn id_ranges(uid_map: &str) -> impl Iterator<Item = IdRange> {
    uid_map.lines().filter_map(|line| {
        let mut numbers = line.split_whitespace().map(|number| number.parse().ok());
        Some(IdRange { inside: numbers.next()??, outside: numbers.next()??, count: numbers.next()?? })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_is_read_although_the_name_is_not_utf8() {
        let status = std::thread::spawn(|| {
            rustix::thread::set_name(c"\xff").unwrap();
            Status::of(rustix::thread::gettid())
        });
        assert_eq!(status.join().unwrap().unwrap().real_user(), Some(rustix::process::getuid().as_raw()));
    }

    #[test]
    fn name_of_a_program_cannot_forge_fields_of_stat() {
        let stat = Stat("9 (a) Z 1 1) S 7 8 0 0 0 0 0 0 0 0 20 3 0 0 0 0 1 0 500 0 64\n".to_owned());
        assert_eq!((stat.has_ended(), stat.parent(), stat.group()), (false, Some(7), Some(8)));
        assert_eq!([stat.cpu_ticks(), stat.start_ticks(), stat.resident_pages()], [23, 500, 64].map(Some));
    }
}

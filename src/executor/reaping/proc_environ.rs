//! Reads the environments of processes.
//!
//! The kernel locks the memory of a process to read its environment. A process can keep this lock for as long as it
//! lives, for instance while it waits for a file system that it provides itself. So another thread reads, and is left
//! behind if it takes too long. The processes of the same user are then skipped until it ends. Otherwise a user with
//! many such processes could delay each search for minutes.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind, Read};
use std::num::NonZeroI32;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use rustix::process::Pid;

use flockwork_io::isolated_users::is_isolated_user;
use flockwork_io::log::warn;
use flockwork_io::procfs::Status;

/// How long the kernel may take to return one environment, and all slow ones of a user in one search.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// A read that takes this long is slow. Usually it takes microseconds.
const SLOW_READ: Duration = Duration::from_millis(20);

/// A larger environment counts like a slow read, with [`TIME_PER_BYTE`] for searching it.
const LARGE_ENVIRONMENT_BYTES: usize = 32 << 10;
const TIME_PER_BYTE: Duration = Duration::from_nanos(10);

/// How much of an environment is read. Linux starts no program with more, but a process can later declare terabytes of its
/// memory to be its environment.
const MAX_ENVIRONMENT_BYTES: u64 = 6 << 20;

/// The threads that were left behind.
static LEFT_BEHIND: Mutex<BTreeMap<Skipped, JoinHandle<()>>> = Mutex::new(BTreeMap::new());

/// The processes that are skipped until a thread ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Skipped {
    /// The processes of this user.
    User(u32),
    /// The processes of all isolated jobs. One person can have many of these users.
    Isolated,
    /// This process of the node's own user, who means no harm.
    Process(NonZeroI32),
}

impl Skipped {
    /// Returns the processes to skip if this one cannot be read. Returns `None` if it has ended.
    fn because_of(process: Pid) -> Option<Self> {
        let user = Status::of(process)?.real_user()?;
        let is_own = user == rustix::process::geteuid().as_raw();
        Some(match user {
            _ if is_own => Self::Process(process.as_raw_nonzero()),
            _ if is_isolated_user(user) => Self::Isolated,
            _ => Self::User(user),
        })
    }
}

/// Reads the environments of several processes, one after the other.
#[derive(Debug, Default)]
pub(crate) struct EnvironmentReader {
    thread: Option<ReadingThread>,
    /// How long the reads have taken that were slow.
    slow: BTreeMap<Skipped, Duration>,
}

#[derive(Debug)]
struct ReadingThread {
    processes: Sender<Vec<Pid>>,
    answers: Receiver<Answer>,
    /// The process that the thread has begun to read last.
    latest: Arc<Mutex<Option<Pid>>>,
    thread: JoinHandle<()>,
}

/// The environments of the first processes of a list. A slow read ends the answer.
#[derive(Debug, Default)]
struct Answer {
    environments: Vec<Option<Vec<u8>>>,
    /// The time that the last read counts for, if that read was slow.
    slow: Option<Duration>,
}

impl Answer {
    fn read(processes: Vec<Pid>, latest: &Mutex<Option<Pid>>) -> Self {
        let (mut answer, first_begun) = (Self::default(), Instant::now());
        for process in processes {
            *latest.lock() = Some(process);
            let (begun, environment) = (Instant::now(), read_environment(process).ok());
            let (time, bytes) = (begun.elapsed(), environment.as_ref().map_or(0, Vec::len));
            answer.environments.push(environment);
            answer.slow =
                (time >= SLOW_READ || bytes > LARGE_ENVIRONMENT_BYTES).then(|| time + TIME_PER_BYTE * bytes as u32);
            if answer.slow.is_some() || first_begun.elapsed() >= SLOW_READ {
                break;
            }
        }
        answer
    }
}

impl ReadingThread {
    fn start() -> Option<Self> {
        let ((processes, asked), (answer, answers)) = (channel(), channel());
        let latest = Arc::<Mutex<_>>::default();
        let noted = Arc::clone(&latest);
        let read_all = move || drop(asked.iter().try_for_each(|list| answer.send(Answer::read(list, &noted))));
        let thread = std::thread::Builder::new().name("environment".to_owned()).spawn(read_all).ok()?;
        Some(Self { processes, answers, latest, thread })
    }
}

impl EnvironmentReader {
    /// Returns the environment of a process: `NAME=VALUE`, each with a zero byte behind it. Returns `None` if it cannot be
    /// read, or not in time. Blocks.
    pub(crate) fn read(&mut self, process: Pid) -> Option<Vec<u8>> {
        self.read_some(&mut vec![process]).pop().map(|(_, environment)| environment)
    }

    /// Like [`read`](Self::read), with one change of threads for many processes. Removes at least one from the list.
    pub(crate) fn read_some(&mut self, processes: &mut Vec<Pid>) -> Vec<(Pid, Vec<u8>)> {
        processes.retain(|process| may_have_environment(*process) && !self.skips(*process));
        let Some(&first) = processes.first() else { return Vec::new() };
        let asked = |reading: &ReadingThread| reading.processes.send(processes.clone()).is_ok();
        let Some(reading) = self.thread.take().or_else(ReadingThread::start).filter(asked) else {
            processes.remove(0);
            return Vec::new();
        };
        let answer = reading.answers.recv_timeout(READ_TIMEOUT);
        let latest = reading.latest.lock().take().unwrap_or(first);
        let slow = answer.as_ref().map_or(Some(READ_TIMEOUT), |answer| answer.slow);
        let skipped = slow.and_then(|_| Skipped::because_of(latest));
        if let Some((skipped, time)) = skipped.zip(slow) {
            *self.slow.entry(skipped).or_default() += time;
        }
        let Ok(Answer { environments, .. }) = answer else {
            warn!(process = %latest, "cannot read the environment of a process, to find out whether it belongs to a job");
            left_behind().extend(skipped.zip(Some(reading.thread)));
            processes.retain(|process| *process != latest);
            return Vec::new();
        };
        self.thread = Some(reading);
        processes
            .drain(..environments.len())
            .zip(environments)
            .filter_map(|(process, read)| Some((process, read?)))
            .collect()
    }

    /// Whether earlier reads took too long, in this search or before.
    fn skips(&self, process: Pid) -> bool {
        let mut left_behind = left_behind();
        left_behind.retain(|_, thread| !thread.is_finished());
        if left_behind.is_empty() && self.slow.is_empty() {
            return false;
        }
        let is_too_slow = |skipped| self.slow.get(&skipped).is_some_and(|time| *time >= READ_TIMEOUT);
        Skipped::because_of(process).is_none_or(|skipped| left_behind.contains_key(&skipped) || is_too_slow(skipped))
    }
}

fn read_environment(process: Pid) -> io::Result<Vec<u8>> {
    let file = fs::File::open(format!("/proc/{}/environ", process.as_raw_nonzero()))?;
    // Without a capacity, the usual environment takes many reads.
    let mut environment = Vec::with_capacity(8 << 10);
    file.take(MAX_ENVIRONMENT_BYTES).read_to_end(&mut environment)?;
    Ok(environment)
}

/// Returns `false` for threads of the kernel, and for processes that the node may not read. These are most processes of a
/// machine, and this check needs no other thread.
fn may_have_environment(process: Pid) -> bool {
    let program = fs::read_link(format!("/proc/{}/exe", process.as_raw_nonzero()));
    !program.is_err_and(|error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied))
}

fn left_behind() -> MutexGuard<'static, BTreeMap<Skipped, JoinHandle<()>>> {
    LEFT_BEHIND.lock()
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn environments_of_several_processes_are_read() {
        let mut reader = EnvironmentReader::default();
        for value in ["NUMBER=1", "NUMBER=2"] {
            let (name, number) = value.split_once('=').unwrap();
            let mut program = Command::new("sh");
            program.args(["-c", "echo; read -r _"]).stdin(Stdio::piped()).stdout(Stdio::piped());
            let mut child = program.env(name, number).spawn().unwrap();
            // The environment is complete when the program runs.
            child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
            let environment = reader.read(Pid::from_child(&child)).unwrap();
            drop(child.stdin.take());
            child.wait().unwrap();
            assert!(environment.split(|byte| *byte == 0).any(|variable| variable == value.as_bytes()));
        }
        assert_eq!(reader.read(Pid::from_raw(i32::MAX).unwrap()), None);
    }
}

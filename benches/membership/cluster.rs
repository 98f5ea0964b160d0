//! Starts a cluster of processes, injects faults, and measures when each process has logged them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

/// Longest time until all processes have detected a fault.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(60);
/// Longest time from the last start until all processes see each other. Hundreds of them start slowly on a small machine.
const JOIN_TIMEOUT: Duration = Duration::from_secs(240);
/// Delay between the starts of two processes.
const START_INTERVAL: Duration = Duration::from_millis(50);
/// Delay between two measurements, so that the cluster has recovered from the last fault. It is longer after a freeze,
/// because a process that was frozen distrusts its own timing for some seconds.
const SETTLE_DELAY: Duration = Duration::from_secs(2);
const SETTLE_DELAY_AFTER_FREEZE: Duration = Duration::from_secs(8);
/// Longest time for an orderly shutdown. Then the process is killed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of log lines that are kept for each process, to print them after an error.
const MAX_LOG_LINES: usize = 12;

/// A program whose processes form a cluster. A process is named by its index (`place`).
pub(crate) trait System {
    fn name(&self) -> &'static str;
    /// Returns the command that starts process `place` with its log on standard error or output.
    fn command(&self, place: usize) -> Command;
    /// Returns a function that parses a log line. It returns `None` for lines without a member change.
    fn reader(&self) -> fn(&str) -> Option<Observation>;
    /// Makes process `place` publish an urgent change, which the others log as `Changed`.
    fn change(&self, place: usize, number: usize);
    /// Reverts the change, so that the others log `Alive`. Returns false if the system has nothing to revert.
    fn change_back(&self, place: usize) -> bool;
    /// The signal that asks for an orderly shutdown.
    fn leave_signal(&self) -> Signal;

    /// Runs tasks that need all slots for `span`. Returns their number and their ideal seconds, or `None` if the
    /// system runs no jobs.
    fn run_array(&self, _span: Duration) -> Option<(usize, f64)> {
        None
    }
}

/// A change of a member that another process has logged. The number is the member's index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Observation {
    Alive(usize),
    Suspected(usize),
    Down(usize),
    Left(usize),
    Changed(usize),
}

impl Observation {
    /// Returns the name of the process `place`, as it appears in logs.
    pub(crate) fn name_of(place: usize) -> String {
        format!("n{place}")
    }

    /// Returns the index of the process with this name.
    pub(crate) fn place_of(name: &str) -> Option<usize> {
        name.strip_prefix('n')?.parse().ok()
    }
}

/// A log line about a change: when it was written, and by which process.
#[derive(Debug)]
struct SeenChange {
    at: Instant,
    by: usize,
    what: Observation,
}

/// When half of the processes, and when the last one, had logged a change.
#[derive(Debug, Clone, Copy)]
struct DetectionTimes {
    median: Instant,
    last: Instant,
    last_by: usize,
}

/// The results of the measurement on an overloaded machine.
pub(crate) struct Overload {
    pub false_downs: usize,
    pub suspicions: usize,
}

pub(crate) struct Cluster<'a> {
    system: &'a dyn System,
    processes: BTreeMap<usize, Child>,
    frozen: BTreeSet<usize>,
    count: usize,
    sender: mpsc::Sender<SeenChange>,
    receiver: mpsc::Receiver<SeenChange>,
    seen: Vec<SeenChange>,
    false_downs: usize,
    /// The last log lines of each process, to print them after an error.
    logs: BTreeMap<usize, Arc<Mutex<VecDeque<String>>>>,
}

impl<'a> Cluster<'a> {
    pub(crate) fn new(system: &'a dyn System, count: usize) -> Self {
        let (sender, receiver) = mpsc::channel();
        Self {
            system,
            processes: BTreeMap::new(),
            frozen: BTreeSet::new(),
            count,
            sender,
            receiver,
            seen: Vec::new(),
            false_downs: 0,
            logs: BTreeMap::new(),
        }
    }

    fn start(&mut self, place: usize) {
        let mut child = self
            .system
            .command(place)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("the program starts");
        self.listen(place, child.stdout.take().expect("the output is a pipe"));
        self.listen(place, child.stderr.take().expect("the output is a pipe"));
        self.processes.insert(place, child);
    }

    /// Reads a log and notes the time of each line, in a thread that does nothing else.
    fn listen(&mut self, by: usize, log: impl std::io::Read + Send + 'static) {
        let sender = self.sender.clone();
        let kept = Arc::clone(self.logs.entry(by).or_default());
        let (lines, read) = mpsc::channel();
        thread::spawn(move || {
            for line in BufReader::new(log).lines().map_while(Result::ok) {
                if lines.send((Instant::now(), line)).is_err() {
                    return;
                }
            }
        });
        // A second thread parses the lines, so that parsing does not delay the time of the next line.
        let read_line = self.system.reader();
        thread::spawn(move || {
            for (at, line) in read {
                let mut kept = kept.lock().expect("no thread panics while it holds this lock");
                kept.truncate(MAX_LOG_LINES - 1);
                kept.push_front(line.clone());
                drop(kept);
                if let Some(what) = read_line(&line)
                    && sender.send(SeenChange { at, by, what }).is_err()
                {
                    return;
                }
            }
        });
    }

    /// Starts all processes, one after the other. Returns the time from the last start until all see each other.
    /// All times are by the clocks of the processes, which run `slowdown` times slower.
    pub(crate) fn join(&mut self, slowdown: u32) -> Option<Duration> {
        let began = Instant::now();
        for place in 0..self.count {
            self.start(place);
            self.settle(START_INTERVAL * slowdown);
        }
        let last_start = Instant::now() - START_INTERVAL * slowdown;
        let deadline = last_start + JOIN_TIMEOUT * slowdown;
        let all: BTreeSet<usize> = (0..self.count).collect();
        let mut last = last_start;
        for place in 0..self.count {
            let others = all.iter().copied().filter(|other| *other != place).collect();
            let known = self.wait_until(deadline, began, &others, Observation::Alive(place))?;
            last = last.max(known.last);
        }
        Some((last - last_start) / slowdown)
    }

    /// Waits for `span`, and collects changes meanwhile.
    pub(crate) fn settle(&mut self, span: Duration) {
        let until = Instant::now() + span;
        while let Some(left) = until.checked_duration_since(Instant::now()) {
            if let Ok(seen) = self.receiver.recv_timeout(left) {
                self.take(seen);
            }
        }
    }

    fn take(&mut self, seen: SeenChange) {
        if let Observation::Down(about) = seen.what {
            let runs = |place: usize| self.processes.contains_key(&place) && !self.frozen.contains(&place);
            if runs(about) && runs(seen.by) {
                self.false_downs += 1;
                println!("false detection: n{} declared n{about} down", seen.by);
            }
        }
        self.seen.push(seen);
    }

    /// Waits until all `observers` have logged `what`. Ignores the lines that were logged before `since`.
    fn wait_for(&mut self, since: Instant, observers: &BTreeSet<usize>, what: Observation) -> Option<DetectionTimes> {
        self.wait_until(Instant::now() + DETECTION_TIMEOUT, since, observers, what)
    }

    fn wait_until(
        &mut self,
        deadline: Instant,
        since: Instant,
        observers: &BTreeSet<usize>,
        what: Observation,
    ) -> Option<DetectionTimes> {
        let mut missing = observers.clone();
        let mut times = Vec::new();
        let mut next = 0;
        loop {
            while let Some(seen) = self.seen.get(next) {
                next += 1;
                if seen.at >= since && seen.what == what && missing.remove(&seen.by) {
                    times.push((seen.at, seen.by));
                }
            }
            if missing.is_empty() {
                times.sort_unstable();
                let ((median, _), (last, last_by)) = (*times.get(times.len() / 2)?, *times.last()?);
                return Some(DetectionTimes { median, last, last_by });
            }
            let Some(left) = deadline.checked_duration_since(Instant::now()) else {
                println!("{}: {missing:?} did not log {what:?}; the end of that process's log:", self.system.name());
                let (Observation::Alive(place)
                | Observation::Suspected(place)
                | Observation::Down(place)
                | Observation::Left(place)
                | Observation::Changed(place)) = what;
                for line in self.logs[&place].lock().expect("no thread panics while it holds this lock").iter().rev() {
                    println!("    {line}");
                }
                return None;
            };
            if let Ok(seen) = self.receiver.recv_timeout(left) {
                self.take(seen);
            }
        }
    }

    /// Returns the indexes of all running processes except `place`.
    fn others(&self, place: usize) -> BTreeSet<usize> {
        self.processes.keys().copied().filter(|other| *other != place).collect()
    }

    fn signal(&self, place: usize, signal: Signal) {
        let child = &self.processes[&place];
        let pid = Pid::from_raw(i32::try_from(child.id()).expect("a pid fits into an i32")).expect("a pid is never 0");
        kill_process(pid, signal).expect("the process runs");
    }

    /// Freezes a process until all others have declared it down.
    pub(crate) fn freeze(&mut self, victim: usize) -> Option<Duration> {
        let others = self.others(victim);
        self.frozen.insert(victim);
        let began = Instant::now();
        self.signal(victim, Signal::STOP);
        let known = self.wait_for(began, &others, Observation::Down(victim));
        let since = Instant::now();
        self.signal(victim, Signal::CONT);
        self.wait_for(since, &others, Observation::Alive(victim));
        self.frozen.remove(&victim);
        self.settle(SETTLE_DELAY_AFTER_FREEZE);
        self.print_times("frozen", victim, known, began)
    }

    /// Kills a process, waits until all others have declared it down, and starts it again.
    pub(crate) fn kill(&mut self, victim: usize) -> Option<Duration> {
        let others = self.others(victim);
        let mut child = self.processes.remove(&victim).expect("the process runs");
        let began = Instant::now();
        child.kill().expect("the process runs");
        child.wait().expect("the process is a child of this one");
        let known = self.wait_for(began, &others, Observation::Down(victim));
        self.start_again(victim, &others);
        self.print_times("killed", victim, known, began)
    }

    /// Makes a process publish an urgent change.
    pub(crate) fn change(&mut self, changed: usize) -> Option<Duration> {
        let others = self.others(changed);
        let began = Instant::now();
        self.system.change(changed, self.seen.len());
        let known = self.wait_for(began, &others, Observation::Changed(changed));
        let since = Instant::now();
        if self.system.change_back(changed) {
            self.wait_for(since, &others, Observation::Alive(changed));
        }
        self.settle(SETTLE_DELAY);
        self.print_times("changed", changed, known, began)
    }

    /// Shuts a process down in an orderly way, and starts it again.
    pub(crate) fn leave(&mut self, leaver: usize) -> Option<Duration> {
        let others = self.others(leaver);
        let began = Instant::now();
        self.signal(leaver, self.system.leave_signal());
        let known = self.wait_for(began, &others, Observation::Left(leaver));
        let mut child = self.processes.remove(&leaver).expect("the process runs");
        let deadline = Instant::now() + EXIT_TIMEOUT;
        while child.try_wait().expect("the process is a child of this one").is_none() {
            if Instant::now() > deadline {
                println!("n{leaver} did not exit within {EXIT_TIMEOUT:?}; killing it");
                child.kill().expect("the process runs");
            }
            self.settle(Duration::from_millis(20));
        }
        self.start_again(leaver, &others);
        self.print_times("left", leaver, known, began)
    }

    fn start_again(&mut self, place: usize, others: &BTreeSet<usize>) {
        let since = Instant::now();
        self.start(place);
        self.wait_for(since, others, Observation::Alive(place));
        self.settle(SETTLE_DELAY);
    }

    fn print_times(&self, what: &str, place: usize, known: Option<DetectionTimes>, began: Instant) -> Option<Duration> {
        let DetectionTimes { median, last, last_by } = known?;
        let (median, last) = (median - began, last - began);
        println!(
            "{}: n{place} {what}: half of the others detected it after {median:.2?}, the last one (n{last_by}) after {last:.2?}",
            self.system.name()
        );
        Some(last)
    }

    /// Number of times that a running process declared another running process down.
    pub(crate) fn false_downs(&self) -> usize {
        self.false_downs
    }

    pub(crate) fn pids(&self) -> Vec<u32> {
        self.processes.values().map(Child::id).collect()
    }

    /// Measures false detections while twice as many busy processes as there are CPUs run on the machine.
    pub(crate) fn overload(&mut self, span: Duration) -> Overload {
        let processors = thread::available_parallelism().map_or(2, usize::from);
        println!("{}: {} busy processes beside the cluster, for {span:?}", self.system.name(), processors * 2);
        let busy = || Command::new("sh").args(["-c", "while :; do :; done"]).spawn().expect("a shell starts");
        let mut processes: Vec<Child> = (0..processors * 2).map(|_| busy()).collect();
        let (from, downs) = (self.seen.len(), self.false_downs);
        self.settle(span);
        for child in &mut processes {
            // These processes never exit by themselves.
            let _ = child.kill();
            let _ = child.wait();
        }
        let suspicions = self.seen[from..].iter().filter(|seen| matches!(seen.what, Observation::Suspected(_))).count();
        Overload { false_downs: self.false_downs - downs, suspicions }
    }
}

impl Drop for Cluster<'_> {
    fn drop(&mut self) {
        for child in self.processes.values_mut() {
            // Ignore errors: some processes may have exited already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

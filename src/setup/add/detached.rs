//! Runs the node of `flockwork add` without systemd: below a supervisor in its own session, which cron starts at a boot.
//!
//! - The supervisor restarts the node in the same cases as the unit does, and passes SIGTERM on.
//! - It locks its pid file, so only one runs, and a process id in an unlocked file means nothing.

use std::fs::{self, File, TryLockError};
use std::io::Write;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use flockwork_client::output::error::{Failure, Kind, Outcome, exit};
use flockwork_client::signals::interrupts::Interrupts;
use flockwork_io::locked_file::LockedFile;
use flockwork_io::{private, procfs};
use rustix::process::{Pid, Signal, kill_process, test_kill_process};

use super::service_files::{SYSTEM_PROGRAM, ServiceFiles, USER_PROGRAM, cannot_write};
use super::tools::run_with_input;

const RESTART_DELAY: Duration = Duration::from_secs(2);
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// A larger log moves to `node.log.1`, and replaces the one before.
const MAX_LOG_BYTES: u64 = 16 << 20;
const LOG_CHECK_INTERVAL: Duration = Duration::from_mins(1);

pub(super) fn is_running(files: &ServiceFiles) -> bool {
    File::open(files.pid_file()).is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Starts the supervisor with a new log. It ends if the node fails before it is ready.
pub(super) fn start(files: &ServiceFiles) -> Result<Child, Failure> {
    let log = open_log(files)?;
    rotate_log(files, &log, 0);
    let mut command = Command::new(files.program());
    command.args(["added-node", "supervise", "--first-start"]).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
    command.spawn().map_err(|error| cannot_start(files, &error))
}

/// Stops the supervisor if it runs, and waits for its end.
pub(super) fn stop(files: &ServiceFiles) -> std::io::Result<()> {
    if is_running(files)
        && let Some(pid) = fs::read_to_string(files.pid_file())?.trim().parse().ok().and_then(Pid::from_raw)
    {
        kill_process(pid, Signal::TERM)?;
        File::open(files.pid_file())?.lock_shared()?;
        // The lock ends just before the process does. A first process that reaps no children leaves it for ever.
        let deadline = Instant::now() + EXIT_TIMEOUT;
        while test_kill_process(pid).is_ok() && Instant::now() < deadline {
            std::thread::sleep(EXIT_TIMEOUT / 100);
        }
    }
    Ok(())
}

/// Runs the node until it ends for good, or until a signal arrives.
pub(super) async fn supervise(files: &ServiceFiles, mut is_first_start: bool) -> Outcome {
    // This fails only for the leader of a process group, which neither the installer nor a shell of cron makes.
    let _ = rustix::process::setsid();
    let mut interrupts = Interrupts::listen()?;
    let _lock = lock_pid_file(files)?;
    let log = open_log(files)?;
    loop {
        let mut command = tokio::process::Command::new(files.program());
        command.args(["added-node", "run"]).stdin(Stdio::null()).stdout(Stdio::null());
        command.stderr(open_log(files)?);
        let mut node = command.spawn().map_err(|error| cannot_start(files, &error))?;
        let mut is_stopping = false;
        let status = loop {
            rotate_log(files, &log, MAX_LOG_BYTES);
            tokio::select! {
                status = node.wait() => break status.map_err(|error| cannot_start(files, &error))?,
                () = async { if is_stopping { interrupts.urgent().await } else { interrupts.next().await } } => {
                    is_stopping = true;
                    // An installer then waits for the end of the node, and starts it again.
                    let _ = fs::remove_file(files.announcement());
                    if let Some(pid) = node.id().and_then(|pid| Pid::from_raw(pid.cast_signed())) {
                        // The node may have ended by itself.
                        let _ = kill_process(pid, Signal::TERM);
                    }
                }
                () = tokio::time::sleep(LOG_CHECK_INTERVAL) => {}
            }
        };
        let code = status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(exit::FAILED);
        is_first_start &= !fs::metadata(files.announcement()).is_ok_and(|file| file.len() > 0);
        if is_stopping || is_first_start || [exit::SUCCESS, exit::USAGE, exit::REFUSED].contains(&code) {
            return Ok(code);
        }
        // A full disk must not prevent the restart.
        let _ = writeln!(&log, "flockwork: the node ended with {status}, and starts again");
        tokio::select! {
            () = tokio::time::sleep(RESTART_DELAY) => {}
            () = interrupts.next() => return Ok(exit::SUCCESS),
        }
    }
}

/// Adds the line to the user's crontab that starts the supervisor at a boot. An error says why none will start.
pub(super) fn start_at_boot(files: &ServiceFiles) -> Result<(), String> {
    let line = crontab_line(files);
    let mut table = match run_with_input("crontab", &["-l"], b"") {
        Ok(table) => table,
        // The second text is that of BusyBox. After any other error, a new table could replace the user's lines.
        Err(message) if message.contains("no crontab") || message.contains("can't open") => Vec::new(),
        Err(message) => return Err(message),
    };
    if !table.split(|byte| *byte == b'\n').any(|present| present == line.as_bytes()) {
        let separator = if table.last().is_some_and(|last| *last != b'\n') { "\n" } else { "" };
        table.extend(format!("{separator}{line}\n").bytes());
        run_with_input("crontab", &["-"], &table)?;
    }
    if is_cron_missing() { Err("its crontab has the line, but no cron daemon runs".to_owned()) } else { Ok(()) }
}

/// Removes the line of [`start_at_boot`]. It is no error if the host has no such line, or no cron.
pub(super) fn remove_from_crontab(files: &ServiceFiles) -> Result<(), String> {
    let (table, line) = (run_with_input("crontab", &["-l"], b"").unwrap_or_default(), crontab_line(files));
    let lines = table.split_inclusive(|byte| *byte == b'\n');
    let rest: Vec<u8> =
        lines.filter(|present| present.trim_ascii_end() != line.as_bytes()).flatten().copied().collect();
    if rest == table { Ok(()) } else { run_with_input("crontab", &["-"], &rest).map(drop) }
}

/// Removes the table that is left if the line of [`start_at_boot`] was its only one.
pub(super) fn remove_empty_crontab() {
    if run_with_input("crontab", &["-l"], b"").is_ok_and(|table| table.is_empty()) {
        // It does no harm if it stays.
        let _ = run_with_input("crontab", &["-r"], b"");
    }
}

fn crontab_line(files: &ServiceFiles) -> String {
    let program = if files.is_root { SYSTEM_PROGRAM.to_owned() } else { format!("\"$HOME/{USER_PROGRAM}\"") };
    format!("@reboot {program} added-node supervise >/dev/null 2>&1")
}

/// Whether this user sees the processes of root, and cron is not among them.
fn is_cron_missing() -> bool {
    let mut names = procfs::processes().filter_map(|(process, _)| procfs::read(process, "comm"));
    procfs::read(Pid::INIT, "comm").is_some() && !names.any(|name| ["cron", "crond", "fcron"].contains(&name.trim()))
}

fn lock_pid_file(files: &ServiceFiles) -> Result<LockedFile, Failure> {
    let path = files.pid_file();
    let file = private::file_options().append(true).create(true).open(&path).map_err(cannot_write(&path))?;
    let mut file = LockedFile::try_lock(file).map_err(|error| match error {
        TryLockError::WouldBlock => Failure::new(Kind::Refused, "the node already runs"),
        TryLockError::Error(error) => cannot_write(&path)(error),
    })?;
    file.set_len(0).and_then(|()| writeln!(file, "{}", std::process::id())).map_err(cannot_write(&path))?;
    Ok(file)
}

fn open_log(files: &ServiceFiles) -> Result<File, Failure> {
    let path = files.log();
    private::file_options().append(true).create(true).open(&path).map_err(cannot_write(&path))
}

/// Empties a log that is larger than `limit`, after a copy. The node keeps its file open, so a rename would not do.
fn rotate_log(files: &ServiceFiles, log: &File, limit: u64) {
    if log.metadata().is_ok_and(|file| file.len() > limit) {
        // If the disk is full, the copy fails, and the space matters more than the old lines.
        let _ = fs::copy(files.log(), files.log().with_extension("log.1"));
        let _ = log.set_len(0);
    }
}

fn cannot_start(files: &ServiceFiles, error: &std::io::Error) -> Failure {
    Failure::new(Kind::Failed, format!("cannot run {}: {error}", files.program().display()))
}

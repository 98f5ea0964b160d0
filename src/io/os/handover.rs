//! Replaces the binary of this process, and passes a record and open files to the new one.
//!
//! - The process keeps its id, its children and its cgroup.
//! - The new binary takes copies of the files. So it can pass all of them back until it drops the [`Descriptors`].
//! - A signal to stop waits until the new binary asks for it.
//! - An alarm ends a new binary that hangs.
//!
//! The record is MessagePack with named fields. Releases read those of each other, so a new field needs a default.

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use rustix::fs::MemfdFlags;
use rustix::io::FdFlags;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::inherited::is_ignored;

/// Has the process id and the descriptor of the record. With the id, a child process knows that it is not meant.
const VARIABLE: &str = "FLOCKWORK_HANDOVER";

/// How long the new binary may take until it calls [`confirm`].
const ALARM_SECONDS: u32 = 120;

const STOP_SIGNALS: [i32; 3] = [libc::SIGINT, libc::SIGTERM, libc::SIGHUP];

static IS_CONFIRMED: AtomicBool = AtomicBool::new(false);
static MUST_STOP: AtomicBool = AtomicBool::new(false);

/// The name of an open file in a record.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Descriptor(usize);

/// The open files that belong to a record.
#[derive(Debug, Default)]
pub struct Descriptors(Vec<OwnedFd>);

impl Descriptors {
    /// Adds a copy of the file.
    pub fn add(&mut self, file: impl AsFd) -> io::Result<Descriptor> {
        self.0.push(file.as_fd().try_clone_to_owned()?);
        Ok(Descriptor(self.0.len() - 1))
    }

    /// Returns a copy of the file.
    pub fn get<T: From<OwnedFd>>(&self, name: Descriptor) -> io::Result<T> {
        self.find(name)?.try_clone().map(T::from)
    }

    /// Returns a path that leads to the file, also if it was deleted.
    pub fn path(&self, name: Descriptor) -> io::Result<PathBuf> {
        Ok(format!("/proc/self/fd/{}", self.find(name)?.as_raw_fd()).into())
    }

    fn find(&self, name: Descriptor) -> io::Result<&OwnedFd> {
        self.0.get(name.0).ok_or_else(|| io::Error::other("the record of the restart names an unknown file"))
    }
}

/// A record, or a part that only one layer reads. It can contain secrets.
#[derive(Clone, Serialize, Deserialize)]
pub struct Record(Bytes);

impl Record {
    pub fn new(value: &impl Serialize) -> io::Result<Self> {
        flockwork_model::encoding::to_vec(value).map(|bytes| Self(bytes.into())).map_err(io::Error::other)
    }

    pub fn read<T: DeserializeOwned>(&self) -> io::Result<T> {
        rmp_serde::from_slice(&self.0).map_err(io::Error::other)
    }
}

impl std::fmt::Debug for Record {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Record({} bytes)", self.0.len())
    }
}

/// Executes `command` in this process. Returns only after a failure, and the thread may then only call this again.
pub fn execute(command: &mut Command, record: &Record, files: &Descriptors) -> io::Result<!> {
    let numbers: Vec<RawFd> = files.0.iter().map(AsRawFd::as_raw_fd).collect();
    let mut content = File::from(rustix::fs::memfd_create("handover", MemfdFlags::CLOEXEC)?);
    content.write_all(&Record::new(&(numbers, record))?.0)?;
    content.rewind()?;
    block_signals(STOP_SIGNALS);
    #[expect(unsafe_code, reason = "neither the standard library nor rustix has these calls")]
    // SAFETY: the calls take only numbers, and the new table has all descriptors.
    unsafe {
        // With a table of its own, this thread opens no file to the processes that other threads are starting.
        let _ = super::descriptor_table::unshare_below(u32::MAX);
        libc::alarm(ALARM_SECONDS);
        if is_ignored(libc::SIGHUP) {
            libc::signal(libc::SIGHUP, libc::SIG_IGN);
        }
        if must_stop() {
            libc::raise(libc::SIGTERM);
        }
    }
    for file in files.0.iter().map(AsFd::as_fd).chain([content.as_fd()]) {
        rustix::io::fcntl_setfd(file, FdFlags::empty())?;
    }
    Err(command.env(VARIABLE, format!("{}:{}", std::process::id(), content.as_raw_fd())).exec())
}

/// Takes what the previous binary of this process has passed on. Call this once, before any file is opened.
pub fn receive() -> io::Result<Option<(Record, Descriptors)>> {
    let value = std::env::var(VARIABLE).unwrap_or_default();
    let Some(Ok(number)) = value.strip_prefix(&format!("{}:", std::process::id())).map(str::parse) else {
        return Ok(None);
    };
    catch_stop_signals();
    #[expect(unsafe_code, reason = "inherited descriptors have no owner in this program")]
    // SAFETY: `execute` has left each of these descriptors open, and names it once.
    let own = |number: RawFd| unsafe { OwnedFd::from_raw_fd(number) };
    let mut content = Vec::new();
    File::from(own(number)).read_to_end(&mut content)?;
    let (numbers, record): (Vec<RawFd>, Record) = Record(content.into()).read()?;
    Ok(Some((record, Descriptors(numbers.into_iter().map(own).collect()))))
}

/// Whether the new binary has begun to use the record, so that the old one cannot come back.
pub fn is_confirmed() -> bool {
    IS_CONFIRMED.load(Ordering::Relaxed)
}

/// Ends the alarm, because the new binary works.
pub fn confirm() {
    IS_CONFIRMED.store(true, Ordering::Relaxed);
    #[expect(unsafe_code, reason = "neither the standard library nor rustix has this call")]
    // SAFETY: the call takes only a number.
    unsafe {
        libc::alarm(0);
    }
}

/// Whether a signal has asked this process to stop, after [`catch_stop_signals`].
pub fn must_stop() -> bool {
    // The thread that the kernel chose for a signal may still wait for a CPU. A change of the mask delivers it here.
    let mask = block_signals(STOP_SIGNALS);
    #[expect(unsafe_code, reason = "the standard library has no function for this")]
    // SAFETY: the set is the valid mask that this thread had before.
    unsafe {
        libc::pthread_sigmask(libc::SIG_SETMASK, &raw const mask, std::ptr::null_mut());
    }
    MUST_STOP.load(Ordering::Relaxed)
}

/// Notes a signal to stop, for the next binary.
pub fn request_stop() {
    MUST_STOP.store(true, Ordering::Relaxed);
}

/// Replaces the handlers of the signals to stop by [`request_stop`]. An ignored SIGHUP stays ignored.
pub fn catch_stop_signals() {
    extern "C" fn handle(_signal: libc::c_int) {
        request_stop();
    }
    for signal in STOP_SIGNALS {
        if signal == libc::SIGHUP && is_ignored(signal) {
            continue;
        }
        #[expect(unsafe_code, reason = "the standard library has no function for this")]
        // SAFETY: the handler only writes an atomic value.
        unsafe {
            libc::signal(signal, handle as *const () as libc::sighandler_t);
        }
    }
}

/// Keeps these signals away from this thread. Returns its earlier mask.
pub fn block_signals(signals: impl IntoIterator<Item = i32>) -> libc::sigset_t {
    #[expect(unsafe_code, reason = "the standard library has no function for this")]
    // SAFETY: the set is plain data, for which zero is valid.
    unsafe {
        let mut set: libc::sigset_t = std::mem::zeroed();
        for signal in signals {
            libc::sigaddset(&raw mut set, signal);
        }
        let mut earlier: libc::sigset_t = std::mem::zeroed();
        libc::pthread_sigmask(libc::SIG_BLOCK, &raw const set, &raw mut earlier);
        earlier
    }
}

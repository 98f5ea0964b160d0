//! Executes the next binary with the record of the node, and goes back to the old one if that fails.

use std::ffi::OsString;
use std::io;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;

use crate::node_command::systemd;
use flockwork_cli::{exit, note};
use flockwork_io::binary;
use flockwork_io::crash_points::pass_step;
use flockwork_io::gpus::GpuList;
use flockwork_io::handover::{self, Descriptor, Descriptors, Record};
use flockwork_model::gpu::Gpu;
use flockwork_node::restarts::CarriedNode;

/// The record of a handover.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Carried {
    pub(crate) node: CarriedNode,
    pub(super) listeners: Vec<Descriptor>,
    pub(crate) owns_localhost: bool,
    /// The setting, and the GPUs that were found for it.
    pub(crate) gpus: (Option<GpuList>, Option<Vec<Gpu>>),
    pub(crate) purpose: Purpose,
    pub(super) had_company: bool,
    pub(super) installed: PathBuf,
    /// The path that has started the node, with its links unresolved.
    #[serde(default)]
    pub(crate) link: Option<PathBuf>,
    /// The soft limit before the node raised it.
    #[serde(default)]
    pub(crate) open_files_of_jobs: Option<u64>,
}

/// The reason for a restart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Purpose {
    Restart,
    /// This file is installed when it has met the cluster.
    Upgrade(PathBuf),
    /// The old binary comes back after this failure.
    Rollback(String),
    /// The machine has the node's earlier address again.
    Move,
}

/// All that is needed to go back, also for a binary that cannot read the rest.
#[derive(Debug, Serialize, Deserialize)]
struct Envelope {
    carried: Record,
    old_binary: Descriptor,
    old_arguments: Vec<OsString>,
    /// Present on the way back.
    failure: Option<String>,
}

/// The handover with which this binary has started, until the node has adopted its pods.
static RECEIVED: Mutex<Option<(Envelope, Arc<Descriptors>)>> = Mutex::new(None);

fn lock() -> MutexGuard<'static, Option<(Envelope, Arc<Descriptors>)>> {
    RECEIVED.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Carried {
    /// Returns the listeners for clients. The first one has the address that the node names.
    pub(crate) async fn listeners(&self, files: &Descriptors, wanted: SocketAddr) -> io::Result<Vec<TcpListener>> {
        let opened = self.listeners.iter().map(|name| TcpListener::from_std(files.get(*name)?));
        let mut listeners: Vec<TcpListener> = opened.collect::<io::Result<_>>()?;
        let ip_of = |listener: &TcpListener| listener.local_addr().ok().map(|addr| addr.ip());
        if self.purpose == Purpose::Move && listeners.first().and_then(ip_of) != Some(wanted.ip()) {
            listeners.retain(|listener| ip_of(listener).is_some_and(|ip| ip.is_loopback()));
            listeners.insert(0, TcpListener::bind(wanted).await?);
        }
        Ok(listeners)
    }
}

/// Executes `next`, or else the old binary again. The node has stopped, so the process ends if neither starts.
pub(super) fn execute(mut next: Command, carried: &Carried, old_binary: Descriptor, files: &Descriptors) -> ! {
    pass_step("restart-closed");
    let mut attempt = || {
        let envelope = Envelope {
            carried: Record::new(carried)?,
            old_binary,
            old_arguments: std::env::args_os().collect(),
            failure: None,
        };
        let Err(error) = handover::execute(&mut next, &Record::new(&envelope)?, files);
        execute_old(envelope, format!("the binary cannot be executed: {error}"), files)
    };
    let Err(error) = attempt();
    note(&format!("error: the restart has failed: {error}"));
    std::process::exit(exit::FAILED.into())
}

fn execute_old(envelope: Envelope, failure: String, files: &Descriptors) -> io::Result<!> {
    note(&format!("going back to the old binary, because {failure}"));
    systemd::extend_timeouts();
    let mut command = Command::new(files.path(envelope.old_binary)?);
    if let Some((name, arguments)) = envelope.old_arguments.split_first() {
        command.arg0(name).args(arguments);
    }
    handover::execute(&mut command, &Record::new(&Envelope { failure: Some(failure), ..envelope })?, files)
}

/// Takes the handover, if this process comes from one. Call this first.
pub(crate) fn receive() -> io::Result<()> {
    let Some((record, files)) = handover::receive()? else { return Ok(()) };
    *lock() = Some((record.read()?, Arc::new(files)));
    systemd::extend_timeouts();
    // The kernel has named the process after a hidden file or a descriptor.
    let _ = rustix::thread::set_name(c"flockwork");
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        go_back("the new binary has panicked");
    }));
    pass_step("restart-executed");
    Ok(())
}

/// Reads the record that [`receive`] has taken.
pub(crate) fn inherited() -> io::Result<Option<(Carried, Arc<Descriptors>)>> {
    let received = lock().as_ref().map(|(it, files)| (it.carried.clone(), it.failure.clone(), Arc::clone(files)));
    let Some((record, failure, files)) = received else { return Ok(None) };
    let carried: Carried = record.read()?;
    binary::set_installed(carried.installed.clone());
    Ok(Some((Carried { purpose: failure.map_or(carried.purpose, Purpose::Rollback), ..carried }, files)))
}

/// Executes the old binary, if this one has yet to adopt the pods of a handover.
pub(crate) fn go_back(failure: &str) {
    let received = lock().take_if(|(envelope, _)| envelope.failure.is_none() && !handover::is_confirmed());
    if let Some((envelope, files)) = received {
        let Err(error) = execute_old(envelope, failure.to_owned(), &files);
        note(&format!("error: the old binary cannot start: {error}"));
    }
}

/// Closes the files of the handover, after the node has started.
pub(crate) fn finish() {
    if lock().take().is_some() {
        pass_step("restart-adopted");
    }
}

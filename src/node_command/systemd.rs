//! Reports the state of a node to systemd, if the unit has `Type=notify`.
//!
//! - Each message follows a new snapshot, and only the main loop of the node makes snapshots: at least one every two
//!   seconds. If the loop hangs, the messages stop, and systemd restarts the node after `WatchdogSec`.
//! - For systemd, the node is ready when it listens. Otherwise, systemd would end a node that waits for its seeds.
//! - A node that stops or restarts asks for more time with each message. So it can wait for its jobs, unless it hangs.

use std::io::ErrorKind;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use flockwork_io::log::warn;
use flockwork_node::handle::Handle;

/// The time for which the node asks. It is longer than the alarm of a handover, during which the node sends nothing.
const EXTENSION: Duration = Duration::from_mins(3);

/// `None` if systemd expects no messages.
static MANAGER: LazyLock<Option<std::io::Result<(UnixDatagram, SocketAddr)>>> = LazyLock::new(|| {
    let path = std::env::var_os("NOTIFY_SOCKET")?;
    Some(UnixDatagram::unbound().and_then(|socket| {
        let address = match path.as_bytes().strip_prefix(b"@") {
            Some(name) => SocketAddr::from_abstract_name(name)?,
            None => SocketAddr::from_pathname(&path)?,
        };
        socket.set_nonblocking(true)?;
        Ok((socket, address))
    }))
});

static EXTENSIONS: AtomicUsize = AtomicUsize::new(0);

/// The node keeps asking for time while a value of this type exists.
pub(super) struct TimeoutExtension(());

impl TimeoutExtension {
    pub(super) fn begin() -> Self {
        EXTENSIONS.fetch_add(1, Ordering::SeqCst);
        extend_timeouts();
        Self(())
    }
}

impl Drop for TimeoutExtension {
    fn drop(&mut self) {
        EXTENSIONS.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Delays the watchdog, and the timeout of a stop or a reload, once.
pub(super) fn extend_timeouts() {
    // `report` logs it if systemd cannot be reached.
    let _ = send(&format!("EXTEND_TIMEOUT_USEC={}\n", EXTENSION.as_micros()));
}

fn send(message: &str) -> std::io::Result<()> {
    match &*MANAGER {
        Some(Ok((socket, address))) => socket.send_to_addr(message.as_bytes(), address).map(drop),
        Some(Err(error)) => Err(error.kind().into()),
        None => Ok(()),
    }
}

/// Sends messages until the node ends. Returns at once if systemd expects none.
pub(crate) async fn report(node: Handle) {
    if MANAGER.is_none() {
        return;
    }
    let mut snapshots = node.snapshots();
    let mut ready = "READY=1\n";
    loop {
        // `systemctl status` shows this line.
        let status = {
            let snapshot = snapshots.borrow_and_update();
            let live = snapshot.view.values().filter(|member| member.is_live()).count();
            match &snapshot.not_ready {
                Some(reason) => format!("not ready: {}", reason.replace('\n', " ")),
                None if snapshot.seeds_unanswered > 0 => "alone: no seed has answered".to_owned(),
                None => format!("{live} of {} nodes are live", snapshot.view.len()),
            }
        };
        let message = format!("{ready}WATCHDOG=1\nSTATUS={status}\n");
        match send(&message) {
            Ok(()) => ready = "",
            // The queue of systemd is full. The next message follows soon.
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) if ready.is_empty() => warn!(%error, "cannot report to systemd"),
            Err(error) => return warn!(%error, "cannot report to systemd, which may therefore stop this node"),
        }
        // `WATCHDOG=1` sets the watchdog back to its usual time, so this is a later message.
        if EXTENSIONS.load(Ordering::SeqCst) > 0 {
            extend_timeouts();
        }
        if snapshots.changed().await.is_err() {
            return;
        }
    }
}

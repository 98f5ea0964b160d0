//! Reports the state of a node to systemd, if the unit has `Type=notify`.
//!
//! - Each message follows a new snapshot, and only the main loop of the node makes snapshots: at least one every two
//!   seconds. If the loop hangs, the messages stop, and systemd restarts the node after `WatchdogSec`.
//! - For systemd, the node is ready when it listens. Otherwise, systemd would end a node that waits for its seeds.

use std::io::ErrorKind;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use flockwork_io::log::warn;
use flockwork_node::handle::Handle;

/// Sends messages until the node ends. Returns at once if systemd expects none.
pub(crate) async fn report(node: Handle) {
    let Some(path) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let connected = UnixDatagram::unbound().and_then(|socket| {
        let address = match path.as_bytes().strip_prefix(b"@") {
            Some(name) => SocketAddr::from_abstract_name(name)?,
            None => SocketAddr::from_pathname(&path)?,
        };
        socket.connect_addr(&address)?;
        socket.set_nonblocking(true)?;
        Ok(socket)
    });
    let socket = match connected {
        Ok(socket) => socket,
        Err(error) => {
            warn!(?path, %error, "cannot report to systemd, which may therefore stop this node");
            return;
        }
    };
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
        match socket.send(message.as_bytes()) {
            Ok(_) => ready = "",
            // The queue of systemd is full. The next message follows soon.
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => warn!(%error, "cannot report to systemd"),
        }
        if snapshots.changed().await.is_err() {
            return;
        }
    }
}

//! Runs other systems with the same work on the same machine, for comparison with flockwork.
//!
//! - Each system is started for its measurement, and ends when its value is dropped. All listen on loopback only, except
//!   for HyperQueue, which always listens on all addresses.
//! - If a system is not installed, starting it returns an error. [`Table::unless_skipped`] prints it and skips the
//!   system.
//!
//! [`Table::unless_skipped`]: crate::table::Table::unless_skipped

mod dask;
mod hyperqueue;
mod xargs;

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::{Child, Command};

use anyhow::{anyhow, ensure};

use crate::nodes::eventually;

pub use dask::Dask;
pub use hyperqueue::HyperQueue;
pub use xargs::xargs;

/// A running server. Dropping it kills the process.
struct Server(Child);

impl Server {
    /// Starts a server, and waits until it listens at `addr`.
    fn start(command: &mut Command, addr: SocketAddr) -> anyhow::Result<Self> {
        let mut server = Self(spawn(command)?);
        eventually("the server listens", || {
            let ended = server.0.try_wait()?;
            ensure!(ended.is_none(), "{} exited before it listened at {addr}", command.get_program().display());
            Ok(TcpStream::connect(addr).ok())
        })?;
        Ok(server)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Ignore errors: the process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts a process. If the program is missing, the error names it.
fn spawn(command: &mut Command) -> anyhow::Result<Child> {
    command.spawn().map_err(|error| {
        let program = command.get_program().display();
        if error.kind() == ErrorKind::NotFound { anyhow!("{program} is not installed") } else { error.into() }
    })
}

/// Returns a loopback address with a free port.
fn free_addr() -> anyhow::Result<SocketAddr> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?)
}

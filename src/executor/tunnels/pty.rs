//! Creates the pseudo-terminal of a process, see pty(7).

use std::io;
use std::os::fd::OwnedFd;
use std::process::Command;

use futures_util::FutureExt;
use rustix::fs::{Mode, OFlags};
use rustix::pty::{OpenptFlags, openpt, ptsname, unlockpt};
use rustix::termios::{InputModes, OptionalActions, Winsize, tcgetattr, tcsetattr, tcsetwinsize};
use tokio_util::sync::CancellationToken;

use super::process_io::{ProcessIo, input_to, output_of};
use crate::launch::account::Identity;
use flockwork_io::tunnel::Message;
use flockwork_model::tunnel::{Terminal, WindowSize};

/// Creates a terminal for `command`, which belongs to `user`. Returns its three standard streams, and the node's side, which
/// is read until `ended`.
///
/// # Errors
/// The machine has no free terminal, or the node has reached its limit of open files.
pub(crate) fn give_terminal(
    command: &mut Command,
    terminal: &Terminal,
    user: Option<Identity>,
    ended: &CancellationToken,
) -> io::Result<([OwnedFd; 3], ProcessIo)> {
    let of_node = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)?;
    unlockpt(&of_node)?;
    let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
    let of_process = rustix::fs::open(ptsname(&of_node, Vec::new())?, flags, Mode::empty())?;
    std::os::unix::fs::fchown(&of_process, user.map(|user| user.uid), None)?;
    let mut modes = tcgetattr(&of_process)?;
    // Without this mode, Backspace deletes one byte of a character.
    modes.input_modes |= InputModes::IUTF8;
    tcsetattr(&of_process, OptionalActions::Now, &modes)?;
    resize(&of_node, terminal.size);
    command.env("TERM", &terminal.name);
    let streams = [of_process.try_clone()?, of_process.try_clone()?, of_process];
    let (input, output) = (input_to(of_node.try_clone()?)?, output_of(of_node.try_clone()?, Message::Data, ended)?);
    let resize = move |size| {
        resize(&of_node, size);
        std::future::ready(()).boxed()
    };
    Ok((streams, ProcessIo::until(ended, input, output, Some(Box::new(resize)))))
}

fn resize(terminal: &OwnedFd, size: WindowSize) {
    // The call fails only for a file that is no terminal.
    let _ = tcsetwinsize(terminal, Winsize { ws_row: size.rows, ws_col: size.columns, ws_xpixel: 0, ws_ypixel: 0 });
}

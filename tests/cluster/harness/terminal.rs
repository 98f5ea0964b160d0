//! Runs a script in a pseudo-terminal, in which a test types and reads the screen.

use std::fs::File;
use std::io::{Read, Write};

use rustix::pty::{OpenptFlags, openpt, ptsname, unlockpt};
use rustix::termios::{LocalModes, Winsize, tcgetattr, tcsetwinsize};
use tokio::process::Child;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::files::Desk;
use crate::seconds;

pub struct Terminal {
    child: Child,
    keyboard: File,
    written: mpsc::UnboundedReceiver<Vec<u8>>,
    screen: vt100::Parser,
}

impl Terminal {
    pub fn start(desk: &Desk<'_>, script: &str) -> Self {
        let keyboard = File::from(openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).unwrap());
        unlockpt(&keyboard).unwrap();
        tcsetwinsize(&keyboard, Winsize { ws_row: 30, ws_col: 80, ws_xpixel: 0, ws_ypixel: 0 }).unwrap();
        let (name, flags) = (
            ptsname(&keyboard, Vec::new()).unwrap(),
            rustix::fs::OFlags::RDWR | rustix::fs::OFlags::NOCTTY | rustix::fs::OFlags::CLOEXEC,
        );
        let open = || rustix::fs::open(&name, flags, rustix::fs::Mode::empty()).unwrap();
        let mut command = desk.command("setsid");
        command.args(["--ctty", "sh", "-ec", script]).env("TERM", "xterm").stdin(open()).stdout(open()).stderr(open());
        let ((pieces, written), mut output) = (mpsc::unbounded_channel(), keyboard.try_clone().unwrap());
        std::thread::spawn(move || {
            let mut buffer = [0; 4_096];
            while matches!(output.read(&mut buffer), Ok(length @ 1..) if pieces.send(buffer[..length].to_vec()).is_ok())
            {
            }
        });
        let screen = vt100::Parser::new(30.try_into().unwrap(), 200.try_into().unwrap(), 0);
        Self { child: command.spawn().unwrap(), keyboard, written, screen }
    }

    /// Types `keys`, and waits until the screen shows `wanted`.
    pub async fn answers(&mut self, keys: &str, wanted: &str) {
        self.keyboard.write_all(keys.as_bytes()).unwrap();
        while !self.screen.screen().contents().contains(wanted) {
            match timeout(seconds(60), self.written.recv()).await {
                Ok(Some(bytes)) => self.screen.process(&bytes),
                Ok(None) | Err(_) => panic!("`{wanted}` does not appear:\n{}", self.screen.screen().contents()),
            }
        }
    }

    pub fn text(&self) -> String {
        self.screen.screen().contents()
    }

    pub fn resize(&self, rows: u16, columns: u16) {
        tcsetwinsize(&self.keyboard, Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 }).unwrap();
    }

    /// Types `keys`, and returns the exit code of the script. Checks that it leaves the terminal usable.
    pub async fn ends_after(mut self, keys: &str) -> Option<i32> {
        self.keyboard.write_all(keys.as_bytes()).unwrap();
        let status = timeout(seconds(60), self.child.wait()).await.unwrap().unwrap();
        assert!(tcgetattr(&self.keyboard).unwrap().local_modes.contains(LocalModes::ECHO));
        status.code()
    }
}

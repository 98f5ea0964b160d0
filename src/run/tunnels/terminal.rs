//! Describes the terminal of this program, and lets all keys pass through it to a job.

use std::io::{IsTerminal, stderr, stdin, stdout};

use flockwork_model::tunnel::{Terminal, WindowSize};
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};

/// Cleans up after a program that could not: leaves the alternate screen, shows the cursor, resets colours, and begins a line.
pub(super) const RESTORE_SCREEN: &[u8] = b"\x1b[?1047l\x1b[?25h\x1b[0m\r\n";

pub(crate) fn own_terminal() -> Terminal {
    Terminal { name: std::env::var("TERM").unwrap_or_else(|_| "dumb".to_owned()), size: window_size() }
}

/// The size of the window, or the usual one if this program has no terminal.
pub(super) fn window_size() -> WindowSize {
    let size = tcgetwinsize(stdin()).or_else(|_| tcgetwinsize(stdout())).or_else(|_| tcgetwinsize(stderr()));
    let known = size.ok().filter(|size| size.ws_col > 0);
    known.map_or(WindowSize { rows: 24, columns: 80 }, |size| WindowSize { rows: size.ws_row, columns: size.ws_col })
}

/// Keeps the terminal from handling keys such as Ctrl-C, until this value is dropped.
pub(super) struct RawMode(Termios);

impl RawMode {
    /// Returns `None` if standard input is no terminal.
    pub(super) fn enter() -> Option<Self> {
        let earlier = stdin().is_terminal().then(|| tcgetattr(stdin()).ok())??;
        let mut raw = earlier.clone();
        raw.make_raw();
        tcsetattr(stdin(), OptionalActions::Drain, &raw).ok().map(|()| Self(earlier))
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // The terminal may be closed.
        let _ = tcsetattr(stdin(), OptionalActions::Drain, &self.0);
    }
}

/// Finds `~.` at the start of a line, which ends the connection as in ssh. `~~` stands for one `~` there.
#[derive(Debug, Clone, Copy, Default)]
pub(super) enum EscapeKeys {
    #[default]
    StartOfLine,
    AfterTilde,
    WithinLine,
}

impl EscapeKeys {
    /// Returns the keys to send, or `None` if the user ends the connection.
    pub(super) fn filter(&mut self, typed: &[u8]) -> Option<Vec<u8>> {
        let mut keys = Vec::with_capacity(typed.len() + 1);
        for key in typed {
            match (*self, key) {
                (Self::StartOfLine, b'~') => {
                    *self = Self::AfterTilde;
                    continue;
                }
                (Self::AfterTilde, b'.') => return None,
                (Self::AfterTilde, b'~') | (Self::StartOfLine | Self::WithinLine, _) => keys.push(*key),
                (Self::AfterTilde, _) => keys.extend([b'~', *key]),
            }
            *self = if matches!(key, b'\r' | b'\n') { Self::StartOfLine } else { Self::WithinLine };
        }
        Some(keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_tilde_at_the_start_of_a_line_is_special() {
        let mut keys = EscapeKeys::default();
        assert_eq!(keys.filter(b"~/bin a~.\r~~.\r~").unwrap(), b"~/bin a~.\r~.\r");
        assert_eq!(keys.filter(b"."), None);
    }
}

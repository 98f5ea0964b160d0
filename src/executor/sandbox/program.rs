//! Prepares the arguments of `execve` in the node, so that a new process can execute its program without allocating.

use std::cell::Cell;
use std::ffi::{CStr, CString, OsStr, c_char};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::Command;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::private_mounts::c_string;
use crate::launch::start_dir::MAX_PATH_DIRS;

/// People start a script without `#!` from bash, which runs it itself. The second shell is for nodes without bash.
const SHELLS: [&CStr; 2] = [c"/bin/bash", c"/bin/sh"];

/// A program with its arguments and variables.
pub(crate) struct Program {
    /// The files to try: one for each directory of `PATH`, unless the program is a path.
    files: Vec<CString>,
    /// The place of a shell, the name of the program, its arguments, and null.
    arguments: Vec<Cell<*const c_char>>,
    variables: Vec<Cell<*const c_char>>,
    /// The texts to which the two lists point.
    _texts: [Vec<CString>; 2],
}

impl Program {
    /// The program gets `name` as its first argument, and only the variables that `command` sets.
    ///
    /// # Errors
    /// A text has a zero byte.
    pub(crate) fn new(command: &Command, name: &str) -> io::Result<Self> {
        let variables = || command.get_envs().filter_map(|(name, value)| Some((name, value?)));
        let program = Path::new(command.get_program());
        let files = if program.as_os_str().as_bytes().contains(&b'/') {
            vec![c_string(program)?]
        } else {
            let path = variables().find(|(name, _)| *name == "PATH").map_or(OsStr::new("/bin:/usr/bin"), |path| path.1);
            let dirs = std::env::split_paths(path).take(MAX_PATH_DIRS);
            dirs.map(|dir| c_string(&dir.join(program))).collect::<io::Result<_>>()?
        };
        let words = [b"".as_slice(), name.as_bytes()].into_iter().chain(command.get_args().map(OsStr::as_bytes));
        let words = words.map(CString::new).collect::<Result<Vec<_>, _>>()?;
        let entries = variables().map(|(name, value)| CString::new([name.as_bytes(), value.as_bytes()].join(&b'=')));
        let entries = entries.collect::<Result<Vec<_>, _>>()?;
        let list = |texts: &[CString]| -> Vec<_> {
            texts.iter().map(|text| text.as_ptr()).chain([std::ptr::null()]).map(Cell::new).collect()
        };
        Ok(Self { files, arguments: list(&words), variables: list(&entries), _texts: [words, entries] })
    }

    /// Replaces this process with the program, as a shell does: a text file without `#!` is a script for one of [`SHELLS`].
    /// Returns only after a failure. Async-signal-safe.
    pub(crate) fn execute(&self) -> io::Error {
        let mut failure = Errno::NOENT;
        for file in &self.files {
            match self.execve(file, &self.arguments[1..]) {
                Errno::NOEXEC if is_text(file) => {
                    self.arguments[1].set(file.as_ptr());
                    for shell in SHELLS {
                        self.arguments[0].set(shell.as_ptr());
                        failure = self.execve(shell, &self.arguments);
                    }
                    return failure.into();
                }
                // A refusal says more than the absence from a later directory.
                error @ (Errno::ACCESS
                | Errno::NOENT
                | Errno::NOTDIR
                | Errno::STALE
                | Errno::NODEV
                | Errno::TIMEDOUT) => {
                    if failure != Errno::ACCESS {
                        failure = error;
                    }
                }
                error => return error.into(),
            }
        }
        failure.into()
    }

    fn execve(&self, file: &CStr, arguments: &[Cell<*const c_char>]) -> Errno {
        #[expect(unsafe_code, reason = "the standard library allocates before it calls `execve`")]
        // SAFETY: a `Cell` has the layout of its value. Both lists end with null, and point to texts of `self`.
        unsafe {
            libc::execve(file.as_ptr(), arguments.as_ptr().cast(), self.variables.as_ptr().cast());
        }
        Errno::from_io_error(&io::Error::last_os_error()).unwrap_or(Errno::INVAL)
    }
}

/// Whether the first line of a file has no zero byte, which is how shells tell a script from a binary for another CPU.
fn is_text(file: &CStr) -> bool {
    let mut start = [0_u8; 128];
    let file = rustix::fs::open(file, OFlags::CLOEXEC, Mode::empty());
    let length = file.and_then(|file| rustix::io::read(file, &mut start));
    length.is_ok_and(|length| start[..length].iter().take_while(|byte| **byte != b'\n').all(|byte| *byte != 0))
}

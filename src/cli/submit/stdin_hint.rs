//! Prints a hint if `run` or `submit` got data on standard input, but was started without `-i`.
//!
//! - Without `-i` or `--stdin -`, the commands do not read their standard input, so they work in a `while read` loop of
//!   a shell.
//! - If the parent process has the same standard input, as in such a loop, the data is not for the job. Then there is
//!   no hint.

use std::fs::File;
use std::io::IsTerminal;
use std::os::fd::AsFd;
use std::os::unix::fs::FileTypeExt;
use std::time::Duration;

use crate::output::render::note;

/// How often the pipe is checked for data. Its writer may be slower than this command.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Prints the hint as soon as a pipe has data. Never returns.
pub(crate) async fn watch() -> std::convert::Infallible {
    while !hint_if_unread() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    std::future::pending().await
}

/// Prints the hint if a pipe has data and standard error is a terminal. Returns whether it did.
pub(crate) fn hint_if_unread() -> bool {
    let has_data = || rustix::io::ioctl_fionread(std::io::stdin()).is_ok_and(|bytes| bytes > 0);
    let is_forgotten = std::io::stderr().is_terminal() && is_pipe() && has_data() && !parent_has_same_stdin();
    if is_forgotten {
        note("standard input is not read; -i passes it to the job");
    }
    is_forgotten
}

/// True if the parent process has the same standard input. Always false on systems without `/proc`.
fn parent_has_same_stdin() -> bool {
    let input_of = |process: &str| std::fs::read_link(format!("/proc/{process}/fd/0")).ok();
    let parent = std::os::unix::process::parent_id().to_string();
    input_of("self").is_some_and(|own| input_of(&parent) == Some(own))
}

fn is_pipe() -> bool {
    let input = std::io::stdin().as_fd().try_clone_to_owned().map(File::from);
    input.and_then(|input| input.metadata()).is_ok_and(|input| input.file_type().is_fifo())
}

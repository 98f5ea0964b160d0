//! Draws the progress bars and spinners of a command, as long as it has the terminal to itself.
//!
//! A bar erases the last line of the terminal. If another command has printed there, its line is erased, and the bar stays.
//! So each command holds a shared lock on its terminal, and hides its bars for good when it sees the lock of another one.

use std::io::{self, IsTerminal};
use std::sync::{LazyLock, Once};
use std::thread;
use std::time::Duration;

use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};
use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::process::{Flock, FlockType, fcntl_getlk};

/// How often a command that draws looks for other commands.
const CHECK_INTERVAL: Duration = Duration::from_millis(25);

static BARS: LazyLock<MultiProgress> = LazyLock::new(|| {
    // Under `make -j`, other programs print too.
    let is_parallel_make =
        std::env::var("MAKEFLAGS").is_ok_and(|flags| flags.split(' ').any(|flag| flag.starts_with("-j")));
    if !is_parallel_make && io::stderr().is_terminal() {
        if !is_terminal_shared() {
            return MultiProgress::new();
        }
        // The other command erases its bar meanwhile.
        thread::sleep(2 * CHECK_INTERVAL);
    }
    MultiProgress::with_draw_target(ProgressDrawTarget::hidden())
});

/// Takes the lock each time, because a process loses it when it closes any descriptor of the terminal.
fn is_terminal_shared() -> bool {
    let _ = fcntl_lock(io::stderr(), FlockOperation::NonBlockingLockShared);
    matches!(fcntl_getlk(io::stderr(), &Flock::from(FlockType::WriteLock)), Ok(Some(_)))
}

fn hide_when_shared() {
    while !is_terminal_shared() {
        thread::sleep(CHECK_INTERVAL);
    }
    let _ = BARS.clear();
    BARS.set_draw_target(ProgressDrawTarget::hidden());
}

/// Adds a progress bar to the terminal.
pub fn add_bar(bar: ProgressBar) -> ProgressBar {
    static WATCH: Once = Once::new();
    if !BARS.is_hidden() {
        WATCH.call_once(|| drop(thread::Builder::new().spawn(hide_when_shared)));
    }
    BARS.add(bar)
}

/// Adds a spinner to the terminal, and starts it.
pub fn add_spinner(message: String) -> ProgressBar {
    let spinner = add_bar(ProgressBar::new_spinner().with_message(message));
    spinner.enable_steady_tick(Duration::from_millis(120));
    spinner
}

/// Hides the progress bars while another program may ask the user.
pub(crate) async fn without_bars<T>(work: impl Future<Output = T>) -> T {
    let were_shown = !BARS.is_hidden();
    let _ = BARS.clear();
    BARS.set_draw_target(ProgressDrawTarget::hidden());
    let result = work.await;
    if were_shown && !is_terminal_shared() {
        BARS.set_draw_target(ProgressDrawTarget::stderr());
    }
    result
}

/// Runs `print`, which writes to the terminal. Progress bars are hidden meanwhile.
pub fn beside_bars<T>(print: impl FnOnce() -> T) -> T {
    BARS.suspend(print)
}

/// Shows a spinner on a terminal while `work` takes longer than a moment.
pub async fn with_spinner<T>(message: &'static str, work: impl IntoFuture<Output = T>) -> T {
    let mut work = std::pin::pin!(work.into_future());
    if let Ok(done) = tokio::time::timeout(Duration::from_millis(500), &mut work).await {
        return done;
    }
    let spinner = add_spinner(message.to_owned());
    let done = work.await;
    spinner.finish_and_clear();
    done
}

/// Shows how much of `bytes` was sent or received.
pub fn progress_bar(bytes: u64) -> ProgressBar {
    let style = ProgressStyle::with_template("{prefix}{wide_bar} {bytes} of {total_bytes}, {bytes_per_sec}")
        .expect("the template is a valid constant");
    add_bar(ProgressBar::new(bytes).with_style(style))
}

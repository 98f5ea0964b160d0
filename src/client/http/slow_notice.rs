//! A spinner tells the user of a terminal why a submit takes long.

use std::time::Duration;

use indicatif::ProgressBar;
use tokio::sync::Mutex;

use super::STALL_TIMEOUT;
use crate::output::render::add_bar;

const MESSAGE: &str = "waiting for the replicas: a disk, link or CPU is busy";

/// Parallel requests share one line.
static LINE: Mutex<()> = Mutex::const_new(());

/// Never returns. The spinner appears after a delay, and vanishes when the future is dropped.
pub(super) async fn show() -> ! {
    tokio::time::sleep(STALL_TIMEOUT).await;
    let _line = LINE.lock().await;
    let spinner = add_bar(ProgressBar::new_spinner().with_message(MESSAGE));
    loop {
        spinner.tick();
        tokio::time::sleep(Duration::from_millis(120)).await;
    }
}

//! Lets one command read and upload a project or a large input, while the others that `make -j` has started there wait for it.

use std::fs::TryLockError;
use std::path::Path;
use std::time::Duration;

use flockwork_client::output::bars::with_spinner;
use flockwork_io::locked_file::LockedFile;
use flockwork_io::private;

/// A smaller upload is over before a second question to the cluster would be answered.
pub(super) const MIN_SHARED_BYTES: u64 = 256 << 10;

/// The other command may be stopped. After this time, the directory is uploaded twice instead.
const MAX_WAIT: Duration = Duration::from_secs(120);
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Returns the lock if there is one to be had, and whether another command has held it meanwhile.
pub(super) async fn wait_for_turn(path: &Path) -> (Option<LockedFile>, bool) {
    let mut has_waited = false;
    let locking = async {
        loop {
            match LockedFile::try_lock(private::file_options().create(true).append(true).open(path).ok()?) {
                Err(TryLockError::WouldBlock) => has_waited = true,
                locked => return locked.ok(),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    };
    let lock = with_spinner("another command is sending this directory", tokio::time::timeout(MAX_WAIT, locking)).await;
    (lock.ok().flatten(), has_waited)
}

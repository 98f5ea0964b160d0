//! Keeps the use of this node by each person in a file, so that fair shares survive a restart.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio_util::task::TaskTracker;

use flockwork_io::log::warn;
use flockwork_io::private;
use flockwork_model::sharing::Sharing;

const FILE_NAME: &str = "shares.json";
/// The shortest time between two writes. A crash loses the use of this time.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// The file, and what was written to it last.
#[derive(Debug)]
pub(super) struct SavedShares {
    path: PathBuf,
    saved: Sharing,
    saved_at: Instant,
}

impl SavedShares {
    /// Reads the file in a data directory. Also returns its content, if there is any.
    pub(super) async fn load(data_dir: &Path) -> (Self, Option<Arc<Sharing>>) {
        let path = data_dir.join(FILE_NAME);
        let read = tokio::fs::read(&path).await.ok().map(|json| serde_json::from_slice::<Sharing>(&json));
        let warn = |error| warn!(%error, "{FILE_NAME} is damaged: this node counts the shares from zero");
        let earlier = read.and_then(|read| read.map_err(warn).ok()).map(|sharing| past_use(&sharing));
        (Self { path, saved: earlier.clone().unwrap_or_default(), saved_at: Instant::now() }, earlier.map(Arc::new))
    }

    /// Writes the file in a thread if the use has changed, and if it is time or the node `is_stopping`.
    pub(super) fn save(&mut self, sharing: Option<&Sharing>, is_stopping: bool, tracker: &TaskTracker) {
        let is_due = is_stopping || self.saved_at.elapsed() >= SAVE_INTERVAL;
        let Some(past) = sharing.filter(|_| is_due).map(past_use).filter(|past| *past != self.saved) else { return };
        let (path, json) = (self.path.clone(), serde_json::to_vec(&past).unwrap_or_default());
        (self.saved, self.saved_at) = (past, Instant::now());
        tracker.spawn_blocking(move || {
            if let Err(error) = private::replace(&path, &json) {
                warn!(%error, "cannot write {FILE_NAME}: a restart would forget the recent shares");
            }
        });
    }
}

fn past_use(sharing: &Sharing) -> Sharing {
    let mut people = sharing.people.clone();
    people.iter_mut().for_each(|used| used.running_millis = 0);
    Sharing { people, counted_at: sharing.counted_at, ..Sharing::default() }
}

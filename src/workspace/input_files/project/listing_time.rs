//! Reads the clock of a file system, which gives files their times. On a network disk, it can differ from ours by seconds.

use std::fs::File;
use std::path::Path;
use std::time::{Duration, SystemTime};

use rustix::fs::{Mode, OFlags};

use crate::input_files::temporary_names::temporary_name;

/// A time that is later than each write in `dir` so far, and earlier than those of the next tick.
pub(super) fn now_in(dir: &Path) -> SystemTime {
    let named = |_| {
        let path = dir.join(temporary_name());
        let file = File::create_new(&path)?;
        std::fs::remove_file(path).map(|()| file)
    };
    // A file without a name leaves the directory as it is.
    let file = rustix::fs::open(dir, OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC, Mode::RUSR).map(File::from);
    let time = file.or_else(named).and_then(|file| file.metadata()?.modified());
    time.map_or_else(|_| SystemTime::now(), |time| time + Duration::from_micros(1))
}

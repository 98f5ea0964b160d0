//! Writes the content of a stored file to the disk of the node, part by part.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::SystemTime;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;

use super::cannot_write;
use flockwork_io::machine::DiskSpace;
use flockwork_model::file::FileRef;
use flockwork_model::request::RequestError;

/// How long the node waits for other starts to release a program that it has written.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// The content of a stored file.
pub type Parts = BoxStream<'static, Result<Bytes, RequestError>>;

/// Reads a stored file from the cluster.
pub(crate) type Download<'a> = &'a (dyn Fn(FileRef) -> Parts + Sync);

/// Writes all parts to `file`, which has this path.
///
/// # Errors
/// A part cannot be read or written, or the disk is nearly full.
pub(crate) async fn write_parts(mut parts: Parts, mut file: File, path: &Path) -> Result<File, RequestError> {
    while let Some(part) = parts.next().await {
        let (part, own_path) = (part?, path.to_owned());
        let write = move || {
            check_space(&own_path, part.len() as u64)?;
            io::Write::write_all(&mut file, &part).map(|()| file)
        };
        let written = tokio::task::spawn_blocking(write).await.map_err(io::Error::other).and_then(|written| written);
        file = written.map_err(|error| cannot_write(path, &error))?;
    }
    Ok(file)
}

/// Closes a file that the node has written. If it is a program, waits until it can be executed. Blocks.
///
/// The starting process of another pod has a copy of each descriptor of the node. Until it closes that copy, the kernel refuses
/// the program with "Text file busy". A lock lasts exactly as long as these copies.
pub(crate) fn close_written(file: File, path: &Path, modified: Option<SystemTime>) -> io::Result<()> {
    modified.map(|time| file.set_modified(time)).transpose()?;
    if file.metadata()?.mode() & 0o111 == 0 || file.try_lock().is_err() {
        return Ok(());
    }
    drop(file);
    let (Ok(reopened), begun) = (File::open(path), Instant::now()) else { return Ok(()) };
    while matches!(reopened.try_lock_shared(), Err(TryLockError::WouldBlock)) && begun.elapsed() < RELEASE_TIMEOUT {
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

/// Checks that the file at `path` may grow by `bytes`. The job could fill the disk with its own rights, but not the part that is
/// reserved for root. Blocks.
pub(super) fn check_space(path: &Path, bytes: u64) -> io::Result<()> {
    let has_space = DiskSpace::at(path.parent().unwrap_or(path)).has_space_for_files(bytes);
    if has_space { Ok(()) } else { Err(io::ErrorKind::StorageFull.into()) }
}

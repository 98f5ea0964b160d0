//! Writes the content of a stored file to the disk of the node, part by part.

use std::fs::File;
use std::io;
use std::path::Path;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;

use super::cannot_write;
use crate::io::machine::DiskSpace;
use crate::model::file::FileRef;
use crate::model::request::RequestError;

/// The content of a stored file.
pub(crate) type Parts = BoxStream<'static, Result<Bytes, RequestError>>;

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

/// Checks that the file at `path` may grow by `bytes`. The job could fill the disk with its own rights, but not the part that is
/// reserved for root. Blocks.
pub(super) fn check_space(path: &Path, bytes: u64) -> io::Result<()> {
    let has_space = DiskSpace::at(path.parent().unwrap_or(path)).has_space_for_files(bytes);
    if has_space { Ok(()) } else { Err(io::ErrorKind::StorageFull.into()) }
}

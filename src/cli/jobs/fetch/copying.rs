//! Downloads the files of `flockwork fetch`, and writes them. Small files of a large directory come in their packs.

use std::io::{self, Cursor, Write};
use std::path::Path;
use std::time::SystemTime;

use bytes::Bytes;
use flockwork_model::blob::MAX_CHECKPOINT_BYTES;
use flockwork_model::file::{FileRef, Tree};
use flockwork_model::stored::PackPlace;
use futures_util::{StreamExt, TryStreamExt, stream};
use indicatif::ProgressBar;
use tokio::io::{AsyncSeek, AsyncSeekExt, AsyncWrite, AsyncWriteExt};

use super::destination::Destination;
use super::{MAX_PARALLEL_READS, Source, cannot_write};
use crate::client::Client;
use crate::client::call::Download;
use crate::output::error::Failure;

/// A file to copy.
pub(super) struct Wanted<'a> {
    pub(super) source: &'a Source,
    /// Its path in the job.
    pub(super) name: String,
    /// Its path in the destination.
    pub(super) path: String,
    pub(super) place: Option<PackPlace>,
    pub(super) is_unstored: bool,
    pub(super) modified: Option<SystemTime>,
}

pub(super) struct Copier<'a> {
    pub(super) client: &'a Client,
    pub(super) all: &'a Tree,
    pub(super) destination: &'a Destination<'a>,
    pub(super) dir: &'a Path,
    pub(super) bar: &'a ProgressBar,
}

impl Copier<'_> {
    /// Each file appears under its name only when it is complete.
    pub(super) async fn copy_all(&self, mut files: Vec<Wanted<'_>>) -> Result<(), Failure> {
        let pack_of = |file: &Wanted<'_>| file.place.map(|place| place.pack);
        // The files of one job follow each other, because a node remembers only the last lists.
        files.sort_by_key(|file| (&file.source.id, pack_of(file)));
        let groups = files.chunk_by(|one, other| one.place.is_some() && pack_of(one) == pack_of(other));
        stream::iter(groups).map(|group| self.copy(group)).buffer_unordered(MAX_PARALLEL_READS).try_collect().await
    }

    /// Copies one file, or files of one pack.
    async fn copy(&self, group: &[Wanted<'_>]) -> Result<(), Failure> {
        let (Wanted { source, name, path, place, .. }, mut pack) = (&group[0], Cursor::new(Vec::new()));
        if let Some(PackPlace { pack: stored, .. }) = *place {
            self.download(
                &source.version.pack(self.client, source.id, name, stored),
                stored,
                &mut pack,
                &self.dir.join(path),
            )
            .await?;
        }
        let pack = Bytes::from(pack.into_inner());
        for Wanted { path, place, is_unstored, modified, .. } in group {
            let (file, local) = (self.all.files[path], self.dir.join(path));
            let failed = |error: io::Error| cannot_write(&local, &error);
            let (mut written, partial) =
                self.destination.file(Path::new(path), self.all.mode_of(path, file)).map_err(failed)?;
            if let Some(place) = place {
                written
                    .write_all(&place.cut(&pack, file).map_err(|error| Failure::internal(error.message))?)
                    .map_err(failed)?;
            } else {
                let mut target = tokio::fs::File::from_std(written);
                let route = if *is_unstored {
                    self.client.unstored_file(source.id, name)
                } else {
                    source.version.content(self.client, source.id, name, file)
                };
                let length = self.download(&route, file, &mut target, &local).await?;
                written = target.into_std().await;
                written.set_len(length).map_err(failed)?;
            }
            // Some shared file systems let nobody set a time.
            modified.map(|time| written.set_modified(time));
            partial.complete().map_err(failed)?;
        }
        Ok(())
    }

    /// Returns the length of the content. If a node stops answering, another one continues.
    async fn download(
        &self,
        route: &Download<'_>,
        file: FileRef,
        target: &mut (impl AsyncWrite + AsyncSeek + Unpin),
        path: &Path,
    ) -> Result<u64, Failure> {
        let (mut received, failed) = (0, |error: io::Error| cannot_write(path, &error));
        while received < file.size || file.size == 0 {
            let mut content = route.open_at(received).await?;
            let broken = loop {
                match content.next().await {
                    Ok(Some(bytes)) => {
                        target.write_all(&bytes).await.map_err(failed)?;
                        received += bytes.len() as u64;
                        self.bar.inc(bytes.len() as u64);
                    }
                    ended => break ended.err(),
                }
            };
            let Some(why) = broken else { break };
            drop(content.give_up(&why));
            // A small checkpoint is sent only as a whole, and may be a newer one by now.
            if file.size <= MAX_CHECKPOINT_BYTES {
                target.rewind().await.map_err(failed)?;
                self.bar.dec(std::mem::take(&mut received));
            }
        }
        target.flush().await.map(|()| received).map_err(failed)
    }
}

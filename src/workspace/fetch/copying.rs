//! `Copier` downloads the files of jobs under temporary names. Small files of a large directory come in their packs.

use std::fs::File;
use std::io::{self, Cursor, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use flockwork_client::http::Client;
use flockwork_client::http::call::Download;
use flockwork_client::http::compression::ReadError;
use flockwork_client::output::bars::with_spinner;
use flockwork_client::output::error::{Failure, Kind};
use flockwork_model::blob::MAX_CHECKPOINT_BYTES;
use flockwork_model::file::{FileRef, listed};
use flockwork_model::stored::PackPlace;
use futures_util::{Stream, stream};
use indicatif::ProgressBar;
use tokio::io::{AsyncSeek, AsyncSeekExt, AsyncWrite, AsyncWriteExt};

use super::cannot_write;
use super::destination::{Destination, Partial};
use super::file_list::JobChange;
use super::losses::Losses;
use super::patching::download_changes;
use super::path_state::has_content;
use super::plan::Policy;
use super::staging::{Staged, Staging};
use super::writer::Step;

/// The delay after a download has broken off without progress.
const REOPEN_DELAY: Duration = Duration::from_secs(1);

/// A file to download.
pub(super) struct Wanted<'a> {
    /// The position of its change.
    pub(super) turn: usize,
    pub(super) change: &'a JobChange<'a>,
    pub(super) file: FileRef,
    pub(super) place: Option<PackPlace>,
    /// The path at which it will probably end. A file that is there serves as the base for a patch.
    pub(super) path: String,
}

/// The steps for some files, with their turns.
type Steps<'a> = Vec<(usize, Step<'a>)>;

#[derive(Clone, Copy)]
pub(super) struct Copier<'a> {
    pub(super) client: &'a Client,
    pub(super) staging: Option<&'a Staging>,
    /// Collects the files that no node can give. Without it, the first such file fails the copy.
    pub(super) losses: Option<&'a Losses>,
    pub(super) bar: &'a ProgressBar,
}

impl Copier<'_> {
    /// Copies one file, or files of one pack. Returns no steps if they are lost.
    pub(super) async fn copy_available<'d>(
        self,
        group: &[Wanted<'_>],
        destination: &'d Destination<'_>,
        policy: Policy,
    ) -> Result<Steps<'d>, Failure> {
        match (self.copy(group, destination, policy).await, self.losses) {
            (Err(failure), Some(losses)) => {
                let job = &group[0].change.list.source.short_id;
                let names = group.iter().map(|file| format!("`{}` of {job}", file.change.name));
                losses.add(self.client, listed(names, group.len()).unwrap_or_default(), Some(job), failure).await?;
                Ok(Vec::new())
            }
            (copied, _) => copied,
        }
    }

    async fn copy<'d>(
        self,
        group: &[Wanted<'_>],
        destination: &'d Destination<'_>,
        policy: Policy,
    ) -> Result<Steps<'d>, Failure> {
        let Self { client, staging, bar, .. } = self;
        let mut pack = None;
        let mut steps = Vec::new();
        for &Wanted { turn, change, file, place, ref path } in group {
            let JobChange { list, name, mode, modified, .. } = *change;
            let source = list.source;
            let local = &destination.path.join(path);
            let failed = |error| cannot_write(local, &error);
            let equal = open_if_equal(local, file).await;
            if let (Some(place), None, None) = (place, &equal, &pack) {
                pack = Some(self.read_pack(change, place.pack, local).await?);
            }
            let (mut written, partial) = match destination.file(path, mode) {
                Ok(created) => created,
                Err(error) => {
                    steps.push((turn, Step::Refuse(error)));
                    continue;
                }
            };
            if let Some(equal) = equal {
                bar.inc(if pack.is_some() { 0 } else { file.size });
                // With `--sync`, a file gets its time only in its turn.
                if policy != Policy::ThreeWay
                    && can_stand_for(&equal, &written).map_err(failed)?
                    && equal.set_modified(modified.unwrap_or_else(SystemTime::now)).is_ok()
                {
                    steps.push((turn, Step::Report));
                    continue;
                }
                written = fill(written, &partial, Staged { file: equal, spare_path: None }).await.map_err(failed)?;
            } else if let (Some(place), Some(pack)) = (place, &pack) {
                written
                    .write_all(&place.cut(pack, file).map_err(|error| Failure::internal(error.message))?)
                    .map_err(failed)?;
            } else if let Some(content) = source.small_file(file) {
                written.write_all(content).map_err(failed)?;
                bar.inc(file.size);
            } else {
                let is_unstored = list.unstored.contains(name);
                let route = if is_unstored {
                    client.unstored_file(source.id, name)
                } else {
                    source.version.content(client, source.id, name, file)
                };
                if let Some(staging) = staging
                    && let Some(staged) = staging.take(&route, file, bar).await?
                {
                    written = fill(written, &partial, staged).await.map_err(failed)?;
                } else if is_unstored
                    || !download_changes(client, file, local, &mut written, bar).await.map_err(failed)?
                {
                    let mut target = tokio::fs::File::from_std(written);
                    let length = download(&route, file, &mut target, local, bar).await;
                    written = target.into_std().await;
                    if let (Err(_), Some(staging)) = (&length, staging) {
                        staging.add_unfinished(file.id, &partial);
                    }
                    written.set_len(length?).map_err(failed)?;
                }
            }
            // Some shared file systems let nobody set a time.
            modified.map(|time| written.set_modified(time));
            flockwork_io::written::close(written).map_err(failed)?;
            steps.push((turn, Step::Place(Some(partial))));
        }
        Ok(steps)
    }

    /// Reads the pack that has the file of `change`.
    async fn read_pack(self, change: &JobChange<'_>, pack: FileRef, local: &Path) -> Result<Bytes, Failure> {
        let source = change.list.source;
        if let Some(content) = source.small_file(pack) {
            self.bar.inc(pack.size);
            return Ok(content.clone());
        }
        let route = source.version.pack(self.client, source.id, change.name, pack);
        let mut bytes = Cursor::new(Vec::new());
        if let Some(staging) = self.staging
            && let Some(mut staged) = staging.take(&route, pack, self.bar).await?
        {
            io::copy(&mut staged.file, bytes.get_mut()).map_err(|error| cannot_write(local, &error))?;
        } else {
            download(&route, pack, &mut bytes, local, self.bar).await?;
        }
        Ok(bytes.into_inner().into())
    }
}

/// Opens `path` if it is a regular file with the content of `file`.
pub(super) async fn open_if_equal(path: &Path, file: FileRef) -> Option<File> {
    path.symlink_metadata().ok().filter(|found| found.is_file() && found.len() == file.size)?;
    let path = path.to_owned();
    let comparing = tokio::task::spawn_blocking(move || {
        let opened = File::open(&path).ok()?;
        has_content(&path, file).then_some(opened)
    });
    with_spinner("comparing a file that is here already", comparing).await.ok()?
}

/// Whether keeping `old` has the same result as replacing it with `new`. Another hard link must keep its time.
fn can_stand_for(old: &File, new: &File) -> io::Result<bool> {
    let properties = |file: &File| file.metadata().map(|found| (found.mode(), found.uid(), found.gid(), found.nlink()));
    Ok(properties(old)? == properties(new)?)
}

/// A group is one file, or the files of one pack.
pub(super) fn groups_of<'a, 'b>(files: &'a mut [Wanted<'b>]) -> impl Stream<Item = &'a [Wanted<'b>]> {
    let pack_of = |file: &Wanted<'_>| file.place.map(|place| place.pack);
    // The files of one job follow each other, because a node remembers only the last lists.
    files.sort_by_key(|file| (file.change.list.source.id, pack_of(file)));
    stream::iter(files.chunk_by(move |one, other| one.place.is_some() && pack_of(one) == pack_of(other)))
}

/// Gives the new file `empty` the staged content. Returns the file that `partial` then stands for.
async fn fill(mut empty: File, partial: &Partial<'_>, Staged { mut file, spare_path }: Staged) -> io::Result<File> {
    if let Some(path) = spare_path
        && partial.adopt(&empty, &file, &path)?
    {
        return Ok(file);
    }
    tokio::task::spawn_blocking(move || io::copy(&mut file, &mut empty).map(|_| empty)).await?
}

/// Continues at the position of `target`, and returns the length of the content. If a node stops answering, another one continues.
pub(super) async fn download(
    route: &Download<'_>,
    file: FileRef,
    target: &mut (impl AsyncWrite + AsyncSeek + Unpin),
    path: &Path,
    bar: &ProgressBar,
) -> Result<u64, Failure> {
    let failed = |error: io::Error| cannot_write(path, &error);
    let mut received = target.stream_position().await.map_err(failed)?;
    bar.inc(received);
    let mut furthest = received;
    let mut stalled = Duration::ZERO;
    while received < file.size || file.size == 0 {
        let tried_at = Instant::now();
        let mut content = route.open_at(received, file.size).await?;
        let broken = loop {
            match content.next().await {
                Ok(Some(bytes)) => {
                    target.write_all(&bytes).await.map_err(failed)?;
                    received += bytes.len() as u64;
                    bar.inc(bytes.len() as u64);
                }
                ended => break ended.err(),
            }
        };
        let why = match broken {
            None => break,
            Some(ReadError::Broken(why)) => content.give_up(&why),
            Some(ReadError::Damaged(why)) => return Err(Failure::internal(format!("{}: {why}", path.display()))),
        };
        stalled += Download::counted(tried_at.elapsed());
        // A node also breaks off at a piece that it cannot get.
        if received > furthest {
            furthest = received;
            stalled = Duration::ZERO;
        } else if stalled >= route.retry_timeout() {
            return Err(Failure::new(
                Kind::Unreachable,
                format!("no node sends more than {furthest} bytes of a file ({why})"),
            ));
        } else {
            tokio::time::sleep(REOPEN_DELAY).await;
            stalled += REOPEN_DELAY;
        }
        // A small checkpoint is sent only as a whole, and may be a newer one by now.
        if file.size <= MAX_CHECKPOINT_BYTES {
            target.rewind().await.map_err(failed)?;
            bar.dec(std::mem::take(&mut received));
        }
    }
    target.flush().await.map(|()| received).map_err(failed)
}

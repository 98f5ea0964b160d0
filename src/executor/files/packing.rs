//! Stores the small files that a pod has left in packs.

use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use futures_util::{StreamExt, TryStreamExt, stream};

use super::FileStore;
use super::access::with_rights_of;
use super::outputs::{NotStored, Occasion, Opener, Stamp, modified};
use super::search::Links;
use crate::pod::Pod;
use flockwork_io::file_version::FileVersion;
use flockwork_model::file::FileRef;
use flockwork_model::stored::{Contents, Pack, PackCutter, PackPlace, Packing};

const MAX_PARALLEL_PACKS: usize = 4;

/// The files that are not read yet, each with its stamp if it is an input.
type Unread = std::vec::IntoIter<(String, Links, Option<Stamp>)>;

/// One pack, and the files between its first and its last one.
#[derive(Default)]
struct Batch {
    pack: Pack,
    packed: Vec<PackedFile>,
    /// These are large, cannot be read, or have changed during their read.
    others: Vec<(String, Links)>,
}

struct PackedFile {
    path: String,
    file: FileRef,
    offset: u32,
    mode: u32,
    modified: i64,
}

/// Adds the small files to `contents`, and returns the others.
pub(super) async fn store_small(
    store: &dyn FileStore,
    pod: &Pod,
    dir: &Path,
    mut files: Vec<(String, Links)>,
    occasion: Occasion,
    packing: Packing,
    contents: &mut Contents,
) -> Result<Vec<(String, Links)>, NotStored> {
    files.sort_unstable_by(|one, other| one.0.cmp(&other.0));
    let with_stamp = |(path, links): (String, Links)| {
        let stamp = occasion.skipped_input(pod, &path);
        (path, links, stamp)
    };
    let unread = files.into_iter().map(with_stamp).collect::<Vec<_>>().into_iter();
    let batches = stream::try_unfold(unread, |mut unread: Unread| async move {
        let opener = Opener::new(pod, dir);
        let read =
            move || Ok((unread.len() > 0).then(|| (Batch::read(&mut unread, &opener, occasion, packing), unread)));
        Ok::<_, NotStored>(with_rights_of(pod.sandbox.rights(), read).await?)
    });
    let storing = batches.boxed().map_ok(|Batch { pack, packed, others }| async move {
        Ok((store.store(Box::new(io::Cursor::new(pack.bytes))).await?, packed, others))
    });
    let (mut stored, mut rest) = (storing.try_buffered(MAX_PARALLEL_PACKS).boxed(), Vec::new());
    while let Some((pack, packed, others)) = stored.try_next().await? {
        rest.extend(others);
        for PackedFile { path, file, offset, mode, modified } in packed {
            contents.add_place(file.id, PackPlace { pack, offset }, packing);
            contents.times.insert(path.clone(), modified);
            contents.tree.add_file(path, file, mode);
        }
    }
    Ok(rest)
}

impl Batch {
    /// Reads the files of the next pack. Blocks.
    fn read(unread: &mut Unread, opener: &Opener, occasion: Occasion, packing: Packing) -> Self {
        let (mut batch, mut cutter) = (Self::default(), PackCutter::new(packing));
        for (path, links, input) in unread {
            let Some(opened) = opener.open(&path, links, input).transpose() else { continue };
            let read =
                opened.ok().filter(|(_, found)| found.len() <= packing.max_file_bytes()).and_then(|(file, found)| {
                    let mut content = vec![0; found.len() as usize];
                    (&file).read_exact(&mut content).ok()?;
                    (occasion != Occasion::WhileRunning
                        || FileVersion::of(&file.metadata().ok()?) == FileVersion::of(&found))
                    .then_some((content, found))
                });
            let Some((content, found)) = read else {
                batch.others.push((path, links));
                continue;
            };
            let ((file, offset), is_last) = (batch.pack.add(content), cutter.ends_with(&path, found.len()));
            batch.packed.push(PackedFile { path, file, offset, mode: found.mode(), modified: modified(&found) });
            if is_last {
                break;
            }
        }
        batch
    }
}

//! Stores the small files that a pod has left in packs.

use std::collections::{BTreeMap, btree_map};

use futures_util::{StreamExt, TryStreamExt, stream};

use super::access::JobDir;
use super::saving::{NotStored, Saving, add_file, read_whole};
use flockwork_io::index::Entry;
use flockwork_model::file::FileRef;
use flockwork_model::stored::{Contents, Pack, PackCutter, PackPlace, Packing};

const MAX_PARALLEL_PACKS: usize = 4;

type Unread = btree_map::IntoIter<String, Entry>;

/// One pack, and the files between its first and its last one.
#[derive(Default)]
struct Batch {
    pack: Pack,
    packed: Vec<PackedFile>,
    /// These are large, cannot be read, or have changed during their read.
    others: Vec<(String, Entry)>,
}

struct PackedFile {
    path: String,
    entry: Entry,
    file: FileRef,
    offset: u32,
}

impl Saving<'_> {
    /// Adds the small files to `contents`, and returns the others.
    pub(super) async fn store_small(
        &self,
        dir: &JobDir,
        files: BTreeMap<String, Entry>,
        packing: Packing,
        contents: &mut Contents,
    ) -> Result<BTreeMap<String, Entry>, NotStored> {
        let is_running = self.is_running();
        let batches = stream::try_unfold(files.into_iter(), |mut unread: Unread| {
            dir.run(move |dir| {
                Ok((unread.len() > 0).then(|| (Batch::read(&mut unread, dir, is_running, packing), unread)))
            })
        });
        let storing = batches.boxed().err_into::<NotStored>().map_ok(|Batch { pack, packed, others }| async move {
            Ok((self.store_bytes(pack.bytes).await?, packed, others))
        });
        let (mut stored, mut rest) = (storing.try_buffered(MAX_PARALLEL_PACKS).boxed(), BTreeMap::new());
        while let Some((pack, packed, others)) = stored.try_next().await? {
            rest.extend(others);
            for PackedFile { path, entry, file, offset } in packed {
                contents.add_place(file.id, PackPlace { pack, offset }, packing);
                add_file(contents, path, &entry, file);
            }
        }
        Ok(rest)
    }
}

impl Batch {
    /// Reads the files of the next pack. Blocks.
    fn read(unread: &mut Unread, dir: &JobDir, is_running: bool, packing: Packing) -> Self {
        let (mut batch, mut cutter) = (Self::default(), PackCutter::new(packing));
        for (path, listed) in unread {
            let Some(opened) = dir.open(&path).transpose() else { continue };
            if let Ok((file, entry)) = opened
                && entry.size() <= packing.max_file_bytes()
                && let Ok(Some(content)) = read_whole(&file, &entry, is_running)
            {
                let (file, offset) = batch.pack.add(content);
                let is_last = cutter.ends_with(&path, file.size);
                batch.packed.push(PackedFile { path, entry, file, offset });
                if is_last {
                    break;
                }
            } else {
                batch.others.push((path, listed));
            }
        }
        batch
    }
}

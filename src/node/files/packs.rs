//! `ClusterFiles` stores and reads the [fine packs](flockwork_model::stored::Packing::Fine) of a directory.
//!
//! - The directory has the same id with and without packs, so keys and cached results do not depend on them.
//! - Equal directories share a record. So this node checks each content, and stores only the packs that follow from the list.
//!   The id of a pack fixes its bytes, so the node checks a pack only once for the same files.
//! - Each user of that record keeps the form that it has stored. A reader takes the packs that exist, and else single files.

use std::collections::BTreeMap;

use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};

use flockwork_model::blob::Blob;
use flockwork_model::file::{FileContent, FileRef};
use flockwork_model::id::ObjectId;
use flockwork_model::job::Job;
use flockwork_model::request::{ErrorCode, RequestError};
use flockwork_model::spec::InvalidField;
use flockwork_model::stored::{Contents, PackPlace, Purpose, fine_groups};

use super::{ClusterFiles, MAX_PARALLEL_LOOKUPS, MAX_PARALLEL_PIECES};

/// The number of checked packs that a node remembers. Each takes about 100 bytes of memory.
const MAX_CHECKED_PACKS: usize = 10_000;

type Places = BTreeMap<ObjectId, PackPlace>;

impl ClusterFiles {
    /// Returns the packs for the record of a directory.
    pub(super) async fn store_packs(&self, contents: &Contents) -> Result<Vec<FileRef>, RequestError> {
        if contents.places.is_empty() {
            return Ok(Vec::new());
        }
        let storing =
            stream::iter(fine_groups(&contents.tree.files)).map(|group| self.store_pack(group, &contents.places));
        storing.buffered(MAX_PARALLEL_PIECES).try_collect().await
    }

    async fn store_pack(&self, group: Vec<FileRef>, places: &Places) -> Result<FileRef, RequestError> {
        let key = key_of(&group, places);
        let checked = self.recent.lock().checked_packs.get(&key).copied();
        if let Some(pack) = checked {
            return self.check_existence(pack).await.map(|()| pack);
        }
        let by_id = self.read_small(group.clone(), places).map_ok(|blob| (piece_of(&blob).id, blob));
        let blobs: BTreeMap<ObjectId, Blob> = by_id.try_collect().await?;
        let pack = Blob::new(group.iter().map(|file| &blobs[&file.id].bytes()[..]).collect::<Vec<_>>().concat());
        let stored = piece_of(&pack);
        if group.iter().any(|file| places.get(&file.id).is_some_and(|place| place.pack == stored)) {
            let checked = &mut self.recent.lock().checked_packs;
            if checked.len() >= MAX_CHECKED_PACKS {
                checked.clear();
            }
            checked.insert(key, stored);
            return Ok(stored);
        }
        self.store_piece(pack, true).await
    }

    /// Reads small files in any order, and checks their ids. It reads each pack once.
    pub(crate) fn read_small(&self, files: Vec<FileRef>, places: &Places) -> BoxStream<'_, Result<Blob, RequestError>> {
        let mut by_pack: BTreeMap<FileRef, Vec<(FileRef, PackPlace)>> = BTreeMap::new();
        for file in files {
            let place = places.get(&file.id).copied().unwrap_or(PackPlace { pack: file, offset: 0 });
            by_pack.entry(place.pack).or_default().push((file, place));
        }
        let read = move |(pack, files): (FileRef, Vec<(FileRef, PackPlace)>)| async move {
            let pack = self.read_piece(pack).await?;
            Ok::<_, RequestError>(stream::iter(files).map(move |(file, place)| {
                let blob = Blob::new(place.cut(&pack, file)?.to_vec());
                if piece_of(&blob).id != file.id {
                    return Err(InvalidField::new("places", "a content does not have the id of its file").into());
                }
                Ok(blob)
            }))
        };
        stream::iter(by_pack).map(read).buffered(MAX_PARALLEL_PIECES).try_flatten().boxed()
    }

    /// Returns the places in those packs of a directory that may exist.
    pub(super) async fn places_in(&self, directory: &Job) -> Places {
        let (mut places, packs) = (Places::new(), directory.packs.clone());
        let content = directory.submission.file.as_deref().filter(|_| !packs.is_empty());
        let Some(FileContent::Directory(files)) = content else { return places };
        let missing = self.missing_among(packs.clone()).await;
        for (group, pack) in fine_groups(files).into_iter().zip(packs).filter(|(_, pack)| !missing.contains(pack)) {
            let mut offset = 0;
            for file in group {
                places.entry(file.id).or_insert(PackPlace { pack, offset });
                offset += file.size as u32;
            }
        }
        places
    }

    /// Makes a stored file of each packed one, for a program that uses their ids. They then stay as long as their directory.
    ///
    /// # Errors
    /// A pack cannot be read, or no node could store a file.
    #[doc(hidden)]
    pub async fn unpack(&self, contents: &Contents) -> Result<(), RequestError> {
        let missing = self.missing_among(contents.packed_files()).await;
        Self { purpose: Purpose::SUBMIT, ..self.clone() }.store_singly(missing, &contents.places).await
    }

    async fn store_singly(&self, files: Vec<FileRef>, places: &Places) -> Result<(), RequestError> {
        let store = |blob| async move { self.store_piece(blob, false).await.map(drop) };
        self.read_small(files, places).try_for_each_concurrent(MAX_PARALLEL_LOOKUPS, store).await
    }

    async fn missing_among(&self, files: Vec<FileRef>) -> Vec<FileRef> {
        let if_missing = |file| async move {
            self.check_existence(file).await.is_err_and(|error| error.code == ErrorCode::NotFound).then_some(file)
        };
        stream::iter(files)
            .map(if_missing)
            .buffer_unordered(MAX_PARALLEL_LOOKUPS)
            .filter_map(std::future::ready)
            .collect()
            .await
    }
}

/// A hash of all that a client claims about these files.
fn key_of(files: &[FileRef], places: &Places) -> ObjectId {
    let claims = files.iter().flat_map(|file| {
        let place = places.get(&file.id).copied().unwrap_or(PackPlace { pack: *file, offset: 0 });
        [file.id.0, file.size.into(), place.pack.id.0, place.offset.into()]
    });
    piece_of(&Blob::new(claims.flat_map(u128::to_le_bytes).collect::<Vec<u8>>())).id
}

fn piece_of(blob: &Blob) -> FileRef {
    FileContent::Piece(blob.reference()).reference()
}

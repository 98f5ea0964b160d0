//! Stores the list of a large directory in *shards*: pieces that each have a range of its paths, as JSON.
//!
//! ```text
//! directory ─┬─ /shard/FIRST-PATH ─► shard: paths, modes, links, and places in packs
//!            └─ /parts/N ─────────► list of all packs and large files, which keeps them alive
//! ```
//!
//! So no record grows with the number of small files, and a node reads a part of the directory without the rest.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::blob::Blob;
use crate::file::{Attributes, FileContent, FileRef, MAX_PIECES, PIECE_BYTES, TOP, Tree, check_path};
use crate::id::ObjectId;
use crate::spec::InvalidField;
use crate::stored::{Contents, MAX_JOB_PATHS, MAX_TREE_FILES, PackCutter, PackPlace, Packing};

const SHARD_PREFIX: &str = "/shard/";
const PARTS_PREFIX: &str = "/parts/";
/// JSON needs at most so many bytes for one byte of a text.
const MAX_ESCAPE_BYTES: usize = 6;
/// The sum of the paths and link targets of a directory. A node that lists it has them in memory.
const MAX_TEXT_BYTES: usize = 256 << 20;

/// The id, size and mode of a file. A packed file also has the index of its pack, and its offset.
type FileEntry = (ObjectId, u64, u32, Option<(usize, u32)>);

#[derive(Debug, Default, Serialize, Deserialize)]
struct Shard {
    packs: Vec<FileRef>,
    files: BTreeMap<String, FileEntry>,
    attributes: Attributes,
}

/// Whether this key of a stored directory belongs to its shards.
pub fn is_key(key: &str) -> bool {
    key.starts_with(SHARD_PREFIX) || key.starts_with(PARTS_PREFIX)
}

/// Returns the shards of a stored directory that may have `path` or entries below it. [`TOP`] gives all.
pub fn covering(directory: &BTreeMap<String, FileRef>, path: &str) -> Vec<FileRef> {
    let all: Vec<_> =
        directory.iter().filter_map(|(key, shard)| Some((key.strip_prefix(SHARD_PREFIX)?, *shard))).collect();
    // `0` follows `/` in the order of characters.
    let (first, end) = (all.partition_point(|(first, _)| *first <= path).saturating_sub(1), format!("{path}0"));
    let covers =
        |(at, (begin, _)): &(usize, (&str, FileRef))| path == TOP || *at == first || *at > first && **begin < *end;
    all.into_iter().enumerate().filter(covers).map(|(_, (_, shard))| shard).collect()
}

fn paths_of(contents: &Contents) -> BTreeSet<&String> {
    let Attributes { directories, links, .. } = &contents.tree.attributes;
    contents.named_files().map(|(path, _)| path).chain(directories.keys()).chain(links.keys()).collect()
}

/// Returns the contents of the shards of a directory.
pub fn encode(contents: &Contents) -> Vec<Bytes> {
    let (mut all, mut shard, mut cutter) = (Vec::new(), Shard::default(), PackCutter::new(Packing::Coarse));
    let (tree, mut paths) = (&contents.tree, paths_of(contents).into_iter().peekable());
    while let Some(path) = paths.next() {
        if let Some(file) = tree.files.get(path) {
            let place = contents.places.get(&file.id).map(|PackPlace { pack, offset }| {
                let at = shard.packs.iter().position(|known| known == pack).unwrap_or(shard.packs.len());
                shard.packs.extend((at == shard.packs.len()).then_some(*pack));
                (at, *offset)
            });
            shard.files.insert(path.clone(), (file.id, file.size, tree.mode_of(path, *file), place));
        }
        let target = tree.attributes.links.get(path);
        shard.attributes.links.extend(target.map(|target| (path.clone(), target.clone())));
        shard.attributes.directories.extend(tree.attributes.directories.get(path).map(|mode| (path.clone(), *mode)));
        let bytes = MAX_ESCAPE_BYTES * (path.len() + target.map_or(0, String::len));
        if cutter.ends_with(path, bytes as u64) || paths.peek().is_none() {
            all.push(
                serde_json::to_vec(&std::mem::take(&mut shard)).expect("JSON can write maps with text keys").into(),
            );
        }
    }
    all
}

/// Reads a shard. Any client can have stored it.
///
/// # Errors
/// The shard is malformed, or a path, target or mode is not allowed.
pub fn decode(bytes: &[u8]) -> Result<Contents, InvalidField> {
    let Shard { packs, files, attributes } =
        serde_json::from_slice(bytes).map_err(|error| invalid(error.to_string()))?;
    attributes.validate()?;
    let mut contents = Contents::from(Tree { attributes, ..Tree::default() });
    for (path, (id, size, mode, place)) in files {
        check_path("shards", &path)?;
        if let Some((at, offset)) = place {
            let fits = |pack: &&FileRef| size.saturating_add(offset.into()) <= pack.size.min(PIECE_BYTES as u64);
            let pack =
                *packs.get(at).filter(fits).ok_or_else(|| invalid(format!("`{path}` must lie within a pack")))?;
            contents.add_place(id, PackPlace { pack, offset }, Packing::Coarse);
        }
        contents.tree.add_file(path, FileRef { id, size, executable: false }, mode);
    }
    Ok(contents)
}

fn invalid(message: impl Into<String>) -> InvalidField {
    InvalidField::new("shards", message)
}

/// Checks the shards of a directory one after the other, and makes its records.
#[derive(Debug, Default)]
pub struct Assembly {
    directory: BTreeMap<String, FileRef>,
    parts: BTreeSet<FileRef>,
    last_path: String,
    files: usize,
    entries: usize,
    text_bytes: usize,
}

impl Assembly {
    /// # Errors
    /// The shard is invalid or out of order, or the directory is too large.
    pub fn add(&mut self, shard: Bytes) -> Result<(), InvalidField> {
        let contents = decode(&shard)?;
        let (paths, links) = (paths_of(&contents), &contents.tree.attributes.links);
        let range = paths.first().zip(paths.last()).filter(|(first, _)| ***first > self.last_path);
        let (first, last) =
            range.ok_or_else(|| invalid("each must have paths, which follow those of the one before"))?;
        self.last_path.clone_from(last);
        self.files += contents.tree.files.len() + links.len();
        self.entries += paths.len();
        self.text_bytes += paths.iter().copied().chain(links.values()).map(String::len).sum::<usize>();
        if self.files > MAX_TREE_FILES || self.entries > MAX_JOB_PATHS || self.text_bytes > MAX_TEXT_BYTES {
            return Err(invalid(format!(
                "a directory must have at most {MAX_TREE_FILES} files, and {} MiB of paths",
                MAX_TEXT_BYTES >> 20
            )));
        }
        let stored = contents.tree.files.values().map(|file| contents.places.get(&file.id).map_or(*file, |it| it.pack));
        self.parts.extend(stored);
        self.directory
            .insert(format!("{SHARD_PREFIX}{first}"), FileContent::Piece(Blob::new(shard).reference()).reference());
        Ok(())
    }

    /// Returns the lists of parts, which must be stored first, and the entries of the directory.
    pub fn finish(mut self) -> (Vec<FileContent>, BTreeMap<String, FileRef>) {
        let parts = Vec::from_iter(self.parts);
        let lists: Vec<FileContent> =
            parts.chunks(MAX_PIECES).map(|parts| FileContent::Pieces(parts.to_vec())).collect();
        self.directory
            .extend(lists.iter().enumerate().map(|(at, list)| (format!("{PARTS_PREFIX}{at}"), list.reference())));
        (lists, self.directory)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn images() -> Contents {
        let (mut contents, pack) = (Contents::default(), FileRef { id: ObjectId(0), size: 1 << 20, executable: false });
        for offset in 1..12_000_u32 {
            let file = FileRef { id: ObjectId(offset.into()), size: 1, executable: false };
            contents.tree.add_file(format!("{}/{offset}.png", offset % 12), file, 0o600);
            contents.add_place(file.id, PackPlace { pack, offset }, Packing::Coarse);
        }
        contents.tree.attributes.links.insert("latest".to_owned(), "1".to_owned());
        contents
    }

    #[test]
    fn each_path_is_found_in_its_shards() {
        let (contents, mut assembly) = (images(), Assembly::default());
        let shards = encode(&contents);
        shards.iter().for_each(|shard| assembly.add(shard.clone()).unwrap());
        assert!(assembly.add(shards[0].clone()).is_err());
        let (_, directory) = assembly.finish();
        let stored: BTreeMap<FileRef, Bytes> = covering(&directory, TOP).into_iter().zip(shards).collect();
        for path in [TOP, "0", "1", "9", "5/17.png", "latest", "!", "missing"] {
            let mut read = Contents::default();
            covering(&directory, path).iter().for_each(|shard| read.extend(decode(&stored[shard]).unwrap()));
            assert!(read.select(path) == contents.select(path), "{path}");
        }
        assert_eq!(covering(&directory, "5/17.png").len(), 1);
    }

    #[test]
    fn removed_file_changes_one_shard() {
        let mut contents = images();
        let before = encode(&contents);
        contents.tree.files.remove("0/12.png").unwrap();
        assert_eq!((before.len() > 3, encode(&contents).iter().filter(|it| !before.contains(it)).count()), (true, 1));
    }

    #[test]
    fn shard_cannot_lead_out_of_its_directory_or_pack() {
        let id = ObjectId(1);
        for (path, place, link) in
            [("../a", "null", "a"), ("a", "[0,0]", "a"), ("a", "null", "/etc"), ("fine", "null", "a")]
        {
            let shard = format!(
                r#"{{"packs":[],"files":{{"{path}":["{id}",1,420,{place}]}},"attributes":{{"links":{{"l":"{link}"}}}}}}"#
            );
            assert_eq!(decode(shard.as_bytes()).is_ok(), path == "fine", "{shard}");
        }
    }
}

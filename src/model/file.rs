//! Defines files that the cluster stores for its jobs: inputs, outputs, large results and whole logs.
//!
//! A file is stored under the hash of its content, as a record like that of a job. So files use the replication, the
//! placement and the repair of jobs, and equal files are stored once.
//!
//! ```text
//! job ──► directory ──► file ──► pieces of up to 4 MiB
//! ```
//!
//! - Each arrow is a [`FileRef`]. A piece contains the bytes, as a blob. Files of several pieces and directories
//!   contain only references.
//! - The id of a piece is a hash, so the pieces of a large file are spread over all nodes.
//! - The record of a file has an expiry time. The owners of the jobs that need the file postpone that time.

mod tree;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::blob::BlobRef;
use super::encoding;
use super::id::ObjectId;
use super::invalid_field::InvalidField;
use super::stream::Stream;
use crate::stored::shards;

pub use tree::{Attributes, DIRECTORY_MODE, MODE_BITS, Tree, link_destination, usual_mode};

/// The size of each piece of a file except for the last one, in bytes.
pub const PIECE_BYTES: usize = 4 << 20;

/// The maximum number of pieces of a file. So a file has at most 64 GiB.
pub const MAX_PIECES: usize = 16_384;

/// The maximum number of pieces about which a client asks in one request.
pub const MAX_ASKED_PIECES: usize = 10_000;

/// The maximum size of a file, in bytes.
pub const MAX_FILE_BYTES: u64 = MAX_PIECES as u64 * PIECE_BYTES as u64;

/// The maximum sum of the paths in one directory, in bytes. Nodes keep them in memory.
pub const MAX_DIRECTORY_PATH_BYTES: usize = 2 << 20;

/// The maximum number of files that the record of a directory lists. A larger directory is stored in shards.
pub const MAX_DIRECTORY_FILES: usize = 10_000;

/// The maximum number of entries in the [`Attributes`] of a stored directory.
pub const MAX_INPUT_FILES: usize = 100_000;

/// The path of a large result in the directory of an attempt's files. A result is stored there if it is too large for
/// the record of its job. The files of a job have relative paths, so none of them has this name.
pub const RESULT_FILE: &str = "/result";

/// The path of a list in the same directory: the inputs that a job with `sync` has deleted, separated by NUL.
pub const DELETED_FILE: &str = "/deleted";

/// The path of the [`Attributes`] in a stored directory.
pub const ATTRIBUTES_FILE: &str = "/attributes";

/// The path of the working directory of a job, and of a stored directory itself.
pub const TOP: &str = ".";

/// A directory with one of these entries is an environment or a cache.
pub const ENVIRONMENT_MARKERS: [&str; 3] = ["pyvenv.cfg", "conda-meta", "CACHEDIR.TAG"];

/// The number of names that a message lists.
const MAX_LISTED: usize = 5;

/// The path of a stored output in the same directory.
pub fn output_file(stream: Stream) -> &'static str {
    match stream {
        Stream::Stdout => "/stdout",
        Stream::Stderr => "/stderr",
    }
}

/// The maximum length of a path, in bytes.
const MAX_PATH_BYTES: usize = 1_024;

/// A stored file or directory, as other records refer to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, utoipa::ToSchema)]
pub struct FileRef {
    /// The id, which is part of the hash of the content.
    #[schema(value_type = String, example = "9d2f6b0e4c1a8f3357aa2f10c9be6d42")]
    pub id: ObjectId,
    /// The size in bytes. For a directory, the sum of its files.
    pub size: u64,
    /// Whether the file may be executed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub executable: bool,
}

/// The content of a stored file or directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FileContent {
    /// A file of at most [`PIECE_BYTES`], or a piece of a larger one.
    Piece(BlobRef),
    /// A larger file: its pieces, in their order.
    Pieces(Vec<FileRef>),
    /// A directory: all files below it, by their relative paths.
    Directory(#[serde(deserialize_with = "encoding::sorted_map")] BTreeMap<String, FileRef>),
}

impl FileContent {
    /// The id of the content. Equal contents have equal ids.
    pub fn id(&self) -> ObjectId {
        let hash = match self {
            Self::Piece(blob) => blob.id.0,
            Self::Pieces(_) | Self::Directory(_) => {
                let encoded = encoding::to_vec(self).expect("MessagePack can write every list of files");
                // The key makes this hash differ from that of a file which contains the same bytes.
                blake3::derive_key("flockwork 2026 list of files", &encoded)
            }
        };
        ObjectId(u128::from_be_bytes(hash[..16].try_into().expect("16 of 32 bytes")))
    }

    /// The size in bytes.
    pub fn size(&self) -> u64 {
        match self {
            Self::Piece(blob) => blob.size,
            Self::Pieces(_) | Self::Directory(_) => self.parts().map(|part| part.size).fold(0, u64::saturating_add),
        }
    }

    /// Returns the reference to this content that other records store.
    pub fn reference(&self) -> FileRef {
        FileRef { id: self.id(), size: self.size(), executable: false }
    }

    /// The files to which this one refers.
    pub fn parts(&self) -> impl Iterator<Item = FileRef> + '_ {
        let (pieces, files) = match self {
            Self::Piece(_) => (None, None),
            Self::Pieces(pieces) => (Some(pieces), None),
            Self::Directory(files) => (None, Some(files)),
        };
        pieces.into_iter().flatten().chain(files.into_iter().flat_map(BTreeMap::values)).copied()
    }

    /// Checks a content that a client or another node supplied.
    ///
    /// # Errors
    /// The content has too many parts, a piece is too large, or a path is not allowed.
    pub fn validate(&self) -> Result<(), InvalidField> {
        match self {
            Self::Piece(blob) if blob.size > PIECE_BYTES as u64 => {
                Err(InvalidField::new("file", format!("a piece must have at most {PIECE_BYTES} bytes")))
            }
            Self::Pieces(pieces) if pieces.len() > MAX_PIECES => {
                Err(InvalidField::new("file", format!("must have at most {} GiB", (MAX_PIECES * PIECE_BYTES) >> 30)))
            }
            Self::Directory(files) => {
                let reserved = [
                    ATTRIBUTES_FILE,
                    DELETED_FILE,
                    RESULT_FILE,
                    output_file(Stream::Stdout),
                    output_file(Stream::Stderr),
                ];
                let mut paths = files.keys().filter(|path| !reserved.contains(&path.as_str()));
                if paths.clone().count() > MAX_DIRECTORY_FILES {
                    let message = format!("a directory must have at most {MAX_DIRECTORY_FILES} files");
                    return Err(InvalidField::new("file", message));
                }
                paths.try_for_each(|path| if shards::is_key(path) { Ok(()) } else { check_path("file", path) })
            }
            Self::Piece(_) | Self::Pieces(_) => Ok(()),
        }
    }
}

/// Checks the path of a file relative to the working directory of a job.
///
/// # Errors
/// The path is absolute, leads out of the directory, or is too long. The error names `field`.
pub fn check_path(field: &str, path: &str) -> Result<(), InvalidField> {
    let is_name = |part: &str| !part.is_empty() && part != "." && part != "..";
    if path.len() <= MAX_PATH_BYTES && !path.contains('\0') && path.split('/').all(is_name) {
        return Ok(());
    }
    let shown: String = path.chars().take(100).collect();
    if path.len() > MAX_PATH_BYTES {
        return Err(InvalidField::new(field, format!("`{shown}...` must have at most {MAX_PATH_BYTES} bytes")));
    }
    Err(InvalidField::new(field, format!("`{shown}` must be a path below the working directory, without `.` and `..`")))
}

/// Returns the shortest spelling of a path, such as `a/b` for `./a//b/`. It is [`TOP`] for the directory itself.
pub fn plain_path(path: &str) -> String {
    let names = path.split('/').filter(|name| !name.is_empty() && *name != ".").collect::<Vec<_>>().join("/");
    match path.starts_with('/') {
        true => format!("/{names}"),
        false if names.is_empty() && !path.is_empty() => TOP.to_owned(),
        false => names,
    }
}

/// Whether `path` is one of `paths`, or lies in one of them. [`TOP`] is no directory in this sense.
pub fn is_within(path: &str, paths: &BTreeSet<String>) -> bool {
    !paths.is_empty() && (paths.contains(path) || path.match_indices('/').any(|(at, _)| paths.contains(&path[..at])))
}

/// Returns the spelling of a pattern that `files_out` takes.
pub fn plain_pattern(pattern: &str) -> String {
    Some(plain_path(pattern)).filter(|plain| plain != TOP).unwrap_or_else(|| "**".to_owned())
}

/// Returns the pattern that matches only this text.
pub fn quoted_pattern(text: &str) -> String {
    let escape = |character: char| "\\*?[]{},".contains(character).then_some('\\').into_iter().chain([character]);
    text.chars().flat_map(escape).collect()
}

/// Counts the paths, and the directories in them.
pub fn count_with_directories<'a>(paths: impl IntoIterator<Item = &'a str>) -> usize {
    let mut paths: Vec<&str> = paths.into_iter().collect();
    // In this order, a directory and the paths in it follow each other.
    let rank = |byte: u8| if byte == b'/' { 0 } else { byte };
    paths.sort_by(|one, other| one.bytes().map(rank).cmp(other.bytes().map(rank)));
    let (mut count, mut previous) = (0, "");
    for path in paths {
        let common = previous.split('/').zip(path.split('/')).take_while(|(one, other)| one == other).count();
        count += path.split('/').count() - common;
        previous = path;
    }
    count
}

/// Lists the first of `count` names for a message, such as `a, b and 7 more`. Returns `None` if there are none.
pub fn listed(names: impl IntoIterator<Item = String>, count: usize) -> Option<String> {
    let names: Vec<String> = names.into_iter().take(MAX_LISTED).collect();
    match count.saturating_sub(names.len()) {
        _ if names.is_empty() => None,
        0 => Some(names.join(", ")),
        more => Some(format!("{} and {more} more", names.join(", "))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::blob::Blob;

    #[test]
    fn equal_contents_have_equal_ids() {
        let piece = FileContent::Piece(Blob::new(&b"one"[..]).reference());
        let list = FileContent::Pieces(vec![piece.reference(), piece.reference()]);
        assert_eq!((piece.id(), list.size()), (piece.clone().id(), 6));
        assert_ne!(piece.id(), list.id());
        let encoded = rmp_serde::to_vec_named(&list).unwrap();
        assert_ne!(FileContent::Piece(Blob::new(encoded).reference()).id(), list.id());
    }

    #[test]
    fn every_spelling_of_a_path_has_one_plain_form() {
        for (path, plain) in [("./a//b/./", "a/b"), ("./", "."), ("//a/", "/a"), ("a/../b", "a/../b"), ("", "")] {
            assert_eq!(plain_path(path), plain);
        }
        assert_eq!([plain_pattern("./res/"), plain_pattern(".")], ["res", "**"]);
    }

    #[test]
    fn result_and_outputs_do_not_count_as_files() {
        let file = FileContent::Pieces(vec![]).reference();
        let mut files: BTreeMap<_, _> = (0..MAX_DIRECTORY_FILES).map(|number| (number.to_string(), file)).collect();
        files.insert(RESULT_FILE.to_owned(), file);
        let full = FileContent::Directory(files.clone());
        assert!(full.validate().is_ok());
        files.insert("more".to_owned(), file);
        assert!(FileContent::Directory(files).validate().is_err());
    }

    #[test]
    fn paths_stay_below_the_working_directory() {
        for allowed in ["a", "a/b.txt", "a b/..c"] {
            assert_eq!(check_path("files_in", allowed), Ok(()), "{allowed}");
        }
        for refused in ["", "/a", "a/", "../a", "a/../b", "./a", "a\0"] {
            assert!(check_path("files_in", refused).is_err(), "{refused}");
        }
        let outside = FileContent::Directory([("../a".to_owned(), FileContent::Pieces(vec![]).reference())].into());
        assert_eq!(outside.validate().unwrap_err().field, "file");
    }
}

//! Divides the local files of a directory into what is sent: single files, and packs of small ones.

use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use indicatif::ProgressBar;

use flockwork_io::file_version::Stamp;
use flockwork_io::index::{Change, Entry};
use flockwork_model::blob::Blob;
use flockwork_model::file::{FileContent, FileRef, PIECE_BYTES};
use flockwork_model::stored::{Contents, Pack, PackCutter, PackPlace, Packing};

/// A local file that will be sent.
#[derive(Debug)]
pub struct LocalFile {
    pub path: PathBuf,
    pub(crate) size: u64,
    pub(crate) mode: u32,
    pub(super) entry: Entry,
    pub(super) device: u64,
    /// A pipe can be read only once.
    pub(crate) is_pipe: bool,
}

impl LocalFile {
    pub fn new(path: PathBuf, found: &Metadata) -> Self {
        // The mode of a pipe says nothing about its content.
        let mode = if found.is_file() { found.mode() } else { 0o644 };
        Self { path, size: found.len(), mode, entry: Entry::of(found), device: found.dev(), is_pipe: !found.is_file() }
    }

    /// Whether the file was written, replaced or deleted since it was listed.
    pub(super) fn has_changed(&self) -> bool {
        !self.path.metadata().is_ok_and(|found| self.is_as_listed(&found))
    }

    pub(super) fn is_as_listed(&self, found: &Metadata) -> bool {
        Entry::of(found).change_since(&self.entry) == Change::None
    }

    fn with_path(&self, error: &io::Error) -> io::Error {
        io::Error::new(error.kind(), format!("cannot read {}: {error}", self.path.display()))
    }

    fn read_at(&self, offset: u64, size: u64) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(size.min(self.size + 1) as usize);
        let read = File::open(&self.path).and_then(|mut file| {
            (offset > 0).then(|| file.seek(SeekFrom::Start(offset))).transpose()?;
            file.take(size).read_to_end(&mut bytes)
        });
        read.map(|_| bytes).map_err(|error| self.with_path(&error))
    }
}

/// A local file with its path in the stored directory.
type Named<'a> = (&'a String, &'a LocalFile);

/// The content of one stored file.
#[derive(Debug)]
pub enum Source<'a> {
    File(Named<'a>),
    Pack(Vec<Named<'a>>, Packing),
    Shard(Bytes),
}

/// The references and offsets of the files in a pack.
pub type Packed = Vec<(FileRef, u32)>;

impl<'a> Source<'a> {
    pub fn all_of(files: &'a BTreeMap<String, LocalFile>, allows_fine_packs: bool) -> Vec<Self> {
        let Some(packing) = Packing::of(files.keys(), allows_fine_packs) else {
            return files.iter().map(Self::File).collect();
        };
        let (mut all, mut pack, mut cutter) = (Vec::new(), Vec::new(), PackCutter::new(packing));
        for (name, file) in files {
            if file.size > packing.max_file_bytes() || file.is_pipe {
                all.push(Self::File((name, file)));
                continue;
            }
            pack.push((name, file));
            if cutter.ends_with(name, file.size) {
                all.push(Self::Pack(std::mem::take(&mut pack), packing));
            }
        }
        all.extend((!pack.is_empty()).then_some(Self::Pack(pack, packing)));
        all
    }

    pub(crate) fn files(&self) -> &[Named<'a>] {
        match self {
            Self::File(file) => std::slice::from_ref(file),
            Self::Pack(files, _) => files,
            Self::Shard(_) => &[],
        }
    }

    pub(crate) fn size(&self) -> u64 {
        if let Self::Shard(bytes) = self {
            bytes.len() as u64
        } else {
            self.files().iter().map(|(_, file)| file.size).sum()
        }
    }

    /// Notes the state of the files before they are read.
    pub(super) fn watch(&self) -> Watch<'a> {
        let files = self.files().iter().map(|(_, file)| *file).filter(|file| !file.is_pipe);
        Watch(files.map(|file| (file.path.as_path(), stamp_of(&file.path))).collect())
    }

    /// Reads the piece at this offset.
    pub(crate) fn read(&self, offset: u64, size: u64) -> io::Result<Vec<u8>> {
        match self {
            Self::File((_, file)) => file.read_at(offset, size),
            Self::Pack(files, _) => {
                Ok(files.iter().map(|(_, file)| file.read_at(0, file.size)).collect::<io::Result<Vec<_>>>()?.concat())
            }
            Self::Shard(bytes) => Ok(bytes.to_vec()),
        }
    }

    /// Reads a pack or a shard.
    pub fn read_whole(&self) -> io::Result<(Vec<u8>, Packed)> {
        let Self::Pack(files, packing) = self else { return Ok((self.read(0, self.size())?, Vec::new())) };
        let mut pack = Pack::default();
        // A file such as a log may have grown since it was listed.
        let add = |(_, file): &Named<'_>| {
            let room = packing.max_file_bytes().min(packing.max_pack_bytes() - pack.bytes.len() as u64);
            match file.read_at(0, room + 1)? {
                content if content.len() as u64 <= room => Ok(pack.add(content)),
                _ => Err(file.with_path(&io::Error::other("its size has changed since it was listed"))),
            }
        };
        let packed = files.iter().map(add).collect::<io::Result<_>>()?;
        Ok((pack.bytes, packed))
    }

    /// Reads the content, and returns its pieces.
    pub(super) fn hash(&self, bar: &ProgressBar) -> io::Result<(Vec<FileRef>, Packed)> {
        if let Self::File((_, file)) = self {
            return Ok((pieces_of(&file.path, bar).map_err(|error| file.with_path(&error))?, Vec::new()));
        }
        let (bytes, packed) = self.read_whole()?;
        bar.inc(bytes.len() as u64);
        Ok((vec![FileContent::Piece(Blob::new(bytes).reference()).reference()], packed))
    }

    /// Adds the files to a directory, after this content was stored.
    pub fn add_to(&self, contents: &mut Contents, stored: FileRef, packed: &Packed) {
        for (at, (name, local)) in self.files().iter().enumerate() {
            let (file, offset) = packed.get(at).copied().unwrap_or((stored, 0));
            if let Self::Pack(_, packing) = self {
                contents.add_place(file.id, PackPlace { pack: stored, offset }, *packing);
            }
            contents.tree.add_file((*name).clone(), file, local.mode);
            contents.times.insert((*name).clone(), local.entry.modified());
        }
    }
}

fn stamp_of(path: &Path) -> Option<Stamp> {
    Some(Stamp::of(&path.metadata().ok()?))
}

/// Finds the files that have changed while they were read.
pub(super) struct Watch<'a>(Vec<(&'a Path, Option<Stamp>)>);

impl Watch<'_> {
    pub(super) fn changed(self) -> Vec<PathBuf> {
        self.0.into_iter().filter(|(path, before)| stamp_of(path) != *before).map(|(path, _)| path.into()).collect()
    }
}

/// Reads a file, and returns its pieces. An empty file has one empty piece.
pub(super) fn pieces_of(path: &Path, bar: &ProgressBar) -> io::Result<Vec<FileRef>> {
    let mut file = File::open(path)?;
    let (size, reference) =
        (file.metadata()?.len(), |bytes: Vec<u8>| FileContent::Piece(Blob::new(bytes).reference()).reference());
    let mut read = || {
        let mut bytes = Vec::with_capacity(size.min(PIECE_BYTES as u64) as usize);
        bar.inc((&mut file).take(PIECE_BYTES as u64).read_to_end(&mut bytes)? as u64);
        io::Result::Ok(bytes)
    };
    let (mut pieces, mut bytes) = (Vec::new(), read()?);
    // Reading a piece takes as long as hashing one, so both happen at once.
    while bytes.len() == PIECE_BYTES {
        bytes = std::thread::scope(|scope| {
            scope.spawn(|| pieces.push(reference(bytes)));
            read()
        })?;
    }
    if !bytes.is_empty() || pieces.is_empty() {
        pieces.push(reference(bytes));
    }
    Ok(pieces)
}

//! `flockwork pod checkpoint` sends a file or a directory to the job's node, without holding a large one in memory.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Cursor};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use flockwork_client::output::error::{Failure, Kind};
use flockwork_model::blob::MAX_CHECKPOINT_BYTES;
use flockwork_model::file::{FileRef, MAX_FILE_BYTES, TOP, Tree, check_path, link_destination};
use flockwork_model::stored::{Contents, DirectoryBody, MAX_TREE_FILES, REPLACEABLE_HEADER, shards};
use flockwork_workspace::input_files::sources::{LocalFile, Packed, Source};
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio_util::io::ReaderStream;

use super::{Answer, PodApi};

/// The number of files of a directory that are sent at the same time.
const MAX_PARALLEL_FILES: usize = 8;

/// The size of the parts in which a file is read.
const PART_BYTES: usize = 256 << 10;

/// Saves the file or directory at `path`, or standard input for `-`.
pub(super) async fn save(api: &PodApi, path: &str) -> Result<Answer, Failure> {
    let cannot_read = |error| unreadable(Path::new(path), &error);
    let mut content: Box<dyn AsyncRead + Send + Unpin> = if path == "-" {
        Box::new(tokio::io::stdin())
    } else {
        let found = fs::metadata(path).map_err(cannot_read)?;
        if found.is_dir() {
            return save_directory(api, Path::new(path)).await;
        }
        check_size(Path::new(path), found.len())?;
        Box::new(tokio::fs::File::open(path).await.map_err(cannot_read)?)
    };
    let mut head = Vec::new();
    (&mut content).take(MAX_CHECKPOINT_BYTES + 1).read_to_end(&mut head).await.map_err(cannot_read)?;
    if head.len() as u64 <= MAX_CHECKPOINT_BYTES {
        return api.send("checkpoint", head).await;
    }
    api.answer_to(api.request("checkpoint")?.body(body_of(Cursor::new(head).chain(content)))).await
}

async fn save_directory(api: &PodApi, top: &Path) -> Result<Answer, Failure> {
    let Listing { files, directories, tree } = Listing::of(top)?;
    let (mut contents, sources) = (Contents::from(tree), Source::all_of(&files, false));
    for (source, (stored, packed)) in sources.iter().zip(send_all(api, &sources).await?) {
        source.add_to(&mut contents, stored, &packed);
    }
    contents.tree.add_directories(directories);
    let shards = if contents.needs_shards() { shards::encode(&contents) } else { Vec::new() };
    let shards = send_all(api, &shards.into_iter().map(Source::Shard).collect::<Vec<_>>()).await?;
    let body = DirectoryBody::of(&contents, shards.into_iter().map(|(shard, _)| shard).collect());
    api.answer_to(api.request("checkpoint-directory")?.body(serde_json::to_vec(&body)?)).await
}

async fn send_all(api: &PodApi, sources: &[Source<'_>]) -> Result<Vec<(FileRef, Packed)>, Failure> {
    let sending = sources.iter().map(async |source| {
        let request = api.request("checkpoint-file")?.header(REPLACEABLE_HEADER, "true");
        let (request, packed) = if let Source::File((_, LocalFile { path, .. })) = source {
            let cannot_read = |error| unreadable(path, &error);
            let file = tokio::fs::File::open(path).await.map_err(cannot_read)?;
            let bytes = file.metadata().await.map_err(cannot_read)?.len();
            (request.header(reqwest::header::CONTENT_LENGTH, bytes).body(body_of(file.take(bytes))), Vec::new())
        } else {
            source
                .read_whole()
                .map(|(bytes, packed)| (request.body(bytes), packed))
                .map_err(|error| Failure::usage(error.to_string()))?
        };
        let stored = api.answer_to(request).await?.file;
        Ok((stored.ok_or_else(|| Failure::internal("the answer of the node names no stored file"))?, packed))
    });
    stream::iter(sending).buffered(MAX_PARALLEL_FILES).try_collect().await
}

fn body_of(content: impl AsyncRead + Send + 'static) -> reqwest::Body {
    reqwest::Body::wrap_stream(ReaderStream::with_capacity(content, PART_BYTES))
}

/// The entries of a directory, by their relative paths.
#[derive(Debug, Default)]
struct Listing {
    files: BTreeMap<String, LocalFile>,
    /// Each with its mode.
    directories: Vec<(String, u32)>,
    /// Has only the links.
    tree: Tree,
}

impl Listing {
    /// # Errors
    /// The next attempt could not get an entry as it is.
    fn of(top: &Path) -> Result<Self, Failure> {
        let (mut listing, mut unread) = (Self::default(), vec![PathBuf::new()]);
        let top_mode = fs::metadata(top).map_err(|error| unreadable(top, &error))?.mode();
        listing.directories.push((TOP.to_owned(), top_mode));
        while let Some(below) = unread.pop() {
            let dir = top.join(&below);
            for entry in fs::read_dir(&dir).map_err(|error| unreadable(&dir, &error))? {
                let relative = below.join(entry.map_err(|error| unreadable(&dir, &error))?.file_name());
                if listing.add(top, &relative)? {
                    unread.push(relative);
                }
            }
        }
        Ok(listing)
    }

    /// Returns whether the entry is a directory.
    fn add(&mut self, top: &Path, relative: &Path) -> Result<bool, Failure> {
        let path = top.join(relative);
        let found = fs::symlink_metadata(&path).map_err(|error| unreadable(&path, &error))?;
        let name = relative.to_str().ok_or_else(|| refused(&path, "its name is not UTF-8"))?.to_owned();
        check_path("checkpoint", &name).map_err(|invalid| refused(top, &invalid.message))?;
        if found.is_dir() {
            self.directories.push((name, found.mode()));
        } else if found.is_file() {
            check_size(&path, found.len())?;
            self.files.insert(name, LocalFile::new(path, &found));
        } else if found.is_symlink() {
            let target = fs::read_link(&path).map_err(|error| unreadable(&path, &error))?;
            let target = target.to_str().filter(|target| link_destination(&name, target).is_some());
            let target = target.ok_or_else(|| refused(&path, "a link must be relative, and stay in the directory"))?;
            self.tree.attributes.links.insert(name, target.to_owned());
        } else {
            return Err(refused(&path, "it is a pipe, socket or device"));
        }
        if self.files.len() > MAX_TREE_FILES {
            return Err(refused(top, &format!("it has more than {MAX_TREE_FILES} files: save an archive instead")));
        }
        Ok(found.is_dir())
    }
}

fn check_size(path: &Path, bytes: u64) -> Result<(), Failure> {
    if bytes <= MAX_FILE_BYTES {
        return Ok(());
    }
    Err(refused(path, &format!("it has more than {} GiB", MAX_FILE_BYTES >> 30)))
}

fn refused(path: &Path, reason: &str) -> Failure {
    Failure::new(Kind::Refused, format!("cannot save {}: {reason}", path.display()))
}

fn unreadable(path: &Path, error: &io::Error) -> Failure {
    Failure::usage(format!("cannot read {}: {error}", path.display()))
}

//! Stores the files of local directories in the cluster, and then their lists.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use flockwork_client::http::Client;
use flockwork_client::output::bars::with_spinner;
use flockwork_client::output::error::Failure;
use flockwork_client::output::render::note;
use flockwork_model::file::{DIRECTORY_MODE, FileContent, FileRef, TOP, Tree};
use flockwork_model::spec::InvalidField;
use flockwork_model::stored::shards::{self, Assembly};
use flockwork_model::stored::{Contents, DirectoryBody};

use super::hash_index::HashIndex;
use super::leases::remember;
use super::scan::Listing;
use super::shared_upload::{MIN_SHARED_BYTES, wait_for_turn};
use super::sources::Source;
use super::turn::Turn;
use super::upload::upload;

/// How long a node may take to check the list of a large directory.
const LARGE_LIST_TIMEOUT: Duration = Duration::from_secs(600);

/// Stores the files. Returns each directory with the bytes that were sent, by the names of their files.
pub(super) async fn store_files(
    client: Option<&Client>,
    listings: &[&Listing],
) -> Result<Vec<(Contents, BTreeMap<String, u64>)>, Failure> {
    store_files_in_turn(client, listings, None).await
}

pub(super) async fn store_files_in_turn(
    client: Option<&Client>,
    listings: &[&Listing],
    turn: Option<Turn>,
) -> Result<Vec<(Contents, BTreeMap<String, u64>)>, Failure> {
    let numbered = listings.iter().enumerate().flat_map(|(at, listing)| {
        Source::all_of(&listing.index.files, client.is_some()).into_iter().map(move |it| (at, it))
    });
    let (positions, sources): (Vec<usize>, Vec<Source<'_>>) = numbered.unzip();
    let mut stored = vec![(Contents::default(), BTreeMap::new()); listings.len()];
    let open_indexes = || listings.iter().map(|listing| HashIndex::of(listing)).collect::<Vec<Option<HashIndex>>>();
    let mut indexes = open_indexes();
    let is_large = sources.iter().map(Source::size).sum::<u64>() >= MIN_SHARED_BYTES;
    let (mut lock, has_waited) = match indexes.iter().flatten().find_map(HashIndex::first_read_lock) {
        Some(path) if is_large && client.is_some() && turn.is_none() => wait_for_turn(&path).await,
        Some(_) | None => (None, false),
    };
    if has_waited {
        (lock, indexes) = (None, open_indexes());
    }
    let of_sources: Vec<Option<&HashIndex>> = positions.iter().map(|at| indexes[*at].as_ref()).collect();
    let uploads = upload(client, &sources, &of_sources, turn).await?;
    if let Err(error) = indexes.into_iter().flatten().try_for_each(|index| index.save(client.is_some())) {
        note(&format!("cannot save the index of the inputs, so the next command reads them again: {error}"));
    }
    drop(lock);
    for ((at, source), uploaded) in positions.into_iter().zip(&sources).zip(uploads) {
        let (contents, sent) = &mut stored[at];
        source.add_to(contents, uploaded.file, &uploaded.packed);
        let name = match source.files() {
            files @ [(first, _), _, ..] => format!("{} small files such as {first}", files.len()),
            files => files.iter().map(|(name, _)| name.as_str()).collect(),
        };
        sent.extend(uploaded.new_bytes.map(|bytes| (name, bytes)));
    }
    stored.iter_mut().zip(listings).for_each(|((contents, _), listing)| listing.complete(&mut contents.tree));
    Ok(stored)
}

/// Stores a directory. With `has_task_directories`, each task takes a directory from it, which needs the attributes.
pub(super) async fn send_tree(
    client: Option<&Client>,
    mut contents: Contents,
    has_task_directories: bool,
) -> Result<FileRef, Failure> {
    if has_task_directories {
        contents.tree.attributes.directories.entry(TOP.to_owned()).or_insert(DIRECTORY_MODE);
    }
    let shards = if contents.needs_shards() { shards::encode(&contents) } else { Vec::new() };
    let Some(client) = client else {
        return reference_of(&contents.tree, shards).map_err(|invalid| Failure::usage(format!("--in: {invalid}")));
    };
    if !shards.is_empty() {
        let stored =
            upload(Some(client), &shards.into_iter().map(Source::Shard).collect::<Vec<_>>(), &[], None).await?;
        let storing =
            client.store_directory(&DirectoryBody::of(&contents, stored.iter().map(|shard| shard.file).collect()));
        let stored = with_spinner("storing the list of files", storing.within(LARGE_LIST_TIMEOUT)).await?;
        return Ok(remember(Some(client), stored));
    }
    let body = DirectoryBody::of(&contents, Vec::new());
    let mut storing = client.store_directory(&body);
    // The node reads all packs.
    if !body.packs.is_empty() {
        storing = storing.within(LARGE_LIST_TIMEOUT);
    }
    Ok(remember(Some(client), with_spinner("storing the list of files", storing).await?))
}

fn reference_of(tree: &Tree, shards: Vec<Bytes>) -> Result<FileRef, InvalidField> {
    if shards.is_empty() {
        return tree.reference();
    }
    let mut assembly = Assembly::default();
    shards.into_iter().try_for_each(|shard| assembly.add(shard))?;
    Ok(FileContent::Directory(assembly.finish().1).reference())
}

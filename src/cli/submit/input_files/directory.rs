//! Stores the files of local directories in the cluster, and then their lists.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use flockwork_model::features::STORAGE_LEVEL;
use flockwork_model::file::{Attributes, DIRECTORY_MODE, FileContent, FileRef, MAX_DIRECTORY_FILES, TOP, Tree, listed};
use flockwork_model::spec::InvalidField;
use flockwork_model::stored::shards::{self, Assembly};
use flockwork_model::stored::{Contents, DirectoryBody, FINE_PACKS_LEVEL, Packing};

use super::scan::Listing;
use super::sources::Source;
use super::turn::Turn;
use super::upload::upload;
use crate::client::Client;
use crate::jobs::with_spinner;
use crate::output::error::{Failure, Kind};
use crate::output::render::note;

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
    let allows_fine_packs = check_packs(client, listings).await?;
    let numbered = listings.iter().enumerate().flat_map(|(at, listing)| {
        Source::all_of(&listing.files, allows_fine_packs).into_iter().map(move |it| (at, it))
    });
    let (positions, sources): (Vec<usize>, Vec<Source<'_>>) = numbered.unzip();
    let mut stored = vec![(Contents::default(), BTreeMap::new()); listings.len()];
    let index = listings.iter().find_map(|listing| listing.index.as_ref());
    let uploads = upload(client, &sources, index, turn).await?;
    for ((at, source), uploaded) in positions.into_iter().zip(&sources).zip(uploads) {
        let (contents, sent) = &mut stored[at];
        source.add_to(contents, uploaded.file, &uploaded.packed);
        let name = match source.files() {
            [(first, _), .., (last, _)] => format!("the pack of {first} to {last}"),
            files => files.iter().map(|(name, _)| name.as_str()).collect(),
        };
        sent.extend(uploaded.new_bytes.map(|bytes| (name, bytes)));
    }
    stored.iter_mut().zip(listings).for_each(|((contents, _), listing)| listing.complete(&mut contents.tree));
    Ok(stored)
}

/// Returns whether all nodes read fine packs.
///
/// # Errors
/// A directory needs shards, and a node is too old for them.
async fn check_packs(client: Option<&Client>, listings: &[&Listing]) -> Result<bool, Failure> {
    let packings: Vec<Packing> =
        listings.iter().filter_map(|listing| Packing::of(listing.files.keys(), true)).collect();
    let Some(client) = client.filter(|_| !packings.is_empty()) else { return Ok(false) };
    let nodes = client.nodes().await?.nodes;
    let node_below = |level: u16| nodes.iter().find(|node| !node.has_left() && node.feature_level < level);
    if let Some(name) = node_below(STORAGE_LEVEL).map(|node| &node.name)
        && packings.contains(&Packing::Coarse)
    {
        return Err(Failure::usage(format!(
            "node {name} is too old for directories of more than {MAX_DIRECTORY_FILES} files"
        ))
        .with_hint("upgrade it first, or send an archive"));
    }
    Ok(node_below(FINE_PACKS_LEVEL).is_none())
}

/// Stores a directory. Older nodes get no times, and those of version 0.2.0 only the files, with a warning. These nodes
/// cannot give each task a directory, so `has_task_directories` needs the attributes.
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
            upload(Some(client), &shards.into_iter().map(Source::Shard).collect::<Vec<_>>(), None, None).await?;
        let storing =
            client.store_directory(&DirectoryBody::of(&contents, stored.iter().map(|shard| shard.file).collect()));
        return with_spinner("storing the list of files", storing.within(LARGE_LIST_TIMEOUT)).await;
    }
    let mut body = DirectoryBody::of(&contents, Vec::new());
    let stored = loop {
        // The node reads all packs.
        let mut storing = client.store_directory(&body);
        if !body.packs.is_empty() {
            storing = storing.within(LARGE_LIST_TIMEOUT);
        }
        match with_spinner("storing the list of files", storing).await {
            Err(failure) if !matches!(failure.kind, Kind::Refused | Kind::Usage) => return Err(failure),
            Err(_) if !body.times.is_empty() => body.times.clear(),
            // If the files alone are accepted, the attributes were the cause.
            Err(_) if !body.attributes.is_empty() => body.attributes = Attributes::default(),
            stored => break stored?,
        }
    };
    if body.attributes == contents.tree.attributes {
        return Ok(stored);
    }
    if has_task_directories {
        let message = "--in: a node of this cluster is too old to give each task a directory";
        return Err(Failure::new(Kind::Refused, message).with_hint("upgrade it first"));
    }
    let paths = || contents.tree.paths_that_need_attributes().map(str::to_owned);
    if let Some(paths) = listed(paths(), paths().count()) {
        note(&format!(
            "warning: --in: a node of this cluster is too old for links, empty directories and modes: {paths}"
        ));
    }
    Ok(stored)
}

fn reference_of(tree: &Tree, shards: Vec<Bytes>) -> Result<FileRef, InvalidField> {
    if shards.is_empty() {
        return tree.reference();
    }
    let mut assembly = Assembly::default();
    shards.into_iter().try_for_each(|shard| assembly.add(shard))?;
    Ok(FileContent::Directory(assembly.finish().1).reference())
}

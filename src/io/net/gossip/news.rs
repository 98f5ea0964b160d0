//! Writes *news*: a message with all keys of a few runs, which needs no digest and gets no answer.
//!
//! News is the last message of a comparison in the library's format (see `message_check`), so nodes of all versions read it.
//! It has all keys of a run, because the library ignores a delta that begins behind the version that it knows.

use std::net::IpAddr;

use chitchat::{Chitchat, NodeState};

use super::message_check::{Introduction, MAGIC};

/// The version of the format, the kind of a message with only a delta, and the kind of a plain block.
const HEAD: [u8; 3] = [0, 2, 2];
/// The most bytes of keys in one message. They must fit into one block.
const MAX_NEWS_BYTES: usize = 60_000;

/// Returns the messages with the keys of these runs. A run whose keys fit into no message is left to the comparisons.
pub(super) fn encode<'a>(runs: impl Iterator<Item = &'a NodeState>) -> Vec<Vec<u8>> {
    let mut blocks: Vec<Vec<u8>> = Vec::new();
    for operations in runs.map(operations).filter(|operations| operations.len() <= MAX_NEWS_BYTES) {
        match blocks.last_mut().filter(|block| block.len() + operations.len() <= MAX_NEWS_BYTES) {
            Some(block) => block.extend(operations),
            None => blocks.push(operations),
        }
    }
    blocks.iter().map(|block| message(block)).collect()
}

/// The message with these operations, in one plain block.
pub(super) fn message(operations: &[u8]) -> Vec<u8> {
    [&MAGIC.to_le_bytes()[..], &HEAD, &(operations.len() as u16).to_le_bytes(), operations, &[0]].concat()
}

/// Whether this is the last message of a comparison, and has no key. Its receiver would do nothing.
pub(super) fn is_empty(message: &[u8]) -> bool {
    message.strip_prefix(&MAGIC.to_le_bytes()) == Some(&[HEAD[0], HEAD[1], 0])
}

/// The operations of a message that has the form of news.
pub(super) fn operations_in(message: &[u8]) -> Option<&[u8]> {
    let block = message.strip_prefix(&MAGIC.to_le_bytes())?.strip_prefix(&HEAD)?.strip_suffix(&[0])?;
    let (length, operations) = block.split_first_chunk()?;
    (usize::from(u16::from_le_bytes(*length)) == operations.len()).then_some(operations)
}

fn operations(run: &NodeState) -> Vec<u8> {
    let (id, mut bytes) = (run.chitchat_id(), vec![0]);
    put_text(&mut bytes, &id.node_id);
    bytes.extend(id.generation_id.to_le_bytes());
    match id.gossip_advertise_addr.ip() {
        IpAddr::V4(ip) => bytes.extend([4].into_iter().chain(ip.octets())),
        IpAddr::V6(ip) => bytes.extend([6].into_iter().chain(ip.octets())),
    }
    bytes.extend(id.gossip_advertise_addr.port().to_le_bytes());
    // No key was ever deleted, and the delta begins before the first version.
    bytes.extend([0; 16]);
    let mut keys: Vec<_> = run.iter_prefix("").collect();
    keys.sort_by_key(|(_, value)| value.version);
    for (key, value) in keys {
        bytes.push(1);
        put_text(&mut bytes, key);
        put_text(&mut bytes, &value.value);
        bytes.extend(value.version.to_le_bytes());
        bytes.push(0);
    }
    bytes
}

fn put_text(bytes: &mut Vec<u8>, text: &str) {
    bytes.extend((text.len() as u16).to_le_bytes());
    bytes.extend(text.as_bytes());
}

/// Tells the library a run that it has not known when the news arrived.
pub(super) fn introduce(chitchat: &mut Chitchat, (run, keys): Introduction) {
    let (id, version) = (run.id(), keys.last().map_or(0, |(_, value)| value.version));
    let known = chitchat.node_state(&id).map_or((0, 0), NodeState::monotonic_property);
    if known < (0, version) {
        chitchat.reset_node_state_if_update(&id, keys.into_iter(), version, 0);
    }
}

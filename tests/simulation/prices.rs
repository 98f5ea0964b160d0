//! The fixed prices say how much CPU time each input and effect costs a simulated node.
//!
//! They are round estimates for a release build, with system calls and encryption. Work inside the `Peer` has no price of its
//! own, except for a change of the ring.

use std::time::Duration;

use flockwork_model::wire::Message;
use flockwork_protocol::effect::Effect;

use crate::clients::ClientRequest;
use crate::network::Packet;
use crate::world::SimEvent;

/// The sender and the receiver each pay for a packet and its content.
const PACKET: Duration = Duration::from_micros(60);
const RECORD: Duration = Duration::from_micros(30);
/// A digest, a version, or a member in gossip.
const ENTRY: Duration = Duration::from_micros(3);
const COMMIT: Duration = Duration::from_micros(200);
const POD_START: Duration = Duration::from_micros(500);
pub(crate) const HANDSHAKE: Duration = Duration::from_micros(1_000);
pub(crate) const RING_CHANGE: Duration = Duration::from_micros(1_000);

#[expect(clippy::wildcard_enum_match_arm, reason = "all other kinds have one price")]
pub(crate) fn of_input(input: &SimEvent) -> Duration {
    match input {
        SimEvent::Arrival { packet, .. } => of_packet(packet),
        SimEvent::Request { what: ClientRequest::Submit(drafts), .. } => PACKET + RECORD * drafts.len() as u32,
        SimEvent::Timer { .. } => Duration::ZERO,
        _ => PACKET,
    }
}

/// Packets are paid when they enter the network, because gossip sends some without an effect.
#[expect(clippy::wildcard_enum_match_arm, reason = "all other kinds have one price")]
pub(crate) fn of_effect(effect: &Effect) -> Duration {
    match effect {
        Effect::Commit(commit) => COMMIT + RECORD * commit.put.len() as u32,
        Effect::StartPod(_) => POD_START,
        Effect::StartSequence(starts) => POD_START * starts.len() as u32,
        Effect::Reply { .. } | Effect::Gossip { .. } => PACKET,
        _ => Duration::ZERO,
    }
}

pub(crate) fn of_packet(packet: &Packet) -> Duration {
    let content = match packet {
        Packet::Probe { .. } => Duration::ZERO,
        Packet::Gossip { known, .. } => ENTRY * known.len() as u32,
        Packet::Message { message, .. } => of_content(message),
    };
    PACKET + content
}

#[expect(clippy::wildcard_enum_match_arm, reason = "all other kinds have one price")]
fn of_content(message: &Message) -> Duration {
    match message {
        Message::Push { records, .. } | Message::Fetched { records, .. } => RECORD * records.len() as u32,
        Message::Request { request, .. } => RECORD * request.new_records().len() as u32,
        Message::Start { .. } => RECORD,
        Message::Compare { digests, .. } => ENTRY * digests.len() as u32,
        Message::Differences { partitions, .. } => {
            partitions.iter().map(|(_, versions)| ENTRY * versions.len() as u32).sum()
        }
        _ => Duration::ZERO,
    }
}

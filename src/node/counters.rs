//! Declares each counter of the IO services once: its name among the metrics, its help text, and its source.

use flockwork_io::datagram::DatagramStatus;
use flockwork_io::gossip::GossipStatus;
use flockwork_io::transport::Traffic;

/// The counts of the IO services since the start of the node.
pub(super) struct IoCounts {
    pub(super) records_set_aside: u64,
    pub(super) gossip: GossipStatus,
    pub(super) links: Traffic,
    pub(super) handshakes: u64,
    pub(super) signature_checks: u64,
    pub(super) datagrams: DatagramStatus,
}

impl IoCounts {
    /// Returns the name and the value of each counter.
    pub(super) fn values(&self) -> impl Iterator<Item = (&'static str, u64)> {
        COUNTERS.iter().map(|counter| (counter.name, (counter.read)(self)))
    }
}

/// Returns the help text of a counter in the snapshot of a node.
pub fn help_of(name: &str) -> Option<&'static str> {
    let of_io = COUNTERS.iter().find(|counter| counter.name == name);
    of_io.map(|counter| counter.help).or_else(|| flockwork_protocol::counters::help_of(name))
}

struct Counter {
    name: &'static str,
    help: &'static str,
    read: fn(&IoCounts) -> u64,
}

const COUNTERS: &[Counter] = &[
    Counter {
        name: "records_set_aside",
        help: "Job records that this node could not read from its disk, because they are damaged. \
               It does not use them.",
        read: |io| io.records_set_aside,
    },
    Counter { name: "gossip_restarts", help: "Restarts of the gossip library.", read: |io| io.gossip.restarts },
    Counter {
        name: "gossip_messages_refused",
        help: "Gossip messages that this node rejected as unsafe.",
        read: |io| io.gossip.refused_messages,
    },
    Counter {
        name: "gossip_messages_dropped",
        help: "Gossip messages that were dropped because a queue was full.",
        read: |io| io.gossip.dropped_messages,
    },
    Counter {
        name: "gossip_datagrams_from_strangers",
        help: "Gossip datagrams that were dropped because their source address belongs to no known node.",
        read: |io| io.gossip.datagrams_from_strangers,
    },
    Counter {
        name: "gossip_datagrams_sent",
        help: "Gossip messages sent over UDP.",
        read: |io| io.gossip.sent_as_datagrams.messages,
    },
    Counter {
        name: "gossip_datagram_bytes_sent",
        help: "Bytes of the gossip messages sent over UDP.",
        read: |io| io.gossip.sent_as_datagrams.bytes,
    },
    Counter {
        name: "gossip_datagrams_received",
        help: "Gossip messages received over UDP.",
        read: |io| io.gossip.received_as_datagrams.messages,
    },
    Counter {
        name: "gossip_datagram_bytes_received",
        help: "Bytes of the gossip messages received over UDP.",
        read: |io| io.gossip.received_as_datagrams.bytes,
    },
    Counter {
        name: "gossip_link_messages_sent",
        help: "Gossip messages sent over TCP.",
        read: |io| io.gossip.sent_over_links.messages,
    },
    Counter {
        name: "gossip_link_bytes_sent",
        help: "Bytes of the gossip messages sent over TCP.",
        read: |io| io.gossip.sent_over_links.bytes,
    },
    Counter {
        name: "gossip_link_messages_received",
        help: "Gossip messages received over TCP.",
        read: |io| io.gossip.received_over_links.messages,
    },
    Counter {
        name: "gossip_link_bytes_received",
        help: "Bytes of the gossip messages received over TCP.",
        read: |io| io.gossip.received_over_links.bytes,
    },
    Counter {
        name: "gossip_digest_entries_received",
        help: "Entries in the digests with which other nodes compared their gossip with that of this node.",
        read: |io| io.gossip.digest_entries,
    },
    Counter {
        name: "link_handshakes",
        help: "Connections with other nodes that were opened.",
        read: |io| io.handshakes,
    },
    Counter {
        name: "roster_signature_checks",
        help: "Signatures of statements in the roster that this node has checked.",
        read: |io| io.signature_checks,
    },
    Counter {
        name: "link_frames_sent",
        help: "Messages sent to other nodes over TCP.",
        read: |io| io.links.sent.frames,
    },
    Counter { name: "link_bytes_sent", help: "Bytes sent to other nodes over TCP.", read: |io| io.links.sent.bytes },
    Counter {
        name: "link_frames_received",
        help: "Messages received from other nodes over TCP.",
        read: |io| io.links.received.frames,
    },
    Counter {
        name: "link_bytes_received",
        help: "Bytes received from other nodes over TCP.",
        read: |io| io.links.received.bytes,
    },
    Counter {
        name: "comparison_frames_sent",
        help: "Messages sent to compare records with other replicas.",
        read: |io| io.links.comparison_sent.frames,
    },
    Counter {
        name: "comparison_bytes_sent",
        help: "Bytes sent to compare records with other replicas.",
        read: |io| io.links.comparison_sent.bytes,
    },
    Counter {
        name: "comparison_frames_received",
        help: "Messages received to compare records with other replicas.",
        read: |io| io.links.comparison_received.frames,
    },
    Counter {
        name: "comparison_bytes_received",
        help: "Bytes received to compare records with other replicas.",
        read: |io| io.links.comparison_received.bytes,
    },
    Counter {
        name: "datagrams_sent",
        help: "UDP datagrams sent, for gossip and probes.",
        read: |io| io.datagrams.sent,
    },
    Counter {
        name: "datagram_bytes_sent",
        help: "Bytes of the UDP datagrams sent.",
        read: |io| io.datagrams.sent_bytes,
    },
    Counter {
        name: "datagrams_unsent",
        help: "UDP datagrams that were too long, or that the kernel refused to send.",
        read: |io| io.datagrams.unsent,
    },
    Counter {
        name: "datagrams_received",
        help: "UDP datagrams received, for gossip and probes.",
        read: |io| io.datagrams.received,
    },
    Counter {
        name: "datagram_bytes_received",
        help: "Bytes of the UDP datagrams received.",
        read: |io| io.datagrams.received_bytes,
    },
    Counter {
        name: "datagrams_unreadable",
        help: "UDP datagrams that were received but could not be decoded.",
        read: |io| io.datagrams.garbage,
    },
    Counter {
        name: "datagrams_overrun",
        help: "UDP datagrams that were received but dropped because a queue was full.",
        read: |io| io.datagrams.overrun,
    },
];

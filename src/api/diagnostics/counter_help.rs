//! Describes each counter of `/metrics` for its users.
//!
//! `promtool check metrics` fails for a counter without a description here.

/// Returns the description of the counter `name`, for instance `flockwork_probes_total`.
pub(super) fn help_of(name: &str) -> Option<&'static str> {
    let name = name.strip_prefix("flockwork_")?.strip_suffix("_total")?;
    COUNTERS.iter().find(|(known, _)| *known == name).map(|(_, help)| *help)
}

/// Names without `flockwork_` and `_total`, with their descriptions.
const COUNTERS: &[(&str, &str)] = &[
    // Jobs and their records.
    ("jobs_submitted", "Jobs that this node created as the owner of their partition."),
    ("attempts_claimed", "Attempts that this node, as the owner of their jobs, assigned to an executor."),
    ("pods_started", "Attempts that this node started."),
    (
        "attempts_lost",
        "Attempts that this node, as the owner of their jobs, declared lost because their executor was down.",
    ),
    ("records_merged", "Job records from other nodes that changed this node's copy."),
    ("records_rejected", "Invalid job records from other nodes that this node rejected."),
    (
        "records_quarantined",
        "Job records that this node quarantined: it keeps them without using them, because they are invalid.",
    ),
    (
        "records_set_aside",
        "Job records that this node could not read from its disk, because they are damaged. It does not use them.",
    ),
    ("records_sealed", "Ended jobs that this node, as their owner, marked as final."),
    ("records_expired", "Final jobs that this node deleted after their retention time."),
    ("late_reports", "Reports about jobs that were already final. Such reports change nothing."),
    ("overlaps_told", "Pairs of attempts of one job that ran, or may have run, at the same time."),
    ("takeovers", "Partitions that this node began to take over as their owner."),
    ("comparisons", "Comparisons between the records of this node and those of another replica."),
    ("comparisons_differing_partitions", "Partitions that differed from another replica in a comparison."),
    ("strays_handed_over", "Misplaced copies that this node dropped after the right nodes had confirmed theirs."),
    // Failure detection.
    ("probes", "Probes that this node sent to check whether another node is alive."),
    ("probes_answered", "Probes that were answered, directly or in another way."),
    ("probes_saved_by_others", "Probes that were answered only through another node."),
    ("probes_saved_by_link", "Probes that were answered only over TCP."),
    (
        "probes_saved_by_hearing",
        "Probes without an answer, although another message from the node arrived in that time.",
    ),
    ("probes_silent", "Probes that ended without any message from the node."),
    ("probes_relayed", "Probes that this node sent at the request of another node."),
    (
        "missed_nacks",
        "Requests to other nodes to help with a probe that got no answer. They suggest a fault in this node's own network.",
    ),
    (
        "stray_probe_packets",
        "Probe packets that this node received, but that were addressed to another node or cluster.",
    ),
    ("suspicions", "Times that this node began to suspect another node of being down."),
    ("votes", "Times that this node reported to the others that a node does not answer."),
    ("refutations", "Times that this node refuted a suspicion that it is down."),
    ("downs", "Times that this node declared another node down."),
    ("false_downs", "Times that this node declared a node down that was alive."),
    (
        "forgotten_members",
        "Nodes that were removed from the cluster, by request or because they were down for too long.",
    ),
    ("late_ticks", "Times that the process of this node paused for so long that it distrusted its own timing."),
    // Network traffic.
    ("gossip_restarts", "Restarts of the gossip library."),
    ("gossip_messages_refused", "Gossip messages that this node rejected as unsafe."),
    ("gossip_messages_dropped", "Gossip messages that were dropped because a queue was full."),
    (
        "gossip_datagrams_from_strangers",
        "Gossip datagrams that were dropped because their source address belongs to no known node.",
    ),
    ("gossip_datagrams_sent", "Gossip messages sent over UDP."),
    ("gossip_datagram_bytes_sent", "Bytes of the gossip messages sent over UDP."),
    ("gossip_datagrams_received", "Gossip messages received over UDP."),
    ("gossip_datagram_bytes_received", "Bytes of the gossip messages received over UDP."),
    ("gossip_link_messages_sent", "Gossip messages sent over TCP."),
    ("gossip_link_bytes_sent", "Bytes of the gossip messages sent over TCP."),
    ("gossip_link_messages_received", "Gossip messages received over TCP."),
    ("gossip_link_bytes_received", "Bytes of the gossip messages received over TCP."),
    ("link_frames_sent", "Messages sent to other nodes over TCP."),
    ("link_bytes_sent", "Bytes sent to other nodes over TCP."),
    ("link_frames_received", "Messages received from other nodes over TCP."),
    ("link_bytes_received", "Bytes received from other nodes over TCP."),
    ("comparison_frames_sent", "Messages sent to compare records with other replicas."),
    ("comparison_bytes_sent", "Bytes sent to compare records with other replicas."),
    ("comparison_frames_received", "Messages received to compare records with other replicas."),
    ("comparison_bytes_received", "Bytes received to compare records with other replicas."),
    ("datagrams_sent", "UDP datagrams sent, for gossip and probes."),
    ("datagram_bytes_sent", "Bytes of the UDP datagrams sent."),
    ("datagrams_unsent", "UDP datagrams that were too long, or that the kernel refused to send."),
    ("datagrams_received", "UDP datagrams received, for gossip and probes."),
    ("datagram_bytes_received", "Bytes of the UDP datagrams received."),
    ("datagrams_unreadable", "UDP datagrams that were received but could not be decoded."),
    ("datagrams_overrun", "UDP datagrams that were received but dropped because a queue was full."),
];

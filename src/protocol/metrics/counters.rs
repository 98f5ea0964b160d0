//! Declares each counter of the protocol once: its field, its name among the metrics, and its help text.
//!
//! All counters begin at 0 when the node starts. `node/counters.rs` declares those of the IO services.

/// Declares a struct of counters. Each line has the form `field: "name", "help";`.
macro_rules! counters {
    ($(#[$attribute:meta])* struct $counters:ident { $($field:ident: $name:literal, $help:literal;)* }) => {
        $(#[$attribute])*
        #[derive(Debug, Clone, Copy, Default)]
        pub(crate) struct $counters {
            $(pub(crate) $field: u64,)*
        }

        impl $counters {
                        const HELP: &[(&str, &str)] = &[$(($name, $help)),*];

            /// Returns the name and the value of each counter.
            pub(crate) fn values(self) -> impl Iterator<Item = (&'static str, u64)> {
                [$(($name, self.$field)),*].into_iter()
            }
        }
    };
}

counters! {
    /// Counts what happens to jobs and their records.
    struct PeerCounters {
        submitted: "jobs_submitted_total", "Jobs that this node created as the owner of their partition.";
        claimed: "attempts_claimed_total",
            "Attempts that this node, as the owner of their jobs, assigned to an executor.";
        started: "pods_started_total", "Attempts that this node started.";
        preempted: "pods_preempted_total", "Preemptible attempts that this node stopped for other jobs.";
        lost: "attempts_lost_total",
            "Attempts that this node, as the owner of their jobs, declared lost because their executor was down.";
        quarantined_records: "records_quarantined_total",
            "Job records that this node quarantined: it keeps them without using them, because they are invalid.";
        ring_rebuilds: "ring_rebuilds_total",
            "Times that this node computed the replicas of all partitions again, after a change of the members.";
        takeovers: "takeovers_total", "Partitions that this node began to take over as their owner.";
        comparisons: "comparisons_total", "Comparisons between the records of this node and those of another replica.";
        differing_partitions: "comparisons_differing_partitions_total",
            "Partitions that differed from another replica in a comparison.";
        sealed: "records_sealed_total", "Ended jobs that this node, as their owner, marked as final.";
        overlaps_published: "overlaps_told_total",
            "Pairs of attempts of one job that ran, or may have run, at the same time.";
    }
}

counters! {
    /// Counts the changes among the copies of this node.
    struct RecordCounters {
        merged: "records_merged_total", "Job records from other nodes that changed this node's copy.";
        rejected_records: "records_rejected_total", "Invalid job records from other nodes that this node rejected.";
        misplaced_copies_handed_off: "strays_handed_over_total",
            "Misplaced copies that this node dropped after the right nodes had confirmed theirs.";
        expired: "records_expired_total", "Final jobs that this node deleted after their retention time.";
        late_reports: "late_reports_total", "Reports about jobs that were already final. Such reports change nothing.";
    }
}

counters! {
    /// Counts probes and their outcomes.
    struct DetectorCounters {
        probes: "probes", "Probes that this node sent to check whether another node is alive.";
        answered: "probes_answered", "Probes that were answered, directly or in another way.";
        saved_by_others: "probes_saved_by_others", "Probes that were answered only through another node.";
        saved_by_link: "probes_saved_by_link", "Probes that were answered only over TCP.";
        saved_by_hearing: "probes_saved_by_hearing",
            "Probes without an answer, although another message from the node arrived in that time.";
        silent: "probes_silent", "Probes that ended without any message from the node.";
        relayed: "probes_relayed", "Probes that this node sent at the request of another node.";
        missed_nacks: "missed_nacks",
            "Requests to other nodes to help with a probe that got no answer. They suggest a fault in this node's own network.";
    }
}

counters! {
    /// Counts the changes in the states of members.
    struct MembershipCounters {
        suspicions: "suspicions", "Times that this node began to suspect another node of being down.";
        votes: "votes", "Times that this node reported to the others that a node does not answer.";
        refutations: "refutations", "Times that this node refuted a suspicion that it is down.";
        downs: "downs", "Times that this node declared another node down.";
        false_downs: "false_downs", "Times that this node declared a node down that was alive.";
        late_ticks: "late_ticks",
            "Times that the process of this node paused for so long that it distrusted its own timing.";
        misdirected_packets: "stray_probe_packets",
            "Probe packets that this node received, but that were addressed to another node or cluster.";
        forgotten: "forgotten_members",
            "Nodes that were removed from the cluster, by request or because they were down for too long.";
    }
}

/// Returns the help text of the counter with this name.
pub fn help_of(name: &str) -> Option<&'static str> {
    let mut all = [PeerCounters::HELP, RecordCounters::HELP, DetectorCounters::HELP, MembershipCounters::HELP]
        .into_iter()
        .flatten();
    all.find(|(known, _)| *known == name).map(|(_, help)| *help)
}

//! `UsageTotals` sums the counters of all nodes for a reader, and says which times they cover.

use std::collections::BTreeMap;

use flockwork_model::daily_usage::{DailyUsage, PageBytes, UsageCounts};
use flockwork_model::id::NodeId;
use flockwork_model::time::Timestamp;

#[derive(Debug, Default)]
pub struct UsageTotals {
    /// By day and user.
    pub days: BTreeMap<Timestamp, BTreeMap<String, UsageCounts>>,
    /// By day.
    pub first_uses: BTreeMap<Timestamp, Timestamp>,
    /// The counters have the attempts of each node from this time on.
    pub counted_since: BTreeMap<NodeId, Timestamp>,
    uncounted_until: Timestamp,
}

impl UsageTotals {
    /// Takes the oldest page first.
    pub fn of(pages: &[PageBytes]) -> Self {
        let mut totals = Self::default();
        for usage in pages.iter().filter_map(|page| DailyUsage::unpack(page)) {
            totals.uncounted_until = totals.uncounted_until.max(usage.uncounted_until.unwrap_or_default());
            if let Some(first) = usage.first_use {
                totals.first_uses.insert(usage.day, first);
            }
            for (node, at) in usage.starts {
                totals.counted_since.entry(node).or_insert(at);
            }
            for (actor, people) in usage.counters {
                // The page with the start of the node may have expired.
                if people.values().any(|counts| counts.slot_ms > 0) {
                    totals.counted_since.entry(actor.node).or_insert(usage.day);
                }
                let sums = totals.days.entry(usage.day).or_default();
                for (person, counts) in people {
                    sums.entry(person).or_default().increase(counts);
                }
            }
        }
        totals
    }

    /// Since when all members have counted, if all do now. The reading node began at `started`.
    pub fn complete_since(&self, started: Timestamp) -> Timestamp {
        self.counted_since.values().copied().fold(started, Timestamp::min).max(self.uncounted_until)
    }
}

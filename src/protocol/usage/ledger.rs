//! `UsageLedger` keeps the pages that a node knows, and decides with which members the node compares them.
//!
//! A node calls its partners after it has counted something, and after the live members have changed. A partner passes
//! nothing on by itself, so an idle cluster is silent. A reader compares with all members first.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flockwork_model::daily_usage::{DailyUsage, MAX_PAGES, PageBytes, UsageExchange, hash_of_page};
use flockwork_model::id::{Generation, NodeId};
use flockwork_model::member::{ClusterView, Status};
use flockwork_model::part_time::full_time_members;
use flockwork_model::time::Timestamp;

/// The time between two saves. A crash loses at most this much of each attempt.
pub const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// The number of members that get a copy.
const PARTNERS: usize = 2;

#[derive(Debug, Clone, Default)]
pub struct UsageLedger {
    /// By day, with their hashes.
    pages: BTreeMap<Timestamp, (u64, PageBytes)>,
    first_day: Timestamp,
    unsaved: BTreeSet<Timestamp>,
    must_copy: bool,
    /// The live members when the partners were last chosen.
    members: Vec<(NodeId, Generation)>,
}

impl UsageLedger {
    /// Merges counters that no other member may have: those of this node, or of an import.
    pub fn handle_counted(&mut self, usage: DailyUsage) {
        self.must_copy = true;
        self.merge(usage);
    }

    /// Takes a page from the disk, at the start. Returns `false` if it is damaged.
    pub fn load(&mut self, page: PageBytes) -> bool {
        let Some(usage) = DailyUsage::unpack(&page) else { return false };
        self.pages.insert(usage.day, (hash_of_page(&page), page));
        true
    }

    fn merge(&mut self, mut usage: DailyUsage) {
        let day = usage.day;
        if day < self.first_day {
            return;
        }
        if let Some(known) = self.pages.get(&day).and_then(|(_, page)| DailyUsage::unpack(page)) {
            usage.merge(known);
        }
        let page = usage.pack();
        let hash = hash_of_page(&page);
        if self.pages.insert(day, (hash, page)).is_none_or(|(before, _)| before != hash) {
            self.unsaved.insert(day);
        }
    }

    pub fn expire_before(&mut self, first_day: Timestamp) {
        self.first_day = first_day;
        let kept = self.pages.split_off(&first_day);
        self.unsaved.extend(std::mem::replace(&mut self.pages, kept).into_keys());
    }

    /// Oldest first.
    pub fn pages(&self) -> Vec<PageBytes> {
        self.pages.values().map(|(_, page)| page.clone()).collect()
    }

    /// The first turn of a comparison.
    pub fn opening(&self) -> UsageExchange {
        let hashes = self.pages.iter().map(|(day, (hash, _))| (*day, *hash)).collect();
        UsageExchange { first_day: self.first_day, hashes, pages: Vec::new() }
    }

    /// Merges the pages of a member, and answers with the newest pages that differ. Returns `None` if a page is damaged.
    pub fn handle_exchange(&mut self, theirs: &UsageExchange) -> Option<UsageExchange> {
        for page in &theirs.pages {
            self.merge(DailyUsage::unpack(page)?);
        }
        let wanted = self.pages.range(theirs.first_day..).rev();
        let differing = wanted.filter(|(day, (hash, _))| theirs.hashes.get(*day) != Some(hash));
        let pages = differing.take(MAX_PAGES).map(|(_, (_, page))| page.clone()).collect();
        Some(UsageExchange { pages, ..self.opening() })
    }

    /// Returns the days to write. A day without a page has expired.
    pub fn poll_unsaved(&mut self) -> Vec<(Timestamp, Option<PageBytes>)> {
        let days = std::mem::take(&mut self.unsaved);
        days.into_iter().map(|day| (day, self.pages.get(&day).map(|(_, page)| page.clone()))).collect()
    }

    pub fn handle_failed_save(&mut self, day: Timestamp) {
        self.unsaved.insert(day);
    }

    /// Returns the members to compare with now: the next ones by id, and first those that will stay.
    pub fn poll_partners(&mut self, me: NodeId, view: &ClusterView) -> Vec<NodeId> {
        let live = view.values().filter(|member| member.is_live()).map(|member| &member.info);
        let mut others: Vec<_> = live.filter(|info| info.node != me).collect();
        let members: Vec<_> = others.iter().map(|info| (info.node, info.generation)).collect();
        let is_due = std::mem::take(&mut self.must_copy) || members != self.members;
        self.members = members;
        if !is_due || self.pages.is_empty() {
            return Vec::new();
        }
        let full_time: BTreeSet<NodeId> = full_time_members(view).map(|member| member.info.node).collect();
        others.sort_by_key(|info| {
            (info.status == Status::Draining, !full_time.contains(&info.node), info.node.0.wrapping_sub(me.0))
        });
        others.iter().take(PARTNERS).map(|info| info.node).collect()
    }

    pub fn handle_failed_copy(&mut self) {
        self.must_copy = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flockwork_model::daily_usage::{DAY, USAGE_RETENTION};

    #[test]
    fn days_are_copied_in_turns_and_expired_ones_stay_away() {
        let mut old = UsageLedger::default();
        for day in 0..=410 {
            old.handle_counted(DailyUsage::new(Timestamp(0) + DAY * day));
        }
        let first_day = Timestamp(0) + DAY * 410 - USAGE_RETENTION;
        let mut new = UsageLedger::default();
        new.expire_before(first_day);
        for _ in 0..=400 / MAX_PAGES {
            new.handle_exchange(&old.handle_exchange(&new.opening()).unwrap()).unwrap();
        }
        assert_eq!(new.poll_unsaved().len(), 401);
        assert!(old.handle_exchange(&new.opening()).unwrap().pages.is_empty());
        old.expire_before(first_day);
        assert_eq!(old.poll_unsaved().iter().filter(|(_, page)| page.is_none()).count(), 10);
        assert_eq!(old.pages(), new.pages());
    }
}

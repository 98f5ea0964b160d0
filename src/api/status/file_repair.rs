//! Says how many bytes of stored files the replicas have yet to copy, and how long that takes.

use std::time::Duration;

use super::headline::span;
use flockwork_model::resources::Memory;
use flockwork_model::stored::RepairBacklog;
use flockwork_views::FileRepairView;

/// Adds up the backlogs of the live members. Returns `None` if they lack no piece.
pub(super) fn sum<'a>(backlogs: impl Iterator<Item = &'a RepairBacklog>) -> Option<FileRepairView> {
    let mut all = FileRepairView::default();
    for backlog in backlogs {
        let due = if backlog.is_stalled { &mut all.stalled_bytes } else { &mut all.copying_bytes };
        *due = due.saturating_add(backlog.due_bytes);
        all.seconds_left = all.seconds_left.max(backlog.seconds_left);
        all.deferred_bytes = all.deferred_bytes.saturating_add(backlog.deferred_bytes);
        all.deferred_minutes = all.deferred_minutes.max(backlog.deferred_minutes);
    }
    (all != FileRepairView::default()).then_some(all)
}

pub(super) fn describe(repair: &FileRepairView) -> String {
    let size = |bytes| Memory { bytes }.rounded();
    let mut sentences = Vec::new();
    if repair.copying_bytes > 0 {
        let left = repair.seconds_left.map(|left| format!(", about {} left", span(Duration::from_secs(left))));
        sentences.push(format!(
            "{} of files remain to be copied{}.",
            size(repair.copying_bytes),
            left.unwrap_or_default()
        ));
    }
    if repair.deferred_bytes > 0 {
        sentences.push(format!(
            "{} of files get another copy in {} min, unless their node returns.",
            size(repair.deferred_bytes),
            repair.deferred_minutes.max(1)
        ));
    }
    if repair.stalled_bytes > 0 {
        sentences
            .push(format!("{} of files cannot be copied: no node in reach sends them.", size(repair.stalled_bytes)));
    }
    sentences.join(" ")
}

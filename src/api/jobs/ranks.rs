//! Describes the ranks of an attempt that runs on several nodes.

use super::reason::Names;
use flockwork_model::attempt::{Attempt, Exit};
use flockwork_model::round::Rank;
use flockwork_views::{RankView, Word};

/// Returns the ranks of an attempt. An attempt that is no round has none.
pub(super) fn rank_views(attempt: &Attempt, names: Names<'_>) -> Vec<RankView> {
    let view = |rank: &Rank| {
        let (node, end) = (rank.executor.node, rank.end.as_ref());
        let exit = end.and_then(|end| end.exit);
        let reason = end.map(|end| end.reason.clone()).filter(|reason| !reason.is_empty());
        RankView {
            node,
            node_name: names.of(node),
            address: rank.address.clone(),
            end: rank.phase().map(Word::Known),
            exit_code: if let Some(Exit::Code(code)) = exit { Some(code) } else { None },
            reason: reason.or_else(|| exit.filter(|exit| *exit != Exit::Code(0)).map(Exit::text)).unwrap_or_default(),
        }
    };
    attempt.round.iter().flat_map(|round| &round.ranks).map(view).collect()
}

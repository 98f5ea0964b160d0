//! `Owner` marks attempts on absent nodes as lost, and pauses the jobs that only an old disk knows.

use flockwork_model::attempt::LostMark;
use flockwork_model::id::{Dot, NodeId, ObjectId};
use flockwork_model::job::{Job, Update};
use flockwork_model::kind::Kind;
use flockwork_model::time::Now;

use crate::absences::Evidence;
use crate::copies::old_disk::OldDisk;
use crate::lifecycle::returned_executors;
use crate::parts::base::Base;
use crate::pods::Pods;
use crate::sabotage::Bug;

pub(super) fn mark_lost(
    base: &mut Base,
    pods: &Pods,
    now: Now,
    job: ObjectId,
    lost: Vec<(Dot, String)>,
    mark: LostMark,
) {
    for (claim, reason) in lost {
        // This node is about to report the attempt, which may have succeeded.
        if pods.is_recovering(claim) {
            continue;
        }
        if !base.may_decide(job) {
            return;
        }
        let record = base.replica.records().get(job).map(|held| held.record());
        let is_live = record.is_some_and(|record| record.attempts.get(&claim).is_some_and(|it| it.is_live()));
        base.counters.lost += u64::from(is_live);
        let mark = if base.cluster.has_bug(Bug::TrustMinority) { LostMark::Firm } else { mark };
        base.replica.write(&base.cluster, now, job, |record, dot| record.mark_lost(dot, claim, mark, now.wall, reason));
    }
}

/// Collects what the owner needs to decide about the attempts without a report:
///
/// - An executor that is back gets the record, so that it can refute its mark.
/// - An executor that is down is probed more often than other down members, so that its return is noticed in time.
/// - Members are asked whether they are in reach, if too few are known to miss an executor.
pub(super) fn inquire_about_executors(base: &mut Base, now: Now, record: &Job) {
    let returned: Vec<NodeId> = returned_executors(record, base.cluster.view()).collect();
    for node in returned.iter().filter(|node| **node != base.cluster.id()) {
        base.replica.push_once(record.id, *node);
    }
    let mut is_waiting = !returned.is_empty();
    for attempt in record.unreported_attempts() {
        let node = attempt.claim.executor.node;
        let Some(evidence) = base.cluster.absences().down().get(&node).map(|absence| absence.evidence) else {
            continue;
        };
        if attempt.is_live() {
            base.cluster.probe_soon(now, node);
            is_waiting = true;
        }
        if evidence == Evidence::OwnSide && base.cluster.ring().majority_since().is_some() {
            base.cluster.call_witnesses(now, node);
        }
    }
    if is_waiting {
        let again_at = now.moment + base.cluster.config().timing.probe_interval;
        let review_at = base.replica.records().review_at(record.id).map_or(again_at, |at| at.min(again_at));
        base.replica.schedule_review(record.id, Some(review_at));
    }
}

pub(crate) fn pause_if_expired(base: &mut Base, pods: &Pods, now: Now, old_disk: &OldDisk, job: ObjectId) {
    let Some(record) = base.replica.records().get(job).map(|held| held.record()) else { return };
    let retention = record.retention(base.cluster.config().retention);
    if record.state().is_terminal() || record.stop.is_some() || !old_disk.may_have_expired(retention) {
        return;
    }
    let (at, hold) = (base.cluster.clock().agreed(now), Update { hold: Some(true), ..Update::default() });
    match record.kind() {
        Kind::Schedule => base.replica.write(&base.cluster, now, job, |record, dot| record.set_paused(dot, true, at)),
        Kind::Job | Kind::Array => {
            base.replica.write(&base.cluster, now, job, |record, dot| record.update(dot, at, &hold))
        }
        Kind::Flow | Kind::QueueSetting | Kind::File => return,
    };
    let live = record.attempts.iter().filter(|(_, attempt)| attempt.is_live());
    let lost = live.map(|(claim, _)| (*claim, "only an old disk knows of it".to_owned())).collect();
    mark_lost(base, pods, now, job, lost, LostMark::Firm);
    base.agenda.note_paused(job);
}

/// Names the jobs from an old disk that still wait for a decision.
pub(crate) fn old_disk_warning(base: &Base) -> Option<String> {
    let records = base.agenda.quarantine().paused().filter_map(|job| Some(base.replica.records().get(job)?.record()));
    let paused = records.filter(|it| it.is_held() || it.is_paused() && it.stop.is_none());
    let ids: Vec<String> = paused.map(|record| record.shown_id()).take(10).collect();
    (!ids.is_empty()).then(|| {
        let (name, ids) = (&base.cluster.info().name, ids.join(" "));
        format!(
            "the old disk of {name} has jobs that no other node knows, and that may have ended long ago. \
                     They are paused: resume or cancel {ids}"
        )
    })
}

//! `Runner` prepares a restart under running pods, and takes those pods over afterwards.
//!
//! 1. The node takes no jobs, and waits for the pods that cannot be carried.
//! 2. It announces the restart, so that owners wait for it, and gives gossip the time to spread that.
//! 3. With all records on its disk, it describes its pods for the next start.
//! 4. That start has a new generation. Its first gossip names the oldest one whose pods it has.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use flockwork_model::end_cause::EndCause;
use flockwork_model::id::{AttemptKey, Dot, Generation, ObjectId};
use flockwork_model::job::JobState;
use flockwork_model::member::{MemberState, NodeInfo, Status};
use flockwork_model::part_time::full_time_members;
use flockwork_model::resources::Resources;
use flockwork_model::restart::{AwaitedJob, RestartStage};
use flockwork_model::service::ServiceInstance;
use flockwork_model::spec::OnPartition;
use flockwork_model::time::{Now, Timestamp};

use super::Runner;
use crate::attempts::intake::reason_to_await;
use crate::lifecycle::PodState;
use crate::parts::base::Base;
use crate::placement::holds::SuspendedHold;
use crate::placement::reservations::KeptPlace;

/// The gossip intervals between the announcement and the restart, in a small cluster.
const ANNOUNCEMENT_GOSSIP_INTERVALS: u32 = 3;

/// Whether a node may hand over.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Settling {
    /// Without jobs, the node waits for its announcement to spread, or for its disk.
    Waits(Vec<AwaitedJob>),
    Ready,
}

/// The state of a `Peer` that is neither on its disk nor known to others.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CarriedPeer {
    pub pods_since: Generation,
    is_open: bool,
    is_draining: bool,
    pods: Vec<CarriedPod>,
    #[serde(default)]
    hold: Option<SuspendedHold>,
    #[serde(default)]
    kept_places: Vec<KeptPlace>,
    /// The previous start has counted the usage of its pods up to this time.
    #[serde(default)]
    counted_until: Option<Timestamp>,
}

impl CarriedPeer {
    pub fn pods(&self) -> usize {
        self.pods.len()
    }

    /// Completes the first info of the next start.
    pub fn announce_in(&self, info: &mut NodeInfo) {
        Arc::make_mut(info.load.sharing.get_or_insert_default()).pods_since = Some(self.pods_since);
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct CarriedPod {
    key: AttemptKey,
    /// With the GPUs that the pod has got.
    capacity: Resources,
    age: Duration,
    unsaved_for: Duration,
    resumed: Option<u32>,
    continues: Option<Dot>,
    services: Vec<ServiceInstance>,
    /// The time limit that the executor knows.
    timeout: Option<Duration>,
}

impl Runner {
    /// Begins or continues a restart.
    pub(crate) fn settle(&mut self, base: &mut Base, now: Now, returns_jobs: bool) -> Settling {
        let mut awaited = Vec::new();
        for (key, reason) in self.pods_to_await(base).collect::<Vec<_>>() {
            if returns_jobs && self.pods.state(key.claim) == PodState::Running {
                self.end_pod(base, now, key, EndCause::NodeStop);
            }
            awaited.push(AwaitedJob { job: shown_id(base, key.job), reason: reason.to_owned() });
        }
        if awaited.is_empty() && !returns_jobs {
            let reason = "it has --on-partition pause, and needs this node for a majority";
            awaited.extend(
                job_that_needs_this_vote(base)
                    .map(|job| AwaitedJob { job: shown_id(base, job), reason: reason.to_owned() }),
            );
        }
        let is_settled = awaited.is_empty() && may_restart(base);
        let lasted = base
            .cluster
            .enter_restart_stage(now.moment, if is_settled { RestartStage::Announced } else { RestartStage::Settling });
        base.publish_intake();
        base.dispatcher.suspend_hold();
        let spreading =
            base.cluster.scale().for_news(base.cluster.config().timing.gossip_interval * ANNOUNCEMENT_GOSSIP_INTERVALS);
        let is_known = lasted >= spreading || base.cluster.view().len() == 1;
        if is_settled && is_known { Settling::Ready } else { Settling::Waits(awaited) }
    }

    fn pods_to_await(&self, base: &Base) -> impl Iterator<Item = (AttemptKey, &'static str)> {
        self.pods.iter().filter_map(move |key| {
            let reason =
                match base.replica.records().get(key.job).filter(|_| self.pods.state(key.claim) == PodState::Running) {
                    None => "it is ending",
                    Some(held) => reason_to_await(held.record().spec())?,
                };
            Some((key, reason))
        })
    }

    /// Describes the pods of a node that is [ready](Settling::Ready).
    pub(crate) fn hand_over(&self, base: &Base, now: Now) -> Option<CarriedPeer> {
        if !may_restart(base) || !base.replica.storage_queue().is_settled() || self.pods_to_await(base).next().is_some()
        {
            return None;
        }
        let describe = |key: AttemptKey| {
            let pod = self.pods.get(key.claim)?;
            Some(CarriedPod {
                key,
                capacity: base.dispatcher.reservations().capacity_of(key.claim).cloned().unwrap_or_default(),
                age: now.moment.since(pod.decided),
                unsaved_for: now.moment.since(pod.saved_at),
                resumed: pod.resumed,
                continues: pod.continues,
                services: pod.services.clone(),
                timeout: pod.changed_timeout.unwrap_or(base.replica.records().get(key.job)?.record().spec().timeout),
            })
        };
        Some(CarriedPeer {
            pods_since: base.cluster.info().pods_since(),
            is_open: base.cluster.intake().is_open(),
            is_draining: base.cluster.status() == Status::Draining
                || base.cluster.status().is_starting() && base.cluster.intake().was_draining(),
            pods: self.pods.iter().map(describe).collect::<Option<_>>()?,
            hold: base.dispatcher.suspended_hold().cloned(),
            kept_places: base.dispatcher.reservations().kept_places(),
            counted_until: Some(now.wall),
        })
    }

    /// Takes over the pods of the previous start.
    pub(crate) fn adopt(&mut self, base: &mut Base, now: Now, carried: CarriedPeer) {
        base.cluster.handle_restart(carried.is_open, carried.is_draining);
        base.publish_intake();
        for CarriedPod { key, capacity, age, unsaved_for, resumed, continues, services, timeout } in carried.pods {
            self.pods.start(now.moment - age, key, None, false);
            base.dispatcher.restore_capacity(key, capacity);
            let Some((record, pod)) =
                base.replica.records().get(key.job).map(|held| held.record()).zip(self.pods.get_mut(key.claim))
            else {
                continue;
            };
            (pod.resumed, pod.continues, pod.services) = (resumed, continues, services);
            (pod.saved_at, pod.changed_timeout) = (now.moment - unsaved_for, Some(timeout));
            pod.is_preemptible = record.spec().preemptible;
            base.dispatch(&self.pods, now, |dispatcher, cx| dispatcher.handle_start(cx, &record));
            base.dispatcher.handle_program_start(now.moment - age, key.job);
            self.start_meter(base, now, key, carried.counted_until.unwrap_or(now.wall - now.moment.since_start()));
            base.agenda.reconsider(key.job);
        }
        base.dispatcher.restore_kept_places(now.moment, carried.kept_places);
        base.dispatcher.restore_hold(carried.hold);
    }
}

fn shown_id(base: &Base, job: ObjectId) -> String {
    base.replica.records().get(job).map_or_else(|| job.to_string(), |held| held.record().shown_id())
}

fn may_restart(base: &Base) -> bool {
    !base.cluster.is_leaving() && base.cluster.status() != Status::ReadOnly
}

/// Returns an exclusive job that another node would end while this one is silent.
fn job_that_needs_this_vote(base: &Base) -> Option<ObjectId> {
    let voters = full_time_members(base.cluster.view());
    let others =
        voters.clone().filter(|it| it.state == MemberState::Alive && it.info.node != base.cluster.id()).count();
    if others * 2 > voters.count() || base.cluster.view().len() == 1 {
        return None;
    }
    base.replica.records().open().iter().copied().find(|job| {
        let running =
            base.replica.records().get(*job).filter(|it| it.state() == JobState::Running && it.summary.has_attempts());
        running.is_some_and(|held| held.record().spec().on_partition == OnPartition::Pause)
    })
}

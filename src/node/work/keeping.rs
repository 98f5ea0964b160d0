//! Moves the dates of records as [`Work::to_keep`](flockwork_model::work::Work::to_keep) says: after a retry, and hourly.
//!
//! The same round marks the failed runs of a job as collected, once a retry has succeeded.
//! Dates only grow, so several nodes may do this at once.
//! A node can fail right after it has accepted a retry, so a change of the members causes a round too.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::sleep;

use flockwork_io::clock;
use flockwork_io::log::warn;
use flockwork_model::config::MIN_RETENTION;
use flockwork_model::id::{Generation, NodeId, ObjectId, Partition};
use flockwork_model::member::Fingerprint;
use flockwork_model::request::{ErrorCode, RequestError};
use flockwork_model::spec::Spec;
use flockwork_model::time::{MAX_DURATION, Timestamp};
use flockwork_model::work::{Keep, Reach};

use super::WorkReader;
use crate::handle::Handle;

const HOUR: Duration = Duration::from_secs(3_600);

/// A round waits until the ring has been the same for this time. A joining node knows few members, so it often seems to
/// own the first partition. Its list would then need a handshake with every member, just when the node is busiest.
const STABLE_RING_TIME: Duration = Duration::from_secs(60);

/// The most such waits before a round, because the members of some clusters change all the time.
const MAX_RING_WAITS: u32 = 10;

/// The time between two looks at the members, and between two tries for a new retry. It outlasts a usual takeover.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const MAX_TRIES: u32 = 12;

/// The pause after a round that has not reached all records.
const FAILED_ROUND_PAUSE: Duration = Duration::from_mins(4);

/// The number of records that one request to their owner names.
pub const MAX_JOBS_PER_CALL: usize = 1_000;

/// The works whose dates are in order: the newest member of each, whether all members had ended, and the date.
type Settled = BTreeSet<(ObjectId, bool, u32)>;

/// Keeps the works of new retries in the background. The many retries of one long list share a pass.
#[derive(Debug, Clone, Default)]
pub struct NewRetries {
    waiting: Arc<Mutex<Vec<ObjectId>>>,
    turn: Arc<Mutex<()>>,
}

impl NewRetries {
    pub fn add(&self, handle: &Handle, retries: Vec<ObjectId>) {
        let (Self { waiting, turn }, handle) = (self.clone(), handle.clone());
        tokio::spawn(async move {
            waiting.lock().await.extend(retries);
            let first_turn = turn.lock().await;
            let retries = std::mem::take(&mut *waiting.lock().await);
            let mut failed = keep_works(&mut WorkReader::new(&handle), retries, &mut Settled::new()).await;
            drop(first_turn);
            for _ in 1..MAX_TRIES {
                if failed.is_empty() {
                    return;
                }
                sleep(CHECK_INTERVAL).await;
                failed = keep_works(&mut WorkReader::new(&handle), failed, &mut Settled::new()).await;
            }
        });
    }
}

/// Keeps all works with retries in each hour, while this node owns the first partition. Never returns.
pub(crate) async fn keep_all_hourly(handle: Handle) {
    let mut settled = Settled::new();
    loop {
        wait_for_stable_ring(STABLE_RING_TIME, || handle.snapshot().placement.fingerprint()).await;
        let members = live_members(&handle);
        let mut pause = HOUR - STABLE_RING_TIME;
        if owns_first_partition(&handle).await && !keep_all(&handle, &mut settled).await {
            pause = FAILED_ROUND_PAUSE;
        }
        let change = async {
            while live_members(&handle) == members {
                sleep(CHECK_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(pause, change).await;
    }
}

fn live_members(handle: &Handle) -> Vec<(NodeId, Generation)> {
    let snapshot = handle.snapshot();
    snapshot.view.values().filter(|member| member.is_live()).map(|it| (it.info.node, it.info.generation)).collect()
}

/// Returns whether all works are settled.
async fn keep_all(handle: &Handle, settled: &mut Settled) -> bool {
    let mut reader = WorkReader::new(handle);
    match reader.read_retries(Timestamp(0)).await {
        Ok(retries) => keep_works(&mut reader, retries, settled).await.is_empty() && reader.check_complete().is_ok(),
        Err(error) => {
            warn!(%error, "cannot list the retries to keep their results yet");
            false
        }
    }
}

async fn wait_for_stable_ring(time: Duration, mut ring: impl FnMut() -> Fingerprint) {
    let mut known = ring();
    for _ in 0..MAX_RING_WAITS {
        sleep(time).await;
        let before = std::mem::replace(&mut known, ring());
        if before == known {
            return;
        }
    }
}

async fn owns_first_partition(handle: &Handle) -> bool {
    // The published snapshot can be from before a join.
    let snapshot = handle.fresh_snapshot().await.unwrap_or_else(|_| handle.snapshot());
    snapshot.placement.owner(Partition(0)) == Some(snapshot.node)
}

/// Returns the retries for which it has failed, and renews `settled`. The works in it need no list of their tasks.
async fn keep_works(reader: &mut WorkReader, retries: Vec<ObjectId>, settled: &mut Settled) -> Vec<ObjectId> {
    let before = std::mem::take(settled);
    let (mut open, mut failed) = (BTreeSet::from_iter(retries), Vec::new());
    while let Some(retry) = open.pop_first() {
        let keeping = async {
            let mut work = reader.members_by_id(retry, Reach::Whole).await?;
            for member in work.members() {
                open.remove(&member.fact.id);
            }
            let replaced = work.replaced_failures();
            if !replaced.is_empty() {
                reader.handle.collect(&replaced).await?;
            }
            let Some(newest) = work.members().last().filter(|_| work.is_spread()) else { return Ok(()) };
            let has_ended = work.members().iter().all(|member| member.fact.state.is_terminal());
            let state = (newest.fact.id, has_ended, work.last_hour(clock::wall()));
            if !before.contains(&state) {
                reader.add_tasks(&mut work, &mut |_| {}).await?;
                keep(&reader.handle, work.to_keep(clock::wall())).await?;
                reader.check_complete()?;
            }
            settled.insert(state);
            Ok::<(), RequestError>(())
        };
        if let Err(error) = keeping.await {
            warn!(%retry, %error, "cannot keep the earlier results of a retry yet");
            failed.push(retry);
        }
    }
    failed
}

async fn keep(handle: &Handle, Keep { last_hour, jobs }: Keep) -> Result<(), RequestError> {
    // Owners add the time to their own clocks. The middle of the hour leaves room for differences in both directions.
    let ttl = (Timestamp(0) + HOUR * last_hour + HOUR / 2).since(clock::wall()).min(MAX_DURATION);
    if ttl < MIN_RETENTION {
        return Ok(());
    }
    keep_records(handle, &jobs, &Spec { ttl: Some(ttl), ..Spec::default() }).await
}

/// Keeps records for the `ttl` of `request`. Leaves out those that have expired.
///
/// # Errors
/// An owner refuses, or does not answer. Some records may be kept already.
pub async fn keep_records(handle: &Handle, jobs: &[ObjectId], request: &Spec) -> Result<(), RequestError> {
    for jobs in jobs.chunks(MAX_JOBS_PER_CALL) {
        let mut errors = handle.keep(jobs, request.clone()).await?.into_iter().filter_map(Result::err);
        if let Some(error) = errors.find(|error| error.code != ErrorCode::NotFound) {
            return Err(error);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn round_waits_for_a_stable_ring_but_not_forever() {
        for (changes, waits) in [(0, 1), (2, 3), (u64::MAX, MAX_RING_WAITS)] {
            let mut readings = 0..;
            wait_for_stable_ring(Duration::ZERO, || Fingerprint(changes.min(readings.next().unwrap()))).await;
            assert_eq!(readings.start - 1, u64::from(waits), "{changes} changes");
        }
    }
}

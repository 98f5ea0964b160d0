//! Moves the dates of records as [`Work::to_keep`](flockwork_model::work::Work::to_keep) says: after a retry, and hourly.
//!
//! Dates only grow, so several nodes may do this at once. The hourly round also covers the retries of older versions.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::sleep;

use flockwork_io::clock;
use flockwork_io::log::warn;
use flockwork_model::config::MIN_RETENTION;
use flockwork_model::features::{SAVED_WORK_LEVEL, lowest_level_of_all};
use flockwork_model::id::{ObjectId, Partition};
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
        let (Self { waiting, turn }, mut reader) = (self.clone(), WorkReader::new(handle));
        tokio::spawn(async move {
            waiting.lock().await.extend(retries);
            let _turn = turn.lock().await;
            let retries = std::mem::take(&mut *waiting.lock().await);
            keep_works(&mut reader, retries, &Settled::new()).await;
        });
    }
}

/// Keeps all works with retries in each hour, while this node owns the first partition. Never returns.
pub(crate) async fn keep_all_hourly(handle: Handle) {
    let mut settled = Settled::new();
    loop {
        wait_for_stable_ring(STABLE_RING_TIME, || handle.snapshot().placement.fingerprint()).await;
        if owns_first_partition(&handle).await {
            let mut reader = WorkReader::new(&handle);
            match reader.read_retries(Timestamp(0)).await {
                Ok(retries) => settled = keep_works(&mut reader, retries, &settled).await,
                Err(error) => {
                    warn!(%error, "cannot list the retries to keep their results; the next try is in an hour");
                }
            }
        }
        sleep(HOUR - STABLE_RING_TIME).await;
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

/// Returns the works that are settled now. Those of `before` need no list of their tasks.
async fn keep_works(reader: &mut WorkReader, retries: Vec<ObjectId>, before: &Settled) -> Settled {
    let (mut open, mut settled) = (BTreeSet::from_iter(retries), Settled::new());
    if lowest_level_of_all(&reader.handle.snapshot().view) < SAVED_WORK_LEVEL {
        return settled;
    }
    while let Some(retry) = open.pop_first() {
        let keeping = async {
            let mut work = reader.members_by_id(retry, Reach::Whole).await?;
            for member in work.members() {
                open.remove(&member.fact.id);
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
            warn!(%retry, %error, "cannot keep the earlier results of a retry; the next try is within an hour");
        }
    }
    settled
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

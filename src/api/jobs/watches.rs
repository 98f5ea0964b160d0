//! Lets all clients that wait for a change of the same job share one question to the job's owner.
//!
//! Each answer is a whole record, which can have a megabyte. Hundreds of answers for each change would stall the owner.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared, WeakShared};
use parking_lot::Mutex;

use flockwork_model::id::ObjectId;
use flockwork_model::job::Version;
use flockwork_model::request::{JobSnapshot, RequestError};
use flockwork_node::handle::Handle;

type Watch = BoxFuture<'static, Result<JobSnapshot, RequestError>>;

/// The open questions, by the job and the version that their clients know.
#[derive(Debug, Default)]
pub(crate) struct Watches(Mutex<BTreeMap<(ObjectId, Version), WeakShared<Watch>>>);

impl Watches {
    /// Waits for a change as [`Handle::watch`] does. A shared question may end earlier than `max_wait`. If it lasts
    /// longer, the result is `None`.
    pub(crate) async fn watch(
        &self,
        handle: &Handle,
        job: ObjectId,
        known: Option<Version>,
        max_wait: Duration,
    ) -> Option<Result<JobSnapshot, RequestError>> {
        let handle = handle.clone();
        let own = async move { handle.watch(job, known, max_wait).await };
        // A client that does not wait needs the present state.
        let Some(known) = known.filter(|_| !max_wait.is_zero()) else { return Some(own.await) };
        let own = own.boxed().shared();
        match self.join_or_insert((job, known), &own) {
            Some(earlier) => tokio::time::timeout(max_wait, earlier).await.ok(),
            None => Some(own.await),
        }
    }

    /// Returns the open question with this key. If there is none, `own` becomes that question.
    fn join_or_insert(&self, key: (ObjectId, Version), own: &Shared<Watch>) -> Option<Shared<Watch>> {
        let if_open = |watch: &WeakShared<Watch>| watch.upgrade().filter(|watch| watch.peek().is_none());
        let mut watches = self.0.lock();
        let earlier = watches.get(&key).and_then(if_open);
        if earlier.is_none() {
            watches.retain(|_, watch| if_open(watch).is_some());
            watches.extend(own.downgrade().map(|own| (key, own)));
        }
        earlier
    }
}

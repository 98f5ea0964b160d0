//! `flockwork submit --replace ID` submits a job in place of another one, usually a changed schedule.
//!
//! The idempotency key of the new job names the old one, and one key belongs to one spec. So of several users who
//! replace a job at the same time, only one succeeds. The others get an error, and can look at the new job first.
//!
//! A new schedule waits for the end of the old one, which ends after its runs. So no runs of both overlap, and the old
//! schedule continues if this command is interrupted.

use flockwork_client::http::Client;
use flockwork_client::jobs::names::Intent;
use flockwork_client::output::error::{Failure, Kind};
use flockwork_client::output::render::note;
use flockwork_client::session::Session;
use flockwork_model::dependency::{Condition, Dependency};
use flockwork_model::id::ObjectId;
use flockwork_model::schedule::Overlap;
use flockwork_model::spec::Spec;
use flockwork_views::{JobView, short_id};

/// A job that another one replaces.
#[derive(Debug)]
pub struct Replaced {
    id: ObjectId,
    is_paused: bool,
    /// The old schedule, and those for which it still waits. Empty if the old job is no schedule.
    predecessors: Vec<Dependency>,
}

impl Replaced {
    /// Reads the job that `text` names. Fails if the job has ended.
    pub async fn find(session: &Session, text: &str) -> Result<Self, Failure> {
        let name = session.find_one(&session.client()?, text, Intent::Change).await?;
        let job = session.client()?.job(name).await?;
        if job.state.is_terminal() {
            let message = format!("{} has ended, so it cannot be replaced: {}", job.short_id(), job.reason);
            return Err(Failure::new(Kind::Refused, message).with_hint("`flockwork ps` lists the present jobs"));
        }
        let mut predecessors = Vec::new();
        if job.is_schedule() {
            // The owner counts the runs as soon as the schedule no longer waits.
            if job.tasks.is_none() {
                predecessors.extend(job.spec.after.iter().filter(|after| after.condition == Condition::Ended).cloned());
            }
            predecessors.push(format!("{}:any", job.id).parse().map_err(Failure::internal)?);
        }
        Ok(Self { id: job.id, is_paused: job.paused, predecessors })
    }

    /// Lets a new schedule wait for the runs of the old one, and until it has got the pause of the old one.
    pub(super) fn prepare(&mut self, new: &mut Spec) {
        self.is_paused &= new.schedule.is_some();
        if new.schedule.as_ref().is_some_and(|schedule| schedule.overlap != Overlap::Allow) || self.is_paused {
            new.after.extend(self.predecessors.iter().filter(|after| !new.after.contains(after)).collect::<Vec<_>>());
        }
    }

    /// Returns the idempotency key of the new job.
    pub fn key(&self) -> String {
        format!("replaces-{}", self.id)
    }

    /// Says that somebody else has replaced the job, if this is why the new job was refused. `queue` is that of the new job.
    pub async fn explain(&self, client: &Client, queue: Option<&str>, refused: Failure) -> Failure {
        if refused.field.as_deref() != Some("key") {
            return refused;
        }
        let Ok(JobView { id: other, .. }) = client.job(prefix_of_key(&self.key(), queue)).await else { return refused };
        Failure::new(Kind::Refused, format!("{} was already replaced, by job {other}", short_id(self.id)))
            .with_hint(format!("look at its spec first: `flockwork job {other}`"))
    }

    /// Ends the old job, after `new` was accepted. The running jobs of a schedule continue.
    pub(crate) async fn end(self, client: &Client, new: ObjectId) -> Result<(), Failure> {
        let Self { id, is_paused, predecessors } = self;
        let reason = format!("replaced by {new}");
        if is_paused {
            client.set_paused(new, true).await?;
            note(&format!("{} is paused, as {} was: `flockwork resume {0}` lets it run", short_id(new), short_id(id)));
        }
        if !predecessors.is_empty() {
            client.retire(id, &reason).await?;
            return Ok(());
        }
        client.cancel(id, Some(&reason)).await?;
        Ok(())
    }
}

/// Returns the first digits of the id of a job with this key. They do not depend on the rest of its spec.
fn prefix_of_key(key: &str, queue: Option<&str>) -> String {
    let id = ObjectId::from_key(blake3::hash(key.as_bytes()).as_bytes(), &[0; 32]);
    let (low, high) = queue.map_or(id, |queue| id.in_queue(queue)).key_range();
    let digits = (low.0 ^ high.0).leading_zeros() as usize / 4;
    low.to_string()[..digits].to_owned()
}

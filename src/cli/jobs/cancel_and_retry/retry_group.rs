//! Retries the arrays of a long list as if they were one array. The new arrays are a group again.

use flockwork_client::http::Client;
use flockwork_client::jobs::work::Works;
use flockwork_client::output::bars::with_spinner;
use flockwork_client::output::error::{Failure, Kind};
use flockwork_client::session::Session;
use flockwork_client::settings::state::ListPart;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_run::submit::long_lists::{announce, random_base};
use flockwork_run::submit::send::accepted;
use serde_json::{Value, json};

use super::{RESUME_TIMEOUT, print_retried};

/// The arrays that run again.
#[derive(Debug)]
pub(super) struct GroupRetry(Vec<OldArray>);

#[derive(Debug)]
struct OldArray {
    part: ListPart,
    has_succeeded: bool,
    /// Some of its tasks have no success in a retry either.
    is_open: bool,
    /// The array for which it waited because of `--parallel` or `--halt`.
    follows: Option<ObjectId>,
}

impl GroupRetry {
    pub(super) async fn read(client: &Client, parts: &[ListPart]) -> Result<Self, Failure> {
        let (mut works, mut arrays) = (Works::new(client), Vec::<OldArray>::new());
        for &part in parts {
            let job = client.job(part.id).patient().await?;
            if !job.state.is_terminal() {
                let message = format!("array {} of the list is {}", job.short_id(), job.state.as_str());
                return Err(
                    Failure::new(Kind::Refused, message).with_hint("cancel the list first, or wait until it ends")
                );
            }
            let is_chained = job.spec.parallel.is_some() || job.spec.halt.is_some();
            let follows = arrays.last().filter(|_| is_chained).map(|before| before.part.id);
            let has_succeeded = job.state == JobState::Succeeded;
            let is_open = !has_succeeded && !works.is_repaired(&job).await?;
            arrays.push(OldArray { part, has_succeeded, is_open, follows });
        }
        if arrays.iter().any(|array| array.is_open) {
            arrays.retain(|array| array.is_open);
        } else if arrays.iter().any(|array| !array.has_succeeded) {
            arrays.retain(|array| !array.has_succeeded);
        }
        Ok(Self(arrays))
    }

    pub(super) fn old_ids(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|array| array.part.id.to_string())
    }

    /// Submits and prints the new arrays. Each has its own request, because nodes limit the tasks of one.
    pub(super) async fn submit(
        &self,
        session: &Session,
        client: &Client,
        mut body: Value,
    ) -> Result<Vec<ObjectId>, Failure> {
        let (key, mut parts) = (random_base(self.0.len()), Vec::<ListPart>::new());
        for old in &self.0 {
            body["jobs"] = json!([old.part.id]);
            if let Some((followed, before)) = old.follows.zip(parts.last()) {
                body["replaced"] = json!({followed.to_string(): before.id});
            }
            let retrying = client.retry_many(&body, &key).within(RESUME_TIMEOUT).raw();
            let answer = with_spinner("submitting the new jobs", retrying).await?;
            for (outcome, raw) in answer.read()?.jobs.into_iter().zip(answer.into_items("jobs")) {
                let id = print_retried(session, &accepted(outcome)?, &raw)?;
                parts.push(ListPart { id, planned_arrays: self.0.len(), growth: None, ..old.part });
            }
        }
        announce(session, client, &parts).await;
        Ok(parts.iter().map(|part| part.id).collect())
    }
}

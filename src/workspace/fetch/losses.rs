//! Collects the files that no node can give, so that `fetch` and `results` give all others before they fail.

use std::cell::RefCell;
use std::collections::BTreeSet;

use flockwork_client::http::Client;
use flockwork_client::output::error::{Failure, Kind};
use flockwork_client::output::render::note;
use flockwork_views::SEEN_HEADER;

use flockwork_model::request::ErrorCause;

/// The number of losses that are named.
const MAX_NAMED: usize = 50;

#[derive(Debug)]
struct Loss {
    what: String,
    /// The job that has made the files, if its record is in reach.
    maker: Option<String>,
    failure: Failure,
}

#[derive(Debug, Default)]
pub struct Losses(RefCell<Vec<Loss>>);

impl Losses {
    /// Notes that `what` is missing. Returns the failure if the other files would meet it too.
    pub async fn add(
        &self,
        client: &Client,
        what: String,
        maker: Option<&str>,
        failure: Failure,
    ) -> Result<(), Failure> {
        if failure.kind == Kind::Unreachable && client.has_live_node().await {
            // The absent nodes have had their time. Each further file would wait as long.
            client.stop_waiting_for_data();
        } else if failure.kind != Kind::NotFound {
            return Err(failure);
        }
        // The files exist if the node only lags, so the job must not run again.
        let maker = if failure.field.as_deref() == Some(SEEN_HEADER) { None } else { maker };
        self.0.borrow_mut().push(Loss { what, maker: maker.map(str::to_owned), failure });
        Ok(())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }

    /// Names each loss after `label`, and fails like the first one.
    pub fn report(&self, label: &str) -> Result<(), Failure> {
        let losses = self.0.take();
        for loss in losses.iter().take(MAX_NAMED) {
            note(&format!("{label}: {}", loss.what));
        }
        if losses.len() > MAX_NAMED {
            note(&format!("{label}: {} more", losses.len() - MAX_NAMED));
        }
        let Some(Loss { failure, .. }) = losses.first() else { return Ok(()) };
        let cause = if has_no_copy(failure) { NO_COPY } else { failure.message.as_str() };
        let makers: BTreeSet<String> = losses.iter().filter_map(|loss| loss.maker.clone()).collect();
        Err(Failure::new(failure.kind, format!("some files are missing: {cause}")).with_hint(remedy(&makers)))
    }
}

const NO_COPY: &str = "the nodes that stored them are down or forgotten";

/// Whether a node has found no copy of a file that a job names.
pub fn has_no_copy(failure: &Failure) -> bool {
    matches!(failure.cause, Some(ErrorCause::NoStoredFile | ErrorCause::NoReplica))
}

/// Says how to get the missing files of these jobs.
fn remedy(makers: &BTreeSet<String>) -> String {
    let waiting = "if `flockwork nodes` shows nodes that are down, try again when they are back";
    let ids = makers.iter().take(MAX_NAMED).map(String::as_str).collect::<Vec<_>>().join(" ");
    match makers.len() {
        0 => waiting.to_owned(),
        1..=MAX_NAMED => format!("`flockwork retry {ids}` makes the files again; or, {waiting}"),
        all => format!("`flockwork retry {ids}` makes the files of {MAX_NAMED} of {all} jobs again; or, {waiting}"),
    }
}

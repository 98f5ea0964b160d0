//! Collects the files that no node can give, so that `fetch` copies all others before it fails.

use std::cell::RefCell;

use crate::client::Client;
use crate::output::error::{Failure, Kind};
use crate::output::render::note;

/// The number of losses that are named.
const MAX_NAMED: usize = 50;

#[derive(Debug, Default)]
pub(super) struct Losses(RefCell<Vec<(String, Failure)>>);

impl Losses {
    /// Notes that `what` is missing. Returns the failure if the other files would meet it too.
    pub(super) async fn add(&self, client: &Client, what: String, failure: Failure) -> Result<(), Failure> {
        if failure.kind == Kind::Unreachable && client.has_live_node().await {
            // The absent nodes have had their time. Each further file would wait as long.
            client.stop_waiting_for_data();
        } else if failure.kind != Kind::NotFound {
            return Err(failure);
        }
        self.0.borrow_mut().push((what, failure));
        Ok(())
    }

    /// Names the losses, and fails like the first one.
    pub(super) fn report(&self) -> Result<(), Failure> {
        let losses = self.0.take();
        for (what, _) in losses.iter().take(MAX_NAMED) {
            note(&format!("not copied: {what}"));
        }
        if losses.len() > MAX_NAMED {
            note(&format!("not copied: {} more", losses.len() - MAX_NAMED));
        }
        let Some((_, first)) = losses.into_iter().next() else { return Ok(()) };
        Err(Failure::new(first.kind, format!("some files are missing: {first}"))
            .with_hint("if `flockwork nodes` shows nodes that are down, fetch again when they are back"))
    }
}

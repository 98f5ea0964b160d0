//! Shows the node's warning about a job whose wait needs a person, once for all jobs of a command.

use std::collections::BTreeSet;

use flockwork_views::JobView;
use parking_lot::Mutex;

use crate::output::render::note;

static SHOWN: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Remembers a warning, and returns whether it is new to the user.
pub fn remember(warning: &str) -> bool {
    let mut shown = SHOWN.lock();
    // The warning about a flow ends with that about its step.
    !shown.iter().any(|earlier| earlier.ends_with(warning)) && shown.insert(warning.to_owned())
}

pub(crate) fn show(job: &JobView) {
    if let Some(warning) = &job.warning
        && remember(warning)
    {
        let id = job.short_id();
        note(&format!("warning: {id} is {}: {warning} (more: `flockwork explain {id}`)", job.state.as_str()));
    }
}

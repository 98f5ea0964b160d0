//! Gives a hook the end of the output of the job that it reports.

use std::sync::Arc;

use crate::context::Core;
use flockwork_io::log::warn;
use flockwork_model::hook::{OUTPUT_VARIABLE, output_text};
use flockwork_model::pod::PodStart;

/// Sets the variable with the output. A log tail that cannot be read is left out, because the hook must run in any case.
pub(crate) async fn add_to(core: &Core, start: &mut PodStart) {
    let (Some(hook), Some(blobs)) = (&start.submission.hook_of, &core.config.blobs) else { return };
    let mut tails = Vec::new();
    for tail in hook.tails.into_iter().flatten() {
        match blobs.read(tail).await {
            Ok(blob) => tails.push(blob),
            Err(error) => warn!(job = %start.key.job, %error, "a hook starts without the output of its job"),
        }
    }
    let output = output_text(tails.iter().map(|tail| &tail.bytes()[..]));
    Arc::make_mut(&mut start.submission).spec.env.insert(OUTPUT_VARIABLE.to_owned(), output);
}

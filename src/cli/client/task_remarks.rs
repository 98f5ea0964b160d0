//! `TaskRemarks` warns of tasks that succeed in an empty directory, or lose their files for lack of `--out`.

use std::sync::Once;

use flockwork_model::attempt::EMPTY_DIRECTORY_NOTE;
use flockwork_model::file_layers::DELETED_FILES_HINT;
use flockwork_model::job::JobState;
use flockwork_views::JobView;

use super::Client;
use crate::output::render::{note, printable};

/// The number of tasks that one check reads.
const SAMPLE_SIZE: usize = 32;

/// A command warns once, also if it waits for many arrays.
static WARNING: Once = Once::new();

/// Checks at the first success, whenever the successes have doubled, and at the end. So a large array costs few requests.
#[derive(Debug, Default)]
pub(crate) struct TaskRemarks {
    checked_successes: u32,
}

impl TaskRemarks {
    pub(crate) async fn check(&mut self, client: &Client, array: &JobView) {
        let successes = array.tasks.as_ref().map_or(0, |tasks| tasks.succeeded);
        let is_due = successes > self.checked_successes
            && (successes / 2 >= self.checked_successes || array.state.is_terminal());
        let may_have_remark = array.spec.files_out.is_empty() || array.spec.cwd_optional;
        if !is_due || !may_have_remark || WARNING.is_completed() {
            return;
        }
        self.checked_successes = successes;
        let list = client.tasks(array.id).in_state(JobState::Succeeded);
        // A failed check must not end the wait.
        let Ok(page) = list.page(SAMPLE_SIZE, None).await else { return };
        for task in &page.jobs {
            let remark = task.representative_attempt().and_then(|attempt| attempt.remark.as_deref());
            if let Some(remark) =
                remark.filter(|remark| remark.contains(DELETED_FILES_HINT) || remark.contains(EMPTY_DIRECTORY_NOTE))
            {
                WARNING.call_once(|| note(&format!("warning: {}: {}", task.short_id(), printable(remark))));
            }
        }
    }
}

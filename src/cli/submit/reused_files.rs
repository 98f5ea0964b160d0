//! Finds the reused tasks whose files are lost. The cache offers a success without looking for its files.
//!
//! The check reads what `results` reads, with one request for many tasks: the list of files, and the one JSON file.

use std::collections::BTreeSet;

use flockwork_model::id::ObjectId;
use flockwork_views::{Gap, Word, short_id_of};

use crate::client::Client;
use crate::jobs::losses::{NO_COPY, remedy};
use crate::jobs::results::TASKS_PER_REQUEST;
use crate::jobs::with_spinner;
use crate::output::error::{Failure, Kind, print_failure};
use crate::output::render::note;

/// Prints an error and returns true if reused tasks of the array have lost files.
pub(super) async fn report_lost(client: &Client, array: ObjectId) -> bool {
    let mut lost = BTreeSet::new();
    if let Err(failure) = with_spinner("checking reused files", find_lost(client, array, &mut lost)).await {
        note(&format!("warning: cannot tell whether all reused tasks still have their files: {failure}"));
    }
    if !lost.is_empty() {
        let message = format!("the files of {} of the reused tasks are missing: {NO_COPY}", lost.len());
        print_failure(&Failure::new(Kind::Failed, message).with_hint(remedy(&lost)));
    }
    !lost.is_empty()
}

async fn find_lost(client: &Client, array: ObjectId, lost: &mut BTreeSet<String>) -> Result<(), Failure> {
    let mut reused: Vec<(ObjectId, Option<u32>)> = Vec::new();
    let tasks = client.tasks(array).rows();
    tasks.for_each(|task| reused.extend(task.reused_from.is_some().then_some((task.id, task.number)))).await?;
    while !reused.is_empty() {
        let ids: Vec<ObjectId> = reused.iter().take(TASKS_PER_REQUEST).map(|(id, _)| *id).collect();
        // A response with large results ends early.
        let results = client.results(&ids).await?.results;
        for ((id, number), result) in reused.drain(..results.len().clamp(1, ids.len())).zip(&results) {
            if matches!(result.gap, Some(Word::Known(Gap::Expired))) {
                lost.insert(short_id_of(id, Some(array), number));
            }
        }
        if results.iter().any(|result| result.error.is_some()) {
            return Err(Failure::new(Kind::Unreachable, "some nodes do not answer"));
        }
    }
    Ok(())
}

//! Reads a work from facts in memory, as nodes and clients do from records.

use flockwork_model::id::ObjectId;
use flockwork_model::work::{Fact, Need, Reach, Search, Work};

/// Returns the work of a job with its tasks.
pub fn search(stored: &[&Fact], id: ObjectId, reach: Reach) -> Work {
    let mut search = Search::default();
    let mut work = loop {
        match search.work_of(&[id], reach) {
            Ok(work) => break work,
            Err(Need::Jobs(ids)) => {
                for id in ids {
                    search.handle_job(id, stored.iter().copied().find(|fact| fact.id == id).cloned());
                }
            }
            Err(Need::Retries(since)) => {
                let newer = stored.iter().filter(|fact| fact.submitted_at >= since);
                search.handle_retries(since, newer.filter_map(|fact| Some((fact.retry_of?, fact.id))));
            }
            Err(Need::Group(group)) => panic!("no job has the group {group}"),
        }
    };
    let arrays = work.arrays();
    for task in stored.iter().copied().filter(|fact| fact.task_of.is_some_and(|array| arrays.contains(&array))) {
        work.add_task(task.clone());
    }
    work
}

//! Tells which of an array and its retries have run the same code.
//!
//! A version is named by its oldest job, and not by a hash. So readers who may not see the ids of the inputs learn nothing about them.

use std::collections::{BTreeMap, BTreeSet};

use flockwork_model::file::FileRef;
use flockwork_model::id::ObjectId;
use flockwork_model::job::Job;
use flockwork_model::spec::Spec;
use flockwork_model::work::Reach;

use super::work::Works;
use crate::http::errors::ApiError;

/// One of the things that make up a version.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    File(FileRef),
    /// Only for a job without files, which reads its code from a shared disk.
    Commit {
        id: String,
        has_changes: bool,
    },
}

/// Returns the version for the array and for each of its retries.
pub(super) async fn of(works: &Works<'_>, array: &Job) -> Result<BTreeMap<ObjectId, ObjectId>, ApiError> {
    let is_in_list = array.spec().group().is_some() && array.submission.flow.is_none();
    let work = works.members(array, if is_in_list { Reach::Whole } else { Reach::Retries }).await?;
    let (mut first_parts, mut oldest, mut versions) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
    for member in work.members() {
        let Some(job) = works.stored(member.fact.id).await? else { continue };
        let parts = parts_of(job.spec());
        // Each array of a long list has its own files for its tasks, so only the changes since the first run count.
        let first = first_parts.entry(member.first).or_insert_with(|| parts.clone());
        let changes: Vec<Part> = parts.difference(first).cloned().collect();
        versions.insert(job.id, *oldest.entry(changes).or_insert(job.id));
    }
    Ok(versions)
}

fn parts_of(spec: &Spec) -> BTreeSet<Part> {
    if let Some(from) = spec.submitted_from.as_deref().filter(|_| spec.files_in.is_empty())
        && let Some(id) = from.commit.clone()
    {
        return [Part::Commit { id, has_changes: from.has_changes == Some(true) }].into();
    }
    spec.files_in.values().copied().map(Part::File).collect()
}

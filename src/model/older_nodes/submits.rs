//! Translates the requests that older nodes send as submits, although they create no job.

use std::sync::Arc;

use crate::id::{NodeId, ObjectId};
use crate::job::Submission;
use crate::later::LaterSubmission;
use crate::request::{JobToCreate, Request};
use crate::spec::Spec;
use crate::time::Timestamp;

/// Returns the request for which a submit stands. All jobs of such a submit have the same mark.
pub(crate) fn read_submit(jobs: Vec<JobToCreate>, accept_without_ownership: bool) -> Request {
    let Some(first) = jobs.first() else { return Request::Submit { jobs, accept_without_ownership } };
    let (marks, spec) = (first.submission.later(), &first.submission.spec);
    let ids = || jobs.iter().map(|job| job.id).collect();
    if marks.only_keeps {
        return Request::Keep { jobs: ids(), ttl: spec.ttl.unwrap_or_default(), token: spec.token_id };
    }
    if marks.only_removes {
        return Request::Remove { jobs: ids() };
    }
    let usage = marks.file_request.clone();
    if first.submission.file.is_some() && jobs.len() == 1 {
        let mut file = first.clone();
        drop(jobs);
        Arc::make_mut(&mut file.submission).update_later(|marks| marks.file_request = None);
        return Request::StoreFile { file, usage, accept_without_ownership };
    }
    match usage {
        Some(usage) => Request::UseFile { file: first.id, usage },
        None => Request::Submit { jobs, accept_without_ownership },
    }
}

/// Returns the submit that stands for a request, or `None` if older nodes have no such form for it.
#[expect(clippy::wildcard_enum_match_arm, reason = "the older forms are complete")]
pub(crate) fn as_submit(request: &Request) -> Option<Request> {
    Some(match request {
        Request::Keep { jobs, ttl, token } => {
            let spec = Spec { ttl: Some(*ttl), token_id: *token, ..Spec::default() };
            marked_submit(jobs, spec, |marks| marks.only_keeps = true)
        }
        Request::Remove { jobs } => marked_submit(jobs, Spec::default(), |marks| marks.only_removes = true),
        Request::UseFile { file, usage } => {
            marked_submit(&[*file], Spec::default(), |marks| marks.file_request = Some(usage.clone()))
        }
        Request::StoreFile { file, usage, accept_without_ownership } => {
            let mut file = file.clone();
            Arc::make_mut(&mut file.submission).update_later(|marks| marks.file_request.clone_from(usage));
            Request::Submit { jobs: vec![file], accept_without_ownership: *accept_without_ownership }
        }
        _ => return None,
    })
}

fn marked_submit(ids: &[ObjectId], spec: Spec, mark: impl FnOnce(&mut LaterSubmission)) -> Request {
    // The receiver reads only the spec and the mark.
    let mut submission = Submission::new(spec, Timestamp(0), NodeId(0), Vec::new());
    submission.update_later(mark);
    let submission = Arc::new(submission);
    let job = |id: &ObjectId| JobToCreate { id: *id, submission: Arc::clone(&submission), blob: None, imported: None };
    Request::Submit { jobs: ids.iter().map(job).collect(), accept_without_ownership: false }
}

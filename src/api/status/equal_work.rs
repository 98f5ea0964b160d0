//! Tells which ended jobs did equal work, so that a second submit that succeeds clears the failure of the first.

use flockwork_model::job::{CacheKey, Job, JobState};

/// Jobs are equal if they have one user and one name, and `--cache` would take them for equal.
///
/// For jobs with a name, only the paths of the input files count. The fix is often in those files, and each flow has new steps
/// from which they come.
pub(super) fn key_of(record: &Job) -> Option<CacheKey> {
    if !matches!(record.state(), JobState::Succeeded | JobState::Failed) {
        return None;
    }
    let whole = record.spec();
    let mut spec = whole.with_only(|field| field.decides_result);
    spec.cache = false;
    spec.secret_versions.clear();
    if whole.name.is_some() {
        spec.files_in.clear();
        spec.files_from.clear();
    }
    let paths = Vec::from_iter(whole.files_in.keys().chain(whole.files_from.keys()));
    Some(CacheKey::of(&(spec, paths, &whole.name, &whole.submitted_by, &whole.submitter_os_user)))
}

//! Decides which attempts may have a worker, and which of them may share one.

use std::sync::Arc;
use std::time::Duration;

use crate::context::Core;
use flockwork_model::job::{CacheKey, Submission};
use flockwork_model::pod::PodStart;
use flockwork_model::spec::fields::is_of_attempt;
use flockwork_model::spec::{Limit, Spec};
use flockwork_model::time::duration;

/// The variable of a job that asks for a worker. Its value is the time for which the worker may be idle.
const IDLE_VARIABLE: &str = "FLOCKWORK_KEEP_WARM";

/// The longest time for which a worker may be idle.
const MAX_IDLE_LIMIT: Duration = Duration::from_secs(3_600);

/// One message on a Unix socket has at most 253 descriptors.
const MAX_ATTEMPT_INPUTS: usize = 200;

/// Returns for how long the worker of a job may be idle. `None` if the job asks for no worker.
///
/// # Errors
/// A text for people, if the value is invalid.
pub(super) fn idle_limit(spec: &Spec) -> Result<Option<Duration>, String> {
    match spec.env.get(IDLE_VARIABLE).map(|text| duration::parse(text)) {
        None => Ok(None),
        Some(Ok(limit)) if limit <= MAX_IDLE_LIMIT => Ok(Some(limit).filter(|limit| !limit.is_zero())),
        // Everyone sees why a job failed, but only its owner sees its variables.
        Some(_) => Err(format!("{IDLE_VARIABLE} must be a time of at most one hour, such as 60s")),
    }
}

/// Everything that decides how the process of an attempt starts.
#[derive(Debug, PartialEq)]
pub(super) struct WorkerKey {
    /// The spec without the fields that concern only one job. It includes the person, and fields that later versions add.
    spec: Spec,
    gpus: Option<Vec<String>>,
    /// The hashes of the values of the secrets.
    secrets: Vec<Option<blake3::Hash>>,
}

impl WorkerKey {
    /// Returns `None` if the attempt needs a process of its own.
    pub(super) fn of(core: &Core, start: &PodStart) -> Option<Self> {
        let spec = &start.submission.spec;
        // The node would have to write a checkpoint into the directory of the worker.
        if start.checkpoint.is_some() || start.stored_checkpoint.is_some() || !may_have_worker(spec) {
            return None;
        }
        let hash_of = |name: &String| Some(blake3::hash(&core.config.credentials.as_ref()?.secret(name)?));
        let secrets = spec.secrets.iter().map(hash_of).collect();
        Some(Self { spec: spec.of_worker(), gpus: start.gpus.clone(), secrets })
    }

    pub(super) fn hash_of_spec(&self) -> CacheKey {
        CacheKey::of(&self.spec)
    }

    pub(super) fn is_revoked(&self, core: &Core) -> bool {
        let token = self.spec.token_id.zip(core.config.credentials.as_ref());
        token.is_some_and(|(token, credentials)| credentials.was_revoked(token))
    }

    /// Whether the worker may still hold something that its job had reserved, apart from memory.
    pub(super) fn has_devices(&self) -> bool {
        needs_devices(&self.spec)
    }
}

pub(super) fn needs_devices(spec: &Spec) -> bool {
    spec.gpus != Default::default() || !spec.resources.is_empty()
}

fn may_have_worker(spec: &Spec) -> bool {
    spec.first_set(|field| !field.allows_worker).is_none()
        && !spec.limits.contains_key(&Limit::CpuTime)
        && spec.files_in.keys().filter(|path| is_of_attempt(path)).count() <= MAX_ATTEMPT_INPUTS
}

/// Returns the start with only the inputs of the attempt. A worker gets them opened for reading, so they need no copies.
pub(super) fn attempt_inputs(start: &PodStart) -> PodStart {
    let Spec { files_in, user, submitted_by, token_id, .. } = &start.submission.spec;
    let mut spec =
        Spec { user: user.clone(), submitted_by: submitted_by.clone(), token_id: *token_id, ..Spec::default() };
    spec.files_in
        .extend(files_in.iter().filter(|(path, _)| is_of_attempt(path)).map(|(path, file)| (path.clone(), *file)));
    spec.data = spec.files_in.keys().cloned().collect();
    with_spec(start, spec)
}

pub(super) fn with_spec(start: &PodStart, spec: Spec) -> PodStart {
    PodStart { submission: Arc::new(Submission { spec, ..Submission::clone(&start.submission) }), ..start.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flockwork_model::spec::Stdin;

    #[test]
    fn jobs_share_a_process_only_with_equal_person_environment_and_limits() {
        let ana = || Spec { submitted_by: Some("ana".into()), ..Spec::default() };
        let next = Spec { name: Some("f".into()), stdin: Some(Stdin(vec![1])), timeout: Some(MAX_IDLE_LIMIT), ..ana() };
        assert_eq!(Spec::of_worker(&next), Spec::of_worker(&ana()));
        let others = [
            Spec { submitted_by: Some("bob".into()), ..ana() },
            Spec { user: Some("isolated".into()), ..ana() },
            Spec { env: [("A".into(), "1".into())].into(), ..ana() },
            Spec { memory: "1GiB".parse().unwrap(), ..ana() },
            Spec { limits: [(Limit::OpenFiles, 9)].into(), ..ana() },
        ];
        assert!(others.iter().all(|other| Spec::of_worker(other) != Spec::of_worker(&ana())));
    }

    #[test]
    fn idle_limit_is_a_time_of_at_most_an_hour() {
        let of =
            |text: &str| idle_limit(&Spec { env: [(IDLE_VARIABLE.into(), text.into())].into(), ..Spec::default() });
        assert_eq!(of("1m"), Ok(Some(Duration::from_secs(60))));
        assert_eq!((of("0"), idle_limit(&Spec::default())), (Ok(None), Ok(None)));
        assert!(of("2h").is_err() && of("soon").is_err());
    }
}

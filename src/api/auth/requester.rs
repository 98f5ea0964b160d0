//! Decides what the sender of a request may do with single jobs.
//!
//! - Administrators, and users who need no token, may see and change everything.
//! - All others see the environment variables and the standard input only of their own jobs, and change only these jobs.
//!   A job belongs to everyone whose token has the name with which it was submitted.
//! - Their jobs run as the OS user of the token, or as a user that no other attempt has. So they can harm neither their
//!   node nor the jobs of others.
//! - Their containers use only official images, and images that the node has already.
//! - They cannot set the limit of a whole queue, because it also holds for the jobs of others.
//! - The role `read` sees nothing that a job with a secret has written. The role `submit` can print any secret anyway.
//! - If a job inherits a credential from a shell, only those who may see its input see what it has written.

use std::fmt::Display;

use crate::http::errors::ApiError;
use flockwork_executor::MAX_PROCESSES_APART;
use flockwork_model::id::JobIdPrefix;
use flockwork_model::job::Job;
use flockwork_model::roster::{Permission, Role};
use flockwork_model::spec::{Driver, ISOLATED_USER, Limit, Pull, Spec};

tokio::task_local! {
    static REQUESTER: Requester;
}

/// The sender of a request, after the check of their role.
#[derive(Debug, Clone)]
pub(crate) enum Requester {
    /// A user who needs no token.
    Trusted,
    Token(Permission),
    /// Everyone else. They can use only routes that need no role.
    Stranger,
}

impl Requester {
    /// The sender of the current request.
    pub(crate) fn current() -> Self {
        REQUESTER.try_with(Self::clone).unwrap_or(Self::Stranger)
    }

    /// Handles a request of this sender.
    pub(crate) async fn handles<T>(self, request: impl Future<Output = T>) -> T {
        REQUESTER.scope(self, request).await
    }

    /// Calls a function that may ask for the sender, on any thread.
    pub(crate) fn calls<T>(self, function: impl FnOnce() -> T) -> T {
        REQUESTER.sync_scope(self, function)
    }

    pub(crate) fn role(&self) -> Option<Role> {
        match self {
            Self::Trusted => Some(Role::Admin),
            Self::Token(permission) => Some(permission.role),
            Self::Stranger => None,
        }
    }

    /// The name of the token. Empty without a token.
    pub(crate) fn name(&self) -> &str {
        match self {
            Self::Token(permission) => &permission.name,
            Self::Trusted | Self::Stranger => "",
        }
    }

    pub(crate) fn owns(&self, spec: &Spec) -> bool {
        self.owns_jobs_of(spec.submitted_by.as_ref())
    }

    pub(crate) fn owns_jobs_of(&self, submitted_by: Option<&String>) -> bool {
        match self {
            Self::Trusted => true,
            Self::Token(Permission { role: Role::Admin, .. }) => true,
            Self::Token(Permission { role: Role::Submit, name, .. }) => submitted_by == Some(name),
            Self::Token(Permission { role: Role::Read, .. }) | Self::Stranger => false,
        }
    }

    /// Whether the sender may see the environment variables and the standard input of a job. They can contain passwords.
    pub(crate) fn sees_input_of(&self, spec: &Spec) -> bool {
        self.owns(spec)
    }

    /// Whether the sender may see the output, the files, the result and the progress messages of a job.
    pub(crate) fn sees_output_of(&self, spec: &Spec) -> bool {
        let may_use_secrets = spec.secrets.is_empty() || self.role() >= Some(Role::Submit);
        may_use_secrets && (self.sees_input_of(spec) || !spec.inherits_credential())
    }

    /// Checks that the sender may read what a job has written.
    ///
    /// # Errors
    /// The job may have written a secret, and the sender has no other way to that secret.
    pub(crate) fn check_output(&self, job: &Job) -> Result<(), ApiError> {
        if self.sees_output_of(job.spec()) {
            return Ok(());
        }
        let (cause, token) = if job.spec().inherits_credential() {
            ("inherits a variable that looks like a credential", "the token of its submitter, or the role admin")
        } else {
            ("has a secret", "the role submit")
        };
        let message = format!("job {} {cause}, so its output, files and result need {token}", job.shown_id());
        Err(ApiError::forbidden(message).with_hint("log in with such a token: `flockwork login`"))
    }

    /// Checks that the sender may change a job.
    ///
    /// # Errors
    /// The job belongs to somebody else.
    pub(crate) fn check_change(&self, id: impl Display, spec: &Spec) -> Result<(), ApiError> {
        if self.owns(spec) {
            return Ok(());
        }
        let owner = spec.submitted_by.as_deref().unwrap_or("an administrator");
        Err(ApiError::forbidden(format!("job {id} belongs to {owner}, and the role submit only covers own jobs"))
            .with_hint("ask its owner or an administrator"))
    }

    /// Checks that the sender may open a tunnel into a job.
    ///
    /// # Errors
    /// The job belongs to somebody else, or another token with the same name has given it more rights.
    pub(crate) fn check_entry(&self, id: impl Display, spec: &Spec) -> Result<(), ApiError> {
        self.check_change(&id, spec)?;
        let Self::Token(Permission { role: Role::Submit, os_user, .. }) = self else { return Ok(()) };
        let has_own_user = spec.user.as_deref().is_some_and(|user| user == ISOLATED_USER || spec.user == *os_user);
        if has_own_user && spec.token_id.is_some() {
            return Ok(());
        }
        Err(ApiError::forbidden(format!("job {id} runs with rights that this token does not have"))
            .with_hint("use the token with which the job was submitted"))
    }

    /// Checks that the sender may run handlers.
    ///
    /// # Errors
    /// The sender is no administrator.
    pub(crate) fn check_handler(&self) -> Result<(), ApiError> {
        if self.role() == Some(Role::Admin) {
            return Ok(());
        }
        Err(ApiError::forbidden("a handler runs inside its node, so its jobs need the role admin").with_field("driver"))
    }

    /// Adds to a new spec who submits it, and as which OS user it runs.
    ///
    /// # Errors
    /// The spec asks for more than the sender may do.
    pub(crate) fn sign(&self, spec: Spec) -> Result<Spec, ApiError> {
        let Self::Token(Permission { name, role, os_user, token_id, .. }) = self else {
            return Ok(Spec { submitted_by: None, token_id: None, ..spec });
        };
        let token_id = token_id.filter(|_| *role != Role::Admin);
        let mut spec = Spec { submitted_by: Some(name.clone()), token_id, ..spec };
        if *role == Role::Admin {
            spec.user = spec.user.or_else(|| os_user.clone());
            return Ok(spec);
        }
        if spec.driver == Driver::Handler {
            self.check_handler()?;
        }
        if spec.queue.as_ref().is_some_and(|queue| queue.for_all) {
            return Err(ApiError::forbidden("to set the limit of a whole queue needs the role admin")
                .with_field("queue.for_all"));
        }
        if spec.limits.get(&Limit::Processes).is_some_and(|most| *most > MAX_PROCESSES_APART) {
            let message = format!("a limit of more than {MAX_PROCESSES_APART} processes needs the role admin");
            return Err(ApiError::forbidden(message).with_field("limits.processes"));
        }
        // A line of an array can turn any name into that of another registry.
        let is_from_line = |image: &str| spec.array.is_some() && flockwork_model::array::has_placeholder(image);
        if let Some(image) = spec.image.as_deref().filter(|image| !is_official(image) || is_from_line(image)) {
            if spec.pull == Pull::Always {
                let message = format!("to pull `{image}` needs the role admin, because it is no official image");
                return Err(ApiError::forbidden(message).with_field("pull").with_hint("leave out `pull`"));
            }
            spec.pull = Pull::Never;
        }
        let own = os_user.as_deref().unwrap_or(ISOLATED_USER);
        match spec.user.as_deref() {
            None => spec.user = Some(own.to_owned()),
            Some(user) if user == own || user == ISOLATED_USER => {}
            Some(user) => {
                let message = format!("to run a job as `{user}` needs the role admin; jobs of {name} run as `{own}`");
                return Err(ApiError::forbidden(message).with_field("user"));
            }
        }
        Ok(spec)
    }
}

/// Whether this is one of Docker Hub's official images, such as `python:3.12`.
///
/// Docker trusts the author of an image: it creates the image's device files, and gives a container the groups in the image's
/// `/etc/group`. Each of these is enough to become root on the node.
fn is_official(image: &str) -> bool {
    let name = image.strip_prefix("docker.io/").unwrap_or(image);
    !name.strip_prefix("library/").unwrap_or(name).contains('/')
}

/// Returns the whole id of `record`, which `prefix` names, if the sender of the current request may change that job.
pub(crate) fn checked_for_change(record: &Job, prefix: JobIdPrefix) -> Result<JobIdPrefix, ApiError> {
    Requester::current().check_change(record.shown_id(), record.spec())?;
    Ok(match record.submission.task_of {
        // The job may run several tasks, so its owner must learn which one is meant.
        Some(task) if prefix.task.is_some() => JobIdPrefix { task: prefix.task, ..task.array.into() },
        Some(_) | None => record.id.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use flockwork_model::time::Timestamp;

    fn with_token(name: &str, role: Role, os_user: Option<&str>) -> Requester {
        let (name, os_user) = (name.to_owned(), os_user.map(str::to_owned));
        Requester::Token(Permission { name, role, ends_at: Timestamp(0), os_user, token_id: None })
    }

    fn as_user(user: &str) -> Spec {
        Spec { user: Some(user.to_owned()), ..Spec::default() }
    }

    #[test]
    fn jobs_with_a_token_run_as_its_user_or_isolated() {
        let alice = with_token("alice", Role::Submit, None);
        let spec = alice.sign(Spec::default()).unwrap();
        assert_eq!((spec.submitted_by.as_deref(), spec.user.as_deref()), (Some("alice"), Some(ISOLATED_USER)));
        assert!(alice.sign(as_user("root")).is_err());
        let bob = with_token("bob", Role::Submit, Some("bob"));
        assert_eq!(bob.sign(Spec::default()).unwrap().user.as_deref(), Some("bob"));
        assert_eq!(bob.sign(as_user(ISOLATED_USER)).unwrap().user.as_deref(), Some(ISOLATED_USER));
        let many = |processes| Spec { limits: [(Limit::Processes, processes)].into(), ..Spec::default() };
        assert!(bob.sign(many(4_096)).is_ok() && bob.sign(many(4_097)).is_err());
        let handler = Spec { driver: Driver::Handler, ..Spec::default() };
        assert!(bob.sign(handler.clone()).is_err() && with_token("eve", Role::Admin, None).sign(handler).is_ok());
        for powerful in [Requester::Trusted, with_token("eve", Role::Admin, None)] {
            assert_eq!(powerful.sign(Spec::default()).unwrap().user, None);
            assert_eq!(powerful.sign(as_user("root")).unwrap().user.as_deref(), Some("root"));
        }
    }

    #[test]
    fn others_see_no_input_and_change_nothing() {
        let alice = with_token("alice", Role::Submit, None);
        let of_alice = alice.sign(Spec::default()).unwrap();
        let of_node = Requester::Trusted.sign(of_alice.clone()).unwrap();
        for (requester, own, other) in [
            (alice, true, false),
            (with_token("alice", Role::Read, None), false, false),
            (with_token("bob", Role::Submit, None), false, false),
            (with_token("bob", Role::Admin, None), true, true),
            (Requester::Trusted, true, true),
            (Requester::Stranger, false, false),
        ] {
            assert_eq!((requester.owns(&of_alice), requester.owns(&of_node)), (own, other), "{requester:?}");
        }
    }

    #[test]
    fn role_submit_pulls_only_official_images() {
        let pull_of = |role, image: &str, pull| {
            let spec = Spec { driver: Driver::Container, image: Some(image.to_owned()), pull, ..Spec::default() };
            with_token("alice", role, None).sign(spec).ok().map(|spec| spec.pull)
        };
        for official in ["python:3.12", "docker.io/library/debian"] {
            assert_eq!(pull_of(Role::Submit, official, Pull::Always), Some(Pull::Always));
        }
        for other in ["eve/tools", "127.0.0.1:5000/python", "docker.io/eve/tools", "docker.io.example/library/a"] {
            assert_eq!(pull_of(Role::Submit, other, Pull::Missing), Some(Pull::Never));
            assert_eq!(pull_of(Role::Submit, other, Pull::Always), None);
            assert_eq!(pull_of(Role::Admin, other, Pull::Missing), Some(Pull::Missing));
        }
    }
}

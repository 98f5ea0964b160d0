//! Decides how far a job is kept from its node and from other jobs.

use flockwork_model::spec::{ISOLATED_USER, Spec};

/// The protection that a job's spec asks for. Each level includes the levels before it.
///
/// A node that is not root cannot change the user of a process. It then takes only the measures that need no other user.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Isolation {
    /// The job is trusted like its node. It can still name a user.
    Trusted,
    /// The job must not get the rights of its node or of other jobs, and has a limited share of the machine.
    Apart,
    /// The job also gets private mounts and fewer system calls. This leaves out the named users of administrators.
    Confined,
    /// Each attempt also gets an OS user that no other attempt has.
    OwnUser,
}

impl Isolation {
    pub(crate) fn of(spec: &Spec) -> Self {
        match spec.user.as_deref() {
            None => Self::Trusted,
            Some(ISOLATED_USER) => Self::OwnUser,
            Some(_) if spec.submitted_by.is_none() => Self::Trusted,
            Some(_) if spec.token_id.is_none() => Self::Apart,
            Some(_) => Self::Confined,
        }
    }
}

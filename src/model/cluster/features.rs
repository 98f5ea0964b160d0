//! Says with which releases this program works, and refuses new features while a member lacks them.
//!
//! - Each node gossips a *feature level*, which grows by one with each release.
//! - A node works with the release before its own, so that `flockwork upgrade` can replace one node after the other.
//! - Nothing is imitated for that release. A new field of a spec gets its level in [`fields`](crate::spec::fields), and
//!   any other new feature calls [`require_level`].
//! - Stored member lists may have any level. The minimum holds only for nodes that run.

use super::member::{ClusterView, MemberState, NodeInfo};
use crate::request::{ErrorCode, RequestError};
use crate::spec::Spec;

/// The feature level of this program.
pub const FEATURE_LEVEL: u16 = 9;

/// The lowest feature level of a member: that of [`MIN_VERSION`].
pub const MIN_FEATURE_LEVEL: u16 = 8;

/// The oldest release with which this program works.
pub const MIN_VERSION: &str = "0.9.0";

/// Whether `version` is before [`MIN_VERSION`]. A text that is no version is not.
pub fn is_too_old(version: &str) -> bool {
    fn major_and_minor(version: &str) -> Option<(u32, u32)> {
        let mut numbers = version.split('.');
        Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
    }
    major_and_minor(version).is_some_and(|release| Some(release) < major_and_minor(MIN_VERSION))
}

/// Explains why this program refuses a node or a command, and how to go on. `who` is such as "node b".
pub fn explain_too_old(who: &str, version: &str) -> String {
    let own = env!("CARGO_PKG_VERSION");
    format!(
        "{who} runs {version}, and {own} works only with {MIN_VERSION} or later. Run `flockwork upgrade` of \
         {MIN_VERSION} first, or stop all nodes and start them with {own}."
    )
}

/// Returns the [explanation](explain_too_old) if this node is too old to be a member.
pub fn refusal_of_old_node(info: &NodeInfo) -> Option<String> {
    (info.feature_level < MIN_FEATURE_LEVEL).then(|| explain_too_old(&format!("node {}", info.name), &info.version))
}

/// Checks that all live members have the `level` that `feature` needs.
///
/// # Errors
/// A member is older. The message names the member, its version and the feature.
pub fn require_level(view: &ClusterView, level: u16, feature: &str) -> Result<(), RequestError> {
    let Some(old) = view.values().find(|member| member.is_live() && member.info.feature_level < level) else {
        return Ok(());
    };
    let message = format!("node {} runs {}, which does not support {feature}", old.info.name, old.info.version);
    Err(RequestError::new(ErrorCode::Unavailable, message).with_hint("upgrade it first"))
}

/// Whether all members have this `level`. A member that is down counts too, because it may return with its records.
pub fn all_have_level(view: &ClusterView, level: u16) -> bool {
    view.values().all(|member| member.state == MemberState::Left || member.info.feature_level >= level)
}

/// Checks that all live members know the fields that a job sets.
///
/// # Errors
/// As [`require_level`].
pub fn require_spec(spec: &Spec, view: &ClusterView) -> Result<(), RequestError> {
    match spec.first_set(|field| field.level > MIN_FEATURE_LEVEL) {
        Some(field) => require_level(view, field.level, field.name),
        None => Ok(()),
    }
}

/// The lowest feature level of a node that can run the job. 0 if every member can.
pub fn required_level(spec: &Spec) -> u16 {
    spec.first_set(|field| field.level > MIN_FEATURE_LEVEL).map_or(0, |field| field.level)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::Member;
    use crate::resources::Gpus;
    use crate::time::Moment;

    /// A view of the node n1.
    fn view(feature_level: u16, state: MemberState) -> ClusterView {
        let info = NodeInfo { version: "0.9.3".to_owned(), feature_level, ..NodeInfo::sample(1) };
        [(info.node, Member { info, state, since: Moment::START })].into()
    }

    #[test]
    fn new_feature_is_refused_with_the_name_of_a_live_old_member() {
        let check = |level, state| require_level(&view(level, state), FEATURE_LEVEL, "robots");
        let refusal = check(MIN_FEATURE_LEVEL, MemberState::Suspect).unwrap_err();
        assert_eq!(refusal.message, "node n1 runs 0.9.3, which does not support robots");
        assert_eq!(check(MIN_FEATURE_LEVEL, MemberState::Down), Ok(()));
        assert_eq!(check(FEATURE_LEVEL, MemberState::Alive), Ok(()));
    }

    #[test]
    fn member_from_an_old_stored_list_stops_no_ordinary_job() {
        let spec = Spec { gpus: Gpus { millis: 500 }, ..Spec::default() };
        assert_eq!(require_spec(&spec, &view(0, MemberState::Suspect)), Ok(()));
        assert_eq!(required_level(&spec), 0);
    }

    #[test]
    fn versions_are_compared_as_numbers() {
        assert_eq!(["0.1.0", "0.8.12", "0.8.0-rc.1"].map(is_too_old), [true; 3]);
        assert_eq!([MIN_VERSION, env!("CARGO_PKG_VERSION"), "0.100.0", "1.0.0", "new"].map(is_too_old), [false; 5]);
    }
}

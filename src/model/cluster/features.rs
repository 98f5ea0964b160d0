//! Checks that all live members support a new job, for clusters that run several versions.
//!
//! - Each node gossips a *feature level*: a number that grows with every feature that older nodes cannot handle.
//! - A coordinator refuses a job that needs a higher level than the lowest one among the live members.
//! - A new field gets its level in [`fields`](crate::spec::fields), and a new kind of value a line in `FEATURES`.
//! - [`FEATURE_LEVEL`] is raised once for each release.

use super::member::{ClusterView, MemberState, NodeInfo};
use crate::request::{ErrorCode, RequestError};
use crate::spec::{ISOLATED_USER, Spec};

/// The feature level of this program.
pub const FEATURE_LEVEL: u16 = 8;

/// The lowest feature level of a member: that of [`MIN_VERSION`].
pub const MIN_FEATURE_LEVEL: u16 = 7;

/// The oldest release with which this program works.
pub const MIN_VERSION: &str = "0.8.0";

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

/// The lowest feature level of nodes that keep the fields of a record which they do not know.
#[doc(hidden)]
pub const UNKNOWN_FIELDS_LEVEL: u16 = 1;

/// The lowest feature level of nodes that know the [saved work](crate::saved_work) of jobs, and keep jobs on request.
#[doc(hidden)]
pub const SAVED_WORK_LEVEL: u16 = 3;

/// The lowest feature level of nodes that treat a job and its retries as one [work](crate::work).
#[doc(hidden)]
pub const WORK_LEVEL: u16 = 4;

/// The lowest feature level of nodes that continue a flow from a step that was retried alone.
#[doc(hidden)]
pub const RETRIED_STEPS_LEVEL: u16 = 5;

/// The lowest feature level of nodes that say whether they lack a working directory.
#[doc(hidden)]
pub const CWD_CHECK_LEVEL: u16 = 6;

/// The lowest feature level of nodes that keep the changed files of a job with `sync`.
#[doc(hidden)]
pub const SYNC_LEVEL: u16 = 6;

/// The lowest feature level of nodes that save the path in the field `checkpoint` of a spec.
#[doc(hidden)]
pub const CHECKPOINT_PATH_LEVEL: u16 = 7;

/// The lowest feature level of nodes that know the field `avoided_nodes` of a spec.
#[doc(hidden)]
pub const AVOIDED_NODES_LEVEL: u16 = 7;

/// The lowest feature level of nodes that gossip [bids](crate::bid), and say when a job fits into the capacity that they hold.
#[doc(hidden)]
pub const HOLDS_LEVEL: u16 = 3;

/// The lowest feature level of nodes that know [large directories and the uses of files](crate::stored).
#[doc(hidden)]
pub const STORAGE_LEVEL: u16 = 3;

/// The lowest feature level of nodes that keep the checkpoint's files of an [interrupted](crate::file_layers) attempt.
#[doc(hidden)]
pub const LEFTOVERS_LEVEL: u16 = 4;

/// The lowest feature level of nodes that free the pieces of a failed save.
#[doc(hidden)]
pub const ABANDONED_SAVES_LEVEL: u16 = 4;

/// The lowest feature level of nodes that let the record of a freed file expire early.
#[doc(hidden)]
pub const SHORT_TOMBSTONES_LEVEL: u16 = 4;

/// The lowest feature level of nodes that know `!=` in `require`.
#[doc(hidden)]
pub const EXCLUSION_LEVEL: u16 = 3;

/// The lowest level at which a node restarts on request, and knows that pods can outlast the restart of another one.
#[doc(hidden)]
pub const RESTART_LEVEL: u16 = 3;

/// The lowest feature level of nodes that keep the order in which an attempt wrote its two outputs.
pub const OUTPUT_ORDER_LEVEL: u16 = 1;

/// The lowest feature level of nodes that know [protected](crate::attempt::Attempt::is_protected) attempts.
pub const PROTECTED_ATTEMPTS_LEVEL: u16 = 2;

/// The lowest feature level of nodes that answer requests about tasks which their array has not created.
pub const UNCREATED_TASKS_LEVEL: u16 = 2;

/// The lowest feature level of nodes that run [flows](crate::flow), and keep the jobs that others need.
pub const FLOWS_LEVEL: u16 = 2;

/// The lowest feature level of nodes that call through [hubs](super::reach), and serve as one.
#[doc(hidden)]
pub const RELAYS_LEVEL: u16 = 2;

/// The lowest feature level of nodes that tell [what their attempts use](crate::activity).
#[doc(hidden)]
pub const ACTIVITY_LEVEL: u16 = 2;

/// The lowest feature level of nodes that open tunnels into their attempts.
#[doc(hidden)]
pub const TUNNELS_LEVEL: u16 = 2;

/// The lowest feature level of nodes that create and run [hooks](crate::hook).
pub(crate) const HOOKS_LEVEL: u16 = 2;

/// A value or a hint in a spec that some older versions do not support.
#[derive(Debug, Clone, Copy)]
struct Feature {
    /// The lowest feature level that supports it.
    level: u16,
    /// The name of the field, as users write it.
    name: &'static str,
    is_used: fn(&Spec) -> bool,
    /// Removes the field from the spec. Present only for hints: fields without which the job still gives the right
    /// result. The coordinator then removes the hint instead of refusing the job.
    leave_out: Option<fn(&mut Spec)>,
}

const FEATURES: &[Feature] = &[
    Feature {
        level: EXCLUSION_LEVEL,
        name: "`!=` in require",
        is_used: |spec| spec.require.keys().any(|label| label.ends_with('!')),
        leave_out: None,
    },
    Feature {
        level: 1,
        name: "user isolated",
        is_used: |spec| spec.user.as_deref() == Some(ISOLATED_USER),
        leave_out: None,
    },
    Feature {
        level: 2,
        name: "after in a schedule",
        is_used: |spec| spec.schedule.is_some() && !spec.after.is_empty(),
        leave_out: None,
    },
    Feature {
        level: 2,
        name: "a cron pattern whose two day fields must both match",
        is_used: |spec| spec.schedule.as_ref().is_some_and(|schedule| schedule.needs_both_days()),
        leave_out: None,
    },
    Feature {
        level: 2,
        name: "this spelling of the unit in keep_output",
        is_used: |spec| spec.keep_output.as_deref().is_some_and(crate::resources::Memory::has_newer_unit),
        leave_out: None,
    },
    Feature { level: 2, name: "`.` in files_in", is_used: fills_working_directory, leave_out: None },
    Feature {
        level: 2,
        name: "lines with `./` or pattern characters in files_in and files_out",
        is_used: crate::array::has_lines_to_quote,
        leave_out: None,
    },
    Feature {
        level: 2,
        name: "columns, `{braces}`, or `{}` in cwd, image, user, files_from, a check or the name of a variable or label",
        is_used: crate::array::has_newer_placeholders,
        leave_out: None,
    },
    Feature { level: 4, name: "{#dir}, {#base} and {#stem}", is_used: crate::array::has_path_parts, leave_out: None },
    // An older node ignores `cwd_optional` and would fail a job whose directory is missing.
    Feature { level: 1, name: "cwd_optional", is_used: |spec| spec.cwd_optional, leave_out: Some(leave_out_cwd) },
    Feature { level: 1, name: "submitter_env", is_used: uses_submitter_env, leave_out: Some(leave_out_submitter_env) },
    Feature {
        level: WORK_LEVEL,
        name: "submitter_os_user",
        is_used: |spec| spec.submitter_os_user.is_some(),
        leave_out: Some(|spec| spec.submitter_os_user = None),
    },
    Feature {
        level: WORK_LEVEL,
        name: "submitter_jobs",
        is_used: |spec| !spec.submitter_jobs.is_empty(),
        leave_out: Some(|spec| spec.submitter_jobs.clear()),
    },
    Feature {
        level: AVOIDED_NODES_LEVEL,
        name: "avoided_nodes",
        is_used: |spec| !spec.avoided_nodes.is_empty(),
        leave_out: Some(|spec| spec.avoided_nodes.clear()),
    },
];

/// The lowest feature level of nodes that store files.
const FILES_LEVEL: u16 = 1;

/// Checks that all live members can store files.
///
/// # Errors
/// A live member does not support stored files. The message names the member and its version.
pub fn require_files(view: &ClusterView) -> Result<(), RequestError> {
    let mut live = view.values().filter(|member| member.is_live()).map(|member| &member.info);
    live.find(|info| info.feature_level < FILES_LEVEL).map_or(Ok(()), |old| Err(unsupported(old, "stored files")))
}

/// The lowest feature level of nodes that store the [attributes](crate::file::Attributes) of directories.
const ATTRIBUTES_LEVEL: u16 = 2;

/// Checks that all live members can store this content.
///
/// # Errors
/// As [`require_files`]. If the directory can be stored without its attributes, the code is `Conflict`.
pub fn require_content(content: &crate::file::FileContent, view: &ClusterView) -> Result<(), RequestError> {
    require_files(view)?;
    if matches!(content, crate::file::FileContent::Directory(files) if files.keys().any(|key| crate::stored::shards::is_key(key)))
    {
        return require_of_all(view, STORAGE_LEVEL, "directories of more than 10000 files");
    }
    let mut live = view.values().filter(|member| member.is_live()).map(|member| &member.info);
    let old = live.find(|info| info.feature_level < ATTRIBUTES_LEVEL && content.needs_attributes_level());
    let refusal =
        |old| RequestError { code: ErrorCode::Conflict, ..unsupported(old, "links, empty directories and modes") };
    old.map(refusal).map_or(Ok(()), Err)
}

/// The lowest feature level of nodes that know a [`ScheduleAction`](crate::schedule::ScheduleAction).
pub const SCHEDULE_ACTIONS_LEVEL: u16 = 2;

/// Checks that all live members can trigger and retire schedules.
///
/// # Errors
/// A live member cannot. The message names the member and its version.
pub fn require_schedule_actions(view: &ClusterView) -> Result<(), RequestError> {
    let mut live = view.values().filter(|member| member.is_live()).map(|member| &member.info);
    let refusal = |old| RequestError { code: ErrorCode::Conflict, ..unsupported(old, "this request for a schedule") };
    live.find(|info| info.feature_level < SCHEDULE_ACTIONS_LEVEL).map(refusal).map_or(Ok(()), Err)
}

/// The lowest feature level of nodes that store an [imported](crate::export) job with its state.
const IMPORTS_LEVEL: u16 = 2;

/// Checks that all live members can store imported jobs. An older node would run the ended ones again.
///
/// # Errors
/// A live member cannot. The message names the member and its version.
pub fn require_imports(view: &ClusterView) -> Result<(), RequestError> {
    let mut live = view.values().filter(|member| member.is_live()).map(|member| &member.info);
    let refusal = |old| RequestError { code: ErrorCode::Conflict, ..unsupported(old, "imports") };
    live.find(|info| info.feature_level < IMPORTS_LEVEL).map(refusal).map_or(Ok(()), Err)
}

/// The lowest feature level of nodes that obey the [changes](crate::job::Changes) of a job.
pub(crate) const CHANGES_LEVEL: u16 = 2;

/// Checks that all members obey the changes of a job. A member that is down may return as its owner or executor.
///
/// # Errors
/// A member does not. The message names the member and its version.
pub fn require_changes(view: &ClusterView) -> Result<(), RequestError> {
    require_of_all(view, CHANGES_LEVEL, "changes and holds of jobs")
}

/// Checks that all members have a feature level, also those that are down.
///
/// # Errors
/// A member has not. The message names the member, its version and the feature.
#[doc(hidden)]
pub fn require_of_all(view: &ClusterView, level: u16, feature: &str) -> Result<(), RequestError> {
    let mut members = view.values().filter(|member| member.state != MemberState::Left).map(|member| &member.info);
    let refusal = |old| RequestError { code: ErrorCode::Conflict, ..unsupported(old, feature) };
    members.find(|info| info.feature_level < level).map(refusal).map_or(Ok(()), Err)
}

fn fills_working_directory(spec: &Spec) -> bool {
    spec.files_in.contains_key("./") || spec.files_in.contains_key(".")
}

fn unsupported(old: &NodeInfo, feature: &str) -> RequestError {
    let message = format!("node {} runs {}, which does not support {feature}", old.name, old.version);
    RequestError::new(ErrorCode::Unavailable, message).with_hint("upgrade it first")
}

fn leave_out_cwd(spec: &mut Spec) {
    (spec.cwd, spec.cwd_optional) = (None, false);
}

fn uses_submitter_env(spec: &Spec) -> bool {
    !spec.submitter_env.is_empty()
}

fn leave_out_submitter_env(spec: &mut Spec) {
    spec.submitter_env.clear();
}

/// Removes the hints from `spec` that some live member does not support.
///
/// # Errors
/// The job needs a feature that a live member does not support. The message names the member and its version.
pub fn fit_to_members(spec: &mut Spec, view: &ClusterView) -> Result<(), RequestError> {
    fit(FEATURES, spec, view)
}

/// The lowest feature level of a node that can run the job.
pub fn required_level(spec: &Spec) -> u16 {
    let mut level =
        FEATURES.iter().filter(|feature| (feature.is_used)(spec)).map(|feature| feature.level).max().unwrap_or(0);
    while let Some(field) = spec.first_set(|field| field.level > level) {
        level = field.level;
    }
    level
}

/// The lowest feature level among the live members.
pub fn lowest_level(view: &ClusterView) -> u16 {
    let live = view.values().filter(|member| member.is_live());
    live.map(|member| member.info.feature_level).min().unwrap_or(FEATURE_LEVEL)
}

/// The lowest feature level among the members that have not left. A down member may be behind a network partition.
pub fn lowest_level_of_all(view: &ClusterView) -> u16 {
    let members = view.values().filter(|member| member.state != MemberState::Left);
    members.map(|member| member.info.feature_level).min().unwrap_or(FEATURE_LEVEL)
}

fn fit(features: &[Feature], spec: &mut Spec, view: &ClusterView) -> Result<(), RequestError> {
    let live = view.values().filter(|member| member.is_live()).map(|member| &member.info);
    let Some(oldest) = live.min_by_key(|info| info.feature_level) else {
        return Ok(());
    };
    if let Some(field) = spec.first_set(|field| field.level > oldest.feature_level) {
        return Err(unsupported(oldest, field.name));
    }
    for feature in features.iter().filter(|feature| feature.level > oldest.feature_level) {
        match feature.leave_out {
            _ if !(feature.is_used)(spec) => {}
            Some(leave_out) => leave_out(spec),
            None => return Err(unsupported(oldest, feature.name)),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::{Member, NodeInfo};
    use crate::resources::Gpus;
    use crate::time::Moment;

    fn info(node: u32, feature_level: u16) -> NodeInfo {
        NodeInfo { version: format!("0.{feature_level}.9"), feature_level, ..NodeInfo::sample(node) }
    }

    fn view(members: &[(u16, MemberState)]) -> ClusterView {
        let member = |(at, (feature_level, state)): (usize, &(u16, MemberState))| {
            let info = info(at as u32, *feature_level);
            (info.node, Member { info, state: *state, since: Moment::START })
        };
        members.iter().enumerate().map(member).collect()
    }

    fn from_a_shell() -> Spec {
        Spec {
            command: vec!["make".into()],
            cwd: Some("/home/ana".into()),
            cwd_optional: true,
            submitter_env: [("PATH".into(), "/home/ana/bin".into())].into(),
            ..Spec::default()
        }
    }

    #[test]
    fn hints_are_left_out_while_an_older_node_is_live() {
        let mut spec = from_a_shell();
        assert_eq!(fit_to_members(&mut spec, &view(&[(1, MemberState::Alive), (1, MemberState::Suspect)])), Ok(()));
        assert_eq!(spec, from_a_shell());
        assert_eq!(fit_to_members(&mut spec, &view(&[(1, MemberState::Alive), (0, MemberState::Down)])), Ok(()));
        assert_eq!(spec, from_a_shell(), "a node that is down decides nothing");
        assert_eq!(fit_to_members(&mut spec, &view(&[(1, MemberState::Alive), (0, MemberState::Suspect)])), Ok(()));
        assert_eq!(spec, Spec { command: vec!["make".into()], ..Spec::default() });
    }

    #[test]
    fn directory_that_the_user_named_is_kept() {
        let strict = Spec { cwd: Some("/data".into()), ..Spec::default() };
        let mut spec = strict.clone();
        assert_eq!(fit_to_members(&mut spec, &view(&[(0, MemberState::Alive)])), Ok(()));
        assert_eq!(spec, strict);
    }

    #[test]
    fn refusal_names_the_feature_and_the_node_that_is_too_old() {
        let queues = Feature { level: 3, name: "queues", is_used: |spec| spec.priority > 0, leave_out: None };
        let (mixed, mut spec) = (view(&[(3, MemberState::Alive), (2, MemberState::Alive)]), Spec::default());
        assert_eq!(fit(&[queues], &mut spec, &mixed), Ok(()), "it is not used");
        spec.priority = 1;
        let refusal = fit(&[queues], &mut spec, &mixed).unwrap_err();
        assert_eq!(refusal.code, ErrorCode::Unavailable);
        assert_eq!(refusal.message, "node n1 runs 0.2.9, which does not support queues");
        assert_eq!(fit(&[queues], &mut spec, &view(&[(3, MemberState::Alive)])), Ok(()));
    }

    #[test]
    fn older_nodes_get_no_jobs_with_gpus_or_named_resources() {
        let mixed = view(&[(1, MemberState::Alive), (0, MemberState::Alive)]);
        let gpus = Spec { gpus: Gpus { millis: 500 }, ..Spec::default() };
        let license = Spec { resources: [("license".to_owned(), 1)].into(), ..Spec::default() };
        for (mut spec, field) in [(gpus, "gpus"), (license, "resources")] {
            let refusal = fit_to_members(&mut spec, &mixed).unwrap_err();
            assert!(refusal.message.ends_with(&format!("which does not support {field}")), "{}", refusal.message);
            assert_eq!(required_level(&spec), 1);
        }
    }

    #[test]
    fn job_needs_the_level_of_its_newest_feature() {
        assert_eq!((required_level(&Spec::default()), required_level(&from_a_shell())), (0, 1));
    }
}

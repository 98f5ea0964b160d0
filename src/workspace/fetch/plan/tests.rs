//! Tests [`plan`] from tables. A row has what was sent, what is here, what the job has left, the signs, and the action.

use Action::*;
use Sign::*;

use super::*;

const OLD_ID: ObjectId = ObjectId(1);
const NEW_ID: ObjectId = ObjectId(2);
const MY_ID: ObjectId = ObjectId(3);

const OLD: Option<PathState> = Some(PathState::File(OLD_ID));
const NEW: Option<PathState> = Some(PathState::File(NEW_ID));
const MINE: Option<PathState> = Some(PathState::File(MY_ID));
const DIRECTORY: Option<PathState> = Some(PathState::Directory);
const UNREADABLE: Option<PathState> = Some(PathState::Other);

type Row<'a> = (Option<PathState>, Option<PathState>, Option<PathState>, &'a [Sign], Action);

fn link(target: &str) -> Option<PathState> {
    Some(PathState::Link(target.to_owned()))
}

fn action_of(policy: Policy, [sent, here, left]: [&Option<PathState>; 3], signs: &[Sign]) -> Action {
    let is = &|sign| signs.contains(&sign);
    plan(&Case { sent: sent.clone(), here: &|| Ok(here.clone()), left: left.clone(), is }, policy).unwrap()
}

fn check(policy: Policy, table: &[Row<'_>]) {
    for (sent, here, left, signs, action) in table {
        assert_eq!(action_of(policy, [sent, here, left], signs), *action, "{sent:?} {here:?} {left:?} {signs:?}");
    }
}

#[test]
fn sync_replaces_what_was_sent_and_keeps_what_has_changed_here() {
    check(
        Policy::ThreeWay,
        &[
            (None, None, NEW, &[Sender], Write),
            (OLD, OLD, NEW, &[Sender], Write),
            (OLD, OLD, link("a"), &[Sender], Write),
            (link("a"), link("a"), link("b"), &[Sender], Write),
            (OLD, NEW, NEW, &[Sender], Touch),
            (OLD, OLD, OLD, &[Sender], Touch),
            (None, DIRECTORY, DIRECTORY, &[Sender], Touch),
            (OLD, MINE, NEW, &[Sender], Beside),
            (None, MINE, NEW, &[Sender], Beside),
            (OLD, UNREADABLE, NEW, &[Sender], Beside),
            (link("a"), link("mine"), link("b"), &[Sender], Beside),
            (OLD, MINE, OLD, &[Sender], Skip),
            // The user has deleted it, a task has, or it never was here.
            (OLD, None, NEW, &[Sender], Beside),
            (OLD, None, OLD, &[Sender], Skip),
            (OLD, None, NEW, &[Sender, Trashed], Write),
            (OLD, None, NEW, &[], Write),
            // The kinds differ.
            (OLD, OLD, DIRECTORY, &[Sender], Beside),
            (None, DIRECTORY, NEW, &[Sender], Beside),
        ],
    );
}

#[test]
fn sync_replaces_the_files_of_earlier_jobs_and_builds() {
    check(
        Policy::ThreeWay,
        &[
            (OLD, MINE, NEW, &[Unfinished(MY_ID)], Write),
            (OLD, MINE, NEW, &[Unfinished(OLD_ID)], Beside),
            (None, MINE, NEW, &[OldOutput(MY_ID)], Write),
            (None, MINE, NEW, &[OldOutput(OLD_ID)], Beside),
            (None, MINE, DIRECTORY, &[OldOutput(MY_ID)], Beside),
            (None, MINE, NEW, &[InCache], Write),
            (None, MINE, NEW, &[InCache, Newer], Beside),
            (OLD, MINE, NEW, &[InCache], Beside),
            (None, MINE, NEW, &[DeletedUnderMake], Write),
            (None, MINE, NEW, &[Fetched(MY_ID), Input(MY_ID)], Beside),
        ],
    );
}

#[test]
fn sync_replaces_nothing_that_is_in_use_or_out_of_reach() {
    check(
        Policy::ThreeWay,
        &[
            (OLD, OLD, NEW, &[OpenForWriting, Open], Beside),
            (OLD, OLD, NEW, &[Open], Write),
            (OLD, NEW, NEW, &[OpenForWriting, Open], Touch),
            (OLD, OLD, NEW, &[Misfit], Beside),
            (None, None, NEW, &[Misfit], Beside),
            (OLD, OLD, NEW, &[Blocked], Beside),
            (OLD, NEW, NEW, &[Blocked], Beside),
            (OLD, OLD, OLD, &[Blocked], Skip),
            (None, None, NEW, &[Sender, InForeignData], Beside),
        ],
    );
}

#[test]
fn deletion_takes_only_what_was_sent_and_only_once() {
    check(
        Policy::ThreeWay,
        &[
            (OLD, OLD, None, &[], Trash),
            (link("a"), link("a"), None, &[], Trash),
            (OLD, link("../outside"), None, &[LinkToSent], Trash),
            (OLD, link("../outside"), None, &[], Keep("it has changed here")),
            (OLD, MINE, None, &[Unfinished(MY_ID)], Keep("it has changed here")),
            (OLD, UNREADABLE, None, &[], Keep("it has changed here")),
            (OLD, OLD, None, &[Open], Keep("a local program has it open")),
            (OLD, OLD, None, &[Blocked], Keep("it lies behind a link")),
            (OLD, None, None, &[Blocked], Skip),
            (OLD, OLD, None, &[DeletionDone], Skip),
            (OLD, OLD, None, &[Rewritten], Skip),
            (OLD, DIRECTORY, None, &[Trashed, InTheWay], Skip),
            (OLD, OLD, None, &[Trashed], Trash),
            (OLD, OLD, None, &[InTheWay], Trash),
        ],
    );
}

#[test]
fn fetch_keeps_only_the_edits_since_the_submit() {
    check(
        Policy::KeepEdits,
        &[
            (None, None, NEW, &[], Write),
            (None, MINE, NEW, &[], Write),
            (None, MINE, NEW, &[Newer], Beside),
            (None, MINE, link("a"), &[Newer], Beside),
            (None, UNREADABLE, NEW, &[Newer], Beside),
            (None, NEW, NEW, &[Newer], Write),
            (None, OLD, NEW, &[Newer, Fetched(OLD_ID)], Write),
            (None, OLD, NEW, &[Newer, Input(OLD_ID)], Write),
            (None, MINE, NEW, &[Newer, Fetched(OLD_ID), Input(OLD_ID)], Beside),
        ],
    );
}

#[test]
fn return_replaces_each_file() {
    check(Policy::Replace, &[(None, None, NEW, &[], Write), (None, MINE, NEW, &[Newer, OpenForWriting], Write)]);
}

/// The local content is unknown to the cluster, so no combination of the other signs may cost it.
#[test]
fn edit_since_the_submit_survives_all_other_signs() {
    let others = [Sender, Blocked, InForeignData, InCache, OpenForWriting, Misfit, Trashed, Rewritten, InTheWay];
    for chosen in 0..1 << others.len() {
        let mut signs = vec![Newer, Unfinished(OLD_ID), OldOutput(OLD_ID), Input(OLD_ID), Fetched(OLD_ID)];
        signs.extend(others.iter().enumerate().filter(|(bit, _)| chosen >> bit & 1 == 1).map(|(_, sign)| sign));
        for (policy, sent, left) in [
            (Policy::ThreeWay, None, NEW),
            (Policy::ThreeWay, OLD, NEW),
            (Policy::ThreeWay, OLD, OLD),
            (Policy::ThreeWay, OLD, DIRECTORY),
            (Policy::ThreeWay, OLD, None),
            (Policy::KeepEdits, None, NEW),
        ] {
            let action = action_of(policy, [&sent, &MINE, &left], &signs);
            assert!(matches!(action, Beside | Keep(_) | Skip), "{policy:?} {sent:?} {left:?} {signs:?}: {action:?}");
        }
    }
}

#[test]
fn local_file_is_read_only_if_it_matters_and_an_error_overwrites_nothing() {
    let outcome = |policy, signs: &[Sign]| {
        let here = &|| Err(io::ErrorKind::PermissionDenied.into());
        plan(&Case { sent: OLD, here, left: NEW, is: &|sign| signs.contains(&sign) }, policy).ok()
    };
    assert_eq!([outcome(Policy::Replace, &[Newer]), outcome(Policy::KeepEdits, &[])], [Some(Write); 2]);
    assert_eq!([outcome(Policy::ThreeWay, &[]), outcome(Policy::KeepEdits, &[Newer])], [None; 2]);
}

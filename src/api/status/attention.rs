//! Lists the problems that a person should look at, for the console and `flockwork status`.
//!
//! - The order is fixed: first the problems of nodes, which often cause those of jobs.
//! - Jobs with the same problem share one entry.
//! - All functions here are pure.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::down_services::Outage;
use super::headline::{grouped, span};
use super::job_index::{IndexedJob, Jobs, Overlapping};
use crate::cluster::nodes::since;
use crate::jobs::reason::Names;
use crate::jobs::views::node_ref;
use flockwork_model::file::listed;
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::member::{Member, MemberState, Status, majority_in_reach};
use flockwork_model::part_time::full_time_members;
use flockwork_model::queue::QueueStatus;
use flockwork_model::sync_report::DiskPace;
use flockwork_model::time::Timestamp;
use flockwork_model::verdict::ClusterState;
use flockwork_protocol::absences::Evidence;
use flockwork_protocol::snapshot::Snapshot;
use flockwork_protocol::state_reason::with_reason;
use flockwork_protocol::verdict::Assessment;
use flockwork_views::{AffectedJobView, AttentionKind, AttentionView, Word};

/// Most entries in the list.
pub(super) const MAX_ENTRIES: usize = 20;

/// Most jobs that one entry names.
const MAX_EXAMPLES: usize = 5;

/// A younger service that fails its check is probably still starting.
const SERVICE_START_TIME: Duration = Duration::from_secs(20);

/// Clocks that differ by more than this are listed.
const MAX_CLOCK_DIFFERENCE_MS: u64 = 5_000;

/// Returns the entries of nodes and of jobs, each in the order of [`AttentionKind`], and the number of further ones.
pub(crate) fn list(
    jobs: &Jobs,
    snapshot: &Snapshot,
    assessment: &Assessment,
    queues: &[QueueStatus],
) -> (Vec<AttentionView>, usize) {
    let (mut of_jobs, mut entries) = (of_jobs(jobs), of_nodes(snapshot, assessment));
    entries.extend(jobs.iter().filter_map(of_outage));
    entries.extend(of_services(jobs, snapshot));
    entries.extend(of_uncollected(jobs));
    entries.extend(queues.iter().filter(|queue| queue.limit == 0 && queue.set_by.is_some()).map(of_paused_queue));
    let omitted = (entries.len() + of_jobs.len()).saturating_sub(MAX_ENTRIES);
    // The failures of a week must not hide a node that is down.
    of_jobs.truncate(MAX_ENTRIES - entries.len().min(MAX_ENTRIES / 2));
    entries.truncate(MAX_ENTRIES - of_jobs.len());
    entries.extend(of_jobs);
    (entries, omitted)
}

fn of_jobs(jobs: &Jobs) -> Vec<AttentionView> {
    let arrays: BTreeMap<ObjectId, &IndexedJob> =
        jobs.iter().filter(|job| job.tasks.is_some()).map(|job| (job.id, job)).collect();
    // The jobs with one problem, or the tasks of one array with one problem, newest first.
    let mut problems: BTreeMap<(AttentionKind, Option<ObjectId>, &str), Vec<&IndexedJob>> = BTreeMap::new();
    let superseded = jobs.superseded();
    let last_runs = last_runs(jobs, &arrays);
    for job in jobs.iter() {
        let array = job.task_of.map(|task| task.array);
        let is_told_by_array =
            array.is_some_and(|array| arrays.get(&array).is_none_or(|array| array.problem.is_some()));
        let problem = job
            .problem
            .as_ref()
            .filter(|_| !superseded.contains(&job.id))
            .filter(|problem| problem.kind != AttentionKind::NoFittingNode || !is_told_by_array)
            .filter(|problem| problem.kind != AttentionKind::Warning || last_runs.contains(&job.id))
            .map(|problem| (problem.kind, array, &*problem.text));
        let ran_twice = (job.overlapping() == Overlapping::Certainly).then_some((AttentionKind::RanTwice, None, ""));
        for key in [problem, ran_twice].into_iter().flatten() {
            problems.entry(key).or_default().push(job);
        }
    }
    let quoted = |job: &IndexedJob| format!("`{}`", short_title(job));
    let mut entries: Vec<AttentionView> = problems
        .into_iter()
        .map(|((kind, array, problem), affected)| {
            let count = affected.len();
            let newest = affected[0];
            let examples = examples(kind, affected, if array.is_some() { 1 } else { MAX_EXAMPLES });
            let array = array.and_then(|array| arrays.get(&array));
            let jobs = match (count, array) {
                (1, _) => quoted(newest),
                (_, Some(array)) => format!("{} tasks of {}", grouped(count as u64), quoted(array)),
                (_, None) => format!("{} jobs", grouped(count as u64)),
            };
            let (text, command) = if let (AttentionKind::NoFittingNode, Some(array)) = (kind, array) {
                // Only the owner can count the tasks that are not created yet.
                (
                    format!("tasks of {} wait: {problem}", quoted(array)),
                    format!("flockwork explain {}", array.short_id()),
                )
            } else if kind == AttentionKind::NoFittingNode {
                let waits = if count == 1 { "waits" } else { "wait" };
                (format!("{jobs} {waits}: {problem}"), format!("flockwork explain {}", newest.short_id()))
            } else if kind == AttentionKind::Warning {
                (
                    format!("the last run of the schedule {jobs} succeeded, but its node {problem}"),
                    format!("flockwork job {}", newest.short_id()),
                )
            } else if kind == AttentionKind::RanTwice {
                (format!("{jobs} ran twice at the same time"), "flockwork merges".to_owned())
            } else {
                (format!("{jobs} failed: {problem}"), format!("flockwork logs {}", newest.short_id()))
            };
            let array = array.map(|array| array.id);
            AttentionView {
                kind: Word::Known(kind),
                text,
                count: Some(count),
                job: Some(newest.id),
                examples,
                array,
                node: None,
                command,
            }
        })
        .collect();
    // The latest problem comes first, so that old failures do not bury a new one.
    entries.sort_by_key(|entry| (entry.kind.known(), Reverse((entry.examples.first().map(|job| job.at), entry.count))));
    entries
}

/// Returns the run that has ended last of each active schedule. No command waits for a run and shows its notes.
fn last_runs(jobs: &Jobs, arrays: &BTreeMap<ObjectId, &IndexedJob>) -> BTreeSet<ObjectId> {
    let mut last: BTreeMap<ObjectId, (Timestamp, ObjectId)> = BTreeMap::new();
    for job in jobs.iter() {
        if let (Some(run), Some(ended_at)) = (job.task_of, job.ended_at)
            && arrays.get(&run.array).is_some_and(|parent| parent.is_schedule && !parent.state.is_terminal())
        {
            let known = last.entry(run.array).or_insert((ended_at, job.id));
            *known = (ended_at, job.id).max(*known);
        }
    }
    last.into_values().map(|(_, run)| run).collect()
}

/// Names a service that is down or keeps crashing.
fn of_outage(job: &IndexedJob) -> Option<AttentionView> {
    let (outage, last_end) = job.outage.as_deref()?;
    let (what, command) = match outage {
        Outage::Down => ("is down", "explain"),
        Outage::DownAfterCrashes => ("is down, and keeps crashing", "logs"),
        Outage::KeepsCrashing => ("keeps crashing", "logs"),
        Outage::KeepsRestarting => ("keeps starting again", "job"),
    };
    Some(AttentionView {
        kind: Word::Known(AttentionKind::Warning),
        text: with_reason(&format!("The service `{}` {what}", short_title(job)), last_end),
        count: Some(1),
        job: Some(job.id),
        examples: Vec::new(),
        array: None,
        node: None,
        command: format!("flockwork {command} {}", job.short_id()),
    })
}

/// Names the services that fail their checks, except for those that have only just started.
fn of_services(jobs: &Jobs, snapshot: &Snapshot) -> Vec<AttentionView> {
    let mut entries = Vec::new();
    for member in snapshot.view.values().filter(|member| member.is_live()) {
        for service in member.info.services.iter().filter(|service| !service.is_healthy) {
            let Some(job) = jobs.iter().find(|job| job.id == service.job) else { continue };
            let started_at = job.attempts.iter().map(|attempt| attempt.started_at).max();
            if started_at.is_some_and(|start| snapshot.now.wall.since(start) >= SERVICE_START_TIME) {
                entries.push(AttentionView {
                    kind: Word::Known(AttentionKind::Warning),
                    text: format!("The service {} on {} runs, but fails its check.", service.name, member.info.name),
                    count: Some(1),
                    job: Some(job.id),
                    examples: Vec::new(),
                    array: None,
                    node: None,
                    command: format!("flockwork logs {}", job.short_id()),
                });
            }
        }
    }
    entries
}

/// Names the work whose outputs nobody has collected for a week. The oldest comes first, because it expires first.
fn of_uncollected(jobs: &Jobs) -> Option<AttentionView> {
    let mut forgotten: Vec<&IndexedJob> = jobs.iter().filter(|job| job.is_forgotten).collect();
    forgotten.sort_by_key(|job| job.ended_at);
    let oldest = forgotten.first()?;
    let names =
        listed(forgotten.iter().map(|job| format!("{} (`{}`)", job.short_id(), short_title(job))), forgotten.len())?;
    Some(AttentionView {
        kind: Word::Known(AttentionKind::Warning),
        text: format!(
            "For over a week, nobody has fetched the results of {names}. Fetch or remove them before they expire."
        ),
        count: Some(forgotten.len()),
        job: Some(oldest.id),
        examples: Vec::new(),
        array: None,
        node: None,
        command: format!("flockwork fetch {}", oldest.short_id()),
    })
}

fn of_paused_queue(queue: &QueueStatus) -> AttentionView {
    AttentionView {
        kind: Word::Known(AttentionKind::Warning),
        text: format!("Queue {} is paused, so none of its jobs starts.", queue.name),
        count: None,
        job: None,
        examples: Vec::new(),
        array: None,
        node: None,
        command: format!("flockwork queue resume {}", queue.name),
    }
}

fn short_title(job: &IndexedJob) -> String {
    job.title.chars().take(60).collect()
}

fn time_of_problem(kind: AttentionKind, job: &IndexedJob) -> Timestamp {
    let time = if kind == AttentionKind::RanTwice {
        let overlapping = job.attempts.iter().filter(|attempt| attempt.overlap == Overlapping::Certainly);
        overlapping.map(|attempt| attempt.started_at).max()
    } else {
        job.ended_at
    };
    time.unwrap_or(job.submitted_at)
}

/// Chooses the jobs that an entry names. The many failures of one user must not hide the single one of another.
fn examples(kind: AttentionKind, mut jobs: Vec<&IndexedJob>, limit: usize) -> Vec<AffectedJobView> {
    jobs.sort_by_key(|job| Reverse(time_of_problem(kind, job)));
    let mut users = BTreeSet::new();
    let (latest_of_user, others): (Vec<&IndexedJob>, Vec<&IndexedJob>) =
        jobs.into_iter().partition(|&job| users.insert(job.submitted_by.as_deref()));
    let view = |job: &IndexedJob| AffectedJobView {
        id: job.id,
        title: short_title(job),
        submitted_by: job.submitted_by.as_deref().map(str::to_owned),
        at: time_of_problem(kind, job),
    };
    let mut examples: Vec<AffectedJobView> = latest_of_user.into_iter().chain(others).take(limit).map(view).collect();
    examples.sort_by_key(|example| Reverse(example.at));
    examples
}

/// Whether an absent member may be running where this node cannot reach it.
fn may_be_cut_off(absent: NodeId, snapshot: &Snapshot) -> bool {
    let has_ended = snapshot.absences.get(&absent).is_some_and(|it| it.evidence == Evidence::Refused);
    !has_ended && !majority_in_reach(&snapshot.view)
}

/// Returns the sentence that must accompany the advice to forget these nodes, with a space before it.
fn loss_warning(nodes: &[NodeId], assessment: &Assessment) -> String {
    if !nodes.iter().any(|node| assessment.unreached.holders.contains(node)) {
        return String::new();
    }
    format!(" Caution: {}, and would be lost.", assessment.unreached.describe())
}

/// Uses the id of a node whose name is ambiguous, or would need quotes.
fn forget_command(nodes: &[NodeId], snapshot: &Snapshot) -> String {
    let argument = |node: &NodeId| {
        let name = Names(&snapshot.view).of(*node);
        let namesakes = snapshot.view.values().filter(|member| !member.is_live() && member.info.name == name);
        let is_plain =
            !name.starts_with('-') && name.chars().all(|sign| sign.is_alphanumeric() || "-_.".contains(sign));
        if is_plain && namesakes.count() == 1 { name } else { node.to_string() }
    };
    let mut arguments: Vec<String> = nodes.iter().map(argument).collect();
    arguments.sort();
    format!("flockwork forget {}", arguments.join(" "))
}

/// Returns the text and the command for all down nodes together, unless the entry of a single node has them.
fn advice_for_all_down(snapshot: &Snapshot, assessment: &Assessment) -> Option<(String, String)> {
    let still_runs =
        |node: &NodeId| assessment.reports.values().any(|report| report.defects.without_path.contains(node));
    let is_off = |member: &&Member| member.state == MemberState::Down && !still_runs(&member.info.node);
    let down: Vec<NodeId> = full_time_members(&snapshot.view).filter(is_off).map(|member| member.info.node).collect();
    let advice = match down.len() {
        0 => return None,
        _ if snapshot.hold_back.is_some() => return None,
        _ if !majority_in_reach(&snapshot.view) => {
            "No majority is in reach, so check the network of this node first. Forget the absent nodes only if you know \
             that they are off for good.".to_owned()
        }
        1 => return None,
        count => format!("{count} nodes are down. If they will not return, forget them."),
    };
    Some((format!("{advice}{}", loss_warning(&down, assessment)), forget_command(&down, snapshot)))
}

fn of_nodes(snapshot: &Snapshot, assessment: &Assessment) -> Vec<AttentionView> {
    let (names, Assessment { verdict, reports, .. }) = (Names(&snapshot.view), assessment);
    let is_stalled = |node| reports.get(node).is_some_and(|report| report.defects.disk == DiskPace::Stalled);
    let about = |kind, node, text, command: &str| AttentionView {
        kind: Word::Known(kind),
        text,
        count: None,
        job: None,
        examples: Vec::new(),
        array: None,
        node,
        command: command.to_owned(),
    };
    let mut entries = Vec::new();
    if let Some((text, command)) = advice_for_all_down(snapshot, assessment) {
        let first = full_time_members(&snapshot.view).find(|member| member.state == MemberState::Down);
        entries.push(about(
            AttentionKind::NodeDown,
            first.map(|member| node_ref(member.info.node, names)),
            text,
            &command,
        ));
    }
    for member in snapshot.view.values() {
        let (name, node) = (&member.info.name, Some(node_ref(member.info.node, names)));
        if snapshot.hold_back.as_ref().is_some_and(|hold| hold.awaited.contains(&member.info.node)) {
            continue;
        }
        if member.state == MemberState::Down {
            if snapshot.placement.is_part_time(member.info.node) {
                continue;
            }
            let away = span(snapshot.now.wall.since(since(member, snapshot)));
            let lacks_path = reports.values().any(|report| report.defects.without_path.contains(&member.info.node));
            let (advice, command) = if !majority_in_reach(&snapshot.view) {
                ("This node may be the one that is cut off.".to_owned(), "flockwork nodes".to_owned())
            } else if lacks_path {
                ("It runs, but no connection carries its records.".to_owned(), "flockwork nodes -o wide".to_owned())
            } else {
                let loss = loss_warning(&[member.info.node], assessment);
                (format!("If it will not return, forget it.{loss}"), forget_command(&[member.info.node], snapshot))
            };
            let text = format!("{name} has been down for {away}. {advice}");
            entries.push(about(AttentionKind::NodeDown, node, text, &command));
        } else if is_stalled(&member.info.node) {
            let text = format!(
                "The disk of {name} hangs or is very slow. The node takes no new jobs, and ended jobs may not expire."
            );
            entries.push(about(AttentionKind::Warning, node, text, "flockwork debug"));
        } else if member.info.status == Status::ReadOnly && member.state != MemberState::Left {
            let text = format!("The disk of {name} is full. The node takes no new jobs.");
            entries.push(about(AttentionKind::DiskFull, node, text, "flockwork df"));
        } else if let Some(text) = crate::cluster::disks::warning(member) {
            entries.push(about(AttentionKind::DiskFull, node, text, "flockwork df"));
        }
    }
    let slow = reports.iter().filter(|(node, report)| report.defects.has_slow_writes && !is_stalled(*node));
    for member in slow.filter_map(|(node, _)| snapshot.view.get(node)).filter(|member| member.is_live()) {
        let text = format!("The disk of {} is slow: recent writes took over 2 s each.", member.info.name);
        entries.push(about(AttentionKind::Warning, Some(node_ref(member.info.node, names)), text, "flockwork top"));
    }
    if let Some(hold) = &snapshot.hold_back
        && let Some(first) = hold.awaited.first()
    {
        let held = match hold.deadline.since(snapshot.now.moment) {
            Duration::ZERO => "Unfinished jobs with --on-partition pause wait for it".to_owned(),
            left => format!("Unfinished jobs wait for it, most of them for another {}", span(left)),
        };
        let newer = hold.describe(&snapshot.view);
        let mut text =
            format!("{newer}, because it was stopped later. {held}. Start it, or forget it if it will not return.");
        text.push_str(&loss_warning(&[*first], assessment));
        let mut command = forget_command(&[*first], snapshot);
        if may_be_cut_off(*first, snapshot) {
            text.push_str(" If it runs at a new address, restart this node with --seed and that address.");
            "flockwork nodes".clone_into(&mut command);
        }
        entries.push(about(AttentionKind::NodeDown, Some(node_ref(*first, names)), text, &command));
    }
    let wrong = snapshot.clock_skews_ms.iter().filter(|(_, skew_ms)| skew_ms.unsigned_abs() > MAX_CLOCK_DIFFERENCE_MS);
    let mut clocks: Vec<_> = wrong.map(|(node, skew_ms)| (*node, *skew_ms, snapshot.node)).collect();
    if let [(other, skew_ms, own), _, ..] = clocks[..]
        && clocks.iter().filter(|it| it.1.abs_diff(skew_ms) <= MAX_CLOCK_DIFFERENCE_MS).count()
            == snapshot.clock_skews_ms.len()
    {
        // All others agree.
        clocks = vec![(own, -skew_ms, other)];
    }
    for (node, skew_ms, other) in clocks {
        let by = span(Duration::from_millis(skew_ms.unsigned_abs()));
        let direction = if skew_ms > 0 { "ahead of" } else { "behind" };
        let text = format!("The clock of {} is {by} {direction} that of {}", names.of(node), names.of(other));
        entries.push(about(AttentionKind::ClockDiffers, Some(node_ref(node, names)), text, "flockwork debug"));
    }
    if let Some(first) = snapshot.quarantined.first() {
        let count = snapshot.quarantined.len();
        let records = if count == 1 { "1 job record is".to_owned() } else { format!("{count} job records are") };
        let text = format!("{records} invalid, and not used: {}", first.reason);
        let entry = about(AttentionKind::Quarantined, None, text, "flockwork debug");
        entries.push(AttentionView { count: Some(count), job: first.job, ..entry });
    }
    let ends = reports.iter().flat_map(|(node, report)| report.defects.relayed.keys().map(move |other| (node, other)));
    let relayed: BTreeSet<_> = ends.map(|(node, other)| (*node.min(other), *node.max(other))).collect();
    for (one, other) in relayed {
        let members = [one, other].into_iter().filter_map(|node| snapshot.view.get(&node));
        let addresses: Vec<String> = members.map(|member| member.info.cluster_addr.to_string()).collect();
        let (one, other, addresses) = (names.of(one), names.of(other), addresses.join(" and "));
        let text = format!(
            "{one} and {other} talk only through a relay. Check routes and firewalls for TCP and UDP to {addresses}."
        );
        entries.push(about(AttentionKind::Warning, None, text, "flockwork debug"));
    }
    if verdict.state == ClusterState::Stuck && !reports.keys().any(is_stalled) {
        let text = format!("Jobs may wait until this is repaired: {}", verdict.reason);
        entries.push(about(AttentionKind::Warning, None, text, "flockwork debug"));
    }
    let warning = |text: &String| about(AttentionKind::Warning, None, text.clone(), "flockwork nodes");
    entries.extend(snapshot.complaints.iter().map(warning));
    entries.sort_by_key(|entry| entry.kind.known());
    entries
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use flockwork_model::array::{Array, ArrayProgress, TaskCounts, TaskOf};
    use flockwork_model::attempt::{AttemptOutcome, Exit, Phase};
    use flockwork_model::id::{Actor, Dot, Generation};
    use flockwork_model::job::{Job, Submission};
    use flockwork_model::member::ClusterView;
    use flockwork_model::spec::Spec;

    const ME: Actor = Actor { node: NodeId(1), generation: Generation(1) };

    fn dot(counter: u64) -> Dot {
        Dot { actor: ME, counter }
    }

    fn job(id: ObjectId, name: &str, task_of: Option<TaskOf>) -> Job {
        let spec = Spec { command: vec!["true".into()], name: Some(name.into()), ..Spec::default() };
        let submission = Submission { task_of, ..Submission::new(spec, Timestamp(1), ME.node, vec![ME.node]) };
        Job::new(id, Arc::new(submission), dot(1))
    }

    fn failed(mut job: Job, code: i32) -> Job {
        job.claim(dot(2), ME, Timestamp(2));
        job.start(dot(3), dot(2), Timestamp(3));
        let (exit, reason) = (Some(Exit::Code(code)), "cannot read the input; row 17 is empty".to_owned());
        let outcome = AttemptOutcome {
            phase: Phase::Failed,
            reported_by_executor: true,
            dot: dot(4),
            at: Timestamp(4),
            exit,
            reason,
        };
        job.advance(dot(2), outcome);
        job
    }

    #[test]
    fn service_is_named_while_it_is_down_or_keeps_crashing() {
        let entry = |record: &Job, now| {
            let entry = of_outage(&IndexedJob::new(record, &ClusterView::new(), now));
            entry.map(|entry| format!("{} | {}", entry.text, entry.command))
        };
        let mut record = job(ObjectId(1 << 96), "web", None);
        Arc::make_mut(&mut record.submission).spec.restart = true;
        assert_eq!(entry(&record, Timestamp(9)), None);
        let mut record = failed(record, 0);
        assert_eq!(
            entry(&record, Timestamp(9)).unwrap(),
            "The service `web` is down: exit code 0 | flockwork explain 00000001"
        );

        let crash = AttemptOutcome::clone(&record.attempts[&dot(2)].outcome);
        for claim in [10, 20] {
            record.claim(dot(claim), ME, Timestamp(4));
            assert_eq!(entry(&record, Timestamp(9)), None);
            record.advance(dot(claim), AttemptOutcome { dot: dot(claim + 1), ..crash.clone() });
        }
        record.claim(dot(30), ME, Timestamp(5));
        record.start(dot(31), dot(30), Timestamp(5));
        let text = "The service `web` keeps crashing: exit code 0 | flockwork logs 00000001";
        assert_eq!(entry(&record, Timestamp(9)).unwrap(), text);
        assert_eq!(entry(&record, Timestamp(5) + flockwork_model::job::STABLE_TIME), None);
    }

    #[test]
    fn service_that_has_lost_its_nodes_has_not_crashed() {
        let entry = |record: &Job| of_outage(&IndexedJob::new(record, &ClusterView::new(), Timestamp(9))).unwrap().text;
        let mut record = job(ObjectId(1 << 96), "web", None);
        Arc::make_mut(&mut record.submission).spec.restart = true;
        for claim in [10, 20, 30] {
            record.claim(dot(claim), ME, Timestamp(4));
            let claimed = AttemptOutcome::clone(&record.attempts[&dot(claim)].outcome);
            record.advance(dot(claim), AttemptOutcome { phase: Phase::Lost, dot: dot(claim + 1), ..claimed });
        }
        assert_eq!(entry(&record), "The service `web` is down: it was lost with its node");
        record.claim(dot(40), ME, Timestamp(5));
        record.start(dot(41), dot(40), Timestamp(5));
        assert_eq!(entry(&record), "The service `web` keeps starting again: it was lost with its node");
    }

    #[test]
    fn uncollected_work_is_named_after_a_week() {
        let mut array = job(ObjectId(1 << 96), "fit", None);
        let spec = &mut Arc::make_mut(&mut array.submission).spec;
        spec.array = Some(Box::new(Array::of_range("1-2")));
        spec.files_out = vec!["model".into()];
        let tasks = TaskCounts { succeeded: 2, ..TaskCounts::default() };
        let at = Timestamp(5);
        array.count_tasks(dot(2), ArrayProgress { revision: 1, at, started_at: at, is_halted: false, tasks });
        let command = |array: &Job, days: u64| {
            let now = at + Duration::from_hours(24 * days);
            of_uncollected(&Jobs::of(std::slice::from_ref(array), &ClusterView::new(), now)).map(|entry| entry.command)
        };
        assert_eq!([command(&array, 6), command(&array, 7)], [None, Some("flockwork fetch 00000001".to_owned())]);
        array.collected = true;
        assert_eq!(command(&array, 7), None);
    }

    #[test]
    fn many_failures_of_one_user_do_not_hide_that_of_another() {
        let failure = |number: u128| {
            let mut record = job(ObjectId(number << 96), &format!("job {number}"), None);
            let user = if number == 1 { "bob" } else { "ann" };
            Arc::make_mut(&mut record.submission).spec.submitted_by = Some(user.to_owned());
            failed(record, 1)
        };
        let records: Vec<Job> = (1..=9).map(failure).collect();
        let entries = of_jobs(&Jobs::of(&records, &ClusterView::new(), Timestamp(9)));
        assert_eq!((entries[0].count, entries[0].examples.len()), (Some(9), MAX_EXAMPLES));
        let of_bob = entries[0].examples.iter().find(|job| job.submitted_by.as_deref() == Some("bob")).unwrap();
        assert_eq!((&*of_bob.title, of_bob.at), ("job 1", Timestamp(4)));
    }

    #[test]
    fn equal_failures_share_an_entry_and_tasks_name_their_array() {
        let array_id = ObjectId(0xabcd_ef01 << 96);
        let mut array = job(array_id, "render {}", None);
        let template = Arc::make_mut(&mut array.submission);
        template.spec.array = Some(Box::new(Array::of_range("1-9")));
        let (revision, at, started_at, is_halted) = (1, Timestamp(5), Timestamp(2), false);
        let tasks = TaskCounts { succeeded: 6, failed: 3, ..TaskCounts::default() };
        array.count_tasks(dot(2), ArrayProgress { revision, at, started_at, is_halted, tasks });
        let task = |number, code| {
            let task_of = Some(TaskOf { array: array_id, number });
            failed(job(array_id.of_task(number), &format!("render {number}"), task_of), code)
        };
        let records = [
            array,
            task(3, 1),
            task(4, 1),
            task(5, 2),
            failed(job(ObjectId(1 << 96), "one", None), 1),
            failed(job(ObjectId(2 << 96), "two", None), 1),
        ];
        let jobs = Jobs::of(&records, &ClusterView::new(), Timestamp(9));
        let entries = of_jobs(&jobs);
        let texts: Vec<(&str, &str)> = entries.iter().map(|entry| (&*entry.text, &*entry.command)).collect();
        assert_eq!(
            texts,
            [
                ("2 jobs failed: exit code 1: cannot read the input", "flockwork logs 00000002"),
                ("2 tasks of `render {}` failed: exit code 1: cannot read the input", "flockwork logs abcdef01.4"),
                ("`render 5` failed: exit code 2: cannot read the input", "flockwork logs abcdef01.5"),
            ]
        );
    }
}

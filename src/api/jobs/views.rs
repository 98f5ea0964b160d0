//! Converts job records to the JSON objects that the API returns.
//!
//! Long parts are left out, and a field says so: old attempts, and in lists also large standard input.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::reason::{self, Names};
use crate::auth::requester::Requester;
use crate::jobs::flows::step_views;
use crate::jobs::ranks::rank_views;
use flockwork_model::array::{Row, TaskCounts, columns_in};
use flockwork_model::attempt::{Attempt, Exit, Phase};
use flockwork_model::bid::latest_start;
use flockwork_model::end_cause::EndCause;
use flockwork_model::id::{Clock, Dot, NodeId, ObjectId};
use flockwork_model::job::{CacheKey, Job, JobState, Reuse, StopKind};
use flockwork_model::kind::Kind;
use flockwork_model::request::{JobSnapshot, Receipt, Submitted};
use flockwork_model::shape::Shape;
use flockwork_model::spec::{Spec, Stdin};
use flockwork_model::time::Timestamp;
use flockwork_model::time_spent::TimeSpent;
use flockwork_protocol::pending_reason::{pending_reason, time_until_lost};
use flockwork_protocol::snapshot::Snapshot;
use flockwork_views::{
    AgreementView, AnswererView, AttemptView, CheckpointView, JobView, NodeRef, OverlapView, ProgressView, ReceiptView,
    ShortJobView, SilentNodeView, SpecView, SubmittedView, UsageView, UsedView, Word,
};

/// A job shows only this many of its last attempts.
const MAX_ATTEMPTS: usize = 1_000;

/// The same limit for each job of a list.
const MAX_ATTEMPTS_IN_LISTS: usize = 20;

/// Lists leave out standard input, and the lines of an array, above this size.
const MAX_INPUT_BYTES_IN_LISTS: usize = 1 << 10;

/// Short lists cut the input of a task after this many bytes.
const MAX_SHOWN_INPUT_BYTES: usize = 256;

pub(crate) fn node_ref(node: NodeId, names: Names<'_>) -> NodeRef {
    NodeRef { node, name: names.of(node) }
}

pub(crate) fn node_refs(nodes: &[NodeId], names: Names<'_>) -> Vec<NodeRef> {
    nodes.iter().map(|node| node_ref(*node, names)).collect()
}

pub(super) fn row_with_usage(record: &Job, snapshot: &Snapshot) -> ShortJobView {
    let own = record.attempts.iter().filter(|(claim, _)| record.reuse_of(**claim).is_none());
    let nodes = record.spec().nodes.unwrap_or(1);
    let times = TimeSpent::of_attempts(record);
    let used = own.filter_map(|(claim, attempt)| {
        let usage = attempt.usage.as_deref().copied().unwrap_or_default();
        Some(UsedView {
            node: Some(attempt.claim.executor.node),
            started_at: attempt.started_at?,
            ended_at: (!attempt.is_live()).then_some(attempt.outcome.at),
            slots: record.spec().slots.saturating_mul(nodes),
            gpus: f64::from(record.spec().gpus.millis) * f64::from(nodes) / 1_000.0,
            cpu_ms: usage.cpu_ms,
            peak_memory_bytes: usage.peak_memory_bytes,
            time: times.get(claim).copied(),
            lacked_copies: attempt.lacked_copies,
        })
    });
    ShortJobView { used: used.collect(), ..job_row(record, snapshot) }
}

pub(crate) fn short_job_view(record: &Job, snapshot: &Snapshot) -> ShortJobView {
    let (names, now) = (Names(&snapshot.view), snapshot.now.wall);
    let pending = pending_reason(record, names.0, now, None);
    ShortJobView {
        reason: Some(reason::of(record, pending.as_ref(), snapshot, now)),
        waiting_for: pending.map(|reason| reason.waiting_for.into()),
        ..job_row(record, snapshot)
    }
}

pub(super) fn job_row(record: &Job, snapshot: &Snapshot) -> ShortJobView {
    let (names, now) = (Names(&snapshot.view), snapshot.now.wall);
    let latest = record.representative_attempt();
    ShortJobView {
        id: record.id,
        title: record.spec().title(),
        state: record.state(),
        reason: None,
        waiting_for: None,
        node: latest.map(|attempt| node_ref(attempt.claim.executor.node, names)),
        nodes: record.spec().nodes,
        silent_node: silent_node_of(record, snapshot),
        attempts: record.attempts.len() + record.dropped_attempts as usize,
        attempt: latest.map(|attempt| attempt.claim.number),
        progress: progress_of(record),
        tasks: tasks_of(record),
        tasks_per_job: record.spec().array.as_ref().and_then(|array| array.tasks_per_job),
        array: record.submission.task_of.map(|task| task.array),
        number: record.submission.task_of.map(|task| task.number),
        map: map_of(record.spec()),
        flow: record.submission.flow,
        input: input_of(record),
        reused_from: record.representative_reuse().map(Reuse::shown_origin),
        retry_of: record.submission.retry_of,
        group: record.spec().group(),
        paused: record.is_paused() || record.is_held(),
        next_run: record.next_runs(now, 1).first().copied(),
        submitted_at: record.submission.submitted_at,
        started_at: started_at(record),
        ended_at: record.ended_at(),
        submitted_by: record.spec().submitted_by.clone(),
        used: Vec::new(),
    }
}

/// The variable itself is for the owner of the job only, so other people get a hash.
fn map_of(spec: &Spec) -> Option<CacheKey> {
    let executor = spec.env.get("FLOCKRUN_EXECUTOR")?;
    Some(CacheKey::of(&(executor, &spec.name, &spec.submitted_by)))
}

/// Returns the input of a task, if it says more than the number and the sender of the request may see it.
fn input_of(record: &Job) -> Option<String> {
    let (task, spec) = (record.submission.task_of?, record.spec());
    let line = spec.env.get("FLOCKWORK_INPUT").filter(|line| line.parse() != Ok(task.number) && !is_hidden(spec))?;
    let shown = Row::shown(line);
    let end = shown.floor_char_boundary(MAX_SHOWN_INPUT_BYTES);
    Some(if end < shown.len() { format!("{}…", &shown[..end]) } else { shown })
}

/// Returns the tasks of an array, or the runs of a schedule. A flow counts its steps only at its end, for its reason.
fn tasks_of(record: &Job) -> Option<TaskCounts> {
    match record.kind() {
        Kind::Array | Kind::Schedule => record.tasks.as_ref().map(|progress| progress.tasks),
        Kind::Job | Kind::Flow | Kind::QueueSetting | Kind::File => None,
    }
}

/// Returns the start of the first attempt, or for an array the time of the first count. A schedule has no start of its
/// own.
fn started_at(record: &Job) -> Option<Timestamp> {
    match record.kind() {
        Kind::Job => record.attempts.values().filter_map(|attempt| attempt.started_at).min(),
        Kind::Array | Kind::Flow => record.tasks.as_ref().map(|progress| progress.started_at),
        Kind::Schedule | Kind::QueueSetting | Kind::File => None,
    }
}

/// Whether a time limit has stopped the job. A flow has no time limits: its stop request of this kind has other reasons.
fn is_stopped_by_limit(record: &Job) -> bool {
    match record.kind() {
        Kind::Job | Kind::Array | Kind::Schedule | Kind::QueueSetting => {
            record.stop.as_ref().is_some_and(|stop| stop.kind == StopKind::TimedOut)
        }
        Kind::Flow | Kind::File => false,
    }
}

fn silent_node_of(record: &Job, snapshot: &Snapshot) -> Option<SilentNodeView> {
    let is_held = snapshot.hold_back.as_ref().is_some_and(|it| it.holds(snapshot.now.moment, record, &snapshot.view));
    let left = time_until_lost(record, snapshot.now, &snapshot.absences)?.filter(|_| !is_held);
    Some(SilentNodeView { lost_in_seconds: left.map(|left| left.as_secs()) })
}

fn largest_node_bytes(record: &Job, snapshot: &Snapshot) -> Option<u64> {
    let shape = Shape::of_job(record);
    snapshot.view.values().filter(|member| shape.fits(member)).map(|member| member.info.capacity.memory.bytes).max()
}

fn progress_of(record: &Job) -> Option<ProgressView> {
    if let Some(progress) = record.representative_attempt().and_then(|attempt| attempt.progress.as_ref()) {
        let fraction = f64::from(progress.permille) / 1_000.0;
        let is_shown = Requester::current().sees_output_of(record.spec());
        return Some(ProgressView { fraction, message: if is_shown { &progress.message } else { HIDDEN }.to_owned() });
    }
    let (tasks, message) = (record.tasks.as_ref()?.tasks, record.counts_text()?);
    Some(ProgressView { fraction: f64::from(tasks.ended()) / f64::from(tasks.total().max(1)), message })
}

/// The text in place of hidden values.
const HIDDEN: &str = "(hidden)";

/// Whether the spec has input that the sender of the request must not see.
fn is_hidden(spec: &Spec) -> bool {
    let has_input = spec.stdin.is_some()
        || !spec.env.is_empty()
        || !spec.submitter_env.is_empty()
        || !spec.files_in.is_empty()
        || spec.software.is_some()
        || !spec.resume.is_empty()
        || !spec.hook_scripts.is_empty()
        || spec.payload.is_some()
        || spec.array.as_ref().is_some_and(|array| !array.lines.is_empty());
    has_input && !Requester::current().sees_input_of(spec)
}

/// Replaces the input that the sender of the request must not see.
fn hide_input(spec: &mut Spec) {
    if !is_hidden(spec) {
        return;
    }
    spec.env.values_mut().chain(spec.submitter_env.values_mut()).for_each(|value| *value = HIDDEN.to_owned());
    spec.stdin = spec.stdin.take().map(|_| Stdin(HIDDEN.into()));
    spec.payload = spec.payload.take().map(|_| HIDDEN.into());
    hide_lines(spec);
    // A client that knows the id of a stored file can use the file in a job.
    spec.files_in.values_mut().for_each(|file| file.id = ObjectId(0));
    if let Some(software) = &mut spec.software {
        software.files.id = ObjectId(0);
    }
    spec.hook_scripts.values_mut().for_each(|text| *text = HIDDEN.to_owned());
    for work in &mut spec.resume {
        work.checkpoint.id = ObjectId(0);
        work.files.clear();
    }
}

/// Keeps only those parts of an array's lines that every reader sees in the commands of its tasks.
fn hide_lines(spec: &mut Spec) {
    let Some(array) = &mut spec.array else { return };
    // A job that runs several tasks shows its command with the placeholders.
    let command = if array.tasks_per_job() == 1 { spec.command.as_slice() } else { &[] };
    if command.iter().any(|word| word.contains("{}")) {
        return;
    }
    let revealed: BTreeSet<&str> = command.iter().flat_map(|word| columns_in(word)).collect();
    for line in &mut array.lines {
        let row = if revealed.is_empty() { None } else { Row::parse(line) };
        *line = row.map_or_else(|| HIDDEN.to_owned(), |row| row.line_with_only(revealed.clone()));
    }
}

/// Returns the spec with the values that count now, without inherited values, and without the input that the sender of
/// the request must not see.
fn spec_view(record: &Job) -> SpecView {
    let spec = record.current_spec();
    let has_hidden = is_hidden(&spec) || spec.steps.iter().any(|step| is_hidden(&step.spec));
    if matches!(spec, Cow::Borrowed(_)) && !has_hidden && !spec.has_inherited_values() {
        return SpecView::Shared(Arc::clone(&record.submission));
    }
    let mut spec = spec.into_owned();
    spec.replace_inherited_values(HIDDEN);
    hide_input(&mut spec);
    spec.steps.iter_mut().for_each(|step| hide_input(&mut step.spec));
    SpecView::Owned(Box::new(spec))
}

/// Creates the complete view of one job.
pub(super) fn whole_job_view(answer: &JobSnapshot, snapshot: &Snapshot) -> JobView {
    let names = Names(&snapshot.view);
    let agree = answer.replicas.iter().filter(|(_, agrees)| *agrees).count();
    JobView {
        steps: step_views(&answer.record),
        as_of: Some(answer.as_of),
        answered_by: Some(AnswererView { node: answer.by, name: names.of(answer.by), owner: answer.by_owner }),
        replicas: Some(AgreementView { agree, of: answer.replicas.len() }),
        ..job_view(&answer.record, snapshot, answer.as_of, MAX_ATTEMPTS)
    }
}

/// Creates the view of a job in a list, without large inputs and older attempts.
pub(super) fn listed_job_view(record: &Job, snapshot: &Snapshot) -> JobView {
    let view = job_view(record, snapshot, snapshot.now.wall, MAX_ATTEMPTS_IN_LISTS);
    let spec = record.spec();
    let stdin = spec.stdin.as_ref().map(|stdin| stdin.0.len()).filter(|bytes| *bytes > MAX_INPUT_BYTES_IN_LISTS);
    let lines = spec.array.as_ref().map(|array| &array.lines);
    let lines = lines.filter(|lines| lines.iter().map(String::len).sum::<usize>() > MAX_INPUT_BYTES_IN_LISTS);
    if stdin.is_none() && lines.is_none() {
        return view;
    }
    let mut shown = Spec::clone(&view.spec);
    if stdin.is_some() {
        shown.stdin = None;
    }
    if let Some(array) = shown.array.as_mut().filter(|_| lines.is_some()) {
        array.lines.clear();
    }
    JobView {
        spec: SpecView::Owned(Box::new(shown)),
        stdin_omitted_bytes: stdin,
        lines_omitted: lines.map(Vec::len),
        ..view
    }
}

/// Creates the view of the copy on one replica.
pub(crate) fn view_of_copy(record: &Job, snapshot: &Snapshot) -> JobView {
    job_view(record, snapshot, snapshot.now.wall, MAX_ATTEMPTS)
}

fn job_view(record: &Job, snapshot: &Snapshot, now: Timestamp, most_attempts: usize) -> JobView {
    let (state, names) = (record.state(), Names(&snapshot.view));
    let ended = state.is_terminal();
    // A lost attempt did not decide how the job ended, so its exit code and signal are left out.
    let last_attempt = record.representative_attempt().filter(|attempt| ended && attempt.outcome.phase != Phase::Lost);
    let exit = ExitView::new(last_attempt.and_then(|attempt| attempt.outcome.exit));
    let has_lacked_memory = last_attempt.and_then(Attempt::end_cause) == Some(EndCause::OutOfMemory);
    let ended_by_limit = state == JobState::Failed && is_stopped_by_limit(record);
    let (attempts, omitted) = attempts_of(record, names, most_attempts);
    let tasks = tasks_of(record);
    let pending = pending_reason(record, names.0, now, None);
    JobView {
        warning: None,
        id: record.id,
        name: record.spec().name.clone(),
        state,
        is_final: record.is_final(),
        incomplete: record.is_incomplete(),
        largest_node_bytes: if has_lacked_memory { largest_node_bytes(record, snapshot) } else { None },
        retry_of: record.submission.retry_of,
        group: record.spec().group(),
        reused_from: record.representative_reuse().map(Reuse::shown_origin),
        reason: reason::of(record, pending.as_ref(), snapshot, now),
        waiting_for: pending.map(|reason| reason.waiting_for.into()),
        spec: spec_view(record),
        changed: record.changes.iter().flat_map(|changes| changes.names()).map(str::to_owned).collect(),
        stdin_omitted_bytes: None,
        lines_omitted: None,
        submitted_at: record.submission.submitted_at,
        started_at: started_at(record),
        ended_at: record.ended_at(),
        kept_until: super::keeping::kept_until(record, None),
        removed: record.is_removed(),
        uncollected: record.is_uncollected(),
        starts_by: (record.state() == JobState::Pending).then(|| latest_start(&snapshot.view, record.id)).flatten(),
        exit_code: exit.exit_code,
        signal: exit.signal,
        stopping: (state == JobState::Running).then(|| {
            record
                .current_attempt()
                .is_some_and(|(_, attempt)| record.stop.is_some() || attempt.reason_for_stopping().is_some())
        }),
        timed_out: ended && (exit.timed_out || ended_by_limit),
        skipped: state == JobState::Cancelled && record.stop.as_ref().is_some_and(|stop| stop.skipped),
        paused: record.is_paused() || record.is_held(),
        silent_node: silent_node_of(record, snapshot),
        progress: progress_of(record),
        checkpoint: record.checkpoint.as_ref().map(|checkpoint| CheckpointView {
            size: checkpoint.size(),
            attempt: checkpoint.number,
            saved_at: checkpoint.saved_at,
        }),
        continued: record.has_continued(),
        result: None,
        result_bytes: record.result().map(|(_, result)| result.size),
        result_attempt: record.result().map(|(attempt, _)| attempt.claim.number),
        next_runs: record.next_runs(now, SHOWN_RUNS),
        tasks,
        notes: matches!(record.kind(), Kind::Array | Kind::Flow)
            .then(|| record.notes().into_iter().map(Into::into).collect()),
        placement_notes: record.placement_notes().to_vec(),
        flow: record.submission.flow,
        hooks: record.hooks().to_vec(),
        hook_of: record.submission.hook_of.as_ref().map(|hook| hook.job),
        steps: Vec::new(),
        array: record.submission.task_of.map(|task| task.array),
        number: record.submission.task_of.map(|task| task.number),
        attempts,
        attempts_omitted: omitted,
        clock: clock_as_text(&record.clock),
        as_of: None,
        answered_by: None,
        replicas: None,
    }
}

/// The number of planned times that are shown for a schedule.
const SHOWN_RUNS: usize = 5;

/// Exit code of an attempt that a time limit ended. `timeout(1)` uses the same code.
const TIMEOUT_EXIT_CODE: i32 = 124;

#[derive(Debug, Default)]
struct ExitView {
    exit_code: Option<i32>,
    signal: Option<i32>,
    timed_out: bool,
}

impl ExitView {
    fn new(exit: Option<Exit>) -> Self {
        match exit {
            None => Self::default(),
            Some(Exit::Code(code)) => Self { exit_code: Some(code), ..Self::default() },
            Some(Exit::Signal(signal)) => Self { signal: Some(signal), ..Self::default() },
            Some(Exit::TimedOut) => Self { exit_code: Some(TIMEOUT_EXIT_CODE), timed_out: true, ..Self::default() },
        }
    }
}

/// Returns the last `most` attempts, oldest first, and the number of older ones. It searches overlaps only among the
/// returned attempts, because the search takes quadratic time.
fn attempts_of(record: &Job, names: Names<'_>, most: usize) -> (Vec<AttemptView>, Option<usize>) {
    let mut order: Vec<(&Dot, &Attempt)> = record.attempts.iter().map(|(dot, attempt)| (dot, &**attempt)).collect();
    order.sort_by_key(|(dot, attempt)| (attempt.fence(), **dot));
    let omitted = order.len().saturating_sub(most);
    let shown = &order[omitted..];
    let overlaps = if omitted == 0 {
        record.overlaps()
    } else {
        let attempts = shown.iter().map(|(dot, attempt)| (**dot, Box::new((*attempt).clone()))).collect();
        Job { attempts, ..record.clone() }.overlaps()
    };
    let mut others: BTreeMap<Dot, Vec<OverlapView>> = BTreeMap::new();
    for overlap in overlaps {
        for (one, other) in [(overlap.first, overlap.second), (overlap.second, overlap.first)] {
            if let Some(attempt) = record.attempts.get(&other) {
                others.entry(one).or_default().push(OverlapView {
                    number: attempt.claim.number,
                    node: attempt.claim.executor.node,
                    certain: overlap.certain,
                });
            }
        }
    }
    let times = TimeSpent::of_attempts(record);
    let counted = record.representative_attempt();
    let views = shown.iter().map(|(dot, attempt)| {
        let overlaps = others.remove(dot).unwrap_or_default();
        let mut view = attempt_view(attempt, names, overlaps, times.get(dot).copied());
        if counted.is_some_and(|counted| counted.claim == attempt.claim) {
            view.counts = true;
            if let Some(note) = record.note_of_replaced_result() {
                view.reason = format!("{}; {note}", view.reason);
                view.notes.push(note);
            }
        }
        view
    });
    let older = omitted + record.dropped_attempts as usize;
    (views.collect(), (older > 0).then_some(older))
}

fn attempt_view(
    attempt: &Attempt,
    names: Names<'_>,
    overlaps: Vec<OverlapView>,
    time: Option<TimeSpent>,
) -> AttemptView {
    let exit = ExitView::new(attempt.outcome.exit);
    let node = attempt.claim.executor.node;
    AttemptView {
        number: attempt.claim.number,
        node,
        node_name: names.of(node),
        phase: attempt.phase(),
        counts: false,
        claimed_at: attempt.claim.at,
        started_at: attempt.started_at,
        ended_at: (!attempt.is_live()).then_some(attempt.outcome.at),
        exit_code: exit.exit_code,
        signal: exit.signal,
        timed_out: exit.timed_out,
        shares_cpus: attempt.shares_cpus,
        cause: attempt.end_cause().map(Word::Known),
        reason: match (attempt.outcome.exit, attempt.outcome.reason.as_str()) {
            _ if attempt.is_live() && attempt.was_revived() => "continues: its node is back".to_owned(),
            (Some(exit), reason) if reason.is_empty() || attempt.has_only_circumstances() => {
                reason::with_outcome(&exit.text(), attempt)
            }
            (_, reason) => reason.to_owned(),
        },
        stdout_bytes: attempt.tails.stdout.map(|tail| tail.end()),
        stderr_bytes: attempt.tails.stderr.map(|tail| tail.end()),
        remark: attempt.executor_remark().map(str::to_owned),
        notes: attempt.notes().into_owned(),
        usage: attempt
            .usage
            .as_deref()
            .map(|usage| UsageView { cpu_ms: usage.cpu_ms, peak_memory_bytes: usage.peak_memory_bytes }),
        time,
        lacked_copies: attempt.lacked_copies,
        overlaps,
        ranks: rank_views(attempt, names),
    }
}

/// Converts a vector clock to readable text: a counter for each `node@generation`.
pub(crate) fn clock_as_text(clock: &Clock) -> BTreeMap<String, u64> {
    clock.dots.iter().map(|(actor, counter)| (actor.to_string(), *counter)).collect()
}

pub(crate) fn submitted_view(
    submitted: Submitted,
    retry_of: Option<ObjectId>,
    warning: Option<String>,
) -> SubmittedView {
    let Submitted { id, state, existed, receipt } = submitted;
    let Receipt { stored, wanted, replicas } = receipt;
    SubmittedView {
        id,
        state,
        existed,
        retry_of,
        receipt: ReceiptView { stored, wanted, replicas },
        warning,
        warned_step: None,
    }
}

//! Answers with the state of the whole cluster in one sentence, a few numbers, and a list of problems.

use std::sync::Arc;

use axum::extract::State;

use super::headline::{DownNode, Health, MovedJobs, as_sentence, headline};
use super::job_index::{Jobs, Overlapping};
use super::retries::Retries;
use super::{attention, file_copies, file_repair};
use crate::app::App;
use crate::auth::requester::Requester;
use crate::cluster::nodes::since;
use crate::diagnostics::debug::verdict_view;
use crate::http::errors::ApiError;
use crate::http::input::NoQuery;
use crate::http::json::Json;
use crate::jobs::reason::Names;
use crate::jobs::views::node_ref;
use crate::jobs::warnings::QUEUE_OWNER_TIMEOUT;
use flockwork_model::attempt::Phase;
use flockwork_model::id::NodeId;
use flockwork_model::job::JobState;
use flockwork_model::member::{Member, MemberState, majority_in_reach};
use flockwork_model::time::Timestamp;
use flockwork_model::verdict::{ClusterState, ClusterVerdict};
use flockwork_protocol::absences::Evidence;
use flockwork_protocol::membership::MembershipReport;
use flockwork_protocol::pending_reason::WaitingFor;
use flockwork_protocol::snapshot::Snapshot;
use flockwork_views::{AttentionKind, JobNumbersView, SummaryView, TaskNumbersView, ViewerView, Word};

/// Number of the latest changes of members in the answer.
const MAX_CHANGES: usize = 10;

/// An attempt counts as lost by an absence if it was declared lost at most this long before its node was declared down.
/// Another node can notice the absence earlier.
const MAX_EARLIER_LOSS_MS: u64 = 30_000;

fn current_viewer() -> ViewerView {
    let requester = Requester::current();
    ViewerView {
        name: Some(requester.name().to_owned()).filter(|name| !name.is_empty()),
        role: requester.role().map(Word::Known),
    }
}

fn job_numbers(jobs: &Jobs, retries: &Retries) -> JobNumbersView {
    let mut numbers = JobNumbersView { complete: jobs.complete, counting: jobs.counting, ..JobNumbersView::default() };
    for job in jobs.iter() {
        match job.overlapping() {
            Overlapping::Certainly => numbers.ran_twice += 1,
            Overlapping::Perhaps => numbers.may_have_run_twice += 1,
            Overlapping::No => {}
        }
        if job.task_of.is_some() {
            continue;
        }
        numbers.total += 1;
        numbers.waiting_for.add(job.waiting_for, 1);
        if !retries.continuations.contains(&job.id) {
            let state = retries.views.get(&job.id).map_or(job.state, |retried| retried.state);
            *numbers.by_state.entry(state).or_default() += 1;
        }
    }
    numbers
}

fn task_numbers(jobs: &Jobs, retries: &Retries) -> TaskNumbersView {
    let mut numbers = TaskNumbersView::default();
    for job in jobs.iter().filter(|job| job.task_of.is_none()) {
        let mut counts = job.tasks.map(|progress| progress.tasks).unwrap_or_default();
        if job.tasks.is_none() {
            *counts.of(job.state) = 1;
        }
        for state in [JobState::Pending, JobState::Running, JobState::Succeeded, JobState::Failed, JobState::Cancelled]
        {
            if *counts.of(state) > 0 {
                *numbers.by_state.entry(state).or_default() += *counts.of(state) as usize;
            }
        }
        let is_impossible = job.problem.as_ref().is_some_and(|it| it.kind == AttentionKind::NoFittingNode);
        let condition = if is_impossible { Some(WaitingFor::FittingNode) } else { job.waiting_for };
        numbers.waiting_for.add(condition, counts.pending as usize);
    }
    let mut replaced = retries.replaced;
    numbers.by_state.retain(|state, number| {
        *number = number.saturating_sub(*replaced.of(*state) as usize);
        *number > 0
    });
    numbers
}

/// Summarize the state of the cluster
///
/// The answer says in a sentence whether all is well. It counts the jobs, and lists what a person should look at. The
/// first answer after a while can lack jobs: `jobs.counting` is then true.
#[utoipa::path(get, path = "/v1/summary", tag = "health", operation_id = "get_summary", security(("token" = ["read"])),
    responses((status = 200, body = SummaryView)))]
pub(crate) async fn summary(State(app): State<App>, _: NoQuery) -> Result<Json<SummaryView>, ApiError> {
    let snapshot = app.answer(app.handle().fresh_snapshot()).await?;
    let verdict = snapshot.assessment.verdict.clone();
    let report = Arc::new(*app.answer(app.handle().members()).await?);
    // The summary must also come if some owners are out of reach.
    let queues = tokio::time::timeout(QUEUE_OWNER_TIMEOUT, app.answer_about_many(app.handle().queues())).await;
    let queues = queues.ok().and_then(Result::ok).unwrap_or_default();
    let names = Names(&snapshot.view);
    let facts = (Arc::clone(&snapshot), Arc::clone(&report));
    let compute = move |jobs: &Jobs| {
        let (snapshot, report) = facts;
        let assessment = &snapshot.assessment;
        let (attention, omitted) = attention::list(jobs, &snapshot, assessment, &queues);
        let retries = Retries::of(jobs);
        (
            health(jobs, &snapshot, &report, &assessment.verdict),
            job_numbers(jobs, &retries),
            task_numbers(jobs, &retries),
            attention,
            omitted,
        )
    };
    let (health, mut jobs, tasks, attention, attention_omitted) = app.index().read(&app, compute).await;
    jobs.complete &= snapshot.assessment.unreached.holders.is_empty();
    let (condition, sentence) = health.describe();
    let mut headline = headline(condition, &verdict, &sentence);
    let file_repair = file_repair::sum(snapshot.assessment.reports.values().map(|report| &report.backlog));
    headline.extend(file_copies::describe(&snapshot, file_repair.as_ref()));
    Ok(Json(SummaryView {
        headline,
        file_repair,
        verdict,
        node: node_ref(snapshot.node, names),
        as_of: snapshot.now.wall,
        condition: condition.into(),
        sentence,
        members: health.members,
        members_alive: health.alive,
        jobs,
        tasks,
        viewer: current_viewer(),
        attention,
        attention_omitted,
        member_changes: report
            .history
            .iter()
            .rev()
            .filter(|verdict| verdict.was != verdict.is)
            .take(MAX_CHANGES)
            .map(|verdict| verdict_view(verdict, names))
            .collect(),
    }))
}

/// Collects the facts on which the sentence depends.
fn health(jobs: &Jobs, snapshot: &Snapshot, report: &MembershipReport, verdict: &ClusterVerdict) -> Health {
    let now = snapshot.now.wall;
    // Part-time members are expected to be away, and are no help without a majority of the others.
    let has_majority = majority_in_reach(&snapshot.view);
    let counts = |member: &&Member| match snapshot.placement.is_part_time(member.info.node) {
        true => has_majority && member.state == MemberState::Alive,
        false => member.state != MemberState::Left,
    };
    let present: Vec<&Member> = snapshot.view.values().filter(counts).collect();
    let in_state = |state| present.iter().filter(move |member| member.state == state);
    let absence = |member: &&Member| {
        let down_since = since(member, snapshot);
        let mut jobs = moved_jobs(jobs, member.info.node, down_since);
        if snapshot.absences.get(&member.info.node).is_some_and(|absence| absence.evidence == Evidence::Refused) {
            jobs.waiting += std::mem::take(&mut jobs.awaited);
        }
        DownNode { name: member.info.name.clone(), since: now.since(down_since), jobs }
    };
    let suspicion = |member: &&Member| {
        let reported = report.members.iter().find(|reported| reported.node == member.info.node);
        let until = reported.and_then(|reported| reported.suspicion.as_ref()).map(|suspicion| suspicion.until);
        (member.info.name.clone(), until.map(|until| until.since(now)))
    };
    let mut down: Vec<DownNode> = in_state(MemberState::Down).map(absence).collect();
    down.sort_by_key(|absence| absence.since);
    let convergence = &snapshot.convergence;
    let waiting_to_be_sent = convergence.moving.map_or(0, |moving| moving.waiting_to_be_sent);
    let copies_left =
        convergence.missing_copies.objects.max(u64::from(convergence.misplaced_copies)).max(waiting_to_be_sent);
    let copies_take = convergence.moving.filter(|moving| moving.handed_off > 0).map(|moving| {
        let elapsed = snapshot.now.moment.since(moving.since_moment);
        elapsed.mul_f64(copies_left as f64 / moving.handed_off as f64)
    });
    Health {
        node: snapshot.node_info.name.clone(),
        members: present.len(),
        alive: in_state(MemberState::Alive).count(),
        down,
        suspect: in_state(MemberState::Suspect).map(suspicion).collect(),
        is_converged: verdict.state == ClusterState::Converged,
        reason: as_sentence(&verdict.reason, &snapshot.view),
        copies_left,
        copies_take,
    }
}

/// Finds out what became of the jobs that ran on `node` when it went down.
fn moved_jobs(jobs: &Jobs, node: NodeId, down_since: Timestamp) -> MovedJobs {
    let mut moved = MovedJobs::default();
    let earliest_loss = down_since.unix_ms().saturating_sub(MAX_EARLIER_LOSS_MS);
    for job in jobs.iter() {
        let was_there = job.attempts.iter().any(|attempt| {
            let is_lost = attempt.phase == Phase::Lost
                && attempt.ended_at.is_some_and(|ended_at| ended_at.unix_ms() >= earliest_loss);
            attempt.node == node && (is_lost || attempt.phase.is_live())
        });
        if job.claimed_on == Some(node) {
            moved.awaited += 1;
            continue;
        }
        if !was_there {
            continue;
        }
        let runs_elsewhere = job.attempts.iter().any(|attempt| attempt.phase.is_live() && attempt.node != node);
        match job.state {
            JobState::Succeeded | JobState::Failed | JobState::Cancelled => moved.ended += 1,
            JobState::Running if runs_elsewhere => moved.running += 1,
            JobState::Running if job.attempts.iter().any(|attempt| attempt.phase.is_live()) => moved.awaited += 1,
            JobState::Running | JobState::Pending => moved.waiting += 1,
        }
    }
    moved
}

#[cfg(test)]
mod tests {
    use super::*;
    use flockwork_model::id::{Actor, Dot, Generation, ObjectId};
    use flockwork_model::job::{Job, Submission};
    use flockwork_model::member::ClusterView;
    use flockwork_model::spec::Spec;

    #[test]
    fn job_may_still_run_on_a_node_that_went_down_before_it_reported_the_start() {
        let actor = Actor { node: NodeId(1), generation: Generation(1) };
        let submission = Submission::new(Spec::default(), Timestamp(1), actor.node, Vec::new());
        let mut job = Job::new(ObjectId(1), Arc::new(submission), Dot { actor, counter: 1 });
        job.claim(Dot { actor, counter: 2 }, actor, Timestamp(2));
        let jobs = Jobs::of(&[job], &ClusterView::default(), Timestamp(3));
        assert_eq!(moved_jobs(&jobs, actor.node, Timestamp(3)), MovedJobs { awaited: 1, ..MovedJobs::default() });
    }
}

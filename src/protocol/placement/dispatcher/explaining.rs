//! Tells users why a job has started where it did, or why it does not start: who is ahead of it, and what holds capacity.

use std::collections::BTreeSet;
use std::time::Duration;

use flockwork_model::attempt::Phase;
use flockwork_model::end_cause::EndCause;
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::{Job, JobState};
use flockwork_model::load::Share;
use flockwork_model::member::{Member, NodeInfo};
use flockwork_model::notes::OptionNames;
use flockwork_model::placement_notes::{self, AVOIDED_NODE};
use flockwork_model::resources::Resources;
use flockwork_model::shape::Shape;
use flockwork_model::sharing::{Lane, PersonUse};
use flockwork_model::time::duration;

use crate::placement::choices::{Choice, Reason};
use crate::placement::dispatcher::{Context, Dispatcher};
use crate::placement::order::{Candidate, Source};
use crate::placement::rented::is_rented;
use crate::placement::shares::{score, sum_of_members};

use flockwork_model::bid::{Bid, Outlook, latest_start};

use super::pulling::suits;
use crate::placement::order;

/// How many sentences about single nodes an explanation has.
const MAX_EXPLAINED_NODES: usize = 3;
/// How many other lanes an explanation names.
const MAX_EXPLAINED_LANES: usize = 3;

impl Dispatcher {
    /// Returns sentences about who is ahead of a waiting job or of the next task of an array, and about its preemption.
    pub(crate) fn explain(&self, cx: &Context<'_>, record: &Job) -> Vec<String> {
        let view = cx.view;
        let name = |node: NodeId| view.get(&node).map_or_else(|| node.to_string(), |member| member.info.name.clone());
        let mut sentences = Vec::from_iter(Self::explain_preemption(record, name));
        sentences.extend(self.explain_choice(cx, record, name));
        let is_over = record.state().is_terminal();
        let mut notes = if is_over { record.placement_notes().to_vec() } else { self.placement_notes(cx, record.id) };
        // The caller adds this sentence, also where no note has it.
        notes.retain(|note| note.kind != AVOIDED_NODE);
        sentences.extend(placement_notes::worded(&notes, &OptionNames::SUBMIT).into_iter().map(|note| note.text));
        let tasks = record.has_tasks().then(|| cx.records.open_tasks(record.id)).into_iter().flatten();
        let waiting = [record.id].into_iter().chain(tasks).find_map(|job| Some((job, self.scheduler.ticket_of(job)?)));
        let Some((job, ticket)) = waiting else { return sentences };
        if let Some((node, _)) = self.preemption_requests.open.get(&job) {
            sentences.push(format!("preemptible jobs on {} are being stopped for it", name(*node)));
        }
        let names = |nodes: Vec<NodeId>| {
            (!nodes.is_empty()).then(|| nodes.into_iter().map(name).collect::<Vec<_>>().join(", "))
        };
        if let Some(request) = self.hold_requests.get(&job) {
            sentences.extend(
                names(request.nodes().collect())
                    .map(|nodes| format!("capacity that becomes free is kept for it on {nodes}")),
            );
            let lapsed = "its hold has lapsed behind a job without a time limit, and a longer one will follow";
            sentences.extend(request.is_pausing(cx.now.moment).then(|| lapsed.to_owned()));
            sentences.extend(
                latest_start(view, job).map(|at| format!("by the time limits, it starts at {at} at the latest")),
            );
        }
        // Only jobs that can run on one of the same nodes compete with this one.
        let shape = Shape::of_job(record);
        let nodes: Vec<&Member> = view.values().filter(|member| shape.fits(member)).collect();
        sentences
            .extend(nodes.iter().flat_map(|member| unavailable_on(member, job, &shape.need)).take(MAX_EXPLAINED_NODES));
        let own = self.scheduler.lanes_with(|other| nodes.iter().any(|member| other.fits(member)));
        let of_others = self.other_owners.lanes_with(|head| {
            nodes.iter().any(|member| member.info.capacity.fits(&head.need) && suits(&member.info, head))
        });
        let others =
            own.into_iter().chain(of_others).map(|(lane, rank)| Candidate { source: Source::Own(job), lane, rank });
        let it = Candidate { source: Source::Offer, lane: &ticket.lane, rank: ticket.rank_ms() };
        let mut candidates: Vec<_> = [it].into_iter().chain(others).collect();
        let sums = sum_of_members(view, cx.now.wall, None);
        order::sort(&mut candidates, self.tolerance(), |person| sums.get(person).map_or(0, score));
        let mut named = BTreeSet::new();
        let ahead =
            candidates.iter().take_while(|other| other.source != Source::Offer).filter(|it| named.insert(it.lane));
        let reason = |other: &Candidate<'_>| reason_to_be_ahead(other.lane, &ticket.lane, |person| sums.get(person));
        sentences.extend(ahead.take(MAX_EXPLAINED_LANES).map(reason));
        sentences
    }

    /// Says why the last attempt of a job, or the latest task of an array, has got its node.
    fn explain_choice(&self, cx: &Context<'_>, record: &Job, name: impl Fn(NodeId) -> String) -> Option<String> {
        let (subject, Choice { candidate, reason }) = if record.has_tasks() {
            let (task, choice) = self.choices.latest_task(record.id)?;
            let is_schedule = record.spec().schedule.is_some();
            (if is_schedule { "its latest run".to_owned() } else { format!("task {}", task.task_number()) }, choice)
        } else {
            let node = record.last_attempt().filter(|_| record.state() != JobState::Pending)?.claim.executor.node;
            ("it".to_owned(), self.choices.claimed(record.id, node)?)
        };
        let (load, owner) = (candidate.load, &cx.me.name);
        let why = match reason {
            Reason::Load { owner_load } => {
                let with_memory = if record.spec().memory.bytes > 0 { " with its memory" } else { "" };
                let of_owner = match owner_load {
                    Some(own) if own > load => format!("; its owner {owner} had {own}"),
                    Some(_) | None => String::new(),
                };
                format!(
                    "whose load of {load} was about the lowest of the nodes that could take it{with_memory}{of_owner}"
                )
            }
            Reason::Producer => "which has produced its large inputs".to_owned(),
            Reason::Input => "which jobs with the same large input prefer".to_owned(),
            Reason::FreeSlot => "which had the next free slot".to_owned(),
            Reason::Hold => "which held capacity for it".to_owned(),
            Reason::Gpus => "which had the fewest free GPUs on which it fits".to_owned(),
            Reason::Ranks => format!("whose load of {load} was the lowest of the nodes that could take it"),
            Reason::Overload => "which had many jobs to place while other nodes answered slowly".to_owned(),
            Reason::ShortJobs | Reason::EarlyClaim => "which was ending short jobs quickly".to_owned(),
        };
        let role = if candidate.node == cx.me.node { "its owner " } else { "" };
        let mut text = format!("{subject} went to {role}{}, {why}", name(candidate.node));
        let is_spared = |member: &Member| member.info.node != cx.me.node && is_rented(&member.info, cx.view, cx.census);
        if matches!(reason, Reason::Load { .. }) && load > Share::ZERO && cx.view.values().any(is_spared) {
            text.push_str("; nodes of the autoscaler come last, so that they can become idle");
        }
        if candidate.lacks_memory {
            let memory = record.spec().memory.rounded();
            text.push_str(&format!(
                "; warning: no available node had {memory} free, because other programs were using the memory"
            ));
        }
        Some(text)
    }

    /// Says that the last attempt of a job is being stopped or was preempted. `name` returns the name of a node.
    fn explain_preemption(record: &Job, name: impl Fn(NodeId) -> String) -> Option<String> {
        let attempt = record.representative_attempt()?;
        if record.state() == JobState::Pending
            && attempt.outcome.phase == Phase::Returned
            && attempt.end_cause() == Some(EndCause::Preemption)
        {
            let (number, node) = (attempt.claim.number, name(attempt.claim.executor.node));
            return Some(format!("attempt {number} was preempted on {node}, which used no retry"));
        }
        attempt.reason_for_stopping().map(|reason| format!("it is being stopped, because {reason}"))
    }
}

/// Says why the jobs of the lane `ahead` start before those of `own`.
fn reason_to_be_ahead<'a>(ahead: &Lane, own: &Lane, use_of: impl Fn(&str) -> Option<&'a PersonUse>) -> String {
    let name = |person: &str| if person.is_empty() { "users without a token".to_owned() } else { person.to_owned() };
    let amount = |person: &str| duration::format(Duration::from_secs(use_of(person).map_or(0, score) / 1_000));
    let why = if own.preemptible && !ahead.preemptible {
        "they are not preemptible".to_owned()
    } else if ahead.urgent && !own.urgent {
        "an administrator has given them a priority".to_owned()
    } else if ahead.person == own.person || ahead.urgent {
        "they have waited longer or have a higher priority".to_owned()
    } else {
        let (less, more) = (amount(&ahead.person), amount(&own.person));
        format!("that person has used less ({less} against {more}, with one further minute for each running job)")
    };
    format!("jobs of {} are ahead, because {why}", name(&ahead.person))
}

/// Says which capacity of a node counts as used, although no job has it.
fn unavailable_on(member: &Member, job: ObjectId, need: &Resources) -> impl Iterator<Item = String> {
    let NodeInfo { name, gpus, load, .. } = &member.info;
    let withheld =
        load.sharing.as_ref().filter(|_| !need.gpus.is_empty()).map(|it| it.withheld_gpus).unwrap_or_default();
    let count = (0..gpus.len()).filter_map(|at| withheld.reason(at)).count();
    let withheld =
        (count > 0).then(|| format!("{name} does not give out {count} of its GPUs, and `flockwork nodes` says why"));
    let held = Bid::of(member).and_then(|bid| {
        let holder = bid.holder.filter(|holder| holder.without_task_number() != job.without_task_number())?;
        let short = match bid.outlook.until() {
            Some(end) => format!(" or a --timeout that ends by {end}"),
            None if bid.outlook == Outlook::Now => String::new(),
            None => " or a --timeout of up to 5m".to_owned(),
        };
        Some(format!("{name} holds idle capacity for job {holder}, and lends it to jobs with --preemptible{short}"))
    });
    withheld.into_iter().chain(held)
}

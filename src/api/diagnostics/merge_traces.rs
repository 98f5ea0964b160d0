//! Collects the merges of one job from the nodes that made them, and explains each as a table.

use std::collections::BTreeSet;

use futures_util::future::join_all;

use super::writers::Writers;
use crate::app::App;
use crate::jobs::reason::Names;
use crate::jobs::views::node_ref;
use flockwork_model::attempt::Phase;
use flockwork_model::id::NodeId;
use flockwork_model::job::Job;
use flockwork_model::merge_trace::{MergeTrace, Sides};
use flockwork_views::{MergeRowView, MergeTraceView, Word};

const MAX_SHOWN: usize = 4;

/// Returns the last merges on `nodes`, oldest first. Of the merges with one result, only the first is listed.
pub(super) async fn read(app: &App, job: &Job, nodes: BTreeSet<NodeId>) -> Vec<(NodeId, MergeTrace)> {
    let mut questions = Vec::new();
    for node in nodes {
        questions.push(async move { (node, app.handle().merges(node, job.id).await.unwrap_or_default()) });
    }
    let mut all = Vec::new();
    for (node, traces) in join_all(questions).await {
        all.extend(traces.into_iter().rev().map(|trace| (node, trace)));
    }
    all.sort_by_key(|(_, trace)| trace.at);
    let mut shown: Vec<(NodeId, MergeTrace)> = Vec::new();
    for (node, trace) in all {
        let is_repeated = shown.iter().any(|(_, earlier)| earlier.clocks.merged == trace.clocks.merged);
        if trace.submitted_at == job.submission.submitted_at && !is_repeated {
            shown.push((node, trace));
        }
    }
    shown.split_off(shown.len().saturating_sub(MAX_SHOWN))
}

pub(super) fn view(receiver: NodeId, trace: &MergeTrace, writers: &Writers, names: Names<'_>) -> MergeTraceView {
    let clocks = trace.clocks.map(|clock| {
        Vec::from_iter(writers.by_name(clock).iter().map(|(writer, counter)| format!("{writer}:{counter}"))).join(" ")
    });
    let mut rows = vec![row("vector clock", clocks, "maximum for each writer")];
    for attempt in &trace.attempts {
        let part = format!("attempt {} on {}", attempt.number, names.of(attempt.executor));
        let phases = attempt.phases.map(|phase| phase.map(|phase| Word::Known(phase).to_string()).unwrap_or_default());
        rows.push(row(&part, phases, rule_of(&attempt.phases)));
    }
    rows.push(row("job", trace.states.map(|state| state.as_str().to_owned()), "computed from the record"));
    MergeTraceView { at: trace.at, receiver: node_ref(receiver, names), sender: node_ref(trace.sender, names), rows }
}

fn row(part: &str, Sides { own, received, merged }: Sides<String>, rule: &str) -> MergeRowView {
    MergeRowView { part: part.to_owned(), own, received, merged, rule: rule.to_owned() }
}

fn rule_of(phases: &Sides<Option<Phase>>) -> &'static str {
    match (phases.own, phases.received) {
        (None, _) | (_, None) => "union of attempts",
        (own, received) if own == received => "same phase in both",
        _ if phases.merged == Some(Phase::Lost) => "\"lost\" holds until its node reports",
        (Some(Phase::Lost), _) | (_, Some(Phase::Lost)) => "its node's report outranks \"lost\"",
        _ => "the later phase wins",
    }
}

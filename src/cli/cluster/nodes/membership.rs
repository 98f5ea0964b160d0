//! `flockwork nodes -o wide` shows how one node sees each member, and why.
//!
//! The output has:
//!
//! - for each member its round-trip time and clock difference,
//! - for each suspicion its voters and the time left,
//! - the local health of the node, and its latest state changes with their reasons.

use std::time::Duration;

use flockwork_model::time::Timestamp;
use serde::Deserialize;

use crate::output::render::{Printer, Tone, printable, shortened, span};

/// How many state changes are shown.
const MAX_CHANGES: usize = 10;

/// The answer to `GET /debug/members`.
#[derive(Debug, Deserialize)]
pub(super) struct MembersReport {
    node: String,
    #[serde(default)]
    local_health: u32,
    #[serde(default)]
    withheld_until: Option<Timestamp>,
    #[serde(default)]
    conflict: Option<String>,
    #[serde(default)]
    complaints: Vec<String>,
    members: Vec<Member>,
    #[serde(default)]
    history: Vec<Change>,
}

#[derive(Debug, Deserialize)]
struct Member {
    id: String,
    #[serde(default)]
    name: String,
    #[serde(default)]
    state: String,
    #[serde(default)]
    status: String,
    #[serde(default)]
    since: Option<Timestamp>,
    #[serde(default)]
    generation: u64,
    #[serde(default)]
    incarnation: u64,
    #[serde(default)]
    cluster_addr: String,
    #[serde(default)]
    round_trip_ms: Option<f64>,
    #[serde(default)]
    clock_skew_ms: Option<i64>,
    #[serde(default)]
    doubt: Option<Doubt>,
}

#[derive(Debug, Deserialize)]
struct Doubt {
    since: Timestamp,
    until: Timestamp,
    #[serde(default)]
    voters: Vec<Name>,
    #[serde(default)]
    silent: bool,
    #[serde(default)]
    refused: bool,
    #[serde(default)]
    remembered: bool,
}

#[derive(Debug, Deserialize)]
struct Name {
    #[serde(default)]
    name: String,
}

#[derive(Debug, Deserialize)]
struct Change {
    at: Timestamp,
    #[serde(default)]
    name: String,
    #[serde(default)]
    was: Option<String>,
    #[serde(default)]
    is: Option<String>,
    #[serde(default)]
    reason: String,
}

/// Returns the report as text.
pub(super) fn format_members(printer: Printer, report: &MembersReport, now: Timestamp) -> String {
    let rows = report.members.iter().map(|member| {
        vec![
            printable(&member.name).into_owned(),
            member.id.clone(),
            printer.paint(&member.state, Tone::of_node(&member.state)),
            member.status.clone(),
            member.since.map(|since| span(now.since(since))).unwrap_or_default(),
            member.generation.to_string(),
            member.incarnation.to_string(),
            member.round_trip_ms.map_or_else(String::new, |ms| format!("{ms:.2}ms")),
            member.clock_skew_ms.map(ahead).unwrap_or_default(),
            member.cluster_addr.clone(),
            member.doubt.as_ref().map(|doubt| doubt.summary(now)).unwrap_or_default(),
        ]
    });
    let header =
        ["NAME", "ID", "STATE", "STATUS", "FOR", "GENERATION", "INCARNATION", "RTT", "CLOCK", "CLUSTER", "SUSPICION"];
    let mut text = printer.format_table(&header, &[], rows.collect());
    let observer = report.members.iter().find(|member| member.id == report.node);
    let observer = observer.map_or(report.node.as_str(), |member| member.name.as_str());
    text.push_str(&format!(
        "\n\nas seen by {}; its local health is {} (0 is best)",
        printable(observer),
        report.local_health
    ));
    if let Some(until) = report.withheld_until {
        text.push_str(&format!("; it was paused, and declares no member down for another {}", span(until.since(now))));
    }
    for wrong in report.conflict.iter().chain(&report.complaints) {
        text.push_str(&format!("\n{}", printer.paint(&printable(wrong), Tone::Bad)));
    }
    let changes = report.history.iter().rev().take(MAX_CHANGES).map(|change| {
        vec![
            format!("{} ago", span(now.since(change.at))),
            printable(&change.name).into_owned(),
            change.was.clone().unwrap_or_else(|| "unknown".to_owned()),
            change.is.clone().unwrap_or_else(|| "forgotten".to_owned()),
            shortened(&change.reason, 80),
        ]
    });
    let changes: Vec<Vec<String>> = changes.collect();
    if !changes.is_empty() {
        text.push_str(&format!(
            "\n\n{}",
            printer.format_table(&["CHANGE", "NAME", "FROM", "TO", "REASON"], &["REASON"], changes)
        ));
    }
    text
}

/// Returns how far a clock is ahead of the node's clock, with a sign.
fn ahead(skew_ms: i64) -> String {
    let sign = if skew_ms < 0 { '-' } else { '+' };
    match skew_ms.unsigned_abs() {
        small @ 0..1_000 => format!("{sign}{small}ms"),
        large => format!("{sign}{}", span(Duration::from_secs(large.saturating_add(500) / 1_000))),
    }
}

impl Doubt {
    fn summary(&self, now: Timestamp) -> String {
        let voters: Vec<&str> = self.voters.iter().map(|voter| voter.name.as_str()).collect();
        let by = match voters.as_slice() {
            [] if self.remembered => "known from an earlier start".to_owned(),
            [] => "no votes".to_owned(),
            voters => format!("by {}", shortened(&voters.join(", "), 60)),
        };
        let probe = match (self.silent, self.refused) {
            (_, true) => "refuses connections",
            (true, false) => "does not answer this node",
            (false, false) => "no failed probe of this node",
        };
        format!("for {}, {} left; {by}; {probe}", span(now.since(self.since)), span(self.until.since(now)))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::output::render::OutputForm;

    #[test]
    fn suspicion_shows_its_voters_and_the_time_left() {
        let now = Timestamp(1_700_000_000_000);
        let report = json!({
            "node": "0000000a",
            "local_health": 2,
            "complaints": ["two processes run as one"],
            "members": [
                {"id": "0000000a", "name": "here", "state": "alive"},
                {"id": "0000000b", "name": "there", "state": "suspect", "incarnation": 7, "round_trip_ms": 0.514, "clock_skew_ms": -7_200_001,
                 "doubt": {"since": Timestamp(now.unix_ms() - 2_000), "until": now + Duration::from_secs(3),
                           "voters": [{"node": "0000000a", "name": "here"}], "silent": true}},
            ],
            "history": [{"at": Timestamp(now.unix_ms() - 2_000), "name": "there", "was": "alive", "is": "suspect",
                         "reason": "does not answer"}],
        });
        let text = format_members(Printer::plain(OutputForm::Wide), &serde_json::from_value(report).unwrap(), now);
        for part in [
            "0.51ms",
            "-2h00m",
            "for 2.0s, 3.0s left; by here; does not answer this node",
            "as seen by here; its local health is 2",
            "two processes run as one",
            "2.0s ago",
        ] {
            assert!(text.contains(part), "{part} is missing in:\n{text}");
        }
    }
}

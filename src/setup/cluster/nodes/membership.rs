//! `flockwork nodes -o wide` shows how one node sees each member, and why.
//!
//! The output has:
//!
//! - for each member its round-trip time and clock difference,
//! - for each suspicion its voters and the time left,
//! - the local health of the node, and its latest state changes with their reasons.

use std::time::Duration;

use flockwork_client::output::render::{Printer, Tone, printable, shortened, span};
use flockwork_model::time::Timestamp;
use flockwork_views::{MembersView, SuspicionVoteView};

/// How many state changes are shown.
const MAX_CHANGES: usize = 10;

/// Returns the report as text.
pub(super) fn format_members(printer: Printer, report: &MembersView, now: Timestamp) -> String {
    let rows = report.members.iter().map(|details| {
        let member = &details.member;
        vec![
            printable(&member.name).into_owned(),
            details.id.to_string(),
            printer.paint(&member.state, Tone::of_node(&member.state)),
            member.status.to_string(),
            span(now.since(member.since)),
            member.generation.0.to_string(),
            member.incarnation.0.to_string(),
            details.round_trip_ms.map_or_else(String::new, |ms| format!("{ms:.2}ms")),
            details.clock_skew_ms.map(ahead).unwrap_or_default(),
            details.cluster_addr.to_string(),
            details.doubt.as_ref().map(|doubt| suspicion_text(doubt, now)).unwrap_or_default(),
        ]
    });
    let header =
        ["NAME", "ID", "STATE", "STATUS", "FOR", "GENERATION", "INCARNATION", "RTT", "CLOCK", "CLUSTER", "SUSPICION"];
    let mut text = printer.format_table(&header, &[], rows.collect());
    let observer = report.members.iter().find(|member| member.id == report.node);
    let observer = observer.map_or_else(|| report.node.to_string(), |details| details.member.name.clone());
    text.push_str(&format!(
        "\n\nas seen by {}; its local health is {} (0 is best)",
        printable(&observer),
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
            printable(&change.node.name).into_owned(),
            change.was.as_ref().map_or_else(|| "unknown".to_owned(), ToString::to_string),
            change.is.as_ref().map_or_else(|| "forgotten".to_owned(), ToString::to_string),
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

fn suspicion_text(doubt: &SuspicionVoteView, now: Timestamp) -> String {
    let voters: Vec<&str> = doubt.voters.iter().map(|voter| voter.name.as_str()).collect();
    let by = match voters.as_slice() {
        [] if doubt.remembered => "known from an earlier start".to_owned(),
        [] => "no votes".to_owned(),
        voters => format!("by {}", shortened(&voters.join(", "), 60)),
    };
    let probe = match (doubt.silent, doubt.refused) {
        (_, true) => "refuses connections",
        (true, false) => "does not answer this node",
        (false, false) => "no failed probe of this node",
    };
    format!("for {}, {} left; {by}; {probe}", span(now.since(doubt.since)), span(doubt.until.since(now)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use flockwork_client::output::render::OutputForm;

    #[test]
    fn suspicion_shows_its_voters_and_the_time_left() {
        let now = Timestamp(1_700_000_000_000);
        let earlier = Timestamp(now.unix_ms() - 2_000);
        let member = |id: &str, name: &str, doubt: serde_json::Value| {
            json!({
                "id": id, "name": name, "state": "alive", "status": "serving", "since": now, "generation": 1, "incarnation": 7,
                "cluster_addr": "127.0.0.1:1", "http_addr": "127.0.0.1:2", "weight": 1, "partitions_held": 1, "ring": "",
                "cluster": {"name": "", "partitions": 1, "replicas": 1, "forget_after_seconds": 1}, "wire_version": 1,
                "version": "", "round_trip_ms": 0.514, "clock_skew_ms": -7_200_001, "doubt": doubt, "suspicions": [],
            })
        };
        let doubt = json!({"since": earlier, "until": now + Duration::from_secs(3), "silent": true, "refused": false,
                           "remembered": false, "voters": [{"node": "0000000a", "name": "here"}]});
        let report = json!({
            "node": "0000000a",
            "local_health": 2,
            "complaints": ["two processes run as one"],
            "members": [member("0000000a", "here", json!(null)), member("0000000b", "there", doubt)],
            "history": [{"at": earlier, "node": "0000000b", "name": "there", "was": "alive", "is": "suspect",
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

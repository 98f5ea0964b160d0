//! Shows how far each node agrees with the others, for `flockwork debug`.

use flockwork_client::output::render::{Printer, Tone, local_time, now, printable, span};
use flockwork_model::id::NodeId;
use flockwork_model::member::Status;
use flockwork_model::time::Timestamp;
use flockwork_views::{ConvergenceView, MovingView, SyncReportView};

use super::format_verdict;

/// The number of partitions that the line `behind` lists.
const MAX_LISTED_PARTITIONS: usize = 10;
/// The number of digits of a ring's fingerprint on a terminal.
const SHORT_RING_DIGITS: usize = 8;

/// The compact form fits 80 columns.
pub(super) fn format_convergence(seen: &ConvergenceView, printer: Printer, is_compact: bool) -> String {
    let verdict = format_verdict(printer, &seen.verdict);
    format!("{verdict}\n\n{}\n\n{}", format_own_state(seen, printer), format_members(seen, printer, is_compact))
}

fn format_own_state(seen: &ConvergenceView, printer: Printer) -> String {
    let observer = seen.members.get(&seen.node).map_or_else(|| seen.node.to_string(), |member| member.name.clone());
    let mut behind: Vec<String> =
        seen.partitions.behind.iter().take(MAX_LISTED_PARTITIONS).map(|partition| partition.0.to_string()).collect();
    if seen.partitions.behind.len() > behind.len() {
        behind.push("…".to_owned());
    }
    let ring = if seen.ring.agree { "all agree on" } else { "not all agree with" };
    let copies = if seen.misplaced_copies == 1 { "copy" } else { "copies" };
    let fields = [
        ("since", format!("{} ago", age(seen.verdict.since))),
        ("seen by", format!("{} ({})", printable(&observer), seen.node)),
        ("in reach", agreement_text(seen)),
        ("ring", format!("{ring} {}", seen.ring.own)),
        ("partitions", format!("{} of {} in sync", seen.partitions.in_sync, seen.partitions.total)),
        ("behind", if behind.is_empty() { "none".to_owned() } else { behind.join(", ") }),
        ("misplaced", format!("{} {copies}", seen.misplaced_copies)),
        ("moving", seen.moving.as_ref().map_or_else(|| "nothing".to_owned(), moving_text)),
    ];
    fields.map(|(name, value)| printer.format_field(name, "partitions".len(), &value)).join("\n")
}

fn format_members(seen: &ConvergenceView, printer: Printer, is_compact: bool) -> String {
    let mut rows = Vec::new();
    for (id, member) in &seen.members {
        let name = printable(&member.name).into_owned();
        let state = printer.paint(&member.state, Tone::of_node(&member.state));
        let ring = match seen.ring.fingerprints.get(id) {
            Some(theirs) if *theirs == seen.ring.own => "same".to_owned(),
            Some(theirs) if is_compact => printer.paint(theirs.get(..SHORT_RING_DIGITS).unwrap_or(theirs), Tone::Bad),
            Some(theirs) => printer.paint(theirs, Tone::Bad),
            None => "-".to_owned(),
        };
        let mut row = if is_compact {
            let is_read_only = member.state == "alive" && member.status == Status::ReadOnly;
            let state = if is_read_only { printer.paint(&member.status.to_string(), Tone::Busy) } else { state };
            vec![name, state, age(member.since), ring]
        } else {
            let (generation, incarnation) = (member.generation.0.to_string(), member.incarnation.0.to_string());
            vec![
                name,
                id.to_string(),
                state,
                member.status.to_string(),
                age(member.since),
                generation,
                incarnation,
                ring,
            ]
        };
        row.extend(format_report(seen, printer, id));
        rows.push(row);
    }
    rows.sort();
    let mut header = if is_compact {
        vec!["MEMBER", "STATE", "FOR", "RING"]
    } else {
        vec!["MEMBER", "ID", "STATE", "STATUS", "FOR", "GENERATION", "INCARNATION", "RING"]
    };
    header.extend(["SEES", "RECORDS", "DIFFERING"]);
    printer.format_table(&header, &["MEMBER"], rows)
}

fn format_report(seen: &ConvergenceView, printer: Printer, member: &NodeId) -> [String; 3] {
    let Some(SyncReportView { members, records, partitions_differing, .. }) = seen.reports.get(member) else {
        return ["-"; 3].map(str::to_owned);
    };
    let tone = if *partitions_differing == 0 { Tone::Good } else { Tone::Busy };
    [members.to_string(), records.to_string(), printer.paint(&partitions_differing.to_string(), tone)]
}

/// Returns a sentence that says whether all live nodes agree, and how many jobs have too few copies.
fn agreement_text(seen: &ConvergenceView) -> String {
    let agreement = if seen.converged { "all live nodes agree" } else { "the live nodes do not agree yet" };
    let jobs = match seen.missing_copies.objects {
        0 => return agreement.to_owned(),
        1 => "1 job has".to_owned(),
        objects => format!("{objects} jobs have"),
    };
    let outlook = match seen.missing_copies.copied_from {
        Some(at) if at <= now() => "and are being copied".to_owned(),
        Some(at) => format!("until {}, then they are copied", local_time(at)),
        None => "until a node joins or returns".to_owned(),
    };
    format!("{agreement}; {jobs} too few copies {outlook}")
}

fn moving_text(moving: &MovingView) -> String {
    let MovingView { records_left, records, records_per_second, partitions_left, partitions, .. } = moving;
    let pace = if *records > 0 { format!(", {records_per_second:.0} per second") } else { String::new() };
    let since = age(moving.since);
    format!("{records_left} of {records} records left{pace}; {partitions_left} of {partitions} partitions, for {since}")
}

fn age(since: Timestamp) -> String {
    span(now().since(since))
}

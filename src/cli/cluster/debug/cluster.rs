//! Shows how far each node agrees with the others, for `flockwork debug`.

use std::collections::BTreeMap;

use flockwork_model::time::Timestamp;
use flockwork_model::verdict::{ClusterState, ClusterVerdict};
use serde::Deserialize;

use super::format_verdict;
use crate::client::{Client, Request};
use crate::output::render::{Printer, Tone, local_time, now, printable, span};

/// The number of partitions that the line `behind` lists.
const MAX_LISTED_PARTITIONS: usize = 10;
/// The number of digits of a ring's fingerprint on a terminal.
const SHORT_RING_DIGITS: usize = 8;

/// Whether a node agrees with the others, and what is left to copy.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Convergence {
    pub(crate) verdict: Option<ClusterVerdict>,
    pub(crate) converged: bool,
    #[serde(default)]
    since: Option<Timestamp>,
    #[serde(default)]
    pub(crate) node: String,
    #[serde(default)]
    reports: BTreeMap<String, Report>,
    #[serde(default)]
    pub(crate) members: BTreeMap<String, MemberView>,
    #[serde(default)]
    ring: Ring,
    #[serde(default)]
    partitions: Partitions,
    #[serde(default)]
    misplaced_copies: u32,
    #[serde(default)]
    missing_copies: MissingCopies,
    #[serde(default)]
    moving: Option<Moving>,
}

#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(default)]
struct MissingCopies {
    objects: u64,
    copied_from: Option<Timestamp>,
}

impl Convergence {
    /// The compact form fits 80 columns.
    pub(super) fn format(&self, printer: Printer, is_compact: bool) -> String {
        let verdict = format_verdict(printer, self.verdict.as_ref());
        format!("{verdict}\n\n{}\n\n{}", self.format_own_state(printer), self.format_members(printer, is_compact))
    }

    fn format_own_state(&self, printer: Printer) -> String {
        let observer = self.members.get(&self.node).map_or(self.node.as_str(), |member| member.name.as_str());
        let mut behind: Vec<String> =
            self.partitions.behind.iter().take(MAX_LISTED_PARTITIONS).map(u32::to_string).collect();
        if self.partitions.behind.len() > behind.len() {
            behind.push("…".to_owned());
        }
        let ring = if self.ring.agree { "all agree on" } else { "not all agree with" };
        let fields = [
            ("since", format!("{} ago", age(self.verdict.as_ref().map(|verdict| verdict.since).or(self.since)))),
            ("seen by", format!("{} ({})", printable(observer), self.node)),
            ("in reach", self.summary()),
            ("ring", format!("{ring} {}", self.ring.own)),
            ("partitions", format!("{} of {} in sync", self.partitions.in_sync, self.partitions.total)),
            ("behind", if behind.is_empty() { "none".to_owned() } else { behind.join(", ") }),
            ("misplaced", format!("{} copies", self.misplaced_copies)),
            ("moving", self.moving.as_ref().map_or_else(|| "nothing".to_owned(), Moving::summary)),
        ];
        fields.map(|(name, value)| printer.format_field(name, "partitions".len(), &value)).join("\n")
    }

    fn format_members(&self, printer: Printer, is_compact: bool) -> String {
        let mut rows = Vec::new();
        for (id, member) in &self.members {
            let name = printable(&member.name).into_owned();
            let state = printer.paint(&member.state, Tone::of_node(&member.state));
            let ring = match self.ring.fingerprints.get(id) {
                Some(theirs) if *theirs == self.ring.own => "same".to_owned(),
                Some(theirs) if is_compact => {
                    printer.paint(theirs.get(..SHORT_RING_DIGITS).unwrap_or(theirs), Tone::Bad)
                }
                Some(theirs) => printer.paint(theirs, Tone::Bad),
                None => "-".to_owned(),
            };
            let mut row = if is_compact {
                let is_read_only = member.state == "alive" && member.status == "readonly";
                let state = if is_read_only { printer.paint(&member.status, Tone::Busy) } else { state };
                vec![name, state, age(member.since), ring]
            } else {
                let (generation, incarnation) = (member.generation.to_string(), member.incarnation.to_string());
                vec![name, id.clone(), state, member.status.clone(), age(member.since), generation, incarnation, ring]
            };
            row.extend(self.format_report(printer, id));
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

    fn format_report(&self, printer: Printer, member: &str) -> [String; 3] {
        let Some(Report { members, records, partitions_differing }) = self.reports.get(member) else {
            return ["-"; 3].map(str::to_owned);
        };
        let tone = if *partitions_differing == 0 { Tone::Good } else { Tone::Busy };
        [members.to_string(), records.to_string(), printer.paint(&partitions_differing.to_string(), tone)]
    }

    /// Returns a sentence that says whether all live nodes agree, and how many jobs have too few copies.
    fn summary(&self) -> String {
        let agreement = if self.converged { "all live nodes agree" } else { "the live nodes do not agree yet" };
        let jobs = match self.missing_copies.objects {
            0 => return agreement.to_owned(),
            1 => "1 job has".to_owned(),
            objects => format!("{objects} jobs have"),
        };
        let outlook = match self.missing_copies.copied_from {
            Some(at) if at <= now() => "and are being copied".to_owned(),
            Some(at) => format!("until {}, then they are copied", local_time(at)),
            None => "until a node joins or returns".to_owned(),
        };
        format!("{agreement}; {jobs} too few copies {outlook}")
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct Moving {
    since: Option<Timestamp>,
    records_left: u64,
    records: u64,
    records_per_second: f64,
    partitions_left: u32,
    partitions: u32,
}

impl Moving {
    fn summary(&self) -> String {
        let Self { records_left, records, records_per_second, partitions_left, partitions, .. } = self;
        let pace = if *records > 0 { format!(", {records_per_second:.0} per second") } else { String::new() };
        let since = self.since.map(|at| format!(", for {}", span(now().since(at)))).unwrap_or_default();
        format!("{records_left} of {records} records left{pace}; {partitions_left} of {partitions} partitions{since}")
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct MemberView {
    name: String,
    pub(crate) state: String,
    status: String,
    since: Option<Timestamp>,
    generation: u64,
    incarnation: u64,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct Ring {
    agree: bool,
    own: String,
    fingerprints: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct Partitions {
    total: u32,
    in_sync: u32,
    behind: Vec<u32>,
}

#[derive(Debug, Clone, Deserialize)]
struct Report {
    members: u32,
    records: u64,
    partitions_differing: u32,
}

/// Returns the request for a [`Convergence`].
pub(crate) fn convergence_request() -> Request {
    Request::get("/debug/convergence")
}

/// Returns the reason if the cluster is split. It only adds to another message, so an error gives `None`.
pub(crate) async fn split_reason(client: &Client) -> Option<String> {
    let verdict = client.read::<Convergence>(&convergence_request()).await.ok()?.verdict?;
    if verdict.state == ClusterState::Split { Some(verdict.reason) } else { None }
}

fn age(since: Option<Timestamp>) -> String {
    since.map(|at| span(now().since(at))).unwrap_or_default()
}

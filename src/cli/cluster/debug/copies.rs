//! Shows each copy of a job with its vector clock, for `flockwork debug JOB`.

use std::collections::BTreeMap;

use flockwork_model::job::JobState;
use flockwork_model::verdict::ClusterVerdict;
use serde::Deserialize;

use super::format_verdict;
use crate::output::render::{Printer, Tone, printable};

#[derive(Debug, Deserialize)]
pub(super) struct Copies {
    pub(super) id: String,
    verdict: Option<ClusterVerdict>,
    replicas: Vec<JobCopy>,
}

/// Versions before 0.5.0 send neither `relation` nor `clock_by_name`.
#[derive(Debug, Deserialize)]
struct JobCopy {
    name: String,
    relation: Option<String>,
    clock: Option<BTreeMap<String, u64>>,
    clock_by_name: Option<BTreeMap<String, u64>>,
    record: Option<Record>,
}

#[derive(Debug, Deserialize)]
struct Record {
    state: JobState,
    #[serde(rename = "final", default)]
    is_final: bool,
}

impl Copies {
    pub(super) fn format(&self, printer: Printer) -> String {
        let copies = self.replicas.iter().filter(|copy| copy.relation.is_some() || copy.record.is_some());
        let mut rows: Vec<Vec<String>> = copies.map(|copy| copy.row(printer)).collect();
        rows.sort();
        let table = printer.format_table(&["NODE", "COPY", "STATE", "VECTOR CLOCK"], &["VECTOR CLOCK"], rows);
        format!("{}\n\ncopies of job {}\n{table}", format_verdict(printer, self.verdict.as_ref()), self.id)
    }
}

impl JobCopy {
    fn row(&self, printer: Printer) -> Vec<String> {
        let relation = self.relation.as_deref().unwrap_or("-");
        vec![
            printable(&self.name).into_owned(),
            printer.paint(relation, if relation == "equal" { Tone::Good } else { Tone::Busy }),
            self.record.as_ref().map_or("-", |record| record.state.as_str()).to_owned(),
            self.format_clock(),
        ]
    }

    fn format_clock(&self) -> String {
        if self.record.as_ref().is_some_and(|record| record.is_final) {
            return "sealed: a final record needs none".to_owned();
        }
        let Some(clock) = self.clock_by_name.as_ref().or(self.clock.as_ref()) else { return "-".to_owned() };
        let entries: Vec<String> =
            clock.iter().map(|(writer, counter)| format!("{}:{counter}", printable(writer))).collect();
        entries.join(" ")
    }
}

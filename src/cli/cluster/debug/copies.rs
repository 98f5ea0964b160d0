//! Shows each copy of a job with its vector clock, for `flockwork debug JOB`.

use flockwork_views::{CopiesView, CopyView};

use super::format_verdict;
use crate::output::render::{Printer, Tone, printable};

pub(super) fn format_copies(job: &CopiesView, printer: Printer) -> String {
    let copies = job.replicas.iter().filter(|copy| copy.relation.is_some() || copy.record.is_some());
    let mut rows: Vec<Vec<String>> = copies.map(|copy| row(copy, printer)).collect();
    rows.sort();
    let table = printer.format_table(&["NODE", "COPY", "STATE", "VECTOR CLOCK"], &["VECTOR CLOCK"], rows);
    format!("{}\n\ncopies of job {}\n{table}", format_verdict(printer, job.verdict.as_ref()), job.id)
}

fn row(copy: &CopyView, printer: Printer) -> Vec<String> {
    let relation = copy.relation.as_ref().map_or_else(|| "-".to_owned(), ToString::to_string);
    vec![
        printable(&copy.node.name).into_owned(),
        printer.paint(&relation, if relation == "equal" { Tone::Good } else { Tone::Busy }),
        copy.record.as_ref().map_or("-", |record| record.state.as_str()).to_owned(),
        format_clock(copy),
    ]
}

fn format_clock(copy: &CopyView) -> String {
    if copy.record.as_ref().is_some_and(|record| record.is_final) {
        return "sealed: a final record needs none".to_owned();
    }
    let Some(clock) = copy.clock_by_name.as_ref().or(copy.clock.as_ref()) else { return "-".to_owned() };
    let entries: Vec<String> =
        clock.iter().map(|(writer, counter)| format!("{}:{counter}", printable(writer))).collect();
    entries.join(" ")
}

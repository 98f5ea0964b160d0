//! Shows each copy of a job with its vector clock, and its last merges, for `flockwork debug JOB`.

use flockwork_client::output::render::{OutputForm, Printer, Tone, local_time, printable};
use flockwork_views::{CopiesView, CopyView, MergeTraceView};

use super::format_verdict;

pub(super) fn format_copies(job: &CopiesView, printer: Printer) -> String {
    let copies = job.replicas.iter().filter(|copy| copy.relation.is_some() || copy.record.is_some());
    let mut rows: Vec<Vec<String>> = copies.map(|copy| row(copy, printer)).collect();
    rows.sort();
    let table = printer.format_table(&["NODE", "COPY", "STATE", "VECTOR CLOCK"], &["VECTOR CLOCK"], rows);
    let mut parts = vec![format_verdict(printer, &job.verdict), format!("copies of job {}\n{table}", job.id)];
    for merge in &job.merges {
        let receiver = printable(&merge.receiver.name);
        let time = local_time(merge.at);
        parts.push(format!("{receiver} merged two concurrent copies at {time}\n{}", format_merge(merge, printer)));
    }
    parts.join("\n\n")
}

pub(crate) fn format_merge(merge: &MergeTraceView, printer: Printer) -> String {
    let [own, received] = [&merge.receiver, &merge.sender].map(|node| format!("ON {}", printable(&node.name)));
    let cell = |text: &String| if text.is_empty() { "-".to_owned() } else { printable(text).into_owned() };
    let rows =
        merge.rows.iter().map(|row| [&row.part, &row.own, &row.received, &row.merged, &row.rule].map(cell).to_vec());
    // A shortened clock would say nothing. In the wide form, a narrow terminal gets the last columns below the others.
    let mut printer = printer;
    printer.form = OutputForm::Wide;
    printer.format_table(&["PART", &own, &received, "MERGED", "RULE"], &[], rows.collect())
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

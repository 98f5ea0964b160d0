//! `flockwork impact` shows what would happen if a node stopped now.

use std::io;
use std::time::Duration;

use flockwork_client::output::render::{Printer, Tone, printable, shortened, span};
use flockwork_model::file::listed;
use flockwork_views::{ImpactView, short_id};

/// Names the jobs whose files are only on the node. No drain moves these.
pub(crate) fn unstored_files(report: &ImpactView) -> Option<String> {
    let jobs = listed(report.jobs.unstored.iter().map(ToString::to_string), report.jobs.unstored.len())?;
    Some(format!("only it has the files of {jobs}; `flockwork fetch ID --running` copies them"))
}

/// Prints one line for each kind of thing that depends on the node, with what would happen to it.
pub(super) fn print_impact(printer: Printer, report: &ImpactView) -> io::Result<()> {
    let (jobs, records, partitions) = (&report.jobs, &report.records, &report.partitions);
    let bad = |count: u64| if count > 0 { Tone::Bad } else { Tone::Good };
    let row =
        |what: &str, count: u64, then: &str, tone| vec![what.to_owned(), count.to_string(), printer.paint(then, tone)];
    let stuck = if jobs.running == 0 && report.members.alive == 0 {
        "it runs no job".to_owned()
    } else if jobs.stuck_jobs.is_empty() {
        "other nodes can run all of its jobs".to_owned()
    } else {
        let named: Vec<String> = jobs.stuck_jobs.iter().map(|id| format!("{:.8}", id.to_string())).collect();
        format!("no other node can run them: {}", named.join(", "))
    };
    let running = if jobs.stuck == 0 { "would start again on other nodes" } else { "would be interrupted" };
    let mut rows = vec![
        row("running jobs", jobs.running, running, Tone::Plain),
        row("jobs stuck", jobs.stuck, &stuck, bad(jobs.stuck)),
        row(
            "partitions owned",
            u64::from(partitions.owned),
            "groups of jobs that other nodes would then schedule",
            Tone::Plain,
        ),
        row(
            "partitions stored",
            u64::from(partitions.kept),
            "groups of jobs that other nodes would then store",
            Tone::Plain,
        ),
        row("job records stored", records.kept, "of which:", Tone::Plain),
        row(
            "  below majority",
            records.below_majority,
            "would have too few copies on other nodes",
            bad(records.below_majority),
        ),
        row(
            "  only there",
            records.only_here,
            "would be out of reach, for lack of another copy",
            bad(records.only_here),
        ),
    ];
    if let Some(named) = listed(jobs.long_logs.iter().copied().map(short_id), jobs.long_logs.len()) {
        let then = format!("would lose their beginning: {named}");
        rows.push(row("long logs", jobs.long_logs.len() as u64, &then, Tone::Bad));
    }
    if report.warning.is_some() {
        let then = printer.paint("no node can count them now", Tone::Bad);
        rows.push(vec!["further losses".to_owned(), "?".to_owned(), then]);
    }
    if partitions.unknown > 0 {
        let then = format!("of {}: their owners did not answer", partitions.total);
        rows.push(row("partitions unknown", u64::from(partitions.unknown), &then, Tone::Bad));
    }
    let left = if report.members.majority {
        ("a majority of all members", Tone::Good)
    } else {
        ("no majority: jobs with --on-partition pause stop", Tone::Bad)
    };
    rows.push(row("nodes left alive", u64::from(report.members.alive), left.0, left.1));
    let verdict = if let Some(files) = unstored_files(report) {
        printer.paint(&format!("not safe to remove: {files}"), Tone::Bad)
    } else if let Some(warning) = &report.warning {
        printer.paint(&format!("not safe to remove: {}", printable(warning)), Tone::Bad)
    } else if report.safe && jobs.running > 0 {
        printer.paint("its jobs would repeat unsaved work: `flockwork drain` waits for them", Tone::Bad)
    } else if report.safe && !report.members.majority {
        // A node that has left in an orderly way no longer counts for the majority.
        let cost = "jobs with --on-partition pause stop, and the jobs of a silent node restart later";
        printer.paint(
            &format!("no data would be lost, but while it is down the others are no majority: {cost}"),
            Tone::Bad,
        )
    } else if report.safe {
        printer.paint("safe to stop: nothing would be lost or wait for it", Tone::Good)
    } else {
        printer.paint("not safe to stop: drain it first", Tone::Bad)
    };
    printer.message(&format!("{} ({}), {}: {verdict}", printable(&report.name), report.node, report.state))?;
    printer.table(&["IF IT STOPPED NOW", "COUNT", "RESULT"], &["RESULT"], rows)?;
    if jobs.unsaved.is_empty() {
        return Ok(());
    }
    let rows = jobs.unsaved.iter().map(|work| {
        let (id, task) = work.job.split_at(work.job.find('.').unwrap_or(work.job.len()));
        let person = shortened(work.submitted_by.as_deref().unwrap_or("-"), 24);
        vec![format!("{id:.8}{task}"), person, span(Duration::from_secs(work.seconds)), shortened(&work.title, 48)]
    });
    printer.line("")?;
    printer.table(&["ID", "PERSON", "WOULD LOSE", "JOB"], &["PERSON", "JOB"], rows.collect())
}

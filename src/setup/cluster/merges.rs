//! `flockwork merges` shows which nodes were down, and which attempts of a job overlapped.

use std::time::Duration;

use clap::Args;
use flockwork_client::output::error::{Outcome, exit};
use flockwork_client::output::render::{OutputForm, Printer, Tone, joined, now, printable, shortened, span};
use flockwork_client::session::Session;
use flockwork_model::id::ObjectId;
use flockwork_model::time::Timestamp;
use flockwork_views::{MergedJobView, MergesView, PairView, QueueExcessView, RunView};

/// `flockwork merges`.
#[derive(Debug, Clone, Copy, Args)]
pub struct MergesArgs {}

pub async fn merges(session: &Session, _: MergesArgs) -> Outcome {
    let answer = session.client()?.merges().raw().await?;
    let report = answer.read()?;
    let printer = session.printer;
    match printer.form {
        OutputForm::Json | OutputForm::Jsonl => printer.json(&answer.body)?,
        OutputForm::Id => {
            for job in &report.jobs {
                printer.line(&job.id.to_string())?;
            }
        }
        OutputForm::Table | OutputForm::Wide => printer.message(&format_report(printer, &report, now()))?,
    }
    Ok(exit::SUCCESS)
}

fn format_report(printer: Printer, report: &MergesView, now: Timestamp) -> String {
    let mut text = format!("as seen by {}\n\n", printable(&report.node.name));
    if report.absences.is_empty() {
        text.push_str("no node was down, as far as this node remembers");
    } else {
        let rows = report.absences.iter().map(|absence| {
            let (length, is_back) = match absence.until {
                Some(until) => (span(until.since(absence.from)), printer.paint("is back", Tone::Good)),
                None => (span(now.since(absence.from)), printer.paint("is down", Tone::Bad)),
            };
            vec![
                printable(&absence.node.name).into_owned(),
                format!("{} ago", span(now.since(absence.from))),
                length,
                is_back,
                shortened(&absence.reason, 60),
            ]
        });
        text.push_str(&printer.format_table(&["NODE", "SINCE", "FOR", "NOW", "REASON"], &["REASON"], rows.collect()));
    }
    let pairs = report.jobs.iter().flat_map(|job| job.overlaps.iter().map(move |pair| (job, pair)));
    let rows: Vec<Vec<String>> = pairs.map(|(job, pair)| row(printer, job, pair, now)).collect();
    text.push_str("\n\n");
    if rows.is_empty() {
        text.push_str("no attempts overlapped");
    } else {
        let header = ["JOB", "NAME", "STATE", "ATTEMPT", "OTHER ATTEMPT", "OVERLAP", "SINCE"];
        text.push_str(&printer.format_table(&header, &["NAME"], rows));
        text.push_str(&format!(
            "\n\n{} certainly overlapped, and {} more may have; each job has one state",
            counted(report.certain, "pair of attempts", "pairs of attempts"),
            report.possible
        ));
        text.push_str("\n`flockwork debug JOB` shows how the copies of a job have merged");
    }
    for QueueExcessView { queue, running, limit, from, until } in &report.queues {
        let (length, ago) = (span(until.unwrap_or(now).since(*from)), span(now.since(*from)));
        text.push_str(&format!("\n\nqueue {queue}: {running} at once for {length}, {limit} allowed ({ago} ago)"));
    }
    if report.more {
        text.push_str("\nonly the newest are shown");
    }
    if !report.missing.is_empty() {
        text.push_str(&format!("\nthese nodes did not answer, and may know of more: {}", joined(&report.missing)));
    }
    text
}

fn row(printer: Printer, job: &MergedJobView, pair: &PairView, now: Timestamp) -> Vec<String> {
    let run = |run: &RunView| format!("{} on {}: {}", run.number, printable(&run.node.name), run.phase);
    let overlap = match (pair.seconds, pair.certain) {
        (Some(0.0), false) => "none by their clocks".to_owned(),
        (Some(seconds), true) => seconds_text(seconds),
        (Some(seconds), false) => format!("possibly, up to {}", seconds_text(seconds)),
        (None, true) => "ongoing".to_owned(),
        (None, false) => "possibly".to_owned(),
    };
    let digits = |id: &ObjectId| format!("{:.8}", id.to_string());
    let id = match (&job.array, job.number) {
        (Some(array), Some(number)) => format!("{}.{number}", digits(array)),
        _ => digits(&job.id),
    };
    vec![
        id,
        shortened(&job.title, 30),
        printer.paint(job.state.as_str(), Tone::of_job(job.state)),
        run(&pair.first),
        run(&pair.second),
        overlap,
        pair.from.map(|from| format!("{} ago", span(now.since(from)))).unwrap_or_default(),
    ]
}

fn seconds_text(seconds: f64) -> String {
    span(Duration::try_from_secs_f64(seconds).unwrap_or_default())
}

fn counted(count: usize, one: &str, many: &str) -> String {
    format!("{count} {}", if count == 1 { one } else { many })
}

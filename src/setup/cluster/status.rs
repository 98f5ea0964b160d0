//! `flockwork status` says in a sentence whether all is well, counts the jobs, and lists what needs attention.
//!
//! The sentence and the list come from the node, so the web console shows the same words.

use std::time::Duration;

use flockwork_client::output::error::{Outcome, exit};
use flockwork_client::output::render::{OutputForm, Printer, Tone, printable};
use flockwork_client::session::Session;
use flockwork_model::job::JobState;
use flockwork_views::{AttentionKind, AttentionView, Condition, JobNumbersView, SummaryView};

/// A node answers before it has counted many jobs. The command then asks again, at most this often.
const MAX_REPEATS: u32 = 20;

const REPEAT_DELAY: Duration = Duration::from_millis(250);

/// Failures of this age are only counted, except for the latest ones and with `-o wide`.
const OLD_FAILURE: Duration = Duration::from_hours(24);
const LATEST_FAILURES: usize = 3;

pub async fn status(session: &Session) -> Outcome {
    let client = session.client()?;
    let mut answer = client.summary().raw().await?;
    let mut summary = answer.read()?;
    for _ in 0..MAX_REPEATS {
        if !summary.jobs.counting {
            break;
        }
        tokio::time::sleep(REPEAT_DELAY).await;
        answer = client.summary().raw().await?;
        summary = answer.read()?;
    }
    let printer = session.printer;
    match printer.form {
        OutputForm::Json | OutputForm::Jsonl | OutputForm::Id => printer.json(&answer.body)?,
        OutputForm::Table | OutputForm::Wide => printer.line(&format_summary(printer, &summary))?,
    }
    Ok(exit::SUCCESS)
}

fn format_summary(printer: Printer, summary: &SummaryView) -> String {
    let tone = match summary.condition.known() {
        Some(Condition::MemberDown | Condition::NoMajority) => Tone::Bad,
        _ => Tone::of_cluster(summary.verdict.state),
    };
    let lines: Vec<String> =
        summary.headline.iter().map(|line| printer.paint(&printer.wrapped(&printable(line)), tone)).collect();
    let mut text = lines.join("\n");
    let JobNumbersView { complete, by_state, ran_twice, .. } = &summary.jobs;
    let states =
        [JobState::Pending, JobState::Running, JobState::Succeeded, JobState::Failed, JobState::Cancelled].into_iter();
    let mut numbers: Vec<(&str, usize)> =
        states.map(|state| (state.as_str(), by_state.get(&state).copied().unwrap_or(0))).collect();
    if *ran_twice > 0 {
        numbers.push(("ran twice", *ran_twice));
    }
    let width = numbers.iter().map(|(_, number)| number.to_string().len()).max().unwrap_or(0);
    text.push('\n');
    for (name, number) in numbers {
        text.push_str(&format!("\n{}", printer.format_field(name, 9, &format!("{number:>width$}"))));
    }
    let tasks = &summary.tasks;
    if tasks.by_state != *by_state && !tasks.by_state.is_empty() {
        let counts: Vec<String> =
            tasks.by_state.iter().map(|(state, count)| format!("{count} {}", state.as_str())).collect();
        let line = format!("\nAn array counts as one job here. Counted by tasks: {}", counts.join(", "));
        text.push_str(&printer.wrapped(&line));
    }
    if !complete {
        text.push_str("\nthere may be more jobs than these");
    }
    if !summary.attention.is_empty() {
        text.push_str(&format!("\n\n{}", printer.paint("needs attention", Tone::Strong)));
    }
    let (mut failures, mut older) = (0, 0);
    for AttentionView { kind, text: problem, command, examples, .. } in &summary.attention {
        if kind.known() == Some(AttentionKind::Failed) {
            failures += 1;
            let is_old = examples.first().is_some_and(|job| summary.as_of.since(job.at) >= OLD_FAILURE);
            if is_old && failures > LATEST_FAILURES && !matches!(printer.form, OutputForm::Wide) {
                older += 1;
                continue;
            }
        }
        text.push_str(&format!("\n{}", printer.format_field("-", 1, &printable(problem))));
        text.push_str(&format!("\n     {}", printer.paint(&printable(command), Tone::Faint)));
    }
    if older > 0 {
        text.push_str(&format!("\n-  failures that are over a day old: {older} more\n     flockwork status -o wide"));
    }
    if summary.attention_omitted > 0 {
        text.push_str(&format!("\nand {} more", summary.attention_omitted));
    }
    text
}

#[cfg(test)]
mod tests {
    use flockwork_views::{TaskNumbersView, ViewerView};
    use serde_json::json;

    use super::*;

    #[test]
    fn sentence_comes_first_and_each_problem_has_its_command() {
        let by_state = [(JobState::Running, 3), (JobState::Succeeded, 198)].into();
        let summary = json!({
            "condition": "member_down",
            "verdict": {"state": "converged", "reason": "2 nodes agree", "nodes": [], "since": "2026-01-01T00:00:00Z"},
            "headline": ["node-3 has been down for 12 s. Its 3 jobs run elsewhere."],
            "tasks": TaskNumbersView::default(), "viewer": ViewerView::default(),
            "sentence": "node-3 has been down for 12 s. Its 3 jobs run elsewhere.",
            "jobs": JobNumbersView { complete: true, by_state, ran_twice: 6, ..JobNumbersView::default() },
            "node": {"node": "0000000a", "name": "node-1"}, "as_of": "2026-01-01T00:00:00Z",
            "members": 3, "members_alive": 2, "member_changes": [],
            "attention": [{"kind": "ran_twice", "text": "6 jobs ran twice at the same time", "command": "flockwork merges"}],
            "attention_omitted": 0,
        });
        let mut summary: SummaryView = serde_json::from_value(summary).expect("a summary");
        let text = format_summary(Printer::plain(OutputForm::Table), &summary);
        let expected = "node-3 has been down for 12 s. Its 3 jobs run elsewhere.\n\npending      0\nrunning      3\n\
                        succeeded  198\nfailed       0\ncancelled    0\nran twice    6\n\nneeds attention\n\
                        -  6 jobs ran twice at the same time\n     flockwork merges";
        assert_eq!(text, expected);

        for day in [31, 30, 29, 28, 27] {
            let job = json!({"id": "0".repeat(32), "title": "fit", "at": format!("2025-12-{day}T12:00:00Z")});
            let entry = json!({"kind": "failed", "text": format!("day {day}"), "command": "", "examples": [job]});
            summary.attention.push(serde_json::from_value(entry).expect("an entry"));
        }
        let text = format_summary(Printer::plain(OutputForm::Table), &summary);
        assert!(text.contains("day 29") && !text.contains("day 28") && text.contains("old: 2 more"), "{text}");
        assert!(format_summary(Printer::plain(OutputForm::Wide), &summary).contains("day 27"));
    }
}

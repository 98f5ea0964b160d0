//! Reads the last lines of a job's output for `flockwork job`, without reading the whole log.

use std::time::Duration;

use flockwork_client::http::Client;
use flockwork_client::http::endpoints::LogQuery;
use flockwork_client::output::render::shortened;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::round::RankPhase;
use flockwork_model::wire::Stream;
use flockwork_views::JobView;

const MAX_LINES: usize = 10;
const MAX_LINE_CHARS: usize = 200;

/// How much of each output is requested. This is less than the job's record has, so an ended job needs no executor.
const REQUESTED_BYTES: usize = 4 << 10;

/// A running job can write without a pause, and its node may be unreachable.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the last lines of both outputs, safe for a terminal. There are none if the output cannot be read in time.
pub(super) async fn last_lines(client: &Client, job: &JobView) -> Vec<String> {
    if job.attempts.iter().all(|attempt| attempt.started_at.is_none()) {
        return Vec::new();
    }
    let output = read_end(client, job.id, None).await;
    let ranks = job.representative_attempt().into_iter().flat_map(|attempt| attempt.ranks.iter().enumerate());
    let failed: Vec<usize> =
        ranks.filter(|(_, rank)| rank.end == Some(RankPhase::Failed.into())).map(|it| it.0).collect();
    let mut lines = lines_of(&of_ranks(&output, &failed).unwrap_or(output));
    if job.state == JobState::Failed && failed.is_empty() && lines.len() == MAX_LINES {
        // Standard output may still wait in a buffer when the error is written, and then follows it.
        let error = lines_of(&read_end(client, job.id, Some(Stream::Stderr)).await).pop();
        if let Some(error) = error.filter(|error| !lines.contains(error)) {
            lines[0] = error;
        }
    }
    lines
}

async fn read_end(client: &Client, job: ObjectId, stream: Option<Stream>) -> String {
    let query = LogQuery { stream, last_bytes: Some(REQUESTED_BYTES), ..LogQuery::default() };
    let mut bytes = Vec::new();
    let reading = async {
        let Ok(mut stream) = client.log_text(job, query).open().await else { return };
        while let Ok(Some(part)) = stream.next().await {
            bytes.extend_from_slice(&part);
            bytes.drain(..bytes.len().saturating_sub(2 * REQUESTED_BYTES));
        }
    };
    // The bytes that have arrived until then are shown.
    let _ = tokio::time::timeout(READ_TIMEOUT, reading).await;
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Returns the lines that these ranks have written, or `None` if there are none.
fn of_ranks(output: &str, ranks: &[usize]) -> Option<String> {
    let labels: Vec<String> = ranks.iter().map(|rank| format!("[{rank}] ")).collect();
    let lines = output.split_inclusive('\n').filter(|line| labels.iter().any(|label| line.starts_with(label)));
    Some(lines.collect::<String>()).filter(|text| !text.is_empty())
}

fn lines_of(output: &str) -> Vec<String> {
    let text = console::strip_ansi_codes(output);
    let lines: Vec<&str> = text.trim_end().lines().collect();
    let shown = |line: &&str| {
        // A progress bar draws its line again after each carriage return.
        let newest = line.rsplit('\r').find(|part| !part.is_empty()).unwrap_or_default();
        shortened(&newest.replace('\t', "    "), MAX_LINE_CHARS)
    };
    lines[lines.len().saturating_sub(MAX_LINES)..].iter().map(shown).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_have_no_control_characters_and_progress_bars_show_their_last_state() {
        assert_eq!(lines_of("\x1b[31mred\x1b[0m\r\n10%\r20%\r\na\tb\x07\n\n"), ["red", "20%", "a    b\\u{7}"]);
        assert_eq!(lines_of(&"line\n".repeat(50)).len(), MAX_LINES);
        assert!(lines_of("").is_empty());
    }

    #[test]
    fn lines_of_failed_ranks_are_selected() {
        assert_eq!(of_ranks("[1] error\n[0] stopped\n[10] too\n", &[1]).unwrap(), "[1] error\n");
        assert_eq!(of_ranks("[0] stopped\n", &[1]), None);
    }
}

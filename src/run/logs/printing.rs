//! Writes the output of a job to the streams of the command, around a progress bar.

use flockwork_client::output::render::note;
use flockwork_model::time::Timestamp;
use flockwork_model::wire::Stream;
use indicatif::ProgressBar;

use super::one_run::OneRun;

/// The next item to print.
#[derive(Debug)]
pub(super) enum Output {
    /// Output, and when it was written.
    Bytes(Stream, Option<Timestamp>, Vec<u8>),
    /// A note for people, printed to standard error.
    Note(String),
    /// Earlier bytes of the next output were not requested. If [`keep_last`] leaves this item, they belong to the tail.
    Unrequested,
}

/// Blocks while the reader of a pipe is slow. Returns the spinner, unless the output has removed it.
pub(super) fn print(
    queued: Vec<Output>,
    mut spinner: Option<ProgressBar>,
    mut one_run: Option<&mut OneRun>,
) -> std::io::Result<Option<ProgressBar>> {
    for output in queued {
        let (stream, bytes) = match output {
            Output::Note(text) => {
                note(&text);
                continue;
            }
            Output::Unrequested => continue,
            Output::Bytes(stream, _, bytes) => (stream, bytes),
        };
        let mut write = || match &mut one_run {
            Some(one_run) if stream == Stream::Stdout => one_run.write(&bytes),
            Some(_) | None => write_now(stream, &bytes),
        };
        // The bar is hidden while output is written. It cannot share a line with output, so an incomplete line
        // removes the bar.
        match spinner.take_if(|_| !bytes.ends_with(b"\n")) {
            Some(bar) => {
                bar.suspend(write)?;
                // A finished bar with a length is not shown again by `show_status`.
                bar.set_length(1);
                bar.finish_and_clear();
            }
            None => match &spinner {
                Some(bar) => bar.suspend(write)?,
                None => write()?,
            },
        }
    }
    Ok(spinner)
}

/// Removes all output before the last `count` lines. Returns whether there was any.
pub(super) fn keep_last(queued: &mut Vec<Output>, count: usize) -> bool {
    let mut left = count;
    let mut is_last_piece = true;
    for at in (0..queued.len()).rev() {
        let Output::Bytes(_, _, bytes) = &mut queued[at] else { continue };
        // A line break at the very end begins no further line.
        let mut end = bytes.len() - usize::from(std::mem::take(&mut is_last_piece) && bytes.ends_with(b"\n"));
        while left > 0 {
            let Some(line_break) = bytes[..end].iter().rposition(|byte| *byte == b'\n') else { break };
            left -= 1;
            end = line_break;
        }
        if left == 0 {
            bytes.drain(..usize::min(end + 1, bytes.len()));
            queued.drain(..at);
            return true;
        }
    }
    false
}

/// Writes to standard output or standard error, and flushes it, so that errors are returned here.
pub fn write_now(stream: Stream, bytes: &[u8]) -> std::io::Result<()> {
    use std::io::Write;
    match stream {
        Stream::Stdout => {
            let mut out = std::io::stdout().lock();
            out.write_all(bytes).and_then(|()| out.flush())
        }
        Stream::Stderr => std::io::stderr().lock().write_all(bytes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns what is left of the pieces.
    fn last(count: usize, pieces: &[&str]) -> String {
        let mut queued: Vec<Output> =
            pieces.iter().map(|piece| Output::Bytes(Stream::Stdout, None, piece.as_bytes().to_vec())).collect();
        keep_last(&mut queued, count);
        let text = |output: &Output| match output {
            Output::Bytes(_, _, bytes) => String::from_utf8_lossy(bytes).into_owned(),
            Output::Note(text) => text.clone(),
            Output::Unrequested => String::new(),
        };
        queued.iter().map(text).collect()
    }

    #[test]
    fn tail_keeps_the_last_lines() {
        assert_eq!(last(2, &["a\nb\nc\n"]), "b\nc\n");
        assert_eq!(last(2, &["a\nb\n", "c"]), "b\nc");
        assert_eq!(last(2, &["a\nb", "\nc", "\n"]), "b\nc\n");
        assert_eq!(last(9, &["a\nb\n"]), "a\nb\n");
        assert_eq!(last(0, &["a\nb\n"]), "");
    }
}

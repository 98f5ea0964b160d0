//! `UntidyLines` finds the lines of `.flockworkignore` that miss the path which the user has meant, as `data/  # large` does.
//!
//! Such a line would send private files without a word. It counts if it matches no entry of the project while its tidied form
//! matches one, so a valid pattern with unusual characters keeps its meaning.

use std::path::{Path, PathBuf};

use flockwork_client::output::error::Failure;
use flockwork_client::output::render::printable;
use flockwork_model::file::quoted_pattern;
use ignore::gitignore::{Gitignore, GitignoreBuilder};

use super::written::real_path;

const QUOTES: [char; 7] = ['"', '\'', '`', '“', '”', '‘', '’'];

#[derive(Debug, Default)]
pub(super) struct UntidyLines(Vec<Line>);

#[derive(Debug)]
struct Line {
    file: PathBuf,
    number: usize,
    written: Pattern,
    tidied: Pattern,
}

#[derive(Debug)]
struct Pattern {
    text: String,
    /// The error says why the text is no pattern.
    matcher: Result<Gitignore, ignore::Error>,
    has_matched: bool,
}

impl Pattern {
    fn new(dir: &Path, text: &str) -> Self {
        let matcher = GitignoreBuilder::new(dir).add_line(None, text).and_then(|builder| builder.build());
        Self { text: text.to_owned(), matcher, has_matched: false }
    }
}

impl UntidyLines {
    /// Adds the lines of the file in `dir`.
    pub(super) fn add(&mut self, dir: &Path, file: &Path, lines: &[String]) {
        for (line, number) in lines.iter().zip(1..).filter(|(line, _)| !line.starts_with('#')) {
            let (written, tidied) = (Pattern::new(dir, line), tidied(dir, line));
            if tidied != *line || written.matcher.is_err() {
                self.0.push(Line { file: file.to_owned(), number, written, tidied: Pattern::new(dir, &tidied) });
            }
        }
    }

    pub(super) fn handle_entry(&mut self, root: &Path, name: &str, is_dir: bool) {
        for pattern in self.0.iter_mut().flat_map(|line| [&mut line.written, &mut line.tidied]) {
            if let (Ok(matcher), false) = (&pattern.matcher, pattern.has_matched) {
                let path = root.join(name);
                pattern.has_matched = path.starts_with(matcher.path()) && !matcher.matched(path, is_dir).is_none();
            }
        }
    }

    /// Call this after the last entry.
    pub(super) fn check(&self) -> Result<(), Failure> {
        for Line { file, number, written, tidied } in &self.0 {
            let place = format!("{}, line {number}: `{}`", file.display(), printable(&written.text));
            if tidied.has_matched && !written.has_matched {
                return Err(Failure::usage(format!("{place} matches no file"))
                    .with_hint(format!("write `{}`, and put a comment on a line of its own", tidied.text)));
            }
            if let Err(error) = &written.matcher {
                return Err(Failure::usage(format!("{place} is no pattern: {error}"))
                    .with_hint("separate directories with `/`, and put `\\` before each `[` or `{` of a name"));
            }
        }
        Ok(())
    }
}

/// Returns the line without comment, indentation and quotes, with slashes, and with a path that begins in `dir`.
fn tidied(dir: &Path, line: &str) -> String {
    let comment = line.match_indices('#').find(|(at, _)| line[..*at].ends_with(char::is_whitespace));
    let text = comment.map_or(line, |(at, _)| &line[..at]).trim().trim_end_matches([',', ';']).trim_matches(QUOTES);
    let (sign, text) = text.strip_prefix('!').map_or(("", text), |rest| ("!", rest.trim().trim_matches(QUOTES)));
    // At the beginning, a backslash escapes a character such as `#`.
    let mut text = if text.starts_with('\\') { text.to_owned() } else { text.replace('\\', "/").replace("//", "/") };
    let absolute = match text.strip_prefix("~/") {
        Some(rest) => std::env::home_dir().map(|home| home.join(rest)),
        None => text.starts_with('/').then(|| PathBuf::from(&text)),
    };
    if let Some(real) = absolute.and_then(|path| real_path(&path))
        && let Ok(below) = real.strip_prefix(dir)
    {
        text = format!("/{}", below.display());
    } else if let Some(below) = text.strip_prefix("./") {
        text = format!("/{below}");
    }
    if text.contains(['[', '{', '}']) && dir.join(text.trim_start_matches('/')).exists() {
        text = quoted_pattern(&text);
    }
    format!("{sign}{text}")
}

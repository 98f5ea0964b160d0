//! Lets `{}`, its parts and each column in the field `run` of a step stand for one word of text.
//!
//! The shell gets the line of a task from the environment, and so never reads it as code. The quotes around the variable
//! depend on those around `{}`.

use std::collections::BTreeSet;

use crate::submit::warnings::of_options_in_one_word;
use flockwork_model::array::step_line::{has_shell_characters, with_written_line};
use flockwork_model::array::{Row, column_placeholder, columns_in, path_parts_in};

/// The forms of a step's command.
#[derive(Debug)]
pub(super) struct Commands {
    pub(super) uncached: Vec<String>,
    pub(super) cached: Vec<String>,
}

/// # Errors
/// A placeholder is in a place where no variable is safe.
pub(super) fn commands_of(step: &str, run: &str, lines: &[&str]) -> Result<Commands, String> {
    let written = ["sh", "-c", run].map(str::to_owned).to_vec();
    let uncached = command_of(step, run, lines)?;
    let cached = if uncached == written { written } else { with_written_line(&uncached, run) };
    Ok(Commands { uncached, cached })
}

/// A step that is only one placeholder is meant to run its values.
fn command_of(step: &str, run: &str, lines: &[&str]) -> Result<Vec<String>, String> {
    let (mut script, mut arguments) = (run.to_owned(), Vec::new());
    if run.trim() != "{}" && run.contains("{}") && lines.iter().any(|line| has_shell_characters(line)) {
        of_options_in_one_word(step, "{}", "FLOCKWORK_INPUT", lines.iter().copied());
        script = with_variable(&script, "{}", "FLOCKWORK_INPUT")?;
    }
    let mut assignments = String::new();
    for column in columns_in(run).collect::<BTreeSet<_>>() {
        let cells: Vec<String> = lines.iter().filter_map(|line| Row::parse(line)?.get(column)).collect();
        let (placeholder, variable) = (column_placeholder(column), format!("flockwork_cell_{}", arguments.len()));
        let has_code = cells.iter().any(|cell| !cell.is_empty() && has_shell_characters(cell));
        // An empty cell is no code, so it may stay where no variable is possible.
        let has_empty_word =
            cells.iter().any(String::is_empty) && with_variable(&script, &placeholder, &variable).is_ok();
        if run.trim() != placeholder && (has_code || has_empty_word) {
            of_options_in_one_word(
                step,
                &placeholder,
                &format!("(echo {placeholder})"),
                cells.iter().map(String::as_str),
            );
            script = with_variable(&script, &placeholder, &variable)?;
            assignments += &format!("{variable}=$1; shift; ");
            arguments.push(placeholder);
        }
    }
    let has_code = lines.iter().any(|line| has_shell_characters(line));
    for (_, part) in path_parts_in(run).filter(|_| has_code) {
        let Some((at, _)) = path_parts_in(&script).next() else { break };
        // The mark tells the placeholder from the shell's own `${#dir}`.
        let (mark, variable) = ("{\0}", format!("flockwork_part_{}", arguments.len()));
        script.replace_range(at..at + part.len(), mark);
        script = with_variable(&script, mark, &variable).map_err(|why| why.replace(mark, part))?;
        assignments += &format!("{variable}=$1; shift; ");
        arguments.push(part.to_owned());
    }
    let name = (!arguments.is_empty()).then(|| "sh".to_owned());
    Ok(["sh".to_owned(), "-c".to_owned(), assignments + &script].into_iter().chain(name).chain(arguments).collect())
}

/// A part of a shell line that has its own rules for quotes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Within {
    SingleQuotes,
    DoubleQuotes,
    Backticks,
    Parentheses,
    Arithmetic,
    Comment,
}

/// A here-document that was announced by `<<`. Its text begins on the next line.
#[derive(Debug)]
struct HereDocument {
    /// The line that ends the text.
    end: String,
    /// With quotes in the word after `<<`, the shell replaces no variables.
    is_quoted: bool,
}

impl HereDocument {
    /// Reads the word at the beginning of `text`, which follows `<<`.
    fn announced_by(text: &str) -> Self {
        let text = text.strip_prefix('-').unwrap_or(text).trim_start_matches([' ', '\t']);
        let word = text.split(|char: char| char.is_whitespace() || ";&|<>()".contains(char)).next().unwrap_or_default();
        let end = word.replace(['\'', '"', '\\'], "");
        Self { is_quoted: end != word, end }
    }

    /// Moves the text and its last line from `rest` to `filled`.
    fn fill(&self, rest: &mut &str, filled: &mut String, placeholder: &str, variable: &str) -> Result<(), String> {
        for line in rest.split_inclusive('\n') {
            // In a command within the text, the variable would need quotes.
            let has_command = line.contains("$(") || line.contains('`');
            if line.contains(placeholder) && (self.is_quoted || has_command) {
                return Err(format!(
                    "`{placeholder}` cannot stay text in this here-document: export it as a variable, and read that there"
                ));
            }
            filled.push_str(
                &line
                    .replace(&format!("\\{placeholder}"), &format!("\\\\{placeholder}"))
                    .replace(placeholder, &format!("${{{variable}}}")),
            );
            *rest = &rest[line.len()..];
            if line.trim_start_matches('\t').trim_end_matches('\n') == self.end {
                break;
            }
        }
        Ok(())
    }
}

/// Replaces each `placeholder` by the value of `variable`.
fn with_variable(run: &str, placeholder: &str, variable: &str) -> Result<String, String> {
    let (mut filled, mut open, mut rest) = (String::new(), Vec::new(), run);
    let mut documents: Vec<HereDocument> = Vec::new();
    while let Some(next) = rest.chars().next() {
        let within = open.last().copied();
        if let Some(after) = rest.strip_prefix(placeholder) {
            if open.contains(&Within::Arithmetic) {
                return Err(format!("`{placeholder}` cannot stay text in $((...)): assign it to a variable first"));
            }
            filled.push_str(&match within {
                Some(Within::SingleQuotes) => format!("'\"${{{variable}}}\"'"),
                Some(Within::DoubleQuotes) => format!("${{{variable}}}"),
                _ => format!("\"${{{variable}}}\""),
            });
            rest = after;
            continue;
        }
        let mut length = next.len_utf8();
        match (within, next) {
            (Some(Within::SingleQuotes), '\'')
            | (Some(Within::Comment), '\n')
            | (Some(Within::DoubleQuotes), '"')
            | (Some(Within::Backticks), '`')
            | (Some(Within::Parentheses | Within::Arithmetic), ')') => drop(open.pop()),
            (Some(Within::SingleQuotes | Within::Comment), _) => {}
            // Nodes replace `{}` also after a backslash.
            (_, '\\') if rest[1..].starts_with(placeholder) => filled.push('\\'),
            (_, '\\') => length += rest[1..].chars().next().map_or(0, char::len_utf8),
            (_, '`') => open.push(Within::Backticks),
            (_, '$') if rest.starts_with("$(") => {
                open.push(if rest.starts_with("$((") { Within::Arithmetic } else { Within::Parentheses });
                length = 2;
            }
            (Some(Within::DoubleQuotes), _) => {}
            (_, '\'') => open.push(Within::SingleQuotes),
            (_, '"') => open.push(Within::DoubleQuotes),
            (_, '(') => open.push(Within::Parentheses),
            (_, '#') if filled.is_empty() || filled.ends_with([' ', '\t', '\n', ';']) => open.push(Within::Comment),
            (_, '<') if rest.starts_with("<<") && !open.contains(&Within::Arithmetic) => {
                length = rest.len() - rest.trim_start_matches('<').len();
                documents.extend((length == 2).then(|| HereDocument::announced_by(&rest[length..])));
            }
            _ => {}
        }
        filled.push_str(&rest[..length]);
        rest = &rest[length..];
        if next == '\n' && !matches!(within, Some(Within::SingleQuotes | Within::DoubleQuotes)) {
            documents
                .drain(..)
                .try_for_each(|document| document.fill(&mut rest, &mut filled, placeholder, variable))?;
        }
    }
    Ok(filled)
}

#[cfg(test)]
mod tests {
    fn with_variable(run: &str) -> Result<String, String> {
        super::with_variable(run, "{}", "FLOCKWORK_INPUT")
    }

    #[test]
    fn line_stays_one_word_in_all_quotes() {
        let line = "a  'b' \"c\" $(echo d) `echo e` \\ *";
        for run in [
            "printf %s x{}y",
            "printf %s 'x{}y'",
            "printf %s \"x{}y\"",
            "printf %s \"$(printf %s 'x{}y')\"",
            "printf %s \"`printf %s x{}y`\"",
            ": <<'A' <<-B\nit's\nA\n\t\"\n\tB\nprintf %s x{}y",
            "tr -d '\\n' <<END\nx{}y\nEND",
            "# it's {}\n: \\' \"'\" $((1 + (2))); printf %s x{}y",
        ] {
            let script = with_variable(run).unwrap();
            let ran =
                std::process::Command::new("sh").args(["-c", &script]).env("FLOCKWORK_INPUT", line).output().unwrap();
            assert_eq!(String::from_utf8_lossy(&ran.stdout), format!("x{line}y"), "{script}");
        }
        assert!(with_variable("cat <<'END'\n{}\nEND").is_err() && with_variable("echo $((({}) * 2))").is_err());
    }

    #[test]
    fn cells_stay_text() {
        let row = r#"{"a": "Tom & Jerry (1940)", "b c": "it's $HOME"}"#;
        let command = super::commands_of("s", "printf '%s|' {#column:a} '{#column:b c}' $#", &[row]).unwrap().cached;
        let words = command[1..].iter().map(|word| flockwork_model::array::fill_text(word, row, "1"));
        assert_eq!(
            std::process::Command::new("sh").args(words).output().unwrap().stdout,
            b"Tom & Jerry (1940)|it's $HOME|0|"
        );
    }

    #[test]
    fn parts_of_a_path_stay_text() {
        let line = "a b/it's $HOME.wav";
        let command =
            super::commands_of("s", "dir=ab; printf '%s|' ${#dir} {#dir} '{#stem}'", &[line]).unwrap().uncached;
        let words = command[1..].iter().map(|word| flockwork_model::array::fill_text(word, line, "1"));
        assert_eq!(std::process::Command::new("sh").args(words).output().unwrap().stdout, b"2|a b|it's $HOME|");
    }
}

//! Lets each placeholder in the script of `sh -c` stand for one word of text, whatever quotes are around it.
//!
//! With the line `my file`, `sh -c 'wc <{}'` becomes this:
//!
//! ```text
//! sh -c 'flockwork_word_0=${1?}; shift; wc <"${flockwork_word_0?}"' sh {}
//! ```
//!
//! - The value is an argument of the shell, because `sudo` and `docker run` would drop a variable of the environment.
//! - A shell that lacks the value fails because of the `?`. Otherwise `rm -r work/{}` would remove everything.
//! - A placeholder stays if all its values are plain words. So such jobs keep their keys, and `$(({} + 1))` works.
//! - The command is rewritten before it is stored, and a second rewriting changes nothing. A node runs it as it is stored.

use super::placeholders::{input_placeholder_at, input_placeholders_in};
use super::written_line::{MARK, argument_for};
use super::{COLUMN_PREFIX, fill_text};
use crate::spec::Spec;

/// Holds the number of a task of `flockwork parallel`. The lines of such an array are commands, which have their quotes.
pub const PARALLEL_NUMBER_VARIABLE: &str = "PARALLEL_SEQ";

pub const SHELLS: [&str; 7] = ["sh", "bash", "dash", "ash", "ksh", "mksh", "zsh"];

/// Whether a shell would read the text as anything but one word.
pub(super) fn has_shell_characters(text: &str) -> bool {
    text.is_empty()
        || text.chars().any(|char| char.is_ascii() && !char.is_ascii_alphanumeric() && !"_-+./:=@%,".contains(char))
}

/// Returns the name of each shell in a command that has the option `-c`, with the position of its script.
pub fn scripts_in(command: &[String]) -> impl Iterator<Item = (&str, usize)> {
    command.iter().enumerate().filter_map(|(at, word)| {
        let shell = word.rsplit('/').next().filter(|name| SHELLS.contains(name))?;
        let (mut next, mut has_script) = (at + 1, false);
        while let Some(option) = command.get(next)?.strip_prefix(['-', '+']) {
            let is_long = option.starts_with('-');
            has_script |= !is_long && option.contains('c');
            let has_value = if is_long { option.ends_with("file") } else { option.contains(['o', 'O']) };
            next += 1 + usize::from(has_value);
        }
        has_script.then_some((shell, next))
    })
}

/// Rewrites the command of a spec for its lines, if it is an array.
///
/// # Errors
/// As [`quote_placeholders`].
pub fn quote_lines(spec: &mut Spec) -> Result<(), String> {
    let Some(array) = spec.array.as_ref().filter(|_| !spec.env.contains_key(PARALLEL_NUMBER_VARIABLE)) else {
        return Ok(());
    };
    let lines: Vec<&str> = array.lines.iter().map(String::as_str).collect();
    quote_placeholders(&mut spec.command, &lines, spec.cache)
}

/// Rewrites the command for the tasks with these lines. With `is_cached`, no line changes the cache key of another one.
///
/// # Errors
/// A value cannot stay text at the place of its placeholder, or is probably meant as several words.
pub fn quote_placeholders(command: &mut Vec<String>, lines: &[&str], is_cached: bool) -> Result<(), String> {
    // From the last script to the first, so that the new words move no script that is still to do.
    let positions: Vec<usize> = scripts_in(command).map(|(_, at)| at).collect();
    for at in positions.into_iter().rev() {
        let words = words_of(&command[at], lines);
        if words.is_empty() {
            continue;
        }
        let mut script = if is_cached { MARK.to_owned() } else { String::new() };
        let mut arguments = Vec::from_iter(is_cached.then(|| argument_for(&command[at..])));
        for word in &words {
            script += &format!("{}=${{1?}}; shift; ", word.variable);
            arguments.push(word.placeholder.clone());
        }
        script += &with_variables(&command[at], &words)?;
        // The word after the script is `$0`, unless it ends the `-exec` of find.
        if command.get(at + 1).is_none_or(|name| name == ";") {
            let shell = scripts_in(command).find(|(_, own)| *own == at).map_or("sh", |(shell, _)| shell).to_owned();
            command.insert(at + 1, shell);
        }
        command[at] = script;
        command.splice(at + 2..at + 2, arguments);
    }
    Ok(())
}

/// A placeholder that becomes a variable.
#[derive(Debug)]
struct Word {
    placeholder: String,
    variable: String,
    /// A value such as `--lr 0.1 --seed 2`.
    options: Option<String>,
}

impl Word {
    fn expansion(&self) -> String {
        format!("${{{}?}}", self.variable)
    }

    /// The placeholder as the user has written it.
    fn shown(&self) -> String {
        self.placeholder.replace(COLUMN_PREFIX, "{")
    }

    fn cannot_stay_text(&self, place: &str) -> String {
        let shown = self.shown();
        format!("{shown} cannot stay text {place}: begin the script with `export X={shown};`, and use that variable")
    }
}

/// Returns the placeholders that need a variable. A script that is only a placeholder is meant to run its values.
fn words_of(script: &str, lines: &[&str]) -> Vec<Word> {
    let mut placeholders: Vec<&str> = input_placeholders_in(script).filter(|own| *own != script.trim()).collect();
    placeholders.sort_unstable();
    placeholders.dedup();
    let mut words = Vec::new();
    for placeholder in placeholders {
        let values = || lines.iter().map(|line| fill_text(placeholder, line, ""));
        if !values().any(|value| has_shell_characters(&value)) {
            continue;
        }
        let word = Word {
            placeholder: placeholder.to_owned(),
            variable: format!("flockwork_word_{}", words.len()),
            options: values().find(|value| looks_like_options(value)),
        };
        // An empty cell is no code, so it may stay where no variable is possible.
        let has_code = values().any(|value| !value.is_empty() && has_shell_characters(&value));
        if has_code || with_variables(script, std::slice::from_ref(&word)).is_ok() {
            words.push(word);
        }
    }
    words
}

/// A heuristic: the text has several words, and begins with an option or has a long one.
fn looks_like_options(text: &str) -> bool {
    let is_option = |word: &str, dashes: &str| {
        word.strip_prefix(dashes).is_some_and(|name| name.starts_with(|first: char| first.is_ascii_alphabetic()))
    };
    let words: Vec<&str> = text.split_whitespace().collect();
    words.len() > 1 && (is_option(words[0], "-") || words.iter().any(|word| is_option(word, "--")))
}

/// A part of a shell line that has its own rules for quotes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Within {
    SingleQuotes,
    /// `$'...'`, in which a backslash escapes.
    DollarQuotes,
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
    fn fill(&self, rest: &mut &str, filled: &mut String, words: &[Word]) -> Result<(), String> {
        for line in rest.split_inclusive('\n') {
            // In a command within the text, the variable would need quotes.
            let has_command = line.contains("$(") || line.contains('`');
            let mut copied = 0;
            for (at, _) in line.match_indices('{') {
                let Some(word) = word_at(line, at, words) else { continue };
                if self.is_quoted || has_command {
                    return Err(word.cannot_stay_text("in this here-document"));
                }
                filled.push_str(&line[copied..at]);
                escape_last(filled);
                filled.push_str(&word.expansion());
                copied = at + word.placeholder.len();
            }
            filled.push_str(&line[copied..]);
            *rest = &rest[line.len()..];
            if line.trim_start_matches('\t').trim_end_matches('\n') == self.end {
                break;
            }
        }
        Ok(())
    }
}

fn word_at<'a>(text: &str, at: usize, words: &'a [Word]) -> Option<&'a Word> {
    let placeholder = input_placeholder_at(text, at)?;
    words.iter().find(|word| word.placeholder == placeholder)
}

/// Keeps a `\` or `$` at the end of the text from changing the variable that follows.
fn escape_last(filled: &mut String) {
    let is_escaping = |text: &str| (text.len() - text.trim_end_matches('\\').len()) % 2 == 1;
    if is_escaping(filled) || filled.strip_suffix('$').is_some_and(|before| !is_escaping(before)) {
        filled.insert(filled.len() - 1, '\\');
    }
}

/// Appends the variable of a word, with the quotes that it needs within the `open` parts.
fn push_variable(filled: &mut String, word: &Word, open: &[Within]) -> Result<(), String> {
    if open.contains(&Within::Arithmetic) {
        return Err(word.cannot_stay_text("in $((...))"));
    }
    let within = open.last().copied();
    if within != Some(Within::SingleQuotes) {
        escape_last(filled);
    }
    let (before, after) = match within {
        Some(Within::SingleQuotes) => ("'\"", "\"'"),
        Some(Within::DollarQuotes) => ("'\"", "\"$'"),
        Some(Within::DoubleQuotes | Within::Comment) => ("", ""),
        Some(Within::Backticks | Within::Parentheses | Within::Arithmetic) | None => {
            // Quotes, a prefix as in `--flags={}`, and `$(echo {})` each say what the user means.
            let is_bare = filled.ends_with([' ', '\t']) && !filled.ends_with("$(echo ");
            if let Some(options) = word.options.as_ref().filter(|_| is_bare) {
                let (shown, options) = (word.shown(), options.chars().take(60).collect::<String>());
                return Err(format!(
                    "{shown} would pass `{options}` as one word: write $(echo {shown}) for several words, or \"{shown}\" for one"
                ));
            }
            ("\"", "\"")
        }
    };
    filled.extend([before, &word.expansion(), after]);
    Ok(())
}

/// Replaces the placeholder of each word by its variable.
fn with_variables(script: &str, words: &[Word]) -> Result<String, String> {
    let (mut filled, mut open, mut rest) = (String::new(), Vec::new(), script);
    let mut documents: Vec<HereDocument> = Vec::new();
    while let Some(next) = rest.chars().next() {
        let (at, within) = (script.len() - rest.len(), open.last().copied());
        if let Some(placeholder) = input_placeholder_at(script, at) {
            match word_at(script, at, words) {
                Some(word) => push_variable(&mut filled, word, &open)?,
                None => filled.push_str(placeholder),
            }
            rest = &rest[placeholder.len()..];
            continue;
        }
        let mut length = next.len_utf8();
        match (within, next) {
            (Some(Within::SingleQuotes | Within::DollarQuotes), '\'')
            | (Some(Within::Comment), '\n')
            | (Some(Within::DoubleQuotes), '"')
            | (Some(Within::Backticks), '`')
            | (Some(Within::Parentheses | Within::Arithmetic), ')') => drop(open.pop()),
            (Some(Within::SingleQuotes | Within::Comment), _) => {}
            // Nodes replace a placeholder also after a backslash.
            (_, '\\') if input_placeholder_at(script, at + 1).is_some() => {}
            (_, '\\') => length += rest[1..].chars().next().map_or(0, char::len_utf8),
            (Some(Within::DollarQuotes), _) => {}
            (_, '`') => open.push(Within::Backticks),
            (_, '$') if rest.starts_with("$(") => {
                open.push(if rest.starts_with("$((") { Within::Arithmetic } else { Within::Parentheses });
                length = 2;
            }
            (Some(Within::DoubleQuotes), _) => {}
            (_, '$') if rest.starts_with("$'") => {
                open.push(Within::DollarQuotes);
                length = 2;
            }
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
        if next == '\n' && !matches!(within, Some(Within::SingleQuotes | Within::DollarQuotes | Within::DoubleQuotes)) {
            documents.drain(..).try_for_each(|document| document.fill(&mut rest, &mut filled, words))?;
        }
    }
    Ok(filled)
}

#[cfg(test)]
mod tests {
    use super::super::task_spec;
    use super::super::written_line::command_for_key;
    use super::*;

    /// Returns what counts for the key of the task with the first line.
    fn keyed(command: &[&str], lines: &[&str]) -> Vec<String> {
        let mut command: Vec<String> = command.iter().map(|word| (*word).to_owned()).collect();
        quote_placeholders(&mut command, lines, true).unwrap();
        let once = command.clone();
        quote_placeholders(&mut command, lines, true).unwrap();
        assert_eq!(command, once);
        let task = task_spec(&Spec { command, ..Spec::default() }, 1, lines[0]);
        command_for_key(&task).unwrap_or(task.command)
    }

    #[test]
    fn awkward_line_changes_no_other_key() {
        for command in [&["sh", "-c", "wc {} >{#stem}"][..], &["env", "A={}", "bash", "-ec", "wc {} $1", "me", "{#}"]] {
            let as_written: Vec<String> = command.iter().map(|word| fill_text(word, "a.txt", "1")).collect();
            assert_eq!(keyed(command, &["a.txt", "b c.txt"]), as_written);
            assert_eq!(keyed(command, &["b c/d"]), keyed(command, &["b c/d", "e f"]));
            let as_code: Vec<String> = command.iter().map(|word| fill_text(word, "b c", "1")).collect();
            assert_ne!(keyed(command, &["b c"]), as_code);
        }
    }

    #[test]
    fn stored_step_with_a_variable_of_the_environment_has_the_same_key() {
        let stored = ["sh", "-c", "flockwork_run=$1; shift; wc \"${FLOCKWORK_INPUT}\"", "sh", r#""wc \u007b}""#];
        let task = task_spec(&Spec { command: stored.map(str::to_owned).into(), ..Spec::default() }, 1, "b c");
        assert_eq!(command_for_key(&task).unwrap(), ["sh", "-c", "wc b c", MARK, "wc {}"]);
        assert_eq!(command_for_key(&task).unwrap(), keyed(&["sh", "-c", "wc {}"], &["b c"]));
    }
}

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

use super::placeholders::input_placeholders_in;
use super::written_line::{MARK, argument_for};
use super::{COLUMN_PREFIX, fill_text};
use crate::shell::{Piece, Within, pieces, scripts_in};
use crate::spec::Spec;

/// Holds the number of a task of `flockwork parallel`. The lines of such an array are commands, which have their quotes.
pub const PARALLEL_NUMBER_VARIABLE: &str = "PARALLEL_SEQ";

/// Whether a shell would read the text as anything but one word.
pub(super) fn has_shell_characters(text: &str) -> bool {
    text.is_empty()
        || text.chars().any(|char| char.is_ascii() && !char.is_ascii_alphanumeric() && !"_-+./:=@%,".contains(char))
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
    let scripts: Vec<_> = scripts_in(command).map(|(shell, at)| (shell.to_owned(), at)).collect();
    for (shell, at) in scripts.into_iter().rev() {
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

/// Keeps a `\` or `$` at the end of the text from changing the variable that follows.
fn escape_last(filled: &mut String) {
    let is_escaping = |text: &str| (text.len() - text.trim_end_matches('\\').len()) % 2 == 1;
    if is_escaping(filled) || filled.strip_suffix('$').is_some_and(|before| !is_escaping(before)) {
        filled.insert(filled.len() - 1, '\\');
    }
}

/// Appends the variable of a word, with the quotes that it needs `within` a part of the script.
fn push_variable(filled: &mut String, word: &Word, within: Option<Within>) -> Result<(), String> {
    if within != Some(Within::SingleQuotes) {
        escape_last(filled);
    }
    let (before, after) = match within {
        Some(Within::SingleQuotes) => ("'\"", "\"'"),
        Some(Within::DollarQuotes) => ("'\"", "\"$'"),
        Some(Within::DoubleQuotes | Within::Comment | Within::HereDocument { takes_variables: true }) => ("", ""),
        Some(Within::HereDocument { .. }) => return Err(word.cannot_stay_text("in this here-document")),
        Some(Within::Arithmetic) => return Err(word.cannot_stay_text("in $((...))")),
        Some(Within::Backticks | Within::Parentheses) | None => {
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
    filled.extend([before, "${", &word.variable, "?}", after]);
    Ok(())
}

/// Replaces the placeholder of each word by its variable.
fn with_variables(script: &str, words: &[Word]) -> Result<String, String> {
    let mut filled = String::new();
    for Piece { text, within, .. } in pieces(script) {
        match words.iter().find(|word| word.placeholder == text) {
            Some(word) => push_variable(&mut filled, word, within)?,
            None => filled.push_str(text),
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

    /// The rewritten script is part of keys, so these bytes must stay in every release. `@` stands for the variable.
    #[test]
    fn variable_gets_the_quotes_that_its_place_needs() {
        for (script, expected) in [
            ("(a {}) `b {}` $(c {})", Some(r#"(a "@") `b "@"` $(c "@")"#)),
            (r#"a '{}' "{}" $'{}'"#, Some(r#"a ''"@"'' "@" $''"@"$''"#)),
            (r"a \{} ${} # it's {}", Some(r#"a \\"@" \$"@" # it's @"#)),
            ("a <<E {}\n'{}'\nE\nb {}", Some("a <<E \"@\"\n'@'\nE\nb \"@\"")),
            ("a <<'E'\n{}\nE", None),
            ("a $(({} + 1))", None),
        ] {
            let filled = with_variables(script, &words_of(script, &["a b"])).ok();
            assert_eq!(filled, expected.map(|text| text.replace('@', "${flockwork_word_0?}")), "{script}");
        }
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

//! Turns a command that [`shell_line`](super::shell_line) has rewritten back into the user's line, for titles.
//!
//! The line is only for reading. `"{}"` and `{}` are rewritten alike, so both are shown without quotes.

use super::written_line::MARK;
use crate::shell::is_common_shell;

/// What the rewriting puts before and after a variable, with the longest first.
const ADDED_QUOTES: [(&str, &str); 4] = [("'\"", "\"'"), ("'\"", "\"$'"), ("\"", "\""), ("", "")];

/// Returns the line with the placeholders of an array, or with the values of a task. `None` if the command was not rewritten.
///
/// A script can name a long value many times, so the rest is left out once it exceeds `max_bytes`.
pub(crate) fn as_typed(command: &[impl std::borrow::Borrow<str>], max_bytes: usize) -> Option<String> {
    let at = command.iter().position(|word| word.borrow().contains("flockwork_word_0=${1?}; shift; "))?;
    let name = command.get(at + 1)?.borrow();
    let (assignments, script) = command[at].borrow().rsplit_once("=${1?}; shift; ")?;
    let first_value = at + 2 + usize::from(assignments.starts_with(MARK));
    let (values, own_arguments) =
        command.get(first_value..)?.split_at_checked(assignments.matches("flockwork_word_").count())?;
    let mut parts = script.split("${flockwork_word_");
    let mut line = format!("{} {}", command[..at].join(" "), parts.next()?);
    for part in parts {
        if line.len() > max_bytes {
            return Some(line);
        }
        let (number, rest) = part.split_once("?}")?;
        let (before, after) =
            ADDED_QUOTES.iter().find(|(before, after)| line.ends_with(before) && rest.starts_with(after))?;
        line.truncate(line.len() - before.len());
        line += values.get(number.parse::<usize>().ok()?)?.borrow();
        line += &rest[after.len()..];
    }
    // The rewriting adds the name of the shell as `$0` if the user gave none.
    if !own_arguments.is_empty() || name.contains('/') || !is_common_shell(name) {
        line = line + " " + name;
    }
    Some(own_arguments.iter().fold(line, |line, word| line + " " + word.borrow()))
}

#[cfg(test)]
mod tests {
    use super::super::shell_line::quote_placeholders;
    use super::super::task_spec;
    use crate::spec::Spec;

    fn rewritten(command: &[&str], line: &str, is_cached: bool) -> Spec {
        let mut spec = Spec { command: command.iter().map(|word| (*word).to_owned()).collect(), ..Spec::default() };
        quote_placeholders(&mut spec.command, &[line], is_cached).unwrap();
        assert!(spec.command.concat().contains("flockwork_word_0"), "{:?}", spec.command);
        spec
    }

    #[test]
    fn title_is_the_line_of_the_user() {
        for command in [
            &["sh", "-c", "wc <{} >{#stem}.n; echo 'of {}' \"in {}\" $'\\t{}' {#}"][..],
            &["env", "A=1", "/bin/bash", "-ec", "wc {} $1", "me", "{#}"],
        ] {
            for is_cached in [false, true] {
                assert_eq!(rewritten(command, "a b.txt", is_cached).title(), command.join(" "));
            }
        }
        let array = rewritten(&["sh", "-c", "wc <{}"], "a b", false);
        assert_eq!(task_spec(&array, 1, "a b").title(), "sh -c wc <a b");
    }

    #[test]
    fn long_value_is_not_repeated_beyond_the_limit() {
        let value = "a ".repeat(1_000);
        let task = task_spec(&rewritten(&["sh", "-c", &"echo {};".repeat(100)], &value, false), 1, &value);
        assert!(super::as_typed(&task.command, 1_000).unwrap().len() < 2 * value.len());
    }
}

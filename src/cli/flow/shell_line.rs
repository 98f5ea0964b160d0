//! Lets `{}` in the field `run` of a step stand for one word of text.
//!
//! The shell gets the line of a task from the environment, and so never reads it as code. The quotes around the variable
//! depend on those around `{}`.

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

/// Replaces each `{}` by `$FLOCKWORK_INPUT`.
///
/// # Errors
/// `{}` is in a place where no variable is safe.
pub(super) fn with_variable(run: &str) -> Result<String, &'static str> {
    let (mut filled, mut open, mut rest) = (String::new(), Vec::new(), run);
    let mut has_here_document = false;
    while let Some(next) = rest.chars().next() {
        let within = open.last().copied();
        if let Some(after) = rest.strip_prefix("{}") {
            if has_here_document || open.contains(&Within::Arithmetic) {
                return Err("`{}` cannot stay text after << or in $((...)): write $FLOCKWORK_INPUT there");
            }
            filled.push_str(match within {
                Some(Within::SingleQuotes) => "'\"${FLOCKWORK_INPUT}\"'",
                Some(Within::DoubleQuotes) => "${FLOCKWORK_INPUT}",
                _ => "\"${FLOCKWORK_INPUT}\"",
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
            (_, '\\') if rest[1..].starts_with("{}") => filled.push('\\'),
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
            (_, '<') if rest.starts_with("<<") && !open.contains(&Within::Arithmetic) => has_here_document = true,
            _ => {}
        }
        filled.push_str(&rest[..length]);
        rest = &rest[length..];
    }
    Ok(filled)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_stays_one_word_in_all_quotes() {
        let line = "a  'b' \"c\" $(echo d) `echo e` \\ *";
        for run in [
            "printf %s x{}y",
            "printf %s 'x{}y'",
            "printf %s \"x{}y\"",
            "printf %s \"$(printf %s 'x{}y')\"",
            "printf %s \"`printf %s x{}y`\"",
            "# it's {}\n: \\' \"'\" $((1 + (2))); printf %s x{}y",
        ] {
            let script = with_variable(run).unwrap();
            let ran =
                std::process::Command::new("sh").args(["-c", &script]).env("FLOCKWORK_INPUT", line).output().unwrap();
            assert_eq!(String::from_utf8_lossy(&ran.stdout), format!("x{line}y"), "{script}");
        }
        assert!(with_variable("cat <<END\n{}\nEND").is_err() && with_variable("echo $((({}) * 2))").is_err());
    }
}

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
    fn fill(&self, rest: &mut &str, filled: &mut String) -> Result<(), &'static str> {
        for line in rest.split_inclusive('\n') {
            // In a command within the text, the variable would need quotes.
            let has_command = line.contains("$(") || line.contains('`');
            if line.contains("{}") && (self.is_quoted || has_command) {
                return Err("`{}` cannot stay text in this here-document: read the variable FLOCKWORK_INPUT there");
            }
            filled.push_str(&line.replace("\\{}", "\\\\{}").replace("{}", "${FLOCKWORK_INPUT}"));
            *rest = &rest[line.len()..];
            if line.trim_start_matches('\t').trim_end_matches('\n') == self.end {
                break;
            }
        }
        Ok(())
    }
}

/// Replaces each `{}` by `$FLOCKWORK_INPUT`.
///
/// # Errors
/// `{}` is in a place where no variable is safe.
pub(super) fn with_variable(run: &str) -> Result<String, &'static str> {
    let (mut filled, mut open, mut rest) = (String::new(), Vec::new(), run);
    let mut documents: Vec<HereDocument> = Vec::new();
    while let Some(next) = rest.chars().next() {
        let within = open.last().copied();
        if let Some(after) = rest.strip_prefix("{}") {
            if open.contains(&Within::Arithmetic) {
                return Err("`{}` cannot stay text in $((...)): write $FLOCKWORK_INPUT there");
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
            (_, '<') if rest.starts_with("<<") && !open.contains(&Within::Arithmetic) => {
                length = rest.len() - rest.trim_start_matches('<').len();
                documents.extend((length == 2).then(|| HereDocument::announced_by(&rest[length..])));
            }
            _ => {}
        }
        filled.push_str(&rest[..length]);
        rest = &rest[length..];
        if next == '\n' && !matches!(within, Some(Within::SingleQuotes | Within::DoubleQuotes)) {
            documents.drain(..).try_for_each(|document| document.fill(&mut rest, &mut filled))?;
        }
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
}

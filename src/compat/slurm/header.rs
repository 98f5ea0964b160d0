//! Reads the `#SBATCH` lines at the beginning of a script, by the rules of Slurm.
//!
//! - The header ends at the first line that is neither blank nor a comment.
//! - A directive begins in the first column. An indented one is a comment.

use flockwork_client::output::error::Failure;

/// Returns the lines before the first command.
fn lines(script: &str) -> impl Iterator<Item = &str> {
    script.lines().take_while(|line| line.trim_start().chars().next().is_none_or(|first| first == '#'))
}

/// Returns the words of all directives.
pub(super) fn arguments(script: &str) -> Result<Vec<String>, Failure> {
    let mut arguments = Vec::new();
    for (number, line) in (1..).zip(lines(script)) {
        let Some(rest) = line.strip_prefix("#SBATCH").or_else(|| line.strip_prefix("#SLURM")) else { continue };
        let wrong = |why: &str| Failure::usage(format!("line {number}: {line}: {why}"));
        let words = words(rest).ok_or_else(|| wrong("a quotation mark is missing"))?;
        if words.first().is_some_and(|word| ["hetjob", "packjob"].contains(&word.to_ascii_lowercase().as_str())) {
            return Err(wrong("a job has one part, whose nodes all have the same resources"));
        }
        arguments.extend(words);
    }
    Ok(arguments)
}

/// Whether the header has directives of PBS or LSF, which Slurm translates.
pub(super) fn has_foreign_directives(script: &str) -> bool {
    lines(script).any(|line| line.starts_with("#PBS") || line.starts_with("#BSUB"))
}

/// Splits a directive. Unlike in a shell, `#` begins a comment within a word too, and `\` escapes within all quotes.
fn words(line: &str) -> Option<Vec<String>> {
    let mut words = vec![String::new()];
    let mut quote = None;
    let mut characters = line.chars();
    while let Some(character) = characters.next() {
        match (character, quote) {
            ('\\', _) => words.last_mut()?.extend(characters.next()),
            (_, Some(open)) if character == open => quote = None,
            ('"' | '\'', None) => quote = Some(character),
            ('#', None) => break,
            (_, None) if character.is_ascii_whitespace() => words.push(String::new()),
            _ => words.last_mut()?.push(character),
        }
    }
    words.retain(|word| !word.is_empty());
    quote.is_none().then_some(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_ends_at_the_first_command() {
        let script =
            "#!/bin/sh\n  # text\n\n#SBATCH-c1\n #SBATCH -c2\n#SBATCH -J a\\ b'#c'#d it's\necho\n#SBATCH -c3\n";
        assert_eq!(arguments(script).unwrap(), ["-c1", "-J", "a b#c"]);
        assert!(arguments("#!/bin/sh\n#SBATCH hetjob").unwrap_err().message.starts_with("line 2"));
    }
}

//! Writes rows of text in the formats of Slurm: `%.18i %t` for `squeue` and `sinfo`, columns or `|` for `sacct`.

use clap::Args;

use crate::cli::output::error::Failure;

/// The options that `squeue` and `sinfo` share.
#[derive(Debug, Clone, Args)]
pub(super) struct TableFlags {
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
    #[arg(short = 'h', long)]
    noheader: bool,
    #[arg(short = 'o', long)]
    format: Option<String>,
    #[arg(short, long)]
    partition: Option<String>,
    #[arg(short = 'M', long, hide = true)]
    clusters: Option<String>,
}

impl TableFlags {
    /// Returns the pieces of the format, and the first lines of the table: its header, if it is wanted. `title` returns
    /// the title of a field, or `None` if there is no such field.
    pub(super) fn begin(
        &self,
        default_format: &str,
        title: impl Fn(char) -> Option<String>,
    ) -> Result<(Vec<Piece>, Vec<String>), Failure> {
        let format = pieces(self.format.as_deref().unwrap_or(default_format)).map_err(Failure::usage)?;
        // An unknown field is an error even if the table is empty.
        let header = line(&format, title).map_err(Failure::usage)?;
        Ok((format, if self.noheader { Vec::new() } else { vec![header] }))
    }

    /// Whether the table lists this partition.
    pub(super) fn includes(&self, partition: &str) -> bool {
        self.partition.as_ref().is_none_or(|names| names.split(',').any(|name| name == partition))
    }
}

/// A piece of a format.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Piece {
    Text(String),
    Field {
        letter: char,
        /// Exact width in characters. Longer values are cut.
        width: Option<usize>,
        /// Whether the value is at the right.
        is_right: bool,
    },
}

/// Reads a format such as `%.18i %t`.
pub(super) fn pieces(format: &str) -> Result<Vec<Piece>, String> {
    let mut pieces = Vec::new();
    let mut characters = format.chars().peekable();
    let mut text = String::new();
    while let Some(character) = characters.next() {
        if character != '%' {
            text.push(character);
            continue;
        }
        if characters.next_if_eq(&'%').is_some() {
            text.push('%');
            continue;
        }
        let is_right = characters.next_if_eq(&'.').is_some();
        let mut digits = String::new();
        while let Some(digit) = characters.next_if(char::is_ascii_digit) {
            digits.push(digit);
        }
        let letter = characters.next().ok_or_else(|| format!("the format `{format}` ends within a field"))?;
        if !text.is_empty() {
            pieces.push(Piece::Text(std::mem::take(&mut text)));
        }
        pieces.push(Piece::Field { letter, width: digits.parse().ok(), is_right });
    }
    if !text.is_empty() {
        pieces.push(Piece::Text(text));
    }
    Ok(pieces)
}

/// Writes one line. `value` returns the value of a field, or `None` if there is no such field.
pub(super) fn line(pieces: &[Piece], value: impl Fn(char) -> Option<String>) -> Result<String, String> {
    let mut line = String::new();
    for piece in pieces {
        match piece {
            Piece::Text(text) => line.push_str(text),
            Piece::Field { letter, width, is_right } => {
                let value = value(*letter).ok_or_else(|| format!("the field `%{letter}` is not supported"))?;
                line.push_str(&fitted(&value, *width, *is_right));
            }
        }
    }
    Ok(line)
}

/// Cuts or fills `value` to a width.
pub(super) fn fitted(value: &str, width: Option<usize>, is_right: bool) -> String {
    let Some(width) = width else { return value.to_owned() };
    let cut: String = value.chars().take(width).collect();
    if is_right { format!("{cut:>width$}") } else { format!("{cut:<width$}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_have_widths() {
        let value = |letter| match letter {
            'i' => Some("17".to_owned()),
            'j' => Some("long name".to_owned()),
            _ => None,
        };
        let format = |format: &str| line(&pieces(format)?, value);
        assert_eq!(format("%i|%j"), Ok("17|long name".into()));
        assert_eq!(format("%.5i %4j<%5i> 5%%"), Ok("   17 long<17   > 5%".into()));
        assert!(format("%q").unwrap_err().contains("%q"));
        assert!(format("%.5").is_err() && format("%").is_err());
    }
}

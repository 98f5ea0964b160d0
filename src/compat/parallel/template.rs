//! Replaces `{}`, `{.}`, `{2/}` and the other replacement strings of GNU parallel.

use flockwork_client::output::error::Failure;

use super::options::CommandArgs;

/// The values for the replacement strings of one task.
#[derive(Debug, Clone, Copy)]
pub(super) struct Values<'a> {
    /// One value for each input, or for each of its columns.
    pub(super) inputs: &'a [&'a str],
    /// The value of `{#}`.
    pub(super) number: u32,
    /// The value of `{%}`.
    pub(super) slot: u32,
}

/// The part of a value that a replacement string inserts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Part {
    /// `{}`
    Whole,
    /// `{.}`
    WithoutExtension,
    /// `{/}`
    FileName,
    /// `{//}`
    Directory,
    /// `{/.}`
    FileNameWithoutExtension,
}

impl Part {
    fn apply(self, value: &str) -> &str {
        let name = value.rfind('/').map_or(0, |slash| slash + 1);
        let extension = value.rfind('.').filter(|dot| *dot >= name).unwrap_or(value.len());
        match self {
            Self::Whole => value,
            Self::WithoutExtension => &value[..extension],
            Self::FileName => &value[name..],
            Self::FileNameWithoutExtension => &value[name..extension],
            Self::Directory => {
                let above = value.trim_end_matches('/').rsplit_once('/').map(|(dir, _)| dir.trim_end_matches('/'));
                above.filter(|dir| !dir.is_empty()).unwrap_or(if value.starts_with('/') { "/" } else { "." })
            }
        }
    }
}

/// A piece of a template.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Piece {
    /// Text without a space. A tab can only be its first character.
    Text(String),
    /// A space within a word of the command line.
    Space,
    /// The end of a word of the command line.
    WordEnd,
    /// All values.
    All(Part),
    /// One value, counted from 1. Negative positions count from the end.
    One(isize, Part),
    Number,
    Slot,
}

/// The replacement strings of a command line.
#[derive(Debug)]
pub(super) struct Syntax {
    /// The longest come first.
    strings: Vec<(String, Piece)>,
    /// The names of the columns, from `--header :`.
    names: Vec<String>,
    repeats_words: bool,
}

impl Syntax {
    pub(super) fn new(args: &CommandArgs, names: &[String]) -> Self {
        let strings = [
            (&args.replace, "{}", Piece::All(Part::Whole)),
            (&args.extensionreplace, "{.}", Piece::All(Part::WithoutExtension)),
            (&args.basenamereplace, "{/}", Piece::All(Part::FileName)),
            (&args.dirnamereplace, "{//}", Piece::All(Part::Directory)),
            (&args.basenameextensionreplace, "{/.}", Piece::All(Part::FileNameWithoutExtension)),
            (&args.seqreplace, "{#}", Piece::Number),
            (&args.slotreplace, "{%}", Piece::Slot),
        ];
        let chosen = |(own, usual, piece): (&Option<String>, &str, Piece)| {
            (own.clone().filter(|own| !own.is_empty()).unwrap_or_else(|| usual.to_owned()), piece)
        };
        let mut strings = strings.map(chosen).to_vec();
        strings.sort_by_key(|(text, _)| std::cmp::Reverse(text.len()));
        Self { strings, names: names.to_vec(), repeats_words: args.repeats_words() }
    }

    /// Reads the words of a command, or the value of an option as one word.
    pub(super) fn template(&self, words: &[impl AsRef<str>]) -> Result<Template, Failure> {
        let words: Vec<&str> = words.iter().map(AsRef::as_ref).collect();
        if words.join(" ").split_once("{=").is_some_and(|(_, rest)| rest.contains("=}")) {
            let message = "{= =} is not supported: it needs Perl; use a shell command such as `basename` or `sed`";
            return Err(Failure::usage(message));
        }
        let mut pieces = Vec::new();
        for word in words {
            let word = self.with_positions(word);
            let mut rest = word.as_str();
            if rest.is_empty() {
                pieces.push(Piece::Text(String::new()));
            }
            while let Some(first) = rest.chars().next() {
                if let Some((piece, after)) = self.replacement_at(rest) {
                    pieces.push(piece);
                    rest = after;
                    continue;
                }
                match pieces.last_mut() {
                    _ if first == ' ' => pieces.push(Piece::Space),
                    Some(Piece::Text(text)) if first != '\t' => text.push(first),
                    _ => pieces.push(Piece::Text(first.into())),
                }
                rest = &rest[first.len_utf8()..];
            }
            pieces.push(Piece::WordEnd);
        }
        Ok(Template { pieces, repeats_words: self.repeats_words })
    }

    /// Replaces the names of columns by their positions.
    fn with_positions(&self, word: &str) -> String {
        let mut word = word.to_owned();
        for (name, position) in self.names.iter().zip(1..) {
            for ending in ["", ".", "/", "//", "/."] {
                word = word.replace(&format!("{{{name}{ending}}}"), &format!("{{{position}{ending}}}"));
            }
        }
        word
    }

    /// Returns the replacement string with which the text begins, and the text after it.
    fn replacement_at<'a>(&self, text: &'a str) -> Option<(Piece, &'a str)> {
        let plain = |(string, piece): &(String, Piece)| Some((piece.clone(), text.strip_prefix(string.as_str())?));
        self.strings.iter().find_map(plain).or_else(|| {
            let inner = text.strip_prefix('{')?;
            let (position, rest) = inner.split_at(inner.find(|c: char| !c.is_ascii_digit() && c != '-')?);
            let position: isize = position.parse().ok()?;
            self.strings.iter().find_map(|(string, piece)| {
                let after = rest.trim_ascii_start().strip_prefix(string.strip_prefix('{')?)?;
                let Piece::All(part) = *piece else { return None };
                Some((if position == 0 { Piece::All(part) } else { Piece::One(position, part) }, after))
            })
        })
    }
}

/// A text with replacement strings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Template {
    /// Each word has its end.
    pieces: Vec<Piece>,
    /// Whether the text around `{}` is repeated for each value, up to the nearest spaces.
    repeats_words: bool,
}

/// The parts of a filled template that are quoted for a shell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Quoting {
    Nothing,
    Values,
    Words,
}

impl Template {
    /// Whether the template has no replacement strings.
    pub(super) fn is_plain(&self) -> bool {
        self.pieces.iter().all(|piece| matches!(piece, Piece::Text(_) | Piece::Space | Piece::WordEnd))
    }

    pub(super) fn has_slot(&self) -> bool {
        self.pieces.contains(&Piece::Slot)
    }

    /// Whether a replacement string is a part of the name of the program. The values are then shell code.
    pub(super) fn has_replaced_program(&self) -> bool {
        let mut program = self.pieces.iter();
        let end = program.find(|piece| !matches!(piece, Piece::Text(text) if !text.contains(['\t', '\n', '='])));
        matches!(end, Some(Piece::All(_) | Piece::One(..) | Piece::Number | Piece::Slot))
    }

    /// Returns the template with all values at its end.
    pub(super) fn with_values_at_end(mut self) -> Self {
        self.pieces.extend([Piece::All(Part::Whole), Piece::WordEnd]);
        self
    }

    /// Fills in the values of a task.
    pub(super) fn fill(&self, values: Values<'_>, quoting: Quoting) -> String {
        let words = self.words(values, quoting);
        let words: Vec<String> = match quoting {
            Quoting::Words => words.iter().flatten().map(|word| quoted(word)).collect(),
            Quoting::Nothing | Quoting::Values => words.into_iter().map(Option::unwrap_or_default).collect(),
        };
        words.join(" ")
    }

    /// Fills in the values of a task. With several values, `{}` gives several paths.
    pub(super) fn paths(&self, values: Values<'_>) -> Vec<String> {
        self.words(values, Quoting::Nothing).into_iter().flatten().filter(|path| !path.is_empty()).collect()
    }

    fn words(&self, values: Values<'_>, quoting: Quoting) -> Vec<Option<String>> {
        let is_same_group = |one: &Piece, next: &Piece| {
            let is_gap = |piece: &Piece| matches!(piece, Piece::Space | Piece::WordEnd);
            let begins_with_tab = matches!(next, Piece::Text(text) if text.starts_with('\t'));
            self.repeats_words && !is_gap(one) && !is_gap(next) && !begins_with_tab
        };
        // A word is `None` until it gets a text, which may be empty.
        let (mut words, mut word): (Vec<Option<String>>, Option<String>) = (Vec::new(), None);
        for group in self.pieces.chunk_by(is_same_group) {
            let has_all = group.iter().any(|piece| matches!(piece, Piece::All(_)));
            for turn in 0..if has_all { values.inputs.len().max(1) } else { 1 } {
                if turn > 0 || group == [Piece::WordEnd] {
                    words.push(word.take());
                }
                for text in group.iter().filter_map(|piece| text_of(piece, values, turn, quoting)) {
                    word.get_or_insert_default().push_str(&text);
                }
            }
        }
        words
    }
}

/// Returns the text of a piece. `turn` is the index of the value for `{}`.
fn text_of(piece: &Piece, values: Values<'_>, turn: usize, quoting: Quoting) -> Option<String> {
    let input = |at: usize, part: Part| {
        let value = part.apply(values.inputs.get(at)?);
        Some(if quoting == Quoting::Values { quoted(value) } else { value.to_owned() })
    };
    match piece {
        Piece::Text(text) => Some(text.clone()),
        Piece::Space => Some(" ".to_owned()),
        Piece::WordEnd => None,
        Piece::All(part) => input(turn, *part),
        // A missing value is empty, and not quoted.
        Piece::One(position, part) => {
            let at = if *position > 0 {
                Some(position.unsigned_abs() - 1)
            } else {
                values.inputs.len().checked_add_signed(*position)
            };
            Some(at.and_then(|at| input(at, *part)).unwrap_or_default())
        }
        Piece::Number => Some(values.number.to_string()),
        Piece::Slot => Some(values.slot.to_string()),
    }
}

/// Quotes a value for a shell, in the same way as GNU parallel.
pub(super) fn quoted(value: &str) -> String {
    if value.is_empty() {
        return "''".to_owned();
    }
    if value.chars().all(|c| c.is_ascii_alphanumeric() || "_./+-".contains(c)) {
        return value.to_owned();
    }
    let text = format!("'{}'", value.replace('\'', "'\"'\"'"));
    let text = text.strip_prefix("''").unwrap_or(&text);
    text.strip_suffix("''").unwrap_or(text).to_owned()
}

#[cfg(test)]
mod tests {
    use super::super::tests::args;
    use super::*;

    #[track_caller]
    fn check(template: &str, inputs: &[&str], expected: &str) {
        let syntax = Syntax::new(&args(&[]).command, &["n".to_owned(), "m".to_owned()]);
        let values = Values { inputs, number: 7, slot: 2 };
        assert_eq!(syntax.template(&[template]).unwrap().fill(values, Quoting::Nothing), expected, "{template}");
    }

    // The expected texts are those of GNU parallel 20221122.
    #[test]
    fn replacement_strings_change_paths() {
        let all = "{}|{.}|{/}|{//}|{/.}";
        check(all, &["a/b.c/d.tar.gz"], "a/b.c/d.tar.gz|a/b.c/d.tar|d.tar.gz|a/b.c|d.tar");
        check(all, &["x"], "x|x|x|.|x");
        check(all, &[".hid"], ".hid||.hid|.|");
        check(all, &["a/b/"], "a/b/|a/b/||a|");
        check(all, &["/"], "/|/||/|");
        check(all, &["a.b/c"], "a.b/c|a.b/c|c|a.b|c");
    }

    #[test]
    fn values_are_selected_by_position_or_name() {
        check("{1} {2.} {-1/} {#} {%} {3}.", &["q/a.b", "x.y"], "q/a.b x x.y 7 2 .");
        check("{n} {m.}", &["1", "a.b"], "1 a");
        check("{} {.}", &["a.b", "c.d"], "a.b c.d a c");
        check("{ } {0} {x} {{}} {", &["a"], "{ } a {x} {a} {");
    }

    #[test]
    fn values_are_quoted_like_in_gnu_parallel() {
        for (value, expected) in
            [("a+b-c_d./e", "a+b-c_d./e"), ("", "''"), ("it's", "'it'\"'\"'s'"), ("'", "\"'\""), ("ü", "'ü'")]
        {
            assert_eq!(quoted(value), expected);
        }
    }
}

//! Replaces `{}`, `{.}`, `{2/}` and the other replacement strings of GNU parallel.

/// The arguments of one task.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct TaskInput {
    /// The number of the task, from 1.
    pub(super) number: u32,
    /// One value for each input source, or for each column of a line.
    pub(super) values: Vec<String>,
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
    /// The longest endings come first, because `{1//}` also ends with `/`.
    const ENDINGS: [(&str, Self); 5] = [
        ("/.", Self::FileNameWithoutExtension),
        ("//", Self::Directory),
        ("/", Self::FileName),
        (".", Self::WithoutExtension),
        ("", Self::Whole),
    ];

    fn apply(self, value: &str) -> &str {
        let name = |value: &str| value.rfind('/').map_or(0, |slash| slash + 1);
        let extension = |value: &str| {
            let dot = value.rfind('.').filter(|dot| *dot >= name(value) && *dot + 1 < value.len());
            dot.unwrap_or(value.len())
        };
        match self {
            Self::Whole => value,
            Self::WithoutExtension => &value[..extension(value)],
            Self::FileName => &value[name(value)..],
            Self::FileNameWithoutExtension => &value[name(value)..extension(value)],
            Self::Directory => match value.trim_end_matches('/').rfind('/') {
                Some(0) => "/",
                Some(slash) => &value[..slash],
                None if value.starts_with('/') => "/",
                None => ".",
            },
        }
    }
}

/// A piece of a template.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Piece {
    Text(String),
    /// All values, separated by spaces.
    All(Part),
    /// One value. Its index counts from 0.
    One(usize, Part),
    /// One value, counted from the last one, which is 1.
    FromEnd(usize, Part),
    Number,
}

/// A text with replacement strings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Template(Vec<Piece>);

impl Template {
    /// Reads a template. `names` are the names of the input sources, from `--header :`.
    pub(super) fn new(text: &str, names: &[String]) -> Self {
        let mut pieces = Vec::new();
        let mut plain = String::new();
        let mut rest = text;
        while let Some(begin) = rest.find('{') {
            plain.push_str(&rest[..begin]);
            rest = &rest[begin..];
            let found = rest.find('}').and_then(|end| Some((piece_of(&rest[1..end], names)?, end)));
            match found {
                Some((piece, end)) => {
                    pieces.extend((!plain.is_empty()).then(|| Piece::Text(std::mem::take(&mut plain))));
                    pieces.push(piece);
                    rest = &rest[end + 1..];
                }
                None => {
                    plain.push('{');
                    rest = &rest[1..];
                }
            }
        }
        plain.push_str(rest);
        pieces.extend((!plain.is_empty()).then_some(Piece::Text(plain)));
        Self(pieces)
    }

    /// Joins templates with spaces.
    pub(super) fn joined(templates: impl Iterator<Item = Self>) -> Self {
        let mut pieces = Vec::new();
        for template in templates {
            if !pieces.is_empty() {
                pieces.push(Piece::Text(" ".to_owned()));
            }
            pieces.extend(template.0);
        }
        Self(pieces)
    }

    /// Whether the template has no replacement strings.
    pub(super) fn is_plain(&self) -> bool {
        self.0.iter().all(|piece| matches!(piece, Piece::Text(_)))
    }

    /// Returns the template with all values at its end.
    pub(super) fn with_values_at_end(mut self) -> Self {
        self.0.extend([Piece::Text(" ".to_owned()), Piece::All(Part::Whole)]);
        self
    }

    /// Returns the template with its fixed text quoted for a shell.
    pub(super) fn with_quoted_text(mut self) -> Self {
        for piece in &mut self.0 {
            if let Piece::Text(text) = piece {
                *text = quoted(text);
            }
        }
        self
    }

    /// Fills in the values of a task. `quote` is applied to each value.
    pub(super) fn fill(&self, input: &TaskInput, quote: impl Fn(&str) -> String) -> String {
        let values = &input.values;
        let one = |value: Option<&String>, part: Part| value.map(|value| quote(part.apply(value)));
        let mut filled = String::new();
        for piece in &self.0 {
            match piece {
                Piece::Text(text) => filled.push_str(text),
                Piece::All(part) => {
                    let all: Vec<String> = values.iter().map(|value| quote(part.apply(value))).collect();
                    filled.push_str(&all.join(" "));
                }
                // A missing value is empty, and not quoted.
                Piece::One(at, part) => filled.push_str(&one(values.get(*at), *part).unwrap_or_default()),
                Piece::FromEnd(back, part) => {
                    let value = values.len().checked_sub(*back).and_then(|at| values.get(at));
                    filled.push_str(&one(value, *part).unwrap_or_default());
                }
                Piece::Number => filled.push_str(&input.number.to_string()),
            }
        }
        filled
    }
}

/// Reads the text between two braces.
fn piece_of(text: &str, names: &[String]) -> Option<Piece> {
    if text == "#" {
        return Some(Piece::Number);
    }
    Part::ENDINGS.into_iter().find_map(|(ending, part)| {
        let which = text.strip_suffix(ending)?;
        if which.is_empty() {
            return Some(Piece::All(part));
        }
        if let Some(at) = names.iter().position(|name| name == which) {
            return Some(Piece::One(at, part));
        }
        match which.strip_prefix('-') {
            Some(back) => Some(Piece::FromEnd(back.parse().ok().filter(|back| *back > 0)?, part)),
            None => Some(Piece::One(which.parse::<usize>().ok()?.checked_sub(1)?, part)),
        }
    })
}

/// Quotes a value for a shell, in the same way as GNU parallel.
pub(super) fn quoted(value: &str) -> String {
    if !value.is_empty() && value.chars().all(|c| c.is_ascii_alphanumeric() || "_./+-".contains(c)) {
        return value.to_owned();
    }
    format!("'{}'", value.replace('\'', "'\"'\"'"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(template: &str, values: &[&str], expected: &str) {
        let input = TaskInput { number: 7, values: values.iter().map(|value| (*value).to_owned()).collect() };
        let names = ["n".to_owned(), "m".to_owned()];
        assert_eq!(Template::new(template, &names).fill(&input, str::to_owned), expected, "{template}");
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
        check("{1} {2.} {-1/} {#} {3}.", &["q/a.b", "x.y"], "q/a.b x x.y 7 .");
        check("{n} {m.}", &["1", "a.b"], "1 a");
        check("{} {.}", &["a.b", "c.d"], "a.b c.d a c");
        check("{ } {0} {x} {{}} {", &["a"], "{ } {0} {x} {a} {");
    }

    #[test]
    fn values_are_quoted_like_in_gnu_parallel() {
        for (value, expected) in
            [("a+b-c_d./e", "a+b-c_d./e"), ("", "''"), ("it's", "'it'\"'\"'s'"), ("a=b", "'a=b'"), ("ü", "'ü'")]
        {
            assert_eq!(quoted(value), expected);
        }
        let template = Template::new("a {} b", &[]).with_quoted_text();
        let input = TaskInput { number: 1, values: vec!["x y".into()] };
        assert_eq!(template.fill(&input, quoted), "'a ''x y'' b'");
    }
}

//! Reads the text of a shell for all layers, and knows which programs are shells.
//!
//! For `A=1 cat "my file" >b # c`, there are these views:
//!
//! | view | result | use |
//! |---|---|---|
//! | [`pieces`] | each character or operator, with the quotes around it | to rewrite a script |
//! | [`tokens`] | `A=1`, `cat`, `"my file"`, `>`, `b` | to judge what the shell does |
//! | [`words`] | `A=1`, `cat`, `my file`, `b` | to get what a program gets |
//! | [`possible_words`] | `A=1`, `cat`, `my`, `file`, `b`, `#`, `c` | to search for a name |
//!
//! The functions whose names begin with `possible` ignore quotes on purpose. Quoted text is often code for another shell or
//! language, as in `python -c "open('a.txt')"`, and a search must find the names in it too.
//!
//! The reader expands nothing and accepts every text. Keys of jobs depend on [`pieces`] and [`ShellKind::Common`], because
//! [`shell_line`](crate::array::shell_line) rewrites commands with them. So a change there makes stored results unusable.

use crate::array::input_placeholder_at;
use Within::{Arithmetic, Backticks, Comment, DollarQuotes, DoubleQuotes, HereDocument, Parentheses, SingleQuotes};

/// The characters with which operators begin. Outside of quotes, each is also an operator by itself.
const OPERATOR_SIGNS: &str = "&|;<>()\n";

/// An operator precedes those that are its beginning.
const LONG_OPERATORS: [&str; 10] = ["&>>", "&>", "&&", ">&", "<&", "|&", ";&", ">>", ">|", "<>"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShellKind {
    /// Has the syntax of `sh`. Arrays protect their placeholders in the scripts of these shells.
    Common,
    /// Has the syntax of `sh` too, but its scripts run as they are written.
    Rare,
    OtherSyntax,
}

impl ShellKind {
    /// Takes the name or the path of a program.
    pub fn of(program: &str) -> Option<Self> {
        match name_of(program) {
            "sh" | "bash" | "dash" | "ash" | "ksh" | "mksh" | "zsh" => Some(Self::Common),
            "ksh93" | "yash" => Some(Self::Rare),
            "csh" | "tcsh" | "fish" => Some(Self::OtherSyntax),
            _ => None,
        }
    }
}

pub fn is_common_shell(program: &str) -> bool {
    ShellKind::of(program) == Some(ShellKind::Common)
}

/// Returns the name of a program without its directory.
pub fn name_of(program: &str) -> &str {
    program.rsplit('/').next().unwrap_or_default()
}

/// Returns the name of each common shell in a command that has the option `-c`, with the position of its script.
pub fn scripts_in(command: &[String]) -> impl Iterator<Item = (&str, usize)> {
    command.iter().enumerate().filter(|(_, word)| is_common_shell(word)).filter_map(|(at, shell)| {
        let (mut next, mut has_script) = (at + 1, false);
        while let Some(option) = command.get(next)?.strip_prefix(['-', '+']) {
            let is_long = option.starts_with('-');
            has_script |= !is_long && option.contains('c');
            let has_value = if is_long { option.ends_with("file") } else { option.contains(['o', 'O']) };
            next += 1 + usize::from(has_value);
        }
        has_script.then_some((name_of(shell), next))
    })
}

/// A part of a script that has its own rules for quotes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Within {
    SingleQuotes,
    /// `$'...'`, in which a backslash escapes.
    DollarQuotes,
    DoubleQuotes,
    Backticks,
    /// `$(...)`, or parentheses within another part.
    Parentheses,
    Arithmetic,
    Comment,
    /// A line of a here-document. It takes no variables if the word after `<<` has quotes, or if the line has a command, in
    /// which a variable would need quotes.
    HereDocument {
        takes_variables: bool,
    },
}

/// A character, an escaped character, a placeholder of an array, or an operator outside of quotes.
#[derive(Debug)]
pub struct Piece<'a> {
    /// The position of the text in the script, in bytes.
    pub at: usize,
    pub text: &'a str,
    /// The innermost part, which includes its own quotes. `None` for plain code.
    pub(crate) within: Option<Within>,
}

/// Cuts a script into pieces, and leaves nothing out.
pub fn pieces(script: &str) -> Vec<Piece<'_>> {
    let mut pieces = Vec::new();
    let mut open = Vec::new();
    // The text after each `<<` of the current line.
    let mut announcements = Vec::new();
    let mut at = 0;
    while let Some(next) = script[at..].chars().next() {
        let (before, rest) = script.split_at(at);
        open.pop_if(|part| *part == Comment && next == '\n');
        let mut within = open.last().copied();
        let mut text = sign_at(script, at);
        match (within, next) {
            // No quotes keep the value of a placeholder from being computed.
            (_, '{') if open.contains(&Arithmetic) => within = Some(Arithmetic),
            (Some(SingleQuotes | DollarQuotes), '\'')
            | (Some(DoubleQuotes), '"')
            | (Some(Backticks), '`')
            | (Some(Parentheses | Arithmetic), ')') => drop(open.pop()),
            (Some(SingleQuotes | Comment), _) => {}
            // Nodes replace a placeholder also after a backslash.
            (_, '\\') if input_placeholder_at(script, at + 1).is_some() => {}
            (_, '\\') => text = &rest[..rest.ceil_char_boundary(2)],
            (Some(DollarQuotes), _) => {}
            (_, '`') => open.push(Backticks),
            (_, '$') if rest.starts_with("$(") => {
                open.push(if rest.starts_with("$((") { Arithmetic } else { Parentheses });
                text = "$(";
            }
            (Some(DoubleQuotes), _) => {}
            (_, '$') if rest.starts_with("$'") => {
                open.push(DollarQuotes);
                text = "$'";
            }
            (_, '\'') => open.push(SingleQuotes),
            (_, '"') => open.push(DoubleQuotes),
            // The commands of a subshell remain plain code.
            (Some(_), '(') => open.push(Parentheses),
            (_, '#') if at == 0 || before.ends_with([' ', '\t', '\n', ';']) => open.push(Comment),
            (_, '<') if rest.starts_with("<<") && !open.contains(&Arithmetic) => {
                text = &rest[..rest.len() - rest.trim_start_matches('<').len()];
                if text == "<<" {
                    announcements.push(&rest[2..]);
                }
            }
            _ => text = LONG_OPERATORS.into_iter().find(|operator| rest.starts_with(operator)).unwrap_or(text),
        }
        pieces.push(Piece { at, text, within: within.or(open.last().copied()) });
        at += text.len();
        if next == '\n' && !matches!(within, Some(SingleQuotes | DollarQuotes | DoubleQuotes)) {
            for announcement in announcements.drain(..) {
                at = read_here_document(announcement, script, at, &mut pieces);
            }
        }
    }
    pieces
}

/// Returns the placeholder or the character at a position. The name of a column may have quotes, but no shell sees them.
fn sign_at(text: &str, at: usize) -> &str {
    input_placeholder_at(text, at).unwrap_or(&text[at..text.ceil_char_boundary(at + 1)])
}

/// Adds the pieces of the here-document that begins `at` a position, including its last line. Returns the position after it.
fn read_here_document<'a>(announcement: &str, script: &'a str, mut at: usize, pieces: &mut Vec<Piece<'a>>) -> usize {
    let announcement = announcement.trim_prefix('-').trim_start_matches([' ', '\t']);
    let word = announcement.split(ends_word).next().unwrap_or_default();
    let last_line = word.replace(['\'', '"', '\\'], "");
    for line in script[at..].split_inclusive('\n') {
        let takes_variables = last_line == word && !line.contains("$(") && !line.contains('`');
        let end = at + line.len();
        while at < end {
            let text = sign_at(&script[..end], at);
            pieces.push(Piece { at, text, within: Some(HereDocument { takes_variables }) });
            at += text.len();
        }
        if line.trim_start_matches('\t').trim_end_matches('\n') == last_line {
            break;
        }
    }
    at
}

fn ends_word(sign: char) -> bool {
    sign.is_whitespace() || OPERATOR_SIGNS.contains(sign)
}

fn is_operator(token: &str) -> bool {
    token.starts_with(|sign| OPERATOR_SIGNS.contains(sign))
}

/// Returns the operators of a script, and its words as they are written. Comments and here-documents are left out.
pub fn tokens(script: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    let mut begin_of_word = 0;
    for Piece { at, text, within } in pieces(script) {
        let is_left_out = matches!((within, text), (None, " " | "\t") | (Some(Comment | HereDocument { .. }), _));
        if is_left_out || within.is_none() && is_operator(text) {
            tokens.push(&script[begin_of_word..at]);
            if !is_left_out {
                tokens.push(text);
            }
            begin_of_word = at + text.len();
        }
    }
    tokens.push(&script[begin_of_word..]);
    tokens.retain(|token| !token.is_empty());
    tokens
}

/// Returns the words of a script without their quotes. A `$(...)` without quotes falls apart at its blanks.
pub fn words(script: &str) -> Vec<String> {
    tokens(script).into_iter().filter(|token| !is_operator(token)).filter_map(shlex::split).flatten().collect()
}

/// Cuts a text wherever a command could end.
pub fn possible_commands(text: &str) -> impl Iterator<Item = &str> {
    text.split([';', '&', '|', '\n'])
}

/// Cuts a text at each blank, operator and quote.
pub fn possible_words(text: &str) -> impl Iterator<Item = &str> + Clone {
    text.split(|sign| ends_word(sign) || "'\"`".contains(sign)).filter(|word| !word.is_empty())
}

/// Cuts a text also at each `=`, so that the values of options and variables stand alone.
pub fn possible_values(text: &str) -> impl Iterator<Item = &str> + Clone {
    text.split('=').flat_map(possible_words)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn script_falls_into_words_and_operators() {
        for (script, expected) in [
            ("", &[][..]),
            (" a\tb\nc ", &["a", "b", "\n", "c"]),
            ("a&&b|&c;d&", &["a", "&&", "b", "|&", "c", ";", "d", "&"]),
            ("a 2>&1 &>>b <c", &["a", "2", ">&", "1", "&>>", "b", "<", "c"]),
            ("(a; (b))", &["(", "a", ";", "(", "b", ")", ")"]),
            (r#"a 'b; "c' "d' \" &"e \&\ f"#, &["a", r#"'b; "c'"#, r#""d' \" &"e"#, r"\&\ f"]),
            (r"$'a\'; b' '\' c", &[r"$'a\'; b'", r"'\'", "c"]),
            (r#""$(a "b; c")" `d | e` $((1 << 2)) f"#, &[r#""$(a "b; c")""#, "`d | e`", "$((1 << 2))", "f"]),
            ("a#b $# # it's\nc;#d", &["a#b", "$#", "\n", "c", ";"]),
            ("a <<E <<-'F' &\nit's\nE\n\"\n\tF\nb", &["a", "<<", "E", "<<", "-'F'", "&", "\n", "b"]),
            ("a <<<b\nc", &["a", "<<<", "b", "\n", "c"]),
            ("a {#column:it's (mg)} {}", &["a", "{#column:it's (mg)}", "{}"]),
            ("ä \\é 'open; \\", &["ä", "\\é", "'open; \\"]),
        ] {
            assert_eq!(tokens(script), expected, "{script}");
        }
    }

    #[test]
    fn placeholder_has_the_innermost_part() {
        for (script, expected) in [
            ("(a {})", None),
            ("'a' \\{}", None),
            ("'\"{}'", Some(SingleQuotes)),
            (r"$'\'{}'", Some(DollarQuotes)),
            ("\"$(a) '{}\"", Some(DoubleQuotes)),
            ("\"`a {}`\"", Some(Backticks)),
            ("\"$( (a); b {})\"", Some(Parentheses)),
            ("$((1 + \"{}\"))", Some(Arithmetic)),
            ("a # '{}", Some(Comment)),
            ("a <<E\n'{}'\nE", Some(HereDocument { takes_variables: true })),
            ("a <<E\n$(b {})\nE", Some(HereDocument { takes_variables: false })),
            ("a <<\\E\n{}\nE", Some(HereDocument { takes_variables: false })),
            ("a <<E # b\n'\nE\n{}", None),
        ] {
            let placeholder = pieces(script).into_iter().find(|piece| piece.text == "{}").unwrap();
            assert_eq!(placeholder.within, expected, "{script}");
        }
    }

    #[test]
    fn only_the_searches_look_into_quotes_and_comments() {
        let script = r#"A=1 cat "my file" >b # c"#;
        assert_eq!(words(script), ["A=1", "cat", "my file", "b"]);
        assert_eq!(Vec::from_iter(possible_words(script)), ["A=1", "cat", "my", "file", "b", "#", "c"]);
        assert_eq!(Vec::from_iter(possible_values("f(a='b')")), ["f", "a", "b"]);
        assert_eq!(Vec::from_iter(possible_commands("a 'b; c'|d")), ["a 'b", " c'", "d"]);
    }

    #[test]
    fn script_follows_the_options_of_a_common_shell() {
        for (command, expected) in [
            ("env A=1 /bin/bash -eo pipefail -c x y", Some(("bash", 6))),
            ("sh -c -e x", Some(("sh", 3))),
            ("bash --norc file -c x", None),
            ("fish -c x", None),
            ("sh -c", None),
        ] {
            assert_eq!(scripts_in(&words(command)).next(), expected, "{command}");
        }
    }

    proptest! {
        #[test]
        fn pieces_of_any_text_add_up_to_it(script in r#"([ \n'"`$()<>&#\\éE]|\{\}|\{#column:){0,24}"#) {
            prop_assert_eq!(pieces(&script).iter().map(|piece| piece.text).collect::<String>(), script);
        }
    }
}

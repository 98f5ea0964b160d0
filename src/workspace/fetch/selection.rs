//! Selects the files that the paths of `flockwork fetch` name.

use std::path::Path;

use flockwork_client::output::error::Failure;
use flockwork_client::output::render::note;
use flockwork_model::file::{TOP, Tree, link_destination, listed, plain_path, plain_pattern, quoted_pattern};
use globset::{GlobBuilder, GlobMatcher};

use super::file_list::FileList;

/// Removes what the user does not want, and says what is surprising about the rest.
pub(super) fn select(patterns: &[String], lists: &mut [FileList<'_>]) -> Result<(), Failure> {
    let paths: Vec<&Path> = lists.iter().flat_map(|list| list.tree.paths()).map(Path::new).collect();
    let wanted = Selection::new(patterns, &paths)?;
    for (text, pattern) in patterns.iter().zip(&wanted.patterns) {
        if patterns.len() > 1 && !paths.iter().any(|path| path.ancestors().any(|part| pattern.is_match(part))) {
            note(&format!("warning: no file matches `{text}`"));
        }
    }
    let (mut hidden, mut dangling) = (0, Vec::new());
    for FileList { tree: Tree { files, attributes }, .. } in lists {
        let mut is_copied = |path: &str| {
            let included = wanted.includes(Path::new(path));
            hidden += usize::from(included == Included::Hidden);
            included == Included::Yes
        };
        let is_wanted = |path: &str| wanted.includes(Path::new(path)) == Included::Yes;
        attributes.links.retain(|path, _| is_copied(path));
        let lacks_file = |(path, target): &(&String, &String)| {
            link_destination(path, target).is_some_and(|file| files.contains_key(&file) && !is_wanted(&file))
        };
        dangling.extend(attributes.links.iter().filter(lacks_file).map(|(path, target)| format!("{path} -> {target}")));
        files.retain(|path, _| is_copied(path));
        attributes.directories.retain(|path, _| is_wanted(path));
    }
    if hidden > 0 {
        let files = if hidden == 1 { "file" } else { "files" };
        note(&format!("left out {hidden} hidden {files}: to copy them, name their directory, or add the pattern `.*`"));
    }
    if let Some(links) = listed(dangling.iter().cloned(), dangling.len()) {
        note(&format!("warning: the targets of these links are not among the copied files: {links}"));
    }
    Ok(())
}

/// The files that the user wants.
///
/// As in a shell, a pattern matches names that begin with a dot only if it has a dot there too. A job chooses the names
/// of its files, and could otherwise replace a `.bashrc` or a `project/.git/config`.
pub(super) struct Selection {
    patterns: Vec<GlobMatcher>,
    names_hidden: bool,
}

/// Whether a file is copied.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Included {
    Yes,
    No,
    /// No, only because its name begins with a dot.
    Hidden,
}

impl Selection {
    /// A text that is one of the `existing` paths, or a directory in one, stands only for itself.
    pub(super) fn new(texts: &[String], existing: &[&Path]) -> Result<Self, Failure> {
        let matcher = |text: &String| {
            let plain = plain_pattern(text);
            let is_name = existing.iter().any(|path| path.starts_with(&plain));
            let pattern = if is_name { quoted_pattern(&plain) } else { plain };
            let glob = GlobBuilder::new(&pattern).literal_separator(true).build();
            glob.map(|glob| glob.compile_matcher()).map_err(|error| Failure::usage(error.to_string()))
        };
        let is_hidden = |text: &String| plain_path(text) != TOP && has_hidden_part(Path::new(&plain_path(text)));
        Ok(Self {
            patterns: texts.iter().map(matcher).collect::<Result<_, _>>()?,
            names_hidden: texts.iter().any(is_hidden),
        })
    }

    /// A pattern that matches a directory includes all files below it.
    pub(super) fn includes(&self, path: &Path) -> Included {
        if self.patterns.is_empty() {
            return if has_hidden_part(path) { Included::Hidden } else { Included::Yes };
        }
        let above = path.ancestors().filter(|part| !part.as_os_str().is_empty());
        let matching: Vec<&Path> =
            above.filter(|part| self.patterns.iter().any(|pattern| pattern.is_match(part))).collect();
        if matching.is_empty() {
            Included::No
        } else if self.names_hidden || matching.into_iter().any(|part| !has_hidden_part(part)) {
            Included::Yes
        } else {
            Included::Hidden
        }
    }
}

fn has_hidden_part(path: &Path) -> bool {
    path.iter().any(|name| name.as_encoded_bytes().starts_with(b"."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_of_an_existing_file_is_no_pattern() {
        let existing = ["song [live].txt", "song l.txt", "a[/b"].map(Path::new);
        let copied = |text: &str| {
            let wanted = Selection::new(&[text.to_owned()], &existing).unwrap();
            existing.map(|path| wanted.includes(path) == Included::Yes)
        };
        assert_eq!(copied("./song [live].txt"), [true, false, false]);
        assert_eq!(copied("song [lm].txt"), [false, true, false]);
        assert_eq!([copied("a[/"), copied(".")], [[false, false, true], [true; 3]]);
    }

    #[test]
    fn hidden_files_are_copied_only_if_they_are_named() {
        let included = |patterns: &[&str], path: &str| {
            let patterns: Vec<String> = patterns.iter().map(|pattern| (*pattern).to_owned()).collect();
            Selection::new(&patterns, &[]).unwrap().includes(Path::new(path))
        };
        for path in [".bashrc", ".ssh/authorized_keys"] {
            assert_eq!(included(&[], path), Included::Hidden, "{path}");
            assert_eq!(included(&["*"], path), Included::Hidden, "{path}");
            assert_eq!(included(&[".*"], path), Included::Yes, "{path}");
        }
        for path in ["a.txt", "out/.cache/a"] {
            assert_eq!(included(&["*"], path), Included::Yes, "{path}");
        }
        assert_eq!([included(&[], "out/a"), included(&[], "out/.git/config")], [Included::Yes, Included::Hidden]);
        assert_eq!(included(&["out/*.txt"], "out/a.txt"), Included::Yes);
        assert_eq!(included(&["out/*.txt"], "out/a.png"), Included::No);
    }
}

//! `Undecided` collects the paths of a project about which `.flockworkignore` must decide, and refuses the submit for them.
//!
//! Either default would harm: a path that is sent may be a leak, and a job that lacks it may succeed with another result.
//! The command does not prompt, because make and cron cannot answer.

use std::collections::{BTreeMap, BTreeSet};

use flockwork_client::output::error::Failure;
use flockwork_model::file::quoted_pattern;

use super::ignore_rules::OWN_FILE;
use super::project::path_list;

/// Why the user must decide about a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Doubt {
    /// Its name or its content suggests a secret.
    Secret,
    /// It is a text file with a line of its own in `.gitignore`, as private settings have.
    NamedInGitignore,
    /// It is a link that leaves the project.
    Link,
    /// It is a visible directory that is marked as a cache, such as Cargo's `target`.
    Cache,
}

impl Doubt {
    fn comment(self) -> &'static str {
        match self {
            Self::Secret => "may be secret; a committed `!` line also sends each colleague's file",
            Self::NamedInGitignore => "named in .gitignore, so perhaps private",
            Self::Link => "links that leave the directory; `!` sends their targets",
            Self::Cache => "marked as caches; without `!`, what a job builds there does not return",
        }
    }
}

/// The paths of directories end with `/`.
#[derive(Debug, Default)]
pub(super) struct Undecided(BTreeMap<Doubt, BTreeSet<String>>);

impl Undecided {
    pub(super) fn add(&mut self, path: String, doubt: Doubt) {
        self.0.entry(doubt).or_default().insert(path);
    }

    /// The hint has a line for every path, so that one paste settles them all.
    pub(super) fn refuse(&self) -> Result<(), Failure> {
        let Some(names) = path_list(self.0.values().flatten()) else { return Ok(()) };
        let mut lines = vec![format!("add these lines to {OWN_FILE}, with `!` before each path to send:")];
        for (doubt, paths) in &self.0 {
            lines.push(format!("# {}", doubt.comment()));
            lines.extend(paths.iter().map(|path| line_for(path)));
        }
        Err(Failure::usage(format!("--in: nothing was sent, because you must decide about {names}"))
            .with_hint(lines.join("\n")))
    }
}

/// A line cannot hold a control character, and loses a blank at its end. `?` matches either.
fn line_for(path: &str) -> String {
    let pattern = quoted_pattern(path).replace(char::is_control, "?");
    pattern.strip_suffix(' ').map_or_else(|| format!("/{pattern}"), |rest| format!("/{rest}?"))
}

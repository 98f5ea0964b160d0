//! `Keep` says which files of a job the node keeps, where, and when. It follows from the spec, and is never stored.
//!
//! | the job has | its new and changed files |
//! |---|---|
//! | `sync` | are stored, also those [above](super::above) its directory and among its `data` |
//! | `files_out` | are stored if a pattern names them, and are [scratch](super::checkpoint_path::scratch) otherwise |
//! | neither | [stay on the node](super::left_files) |
//!
//! New caches and `TMPDIR` are never kept. If files are stored, a note names each environment, each pattern without a match, and
//! each link that leaves the directory. Other paths belong to the machine, and their files stay there.

use flockwork_model::spec::Spec;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Keep<'a> {
    pub(crate) what: What,
    pub(crate) when: When<'a>,
}

/// The files that remain after the end of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum What {
    /// The matches of `files_out`, in the cluster.
    Matches,
    /// All changes, in the cluster. `files_out` can add environments and caches.
    Changes,
    /// All changes, only on the node.
    ChangesOnNode,
}

/// When the cluster gets files before the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum When<'a> {
    Never,
    /// [Before each checkpoint](super::live) that the job sends.
    Told,
    /// Whenever the program has [finished this path](super::checkpoint_path). Such a save has all changes.
    PathRests(&'a str),
}

impl<'a> Keep<'a> {
    pub(crate) fn of(spec: &'a Spec) -> Self {
        let what = match (spec.keeps_files(), spec.sync) {
            (true, true) => What::Changes,
            (true, false) => What::Matches,
            (false, _) => What::ChangesOnNode,
        };
        let when = match &spec.checkpoint {
            Some(path) => When::PathRests(path),
            None if spec.keeps_files() => When::Told,
            None => When::Never,
        };
        Self { what, when }
    }

    /// Whether the cluster gets files at the end.
    pub(crate) fn is_stored(self) -> bool {
        self.what != What::ChangesOnNode
    }

    /// Whether the node must be able to tell all changes, and so lists the inputs.
    pub(crate) fn needs_snapshot(self) -> bool {
        self.what != What::Matches || self.when != When::Told
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_decide_what_is_kept() {
        let rests = When::PathRests("state");
        let cases = [
            ((false, false, false), (What::ChangesOnNode, When::Never, true)),
            ((false, true, false), (What::Matches, When::Told, false)),
            ((true, false, false), (What::Changes, When::Told, true)),
            ((true, true, false), (What::Changes, When::Told, true)),
            ((false, false, true), (What::ChangesOnNode, rests, true)),
            ((false, true, true), (What::Matches, rests, true)),
            ((true, false, true), (What::Changes, rests, true)),
        ];
        for ((sync, has_patterns, has_path), expected) in cases {
            let files_out = Vec::from_iter(has_patterns.then(|| "out".to_owned()));
            let spec = Spec { sync, files_out, checkpoint: has_path.then(|| "state".to_owned()), ..Spec::default() };
            let keep = Keep::of(&spec);
            assert_eq!((keep.what, keep.when, keep.needs_snapshot()), expected, "{spec:?}");
        }
    }
}

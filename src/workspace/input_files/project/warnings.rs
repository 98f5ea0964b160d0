//! Warns of the entries of a project that deserve a second look. Most are named once, or people would stop reading.

use std::path::Path;

use flockwork_client::output::render::note;
use flockwork_model::file::{TOP, listed};

use super::{Listing, Project, path_list};
use crate::input_files::{Fact, Ledger};

/// Stands for the hidden entries of the home directory in the ledger.
const HIDDEN_IN_HOME: &str = "~/.*";

impl Project {
    /// A dry run names all entries, and remembers none.
    pub(super) fn warn_once(&self, is_dry_run: bool) {
        let Listing { secrets, has_home, .. } = &self.listing;
        // A job may need such a file, so each run names it.
        if let Some(names) = path_list(secrets.withheld.iter()) {
            note(&format!(
                "not sent, because of a private key or a token: {names} (to send one, add `!NAME` to .flockworkignore; \
                 to end this message, add `NAME`)"
            ));
        }
        let links = self.listing.links_to_ignored();
        if links.is_empty() && !has_home {
            return;
        }
        let (ledger, option) = (Ledger::of(Path::new(TOP)), self.kind.option());
        let is_new = |fact: Fact<'_>| {
            let is_new = is_dry_run || !ledger.has(&fact);
            ledger.add((!is_dry_run).then_some(fact));
            is_new
        };
        if *has_home && is_new(Fact::LeftOut(HIDDEN_IN_HOME)) {
            note(&format!(
                "{option} leaves out the hidden files of your home directory (to send one, add `!NAME` to .flockworkignore)"
            ));
        }
        let links: Vec<&String> = links.into_iter().filter(|link| is_new(Fact::LeftOut(link))).collect();
        if let Some(names) = listed(links.iter().copied().cloned(), links.len()) {
            note(&format!(
                "warning: {option} leaves out the targets of these links, so the job cannot read them: {names}; \
                 to send a target, add `--data LINK`"
            ));
        }
    }
}

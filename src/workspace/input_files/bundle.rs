//! `Bundle` stores files and projects from several places of this machine as one directory.

use std::io;
use std::path::{Path, PathBuf};

use flockwork_client::http::Client;
use flockwork_client::output::error::Failure;
use flockwork_client::output::render::note;
use flockwork_io::private::{self, Access};
use flockwork_model::file::{FileRef, TOP};

use super::directory::{send_tree, store_files};
use super::ignore_rules::IgnoreRules;
use super::project::{ProjectKind, check_limits};
use super::scan::Listing;
use super::secrets::SecretFilter;
use super::sources::LocalFile;
use super::written::Notes;

#[derive(Debug)]
pub(crate) struct Bundle(Listing);

impl Bundle {
    /// `path` names the index of hashes. It need not exist.
    pub(crate) fn with_index_for(path: PathBuf) -> Self {
        let mut listing = Listing::default();
        listing.first_path = Some(path);
        Self(listing)
    }

    pub(crate) fn add_file(&mut self, name: &str, path: &Path, is_program: bool) -> Result<(), Failure> {
        let found =
            path.metadata().map_err(|error| Failure::usage(format!("cannot read {}: {error}", path.display())))?;
        let mut file = LocalFile::new(path.to_owned(), &found);
        file.mode = if is_program { 0o755 } else { 0o644 };
        self.0.index.files.insert(name.to_owned(), file);
        Ok(())
    }

    /// Adds the files that `--project` would send from the real path `root`.
    pub(crate) fn add_project(&mut self, name: &str, root: &Path) -> Result<(), Failure> {
        let state = super::written::state_dir().and_then(|dir| super::written::real_path(&dir));
        // The state directory has the user's token.
        let always = state.iter().filter_map(|dir| Some(dir.strip_prefix(root).ok()?.to_str()?.to_owned())).collect();
        let rules = IgnoreRules::new(root, ProjectKind::Plain, always, Default::default())?;
        let mut listing = Listing::of_project(rules, SecretFilter::new(root));
        listing.add(TOP, root)?;
        listing.secrets.save();
        check_limits(&listing)?;
        listing.secrets.undecided.refuse()?;
        for path in &listing.secrets.withheld {
            note(&format!("not sent, because of a private key or a token: {}", root.join(path).display()));
        }
        self.0.add_below(name, listing);
        Ok(())
    }

    /// Without a client, only computes the id.
    pub(crate) async fn store(&self, client: Option<&Client>) -> Result<FileRef, Failure> {
        let (mut contents, _) = store_files(client, &[&self.0]).await?.remove(0);
        contents.times.clear();
        send_tree(client, contents, false).await
    }
}

/// Returns a private directory for files that flockwork derives from `path`.
pub(crate) fn cache_dir_for(path: &Path) -> io::Result<PathBuf> {
    let dir = Notes::of(path).ok_or_else(|| io::Error::other("HOME is not set"))?.file("derived")?;
    private::create_dir(&dir, Access::Owner).map(|()| dir)
}

//! Stores inputs whose names in the job the caller has chosen. Neither `=` nor `{}` has a meaning in these paths.

use std::collections::BTreeSet;
use std::path::Path;

use flockwork_client::http::Client;
use flockwork_client::output::error::Failure;
use flockwork_model::file::FileRef;

use super::directory::{send_tree, store_files_in_turn};
use super::places::{Place, is_sent};
use super::scan::Listing;
use super::{LocalInputs, Turn, check_limits, files_in, list, of_option, warn_of_entries};

/// The option that messages about the inputs of single tasks name.
const TRANSFER: &str = "--transfer";

impl LocalInputs {
    /// Gives all tasks `path` as `name`, unless they get it already. With `is_data`, the tasks only read it.
    pub fn add_shared(&mut self, option: &str, name: &str, path: &Path, is_data: bool) -> Result<(), Failure> {
        if is_sent(&self.places, name, path).map_err(|failure| conflict(option, failure))? {
            return Ok(());
        }
        let place = Place::Shared { name: name.to_owned(), path: path.to_owned() };
        let (key, form, listing) =
            list(&place, &self.taken_out.inputs, &self.listings).map_err(|failure| of_option(option, failure))?;
        if is_data {
            self.data.insert(key.clone());
        }
        self.listings.push((key, form, listing));
        self.places.push(place);
        self.taken_out.inputs.insert(name.to_owned());
        self.taken_out.files = files_in(&self.listings);
        check_limits(&self.listings).map_err(|failure| of_option(option, failure))
    }

    pub fn local_paths(&self) -> impl Iterator<Item = &Path> {
        self.listings.iter().flat_map(|(.., listing)| listing.local_paths())
    }

    pub fn shared(&self) -> SharedInputs {
        SharedInputs { places: self.places.clone(), names: self.taken_out.inputs.clone() }
    }
}

/// The hint of the failure is about `NAME=PATH`, which these options do not read.
fn conflict(option: &str, failure: Failure) -> Failure {
    Failure { hint: None, ..of_option(option, failure) }
}

/// The inputs that all tasks get.
#[derive(Debug, Default)]
pub struct SharedInputs {
    places: Vec<Place>,
    names: BTreeSet<String>,
}

impl SharedInputs {
    /// Whether all tasks get `path` as `name`. Fails if they get another file there.
    pub fn has(&self, name: &str, path: &Path) -> Result<bool, Failure> {
        is_sent(&self.places, name, path).map_err(|failure| conflict(TRANSFER, failure))
    }
}

/// The local files of one stored directory, from which each of several tasks takes its own entries.
#[derive(Debug)]
pub struct TaskInputs(Listing);

impl TaskInputs {
    pub fn beside(shared: &SharedInputs) -> Self {
        let mut listing = Listing::default();
        listing.skipped.clone_from(&shared.names);
        Self(listing)
    }

    pub fn add(&mut self, name: &str, path: &Path) -> Result<(), Failure> {
        self.0.add(name, path).map_err(|failure| of_option(TRANSFER, failure))
    }

    pub fn local_paths(&self) -> impl Iterator<Item = &Path> {
        self.0.local_paths()
    }

    pub fn file_count(&self) -> usize {
        self.0.file_count()
    }

    /// The size of the file `name`, or of all files in that directory.
    pub fn bytes_of(&self, name: &str) -> u64 {
        // `0` follows `/` in ASCII.
        let below = self.0.index.files.range(format!("{name}/")..format!("{name}0"));
        below.chain(self.0.index.files.get_key_value(name)).map(|(_, file)| file.size).sum()
    }

    /// Stores the directory, and returns it with the number of sent bytes. Blocks while it reads the files.
    pub async fn store(&self, client: &Client, turn: Option<Turn>) -> Result<(FileRef, u64), Failure> {
        warn_of_entries(TRANSFER, &self.0);
        let storing = async {
            self.0.check_size()?;
            let (contents, sent) = store_files_in_turn(Some(client), &[&self.0], turn).await?.remove(0);
            Ok((send_tree(Some(client), contents, !self.0.index.directories.is_empty()).await?, sent.values().sum()))
        };
        storing.await.map_err(|failure| of_option(TRANSFER, failure))
    }
}

//! `EditFinder` finds the files of an environment that are not as its packages have installed them.
//!
//! Each command asks for the size and the time of each file. It reads a file only if that is newer than the record of its
//! package, or has another size.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use data_encoding::HEXLOWER;
use flockwork_client::output::error::Failure;
use flockwork_model::spec::software::{Edits, RecordedFile};

use super::conda::Conda;
use super::python::{Distribution, as_in_record, sha256};
use super::shell::{entries_of, modified, name_of, text_of};

/// uv and virtualenv write these into each new environment, and so does a node.
const OF_CREATORS: [&str; 3] = ["_virtualenv.pth", "_virtualenv.py", "flockwork.pth"];

#[derive(Debug)]
pub(super) struct EditFinder<'a> {
    prefix: &'a Path,
    /// The path of `site-packages` in `prefix`.
    site: String,
    /// The modules and `.pth` files directly in `site-packages` that no package has named so far, by their paths in `prefix`.
    loose: BTreeSet<String>,
    /// The files to compare in the end, with their records in `conda-meta`.
    doubtful_of_conda: BTreeMap<String, PathBuf>,
    /// The SHA-256 of each changed file. A deleted one has none.
    changed: BTreeMap<String, Option<String>>,
}

impl<'a> EditFinder<'a> {
    pub(super) fn new(prefix: &'a Path, site_packages: &Path) -> Self {
        let site = site_packages.strip_prefix(prefix).unwrap_or(site_packages).to_string_lossy().into_owned();
        let mut loose = BTreeSet::new();
        for file in entries_of(site_packages) {
            let name = name_of(&file);
            if (name.ends_with(".py") || name.ends_with(".pth")) && !OF_CREATORS.contains(&name) && file.is_file() {
                loose.insert(format!("{site}/{name}"));
            }
        }
        Self { prefix, site, loose, doubtful_of_conda: BTreeMap::new(), changed: BTreeMap::new() }
    }

    /// Call this first, because pip may have replaced files of conda.
    pub(super) fn add_conda(&mut self, conda: &Conda) {
        for (record, files) in &conda.records {
            let installed_at = modified(record);
            for path in files.lines() {
                self.loose.remove(path);
                if self.is_doubtful(path, installed_at, None) {
                    self.doubtful_of_conda.insert(path.to_owned(), record.clone());
                }
            }
        }
    }

    /// With `is_from_index`, a node installs the original of the package. Otherwise its files are only no edits.
    pub(super) fn add_python(
        &mut self,
        package: &Distribution,
        files: &[RecordedFile<'_>],
        is_from_index: bool,
    ) -> Result<(), Failure> {
        let installed_at = modified(&package.info.join("RECORD"));
        for file in files {
            let path = file
                .path
                .strip_prefix("../../../")
                .map_or_else(|| format!("{}/{}", self.site, file.path), str::to_owned);
            self.loose.remove(&path);
            self.doubtful_of_conda.remove(&path);
            let can_compare =
                is_from_index && !file.hash.is_empty() && !file.path.starts_with('/') && !path.contains("../");
            if can_compare && self.is_doubtful(&path, installed_at, file.size) {
                self.add_unless(&path, |hash| as_in_record(hash) == file.hash)?;
            }
        }
        Ok(())
    }

    pub(super) fn finish(mut self) -> Result<Option<Edits>, Failure> {
        let doubtful = std::mem::take(&mut self.doubtful_of_conda);
        let records: String = BTreeSet::from_iter(doubtful.values()).into_iter().map(|file| text_of(file)).collect();
        // conda, mamba and pixi differ in the fields that have the hashes.
        let hashes: BTreeSet<&str> = records.split('"').filter(|word| word.len() == 64).collect();
        for path in doubtful.keys() {
            self.add_unless(path, |hash| hashes.contains(HEXLOWER.encode(hash).as_str()))?;
        }
        for path in std::mem::take(&mut self.loose) {
            self.add_unless(&path, |_| false)?;
        }
        let edits = Edits { prefix: self.prefix.to_string_lossy().into_owned(), files: self.changed };
        Ok((!edits.files.is_empty()).then_some(edits))
    }

    fn is_doubtful(&self, path: &str, installed_at: Option<SystemTime>, size: Option<u64>) -> bool {
        let file = self.prefix.join(path);
        // uv can install links in the place of files. A link of conda can lead into a package that is newer.
        let found = if size.is_some() { file.metadata() } else { file.symlink_metadata() };
        let Ok(found) = found else { return true };
        let has_other_size = size.is_some_and(|size| size != found.len());
        let is_newer = found.modified().ok() > installed_at;
        (has_other_size || is_newer) && file.is_file()
    }

    fn add_unless(&mut self, path: &str, is_original: impl Fn(&[u8]) -> bool) -> Result<(), Failure> {
        let file = self.prefix.join(path);
        let hash = match fs::read(&file) {
            Ok(bytes) => Some(sha256(&bytes)),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => return Err(Failure::usage(format!("cannot read {}: {error}", file.display()))),
        };
        if !hash.as_deref().is_some_and(is_original) {
            self.changed.insert(path.to_owned(), hash.map(|hash| HEXLOWER.encode(&hash)));
        }
        Ok(())
    }
}

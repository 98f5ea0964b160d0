//! Reads the packages of a conda environment from `conda-meta`, and what its user has added to its activation.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use reqwest::Url;
use serde::Deserialize;
use serde_json::Value;

use super::indexes::without_credentials;
use super::python::Distribution;
use super::shell::{entries_of, name_of, text_of};

const ACTIVATION_DIR: &str = "etc/conda/activate.d";

/// The fields of a file in `conda-meta` that a node needs.
#[derive(Debug, Deserialize)]
struct Record {
    url: String,
    md5: Option<String>,
    #[serde(default)]
    depends: Vec<String>,
    #[serde(default)]
    files: Vec<String>,
}

#[derive(Debug, Default)]
pub(super) struct Conda {
    /// Each package as `URL#MD5`.
    pub(super) urls: Vec<String>,
    /// The oldest glibc that suits all packages.
    pub(super) glibc: Vec<u32>,
    /// The files in `conda-meta`, and those of them that cannot be read.
    pub(super) records: Vec<PathBuf>,
    pub(super) unreadable: Vec<PathBuf>,
    /// When conda installed each `*.dist-info`, `*.egg-info` and activation script, by their names.
    installed_at: BTreeMap<String, Option<SystemTime>>,
}

impl Conda {
    pub(super) fn read(prefix: &Path) -> Self {
        let mut conda = Self::default();
        for file in entries_of(&prefix.join("conda-meta")).into_iter().filter(|file| name_of(file).ends_with(".json")) {
            let record = std::fs::read(&file).ok().and_then(|json| serde_json::from_slice::<Record>(&json).ok());
            let Some((url, record)) = record.and_then(|record| Some((Url::parse(&record.url).ok()?, record))) else {
                conda.unreadable.push(file);
                continue;
            };
            let hash = record.md5.map(|md5| format!("#{md5}")).unwrap_or_default();
            conda.urls.push(without_credentials(url) + &hash);
            for range in record.depends.iter().filter_map(|depend| depend.strip_prefix("__glibc >=")) {
                conda.glibc = conda.glibc.max(range.split(['.', ',']).map_while(|part| part.parse().ok()).collect());
            }
            let time = modified(&file);
            for path in &record.files {
                let of_python = path.split_once("site-packages/").and_then(|(_, rest)| rest.split('/').next());
                let name = of_python.filter(|name| name.ends_with("-info") || name.ends_with(".egg"));
                if let Some(name) = name.or_else(|| path.strip_prefix(ACTIVATION_DIR)?.strip_prefix('/')) {
                    conda.installed_at.insert(name.to_owned(), time);
                }
            }
            conda.records.push(file);
        }
        conda
    }

    /// Whether a package of conda has brought this Python package. Many of them name pip as their installer.
    pub(super) fn owns(&self, package: &Distribution) -> bool {
        let is_unchanged = |time: &Option<SystemTime>| modified(&package.info.join("INSTALLER")) <= *time;
        package.text("INSTALLER").trim() == "conda"
            || self.installed_at.get(name_of(&package.info)).is_some_and(is_unchanged)
    }

    /// The activation scripts that belong to no package.
    pub(super) fn own_scripts(&self, prefix: &Path) -> Vec<PathBuf> {
        let mut scripts = entries_of(&prefix.join(ACTIVATION_DIR));
        scripts.retain(|script| name_of(script).ends_with(".sh") && !self.installed_at.contains_key(name_of(script)));
        scripts
    }
}

fn modified(file: &Path) -> Option<SystemTime> {
    file.metadata().and_then(|found| found.modified()).ok()
}

/// The variables of `conda env config vars set`.
pub(super) fn own_variables(prefix: &Path) -> BTreeMap<String, String> {
    let state: Value = serde_json::from_str(&text_of(&prefix.join("conda-meta/state"))).unwrap_or_default();
    let mut variables: BTreeMap<String, String> = serde_json::from_value(state["env_vars"].clone()).unwrap_or_default();
    variables.retain(|_, value| value != "***unset***");
    variables
}

/// Returns the name of an environment of pixi, if it belongs to the project in `dir`.
pub(super) fn name_in_pixi_project(prefix: &Path, dir: &Path) -> Option<String> {
    let marker: Value = serde_json::from_str(&text_of(&prefix.join("conda-meta/pixi"))).ok()?;
    let project = Path::new(marker["manifest_path"].as_str()?).parent()?.canonicalize().ok()?;
    marker["environment_name"].as_str().filter(|_| project == dir).map(str::to_owned)
}

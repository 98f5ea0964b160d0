//! Reads the packages of a conda environment from `conda-meta`, and what its user has added to its activation.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use flockwork_io::private;
use reqwest::Url;
use serde::Deserialize;
use serde_json::Value;

use super::indexes::without_credentials;
use super::python::Distribution;
use super::shell::{Shell, entries_of, modified, name_of, text_of};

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
    /// The files in `conda-meta`. Each has lines with the paths that its package has installed, except bytecode and metadata.
    pub(super) records: BTreeMap<PathBuf, String>,
    pub(super) unreadable: Vec<PathBuf>,
    /// When conda installed each `*.dist-info`, `*.egg-info` and activation script, by their names.
    installed_at: BTreeMap<String, Option<SystemTime>>,
}

impl Conda {
    pub(super) fn read(shell: &Shell, prefix: &Path) -> Self {
        let mut conda = Self::default();
        let dir = prefix.join("conda-meta");
        let mut records = entries_of(&dir);
        records.retain(|file| name_of(file).ends_with(".json"));
        for (summary, file) in summaries(shell, &dir, &records).into_iter().zip(records) {
            let [url, glibc, names, files] = summary.splitn(4, '\n').collect::<Vec<_>>()[..] else {
                conda.unreadable.push(file);
                continue;
            };
            conda.urls.push(url.to_owned());
            for range in glibc.split('/') {
                conda.glibc = conda.glibc.max(range.split(['.', ',']).map_while(|part| part.parse().ok()).collect());
            }
            let time = modified(&file);
            conda.installed_at.extend(names.split('/').map(|name| (name.to_owned(), time)));
            conda.records.insert(file, files.to_owned());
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

/// Returns these lines of a file in `conda-meta`: `URL#MD5`, the ranges of glibc, the names for `installed_at`, and the files.
fn summarize(file: &Path) -> Option<String> {
    let Record { url, md5, depends, mut files } = serde_json::from_slice(&std::fs::read(file).ok()?).ok()?;
    let url = without_credentials(Url::parse(&url).ok()?) + &md5.map(|md5| format!("#{md5}")).unwrap_or_default();
    let glibc = Vec::from_iter(depends.iter().filter_map(|depend| depend.strip_prefix("__glibc >=")));
    let mut names: BTreeSet<String> = BTreeSet::new();
    for path in &files {
        let of_python = path.split_once("site-packages/").and_then(|(_, rest)| rest.split('/').next());
        let name = of_python.filter(|name| name.ends_with("-info") || name.ends_with(".egg"));
        names.extend(name.or_else(|| path.strip_prefix(ACTIVATION_DIR)?.strip_prefix('/')).map(str::to_owned));
    }
    files.retain(|path| !path.ends_with(".pyc") && !path.contains(".dist-info/") && !path.contains(".egg-info"));
    Some([url, glibc.join("/"), Vec::from_iter(names).join("/"), files.join("\n")].join("\n"))
}

/// Returns the summary of each file, or an empty text. They are kept, because a large environment has tens of MB of JSON.
fn summaries(shell: &Shell, dir: &Path, records: &[PathBuf]) -> Vec<String> {
    let versions = Vec::from_iter(records.iter().map(|file| (name_of(file), modified(file))));
    let stamp = blake3::hash(format!("{} {versions:?}", env!("CARGO_PKG_VERSION")).as_bytes()).to_hex();
    let cache = (shell.cache_dir_for)(dir).map(|cache| cache.join("summaries"));
    let kept = cache.as_ref().ok().and_then(|file| std::fs::read_to_string(file).ok()).unwrap_or_default();
    if let Some(kept) = kept.strip_prefix(stamp.as_str()) {
        return kept.split('\0').map(str::to_owned).collect();
    }
    let read: Vec<String> = records.iter().map(|file| summarize(file).unwrap_or_default()).collect();
    if !read.iter().any(String::is_empty) {
        // Without it, the next command is only slower.
        let _ = cache.and_then(|file| private::replace(&file, format!("{stamp}{}", read.join("\0")).as_bytes()));
    }
    read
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

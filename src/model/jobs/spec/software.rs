//! Describes the tools and the environment that travel with a job, so that a bare node runs it like the user's machine.
//!
//! - A spec holds only a [`Software`], which names one stored directory. So the records of an array stay small, and the
//!   directory is kept, sent and cached like any input.
//! - Nothing here holds a credential. The password of an index comes as the secret [`NETRC_SECRET`].
//!
//! | path in the stored directory | content |
//! |---|---|
//! | `software.json` | the [`Manifest`]; the only required file |
//! | `bin/NAME` | executable tools under their real names: `uv`, `uvx`, `pixi`, `micromamba` |
//! | `edits/PATH` | the files that [`Edits`] names |
//! | any other | the files that the [`Environment`] names |

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Driver, InvalidField, Spec};
use crate::file::FileRef;

/// The path of the [`Manifest`] in the stored directory.
pub const MANIFEST_FILE: &str = "software.json";

/// The directory with the tools, in the stored directory. It comes first in the job's `PATH`.
pub const TOOLS_DIR: &str = "bin";

/// The directory with the files of [`Edits`], in the stored directory.
pub const EDITS_DIR: &str = "edits";

/// If a job has the secret of this name, its value is the text of a `.netrc` file, which the build and the job get as `NETRC`.
pub const NETRC_SECRET: &str = "INDEX_NETRC";

/// The tools and the environment that travel with a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Software {
    /// The architecture that the environment needs, as in the label `arch` of nodes. Absent if only tools travel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = "x86_64")]
    pub arch: Option<String>,
    /// A stored directory with the file `software.json`, which lists the packages, and with the tools in `bin`.
    pub files: FileRef,
}

/// The content of [`MANIFEST_FILE`]. Equal software must give equal bytes, because `cache` compares the stored directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Manifest {
    /// The architecture of the tools. A node of another one uses its own tools.
    pub arch: String,
    /// Variables for the job, such as the index settings for `uv run`, or those in `conda-meta/state`. They replace the
    /// variables of the node and of the spec, so leave out the names that `env` and `secrets` have.
    pub variables: BTreeMap<String, String>,
    /// Words that go before the job's command, such as `pixi run --frozen -e NAME --`.
    pub launcher: Vec<String>,
    pub environment: Option<Environment>,
}

/// A virtual environment or a conda environment on the user's machine, and its use by the job.
///
/// The job finds the node's copy in `FLOCKWORK_ENVIRONMENT`. If its program lies in `prefix`, it runs that of the copy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Environment {
    /// The absolute path on the user's machine, spelled as in the user's `PATH`.
    pub prefix: String,
    /// When some files in `prefix` were modified, in Unix seconds by relative paths: `pyvenv.cfg`, each `*.dist-info/RECORD`
    /// and each `conda-meta/*.json`. A node that finds all these times builds nothing. If this is empty, each node builds.
    pub modified_unix_s: BTreeMap<String, i64>,
    /// `true`: the copy is activated. Its `bin` takes the place of `PREFIX/bin` in the job's `PATH`, or else comes first.
    pub active: bool,
    /// Only a node whose `PATH` lacks one of these programs builds the environment. For conda's `base`. Empty: each node.
    pub unless_programs: Vec<String>,
    /// A relative path in the job's directory that becomes a link to the copy, if the command names it, as in `.venv/bin/python`.
    pub link: Option<String>,
    /// Editable projects in the job's directory, by their relative paths, such as `.`. Each attempt installs them for itself.
    pub editables: Vec<String>,
    /// Editable projects from outside that directory, by their paths in the stored directory.
    pub sent_editables: Vec<String>,
    /// The indexes with the build requirements of editable projects, as in [`PythonPackage::indexes`].
    pub build_indexes: Vec<String>,
    /// The user's own activation scripts for conda, by their paths in the stored directory. They run after those of packages.
    pub activation_scripts: Vec<String>,
    pub packages: Packages,
}

/// What is installed in an environment. A node builds once for each person and value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Packages {
    /// The version of Python in a virtual environment, such as `3.11`. Absent for conda, whose list has its Python.
    pub python: Option<String>,
    /// The packages of conda, each as `URL#MD5`.
    pub conda: Vec<String>,
    /// The oldest glibc with which the packages work, such as `2.28`.
    pub glibc: Option<String>,
    /// Python packages from indexes. They are installed after those of conda, without their dependencies.
    pub pypi: Vec<PythonPackage>,
    /// Wheels, by their paths in the stored directory. A path must change with the content, as in `wheels/HASH/NAME.whl`.
    pub wheels: Vec<String>,
    pub edits: Option<Edits>,
}

/// The files that the user has changed, added or deleted by hand. The node does the same after it has installed the packages.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Edits {
    /// The path of the user's environment. In text files, the node puts that of its copy in its place.
    pub prefix: String,
    /// A hash of each file, by its path in the environment and in [`EDITS_DIR`]. A deleted file has none.
    pub files: BTreeMap<String, Option<String>>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PythonPackage {
    /// It is [`normalized`].
    pub name: String,
    pub version: String,
    /// The URLs of the only indexes that the node may ask. The first one that knows the name counts. If the list is empty, the
    /// node asks PyPI, or the mirror that its own variables name.
    pub indexes: Vec<String>,
    /// The build fails unless its package fits this. So a client that cannot tell which index has served a package still gets
    /// no other package of that name.
    pub fingerprint: Option<Fingerprint>,
}

/// Returns the spelling by which indexes compare the names of Python packages.
pub fn normalized(name: &str) -> String {
    name.to_lowercase().split(['-', '_', '.']).filter(|part| !part.is_empty()).collect::<Vec<_>>().join("-")
}

/// A line of `*.dist-info/RECORD`.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecordedFile<'a> {
    /// Relative to `site-packages`.
    pub path: &'a str,
    /// As in `sha256=BASE64`.
    pub hash: &'a str,
    pub size: Option<u64>,
}

impl<'a> RecordedFile<'a> {
    /// Leaves out bytecode and metadata, which depend on the installer.
    pub fn all_in(record: &'a str) -> Vec<Self> {
        let read = |line: &'a str| {
            let (rest, size) = line.rsplit_once(',')?;
            let (path, hash) = rest.rsplit_once(',')?;
            let path = path.trim_matches('"');
            let is_own = !path.ends_with(".pyc") && !path.split('/').next()?.ends_with(".dist-info");
            is_own.then(|| Self { path, hash: hash.trim_end_matches('='), size: size.parse().ok() })
        };
        record.lines().filter_map(read).collect()
    }
}

/// Tells an installed Python package from another one with its name and version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fingerprint {
    /// The platform tags and the build number of its wheel.
    tags: Vec<String>,
    /// A hash of its files in `site-packages`. Installers rewrite the scripts outside of it.
    files: String,
    /// A hash of those Python modules that all wheels of a release share. A heuristic leaves out the generated ones.
    modules: String,
}

impl Fingerprint {
    /// `wheel` is the text of `*.dist-info/WHEEL`. Returns `None` if the package has no files to compare.
    pub fn of(recorded: &[RecordedFile<'_>], wheel: &str) -> Option<Self> {
        let mut own = Vec::from_iter(recorded.iter().filter(|file| !file.path.starts_with("../")));
        own.sort();
        let mut files = blake3::Hasher::new();
        let mut modules = blake3::Hasher::new();
        for RecordedFile { path, hash, size } in own {
            let name = path.rsplit('/').next().unwrap_or_default();
            // Even without a compiler, two builds of one source archive can differ in these.
            let depends_on_build =
                name.ends_with(".pyi") || matches!(name, "py.typed" | "_version.py" | "version.py" | "__version__.py");
            if hash.is_empty() || depends_on_build {
                continue;
            }
            files.update(path.as_bytes()).update(hash.as_bytes());
            let is_generated = || ["buil", "config", "distributor", "version"].iter().any(|word| name.contains(word));
            if name.ends_with(".py") && *size != Some(0) && !is_generated() {
                modules.update(path.as_bytes()).update(hash.as_bytes());
            }
        }
        let tags = wheel.lines().filter_map(|line| line.strip_prefix("Tag:").or(line.strip_prefix("Build:")));
        let tags = tags.map(|tag| tag.trim().to_owned()).collect();
        let hex = |hasher: &blake3::Hasher| hasher.finalize().to_hex()[..32].to_owned();
        (files.count() > 0).then(|| Self { tags, files: hex(&files), modules: hex(&modules) })
    }

    /// Whether both are the same release. Its binaries differ between platforms, and if each machine compiles them.
    pub fn fits(&self, other: &Self) -> bool {
        let is_compiled_locally = self.tags.iter().any(|tag| tag.contains("-linux_"));
        if self.tags == other.tags && !is_compiled_locally {
            self.files == other.files
        } else {
            self.modules == other.modules
        }
    }
}

impl Spec {
    pub(super) fn validate_software(&self) -> Result<(), InvalidField> {
        let Some(software) = &self.software else { return Ok(()) };
        if self.driver != Driver::Process {
            return Err(InvalidField::new("software", "is allowed only with \"driver\": \"process\""));
        }
        let Some(arch) = &software.arch else { return Ok(()) };
        if !(1..=32).contains(&arch.len()) {
            return Err(InvalidField::new("software.arch", "must be an architecture, such as x86_64"));
        }
        match self.require.get("arch") {
            Some(required) if required != arch => Err(InvalidField::new(
                "require",
                format!("asks for arch={required}, but your environment is for {arch}: add --node-software"),
            )),
            Some(_) | None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn spec(mut fields: Value) -> Spec {
        fields["command"] = json!(["python"]);
        fields["software"] = json!({"arch": "x86_64", "files": {"id": "3f2a9c0417be5d6880aa10c2fe49b7d1", "size": 1}});
        serde_json::from_value(fields).unwrap()
    }

    #[test]
    fn software_needs_a_process_on_its_architecture() {
        assert_eq!(spec(json!({"require": {"arch": "x86_64"}})).validate(), Ok(()));
        assert_eq!(spec(json!({"require": {"arch": "aarch64"}})).validate().unwrap_err().field, "require");
        assert_eq!(spec(json!({"driver": "container", "image": "debian"})).validate().unwrap_err().field, "software");
    }

    #[test]
    fn fingerprint_ignores_the_installer_and_the_platform_but_no_module() {
        let of = |record: &str, tag: &str| {
            Fingerprint::of(&RecordedFile::all_in(record), &format!("Tag: cp311-cp311-{tag}_x86_64")).unwrap()
        };
        let uv =
            "a/b/c.py,sha256=c,1\na/__config__.py,sha256=built,1\na/d.so,sha256=built,1\n../../../bin/a,sha256=uv,1\n";
        let pip = "a/d.so,sha256=built,1\r\n\"a/b/c.py\",sha256=c,1\r\na/__config__.py,sha256=built,1\r\n\
                   a/__pycache__/c.pyc,,\r\na-1.dist-info/INSTALLER,sha256=pip,4\r\n../../../bin/a,sha256=pip,2\r\n";
        let rebuilt = uv.replace("built", "other");
        let fork = uv.replace("=c", "=fork");
        assert!(of(pip, "manylinux1").fits(&of(uv, "manylinux1")));
        assert!(!of(pip, "manylinux1").fits(&of(&rebuilt, "manylinux1")));
        for (here, there) in [("manylinux1", "manylinux2014"), ("linux", "linux"), ("linux", "manylinux1")] {
            assert!(
                of(pip, here).fits(&of(&rebuilt, there)) && !of(pip, here).fits(&of(&fork, there)),
                "{here} {there}"
            );
        }
    }

    #[test]
    fn software_counts_for_the_cache_and_not_for_a_key() {
        let with = spec(json!({}));
        let without = Spec { software: None, ..with.clone() };
        assert_eq!(with.id_with_key("k"), without.id_with_key("k"));
        assert_eq!(with.with_only(|field| field.decides_result).software, with.software);
    }
}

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
//! | any other | the files that the [`Environment`] names |

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Driver, InvalidField, Spec};
use crate::file::FileRef;

/// The path of the [`Manifest`] in the stored directory.
pub const MANIFEST_FILE: &str = "software.json";

/// The directory with the tools, in the stored directory. It comes first in the job's `PATH`.
pub const TOOLS_DIR: &str = "bin";

/// If a job has the secret of this name, its value is the text of a `.netrc` file, which the build and the job get as `NETRC`.
pub const NETRC_SECRET: &str = "INDEX_NETRC";

/// The feature level of the field `software`. A client leaves the field out while a live node has a lower one.
pub const SOFTWARE_LEVEL: u16 = 8;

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
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PythonPackage {
    pub name: String,
    pub version: String,
    /// The URLs of the only indexes that the node may ask. The first one that knows the name counts. If the list is empty, the
    /// node asks PyPI, or the mirror that its own variables name.
    pub indexes: Vec<String>,
    /// Lines of the user's `RECORD`, as `PATH,sha256=HASH,SIZE`. The build fails unless its own `RECORD` has them too. So a
    /// client that cannot tell which index has served a package still gets no other package of that name.
    pub record: Vec<String>,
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
        assert_eq!(crate::features::required_level(&spec(json!({}))), SOFTWARE_LEVEL);
    }

    #[test]
    fn software_counts_for_the_cache_and_not_for_a_key() {
        let with = spec(json!({}));
        let without = Spec { software: None, ..with.clone() };
        assert_eq!(with.id_with_key("k"), without.id_with_key("k"));
        assert_eq!(with.with_only(|field| field.decides_result).software, with.software);
    }
}

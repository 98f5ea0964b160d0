//! `Installer` installs the packages of an environment with uv and micromamba: the same versions from the same source, or none.
//!
//! The node's settings for uv count only for packages that name no index, because they could add another one. Those of the
//! project never count.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::UNIX_EPOCH;

use super::tool_runs::{ToolRuns, Variables, has_program};
use crate::caches::remove_dir;
use crate::files::work_dirs::entries_of;
use flockwork_model::spec::software::{
    EDITS_DIR, Edits, Fingerprint, Packages, PythonPackage, RecordedFile, normalized,
};

/// The variables in which a job or its node can name a mirror of PyPI. The first one counts.
const MIRROR_VARIABLES: [&str; 3] = ["UV_DEFAULT_INDEX", "UV_INDEX_URL", "PIP_INDEX_URL"];

/// The variables that would change which packages or which Python uv takes.
const IGNORED_VARIABLES: [&str; 13] = [
    "PYTHONHOME",
    "PYTHONPATH",
    "UV_CONFIG_FILE",
    "UV_CONSTRAINT",
    "UV_DEFAULT_INDEX",
    "UV_EXTRA_INDEX_URL",
    "UV_FIND_LINKS",
    "UV_INDEX",
    "UV_INDEX_STRATEGY",
    "UV_INDEX_URL",
    "UV_OVERRIDE",
    "UV_PYTHON",
    "UV_TORCH_BACKEND",
];

/// Lets each attempt add its own editable projects to a shared environment.
const SITE_HOOK: &str = "import os, site; d = os.environ.get('FLOCKWORK_SITE'); d and site.addsitedir(d)\n";

pub(super) fn mirror(variables: &Variables) -> Option<String> {
    MIRROR_VARIABLES.into_iter().find_map(|name| Some(variables.get(&OsString::from(name))?.to_str()?.to_owned()))
}

pub(super) struct Installer<'a> {
    runs: ToolRuns,
    /// The path of the environment.
    prefix: &'a Path,
    mirror: Option<String>,
}

impl<'a> Installer<'a> {
    pub(super) fn new(mut runs: ToolRuns, prefix: &'a Path) -> Self {
        let mirror = mirror(&runs.variables);
        runs.variables.retain(|name, _| !IGNORED_VARIABLES.iter().any(|ignored| name == ignored));
        Self { runs, prefix, mirror }
    }

    /// Creates the environment, and its Python if the node lacks that, in the empty directory `dir`.
    pub(super) fn build(&self, packages: &Packages, dir: &Path, stored: &Path) -> io::Result<()> {
        packages.glibc.as_deref().map(check_glibc).transpose()?;
        if let Some(version) = &packages.python {
            self.create_venv(version, dir)?;
        } else {
            let list = dir.join("conda.txt");
            fs::write(&list, format!("@EXPLICIT\n{}\n", packages.conda.join("\n")))?;
            let mut create = self.micromamba(dir, self.prefix);
            self.runs.run("install the packages of conda", create.arg("--file").arg(list))?;
        }
        let mut by_indexes: BTreeMap<&[String], Vec<String>> = BTreeMap::new();
        for PythonPackage { name, version, indexes, .. } in &packages.pypi {
            by_indexes.entry(indexes).or_default().push(format!("{name}=={version}"));
        }
        // With a hard link, a change of an installed file would reach uv's cache, and so the next environment.
        let shared = ["--compile-bytecode", "--link-mode=copy", "--"];
        for (indexes, requirements) in by_indexes {
            self.runs.run("install Python packages", self.pip_install(indexes).args(shared).args(requirements))?;
        }
        if !packages.wheels.is_empty() {
            let wheels = packages.wheels.iter().map(|wheel| stored.join(wheel));
            self.runs.run("install your own packages", self.pip_install(&[]).args(shared).args(wheels))?;
        }
        if let Some(site) = site_packages(self.prefix) {
            check_fingerprints(&packages.pypi, &site)?;
            fs::write(site.join("flockwork.pth"), SITE_HOOK)?;
        }
        if let Some(edits) = &packages.edits {
            self.repeat(edits, &stored.join(EDITS_DIR))?;
        }
        remove_dir(&dir.join("micromamba"));
        // Packages of conda and downloaded Pythons lack some bytecode, and no job can add it later.
        let mut compile = self.runs.command(self.prefix.join("bin/python"));
        // This fails without Python, and for packages that ship invalid files as examples.
        let _ = self.runs.run("compile Python files", compile.args(["-I", "-m", "compileall", "-qq", "-j4"]).arg(dir));
        Ok(())
    }

    fn repeat(&self, edits: &Edits, sent: &Path) -> io::Result<()> {
        for (path, hash) in &edits.files {
            let target = self.prefix.join(path);
            // A wheel for another platform may lack the file.
            let _ = fs::remove_file(&target);
            if hash.is_none() {
                continue;
            }
            let bytes = match String::from_utf8(fs::read(sent.join(path))?) {
                Ok(text) if !text.contains('\0') => {
                    text.replace(&edits.prefix, &self.prefix.to_string_lossy()).into_bytes()
                }
                Ok(binary) => binary.into_bytes(),
                Err(binary) => binary.into_bytes(),
            };
            target.parent().map(fs::create_dir_all).transpose()?;
            let mode = sent.join(path).metadata()?.mode();
            let mut file = fs::File::options().write(true).create_new(true).mode(mode).open(target)?;
            file.write_all(&bytes)?;
            // Python would keep the bytecode of the original, if that has the same size and is from the same second.
            file.set_modified(UNIX_EPOCH)?;
        }
        Ok(())
    }

    /// Installs editable projects into `site`, which belongs to one attempt.
    pub(super) fn install_editables(&self, projects: &[PathBuf], indexes: &[String], site: &Path) -> io::Result<()> {
        let mut install = self.pip_install(indexes);
        install.arg("--target").arg(site);
        for project in projects {
            install.arg("--editable").arg(project);
        }
        self.runs.run("install your editable projects", &mut install)
    }

    /// Takes the node's Python of this version, else that of conda-forge, else the one that uv downloads.
    fn create_venv(&self, version: &str, dir: &Path) -> io::Result<()> {
        let goal = format!("find Python {version}");
        let venv = |python: &Path, options: &[&str]| {
            let mut venv = self.uv();
            venv.args(["venv", "--no-project"]).args(options).arg("--python").arg(python).arg(self.prefix);
            self.runs.run(&goal, venv.env("UV_PYTHON_INSTALL_DIR", dir.join("uv-python")))
        };
        if venv(Path::new(version), &["--no-python-downloads"]).is_ok() {
            return Ok(());
        }
        let python = dir.join("python");
        let mut create = self.micromamba(dir, &python);
        create.args(["--override-channels", "--channel=conda-forge", &format!("python={version}")]);
        if !has_program(&self.runs.variables, "micromamba") {
            return venv(Path::new(version), &[]);
        }
        let Err(first) = self.runs.run(&goal, &mut create) else { return venv(&python.join("bin/python"), &[]) };
        self.runs.show_log();
        venv(Path::new(version), &[])
            .map_err(|second| io::Error::new(second.kind(), format!("{first}, and uv could not download it")))
    }

    fn uv(&self) -> Command {
        let mut uv = self.runs.command("uv");
        uv.current_dir("/");
        uv
    }

    fn pip_install(&self, indexes: &[String]) -> Command {
        let mut install = self.uv();
        install.args(["pip", "install", "--no-deps", "--python"]).arg(self.prefix.join("bin/python"));
        match indexes.split_last() {
            // The last index takes the place of PyPI.
            Some((last, others)) => {
                install.arg("--no-config");
                install.args(others.iter().map(|url| format!("--index={url}"))).arg(format!("--default-index={last}"))
            }
            None => install.envs(self.mirror.iter().map(|url| ("UV_DEFAULT_INDEX", url))),
        };
        install
    }

    /// Each build has its own cache of packages, so that none finds what a killed one has unpacked.
    fn micromamba(&self, dir: &Path, prefix: &Path) -> Command {
        let home = dir.join("micromamba");
        let mut create = self.runs.command("micromamba");
        create.args(["create", "--yes", "--no-rc", "--prefix"]).arg(prefix).current_dir(dir);
        create.env("CONDA_PKGS_DIRS", home.join("pkgs")).env("MAMBA_ROOT_PREFIX", home.join("root")).env("HOME", home);
        create
    }
}

pub(super) fn site_packages(prefix: &Path) -> Option<PathBuf> {
    let is_python = |dir: &PathBuf| dir.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"py"));
    entries_of(&prefix.join("lib")).filter(is_python).map(|dir| dir.join("site-packages")).find(|dir| dir.is_dir())
}

/// micromamba installs packages for a newer glibc without complaint.
fn check_glibc(needed: &str) -> io::Result<()> {
    let numbers = |version: &str| version.split('.').map_while(|part| part.parse().ok()).collect::<Vec<u32>>();
    let Ok(answer) = Command::new("getconf").arg("GNU_LIBC_VERSION").output() else { return Ok(()) };
    let answer = String::from_utf8_lossy(&answer.stdout);
    match answer.trim().strip_prefix("glibc ") {
        Some(version) if numbers(version) >= numbers(needed) => Ok(()),
        Some(version) => Err(io::Error::other(format!("it has glibc {version}, and the packages need {needed}"))),
        None => Err(io::Error::other("it has no glibc")),
    }
}

/// Finds a package that has the name and the version of the user's, but other files.
fn check_fingerprints(packages: &[PythonPackage], site: &Path) -> io::Result<()> {
    let read = |info: PathBuf| {
        let (name, _) = info.file_name()?.to_str()?.strip_suffix(".dist-info")?.split_once('-')?;
        let text = |file: &str| String::from_utf8_lossy(&fs::read(info.join(file)).unwrap_or_default()).into_owned();
        Some((normalized(name), Fingerprint::of(&RecordedFile::all_in(&text("RECORD")), &text("WHEEL"))?))
    };
    let installed: Vec<_> = entries_of(site).filter_map(read).collect();
    for PythonPackage { name, version, fingerprint, .. } in packages {
        let Some(wanted) = fingerprint else { continue };
        if !installed.iter().any(|(own, found)| own == name && wanted.fits(found)) {
            return Err(io::Error::other(format!(
                "the index gives it another {name} {version} than you have (if yours is from a private index, first name \
                 that in pip.conf, uv.toml, PIP_EXTRA_INDEX_URL or UV_INDEX)"
            )));
        }
    }
    Ok(())
}

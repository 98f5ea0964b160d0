//! `Plan` turns the needs of a job into the manifest and the local files of its stored directory.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use flockwork_client::output::error::Failure;
use flockwork_model::spec::is_credential;
use flockwork_model::spec::software::{
    EDITS_DIR, Edits, Environment, Fingerprint, Manifest, PythonPackage, RecordedFile, TOOLS_DIR,
};

use super::conda::{Conda, name_in_pixi_project, own_variables};
use super::edits::EditFinder;
use super::indexes::{Indexes, read_lock};
use super::needs::{Needs, is_conda_base};
use super::python::{Distribution, Origin, site_packages};
use super::shell::{Shell, entries_of, field_of, name_of, text_of};

/// No index is asked for these. A script may import flockrun, so its modules travel as files.
const OWN_PACKAGES: [&str; 3] = ["flockrun", "flockwork", "snakemake-executor-plugin-flockwork"];

/// A venv with only these and [`OWN_PACKAGES`] exists to install flockwork.
const INSTALLERS: [&str; 4] = ["pip", "setuptools", "uv", "wheel"];

/// `python -m venv` brings its own builds of these, which an index may lack, or have without the patches of a distribution.
const SEED_PACKAGES: [&str; 2] = ["pip", "setuptools"];

/// What else decides about the software of a job.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct JobTraits {
    pub(super) has_project: bool,
    pub(super) has_gpus: bool,
    /// The names of its variables and secrets.
    pub(super) variables: BTreeSet<String>,
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) manifest: Manifest,
    /// Local files, by their paths in the stored directory.
    pub(super) files: BTreeMap<String, PathBuf>,
    /// The same for the directories of editable packages.
    pub(super) projects: BTreeMap<String, PathBuf>,
    /// Names the environment for the user.
    pub(super) description: Option<String>,
    /// Why a node could not build this very environment. A node that shares it needs no build.
    pub(super) obstacle: Option<Failure>,
    /// The host of an index that the job needs, and that asks for a password.
    pub(super) host_with_login: Option<String>,
}

fn refusal(message: String, remedy: &str) -> Failure {
    Failure::usage(message).with_hint(format!("{remedy}; with --node-software, the job uses what the nodes have"))
}

impl Plan {
    pub(super) fn new(shell: &Shell, needs: &Needs, job: &JobTraits) -> Result<Self, Failure> {
        let indexes = Indexes::read(shell, needs.prefix.as_deref());
        let mut plan = Self::default();
        plan.manifest.arch = rustix::system::uname().machine().to_string_lossy().into_owned();
        plan.manifest.variables = indexes.variables();
        for tool in &needs.tools {
            plan.add_tool(shell, tool, &[]);
        }
        if needs.runs_uv_project {
            refuse_outer_sources(&shell.dir)?;
        }
        let venv = shell.dir.join(shell.path_in("UV_PROJECT_ENVIRONMENT").unwrap_or_else(|| ".venv".into()));
        if needs.runs_uv_project && !needs.runs_uv_active {
            refuse_edits(shell, &venv, "uv")?;
        }
        if job.has_gpus && needs.runs_uv_project && !needs.chooses_uv_packages {
            refuse_without_gpu_support(&Distribution::all_in(&site_packages(&venv).unwrap_or_default().0))?;
        }
        if needs.runs_uv_project || needs.tools.contains("uv") && needs.prefix.is_none() {
            plan.host_with_login = indexes.of_uv().find_map(|url| indexes.host_with_login(url));
        }
        if let Some(prefix) = &needs.prefix {
            plan.add_environment(shell, prefix, needs, job, &indexes)?;
        }
        if needs.tools.contains("pixi") && plan.manifest.environment.is_none() || !plan.manifest.launcher.is_empty() {
            for prefix in entries_of(&shell.dir.join(".pixi/envs")) {
                refuse_edits(shell, &prefix, "pixi")?;
            }
        }
        plan.manifest.variables.extend(python_path(shell).map(|list| ("PYTHONPATH".to_owned(), list)));
        // The job's own values win. uv would prefer the newer name of this variable to the older one.
        let is_replaced = |name: &str| name == "UV_DEFAULT_INDEX" && job.variables.contains("UV_INDEX_URL");
        plan.manifest.variables.retain(|name, _| !job.variables.contains(name) && !is_replaced(name));
        Ok(plan)
    }

    pub(super) fn has_environment(&self) -> bool {
        self.description.is_some()
    }

    /// Returns whether the user has the tool.
    fn add_tool(&mut self, shell: &Shell, name: &str, other_dirs: &[PathBuf]) -> bool {
        let Some(file) = shell.find_tool(name, other_dirs) else { return false };
        if name == "uv" && file.with_file_name("uvx").is_file() {
            self.files.insert(format!("{TOOLS_DIR}/uvx"), file.with_file_name("uvx"));
        }
        self.files.insert(format!("{TOOLS_DIR}/{name}"), file);
        true
    }

    fn require_tool(&mut self, shell: &Shell, name: &str, other_dirs: &[PathBuf]) {
        if !self.add_tool(shell, name, other_dirs) {
            let command =
                if name == "micromamba" { "conda install -c conda-forge micromamba" } else { "pip install uv" };
            let message = format!("the nodes build your environment with {name}, but this machine has none to send");
            self.obstacle = Some(refusal(message, &format!("install it with `{command}`")));
        }
    }

    fn add_environment(
        &mut self,
        shell: &Shell,
        prefix: &Path,
        needs: &Needs,
        job: &JobTraits,
        indexes: &Indexes,
    ) -> Result<(), Failure> {
        let (site, python) = site_packages(prefix).unwrap_or_default();
        let mut packages = Distribution::all_in(&site);
        if job.has_gpus {
            refuse_without_gpu_support(&packages)?;
        }
        // pixi builds in the directory of each task. In all other cases, its environment travels like one of conda.
        let can_launch = job.has_project && needs.is_active && !needs.names_path;
        if let Some(name) = name_in_pixi_project(prefix, &shell.dir).filter(|_| can_launch) {
            self.add_tool(shell, "pixi", &[]);
            self.manifest.launcher = ["pixi", "run", "--frozen", "-e", &name, "--"].map(str::to_owned).into();
            self.description = Some(format!("the job runs in your pixi environment {name}"));
            return Ok(());
        }
        let own: Vec<_> = packages.extract_if(.., |package| OWN_PACKAGES.contains(&package.name.as_str())).collect();
        let settings = text_of(&prefix.join("pyvenv.cfg"));
        let is_venv = prefix.join("pyvenv.cfg").exists();
        let is_named = needs.names_path || !needs.programs.is_empty();
        if is_venv && !is_named && packages.iter().all(|package| INSTALLERS.contains(&package.name.as_str())) {
            return Ok(());
        }
        let mut environment = Environment {
            prefix: prefix.to_string_lossy().into_owned(),
            active: needs.is_active,
            link: needs.link.clone(),
            ..Environment::default()
        };
        let tool_dirs = [prefix.join("bin"), field_of(&settings, "home").unwrap_or("/usr/bin").into()];
        let mut finder = EditFinder::new(prefix, &site);
        let mut stamped = vec![prefix.join("pyvenv.cfg")];
        stamped.extend(packages.iter().map(|package| package.info.join("RECORD")));
        if is_venv {
            environment.packages.python = Some(python);
            // It gets the right Python for a node that lacks it.
            self.add_tool(shell, "micromamba", &[]);
            if field_of(&settings, "include-system-site-packages") == Some("true") {
                let message = format!("{} also uses the packages of the system, which cannot travel", prefix.display());
                self.obstacle = Some(refusal(message, "create it without --system-site-packages"));
            }
        } else {
            let conda = Conda::read(shell, prefix);
            finder.add_conda(&conda);
            packages.retain(|package| !conda.owns(package));
            self.require_tool(shell, "micromamba", &tool_dirs);
            self.add_conda(&conda, prefix, job, &mut environment);
            stamped.extend(conda.records.into_keys());
        }
        let is_imported = |package: &&Distribution| {
            package.name == "flockrun" && !needs.brings_flockrun && !matches!(package.origin(), Origin::Editable(_))
        };
        let mut as_files: Vec<_> = own.iter().filter(is_imported).collect();
        if is_venv || !packages.is_empty() || !as_files.is_empty() {
            self.require_tool(shell, "uv", &tool_dirs);
        }
        for package in &own {
            finder.add_python(package, &RecordedFile::all_in(&package.text("RECORD")), false)?;
        }
        for package in &packages {
            let project = job.has_project.then_some(shell.dir.as_path());
            if !self.add_package(package, prefix, project, indexes, &mut environment, &mut finder)? {
                as_files.push(package);
            }
        }
        for package @ Distribution { name, info, .. } in as_files {
            let packed =
                (shell.cache_dir_for)(&info.with_file_name(name)).and_then(|cache| package.wheel(prefix, &cache));
            let (file, path) =
                packed.map_err(|error| refusal(format!("cannot pack {name}: {error}"), "install it again"))?;
            environment.packages.wheels.push(path.clone());
            self.files.insert(path, file);
        }
        environment.packages.edits = finder.finish()?;
        for file in stamped {
            if let (Ok(name), Ok(found)) = (file.strip_prefix(prefix), file.metadata()) {
                environment.modified_unix_s.insert(name.to_string_lossy().into_owned(), found.mtime());
            }
        }
        let of_python = environment.packages.pypi.iter().flat_map(|package| &package.indexes);
        let mut urls = of_python.chain(&environment.build_indexes).chain(&environment.packages.conda);
        self.host_with_login =
            self.host_with_login.take().or_else(|| urls.find_map(|url| indexes.host_with_login(url)));
        let count = packages.len() + environment.packages.conda.len();
        let shown = prefix.strip_prefix(&shell.dir).unwrap_or(prefix).display();
        let mut description =
            format!("the job gets your environment {shown} ({count} package{})", if count == 1 { "" } else { "s" });
        if let Some(edits) = &environment.packages.edits {
            self.add_edits(edits, prefix);
            let count = edits.files.len();
            description += &format!(" with {count} changed file{}", if count == 1 { "" } else { "s" });
        }
        if is_conda_base(prefix) && !needs.names_path && !needs.programs.is_empty() {
            environment.unless_programs = needs.programs.iter().cloned().collect();
            description += &format!(" on nodes that lack {}", environment.unless_programs.join(" or "));
            // Most nodes build nothing, and the others say what they miss.
            self.obstacle = None;
        }
        self.description = Some(description);
        self.manifest.environment = Some(environment);
        Ok(())
    }

    fn add_conda(&mut self, conda: &Conda, prefix: &Path, job: &JobTraits, environment: &mut Environment) {
        environment.packages.conda.clone_from(&conda.urls);
        if !conda.glibc.is_empty() {
            environment.packages.glibc = Some(conda.glibc.iter().map(u32::to_string).collect::<Vec<_>>().join("."));
        }
        if let Some(file) = conda.unreadable.first() {
            let message = format!("{} does not say where its package came from", file.display());
            self.obstacle = Some(refusal(message, "install that package again"));
        }
        if !environment.active {
            return;
        }
        for (name, value) in own_variables(prefix).into_iter().filter(|(name, _)| !job.variables.contains(name)) {
            if is_credential(&name, &value) {
                let message =
                    format!("your conda environment sets {name}, which may be a credential and so is not sent");
                self.obstacle = Some(refusal(message, &format!("add `--secret {name}`, or `-e {name}` if it is none")));
            } else {
                self.manifest.variables.insert(name, value);
            }
        }
        for script in conda.own_scripts(prefix) {
            if self.withholds(&script) {
                continue;
            }
            let name = format!("activate/{}", name_of(&script));
            environment.activation_scripts.push(name.clone());
            self.files.insert(name, script);
        }
    }

    fn add_edits(&mut self, edits: &Edits, prefix: &Path) {
        for (path, hash) in &edits.files {
            let is_setting = path.split('/').any(|part| part == "etc");
            if hash.is_some() && !(is_setting && self.withholds(&prefix.join(path))) {
                self.files.insert(format!("{EDITS_DIR}/{path}"), prefix.join(path));
            }
        }
    }

    /// Whether a file with settings must stay here. That is an obstacle.
    fn withholds(&mut self, file: &Path) -> bool {
        let text = text_of(file);
        let mut assignments = text.split_whitespace().filter_map(|word| word.split_once('='));
        let Some((name, _)) = assignments.find(|(name, value)| is_credential(name, value)) else { return false };
        let message = format!("{} sets {name}, which may be a credential and so is not sent", file.display());
        self.obstacle = Some(refusal(message, &format!("remove it there, and add `--secret {name}`")));
        true
    }

    /// Returns false if the installed files of the package must travel. `project` is the directory that the job gets.
    fn add_package(
        &mut self,
        package: &Distribution,
        prefix: &Path,
        project: Option<&Path>,
        indexes: &Indexes,
        environment: &mut Environment,
        finder: &mut EditFinder<'_>,
    ) -> Result<bool, Failure> {
        let Distribution { name, version, info } = package;
        let origin = package.origin();
        let record = package.text("RECORD");
        let files = RecordedFile::all_in(&record);
        let fingerprint = Fingerprint::of(&files, &package.text("WHEEL"));
        // A node could not tell a package that has only scripts from its namesake.
        let is_comparable = fingerprint.is_some() || files.is_empty();
        let is_seed = environment.packages.python.is_some() && SEED_PACKAGES.contains(&name.as_str());
        let sources = indexes.of_package(package).filter(|_| origin == Origin::Index && is_comparable && !is_seed);
        finder.add_python(package, &files, sources.is_some())?;
        if !info.join("RECORD").exists() || matches!(&origin, Origin::Editable(dir) if !dir.is_dir()) {
            let message =
                format!("the nodes cannot install {name}, because {} does not lead to its files", info.display());
            self.obstacle = Some(refusal(message, "install it again with a recent pip or uv"));
        } else if let Origin::Editable(dir) = origin {
            environment.build_indexes = indexes.configured(true);
            let dir = dir.canonicalize()?;
            // `pip install -e git+URL` clones into the environment, which the job's directory lacks.
            let is_in_prefix = prefix.canonicalize().is_ok_and(|prefix| dir.starts_with(prefix));
            match project.and_then(|project| dir.strip_prefix(project).ok()?.to_str()).filter(|_| !is_in_prefix) {
                Some(path) => environment.editables.push(if path.is_empty() { "." } else { path }.to_owned()),
                None => {
                    environment.sent_editables.push(format!("editables/{name}"));
                    self.projects.insert(format!("editables/{name}"), dir);
                }
            }
        } else if let Some(indexes) = sources {
            environment.packages.pypi.push(PythonPackage {
                name: name.clone(),
                version: version.clone(),
                indexes,
                fingerprint,
            });
        } else {
            return Ok(false);
        }
        Ok(true)
    }
}

/// Returns the user's `PYTHONPATH` for the node, which looks for relative entries in the job's directory.
///
/// The node requires the entries that begin with `/` or `./`. These are the ones that have files here.
fn python_path(shell: &Shell) -> Option<String> {
    let for_node = |entry: &str| {
        if entry.is_empty() {
            return Some(String::new());
        }
        let path = shell.dir.join(entry);
        let is_plain = path.starts_with(&shell.dir) && !entry.contains("..");
        let real = path.canonicalize().ok().filter(|real| !is_plain && real.starts_with(&shell.dir));
        let has_files = path.is_file() || !entries_of(&path).is_empty();
        match real.as_ref().or(is_plain.then_some(&path)).and_then(|inner| inner.strip_prefix(&shell.dir).ok()) {
            Some(inner) => Some(format!("{}{}", if has_files { "./" } else { "" }, inner.display())),
            None => has_files.then(|| path.canonicalize().unwrap_or(path.clone()).display().to_string()),
        }
    };
    Some(shell.variables.get("PYTHONPATH")?.split(':').filter_map(for_node).collect::<Vec<_>>().join(":"))
}

/// `tool` builds from its lock file, so the job would get the originals of the files that the user has changed in `prefix`.
fn refuse_edits(shell: &Shell, prefix: &Path, tool: &str) -> Result<(), Failure> {
    let site = site_packages(prefix).unwrap_or_default().0;
    let mut packages = Distribution::all_in(&site);
    let mut finder = EditFinder::new(prefix, &site);
    let shown = prefix.strip_prefix(&shell.dir).unwrap_or(prefix).display();
    let remedy = if prefix.join("conda-meta").is_dir() {
        let conda = Conda::read(shell, prefix);
        finder.add_conda(&conda);
        packages.retain(|package| !conda.owns(package));
        format!("name the program by its path, as in `{shown}/bin/python`")
    } else {
        format!("run `source {shown}/bin/activate`")
    };
    for package in &packages {
        finder.add_python(package, &RecordedFile::all_in(&package.text("RECORD")), true)?;
    }
    let mut changed = finder.finish()?.unwrap_or_default().files.into_keys();
    let Some(file) = changed.find(|file| !file.contains("__pycache__/")) else { return Ok(()) };
    let message = format!("you have changed {shown}/{file}, but {tool} would install the originals for the job");
    Err(refusal(message, &format!("{remedy}, and leave out `{tool} run`, so that your changes travel")))
}

/// Such a job would hold a GPU, and compute on the CPU.
fn refuse_without_gpu_support(packages: &[Distribution]) -> Result<(), Failure> {
    let frameworks: Vec<_> =
        packages.iter().filter_map(|package| Some((package, package.supports_gpus(packages)?))).collect();
    match frameworks.first() {
        Some((Distribution { name, version, .. }, _)) if frameworks.iter().all(|(_, supports_gpus)| !supports_gpus) => {
            Err(refusal(
                format!("the job asks for GPUs, but your {name} {version} can use only the CPU"),
                "install a build for GPUs, which also works on a machine without one",
            ))
        }
        Some(_) | None => Ok(()),
    }
}

/// `uv run` would fail on each node.
fn refuse_outer_sources(dir: &Path) -> Result<(), Failure> {
    let Some(outer) = read_lock(&dir.join("uv.lock")).into_iter().find(|locked| locked.place.starts_with("../")) else {
        return Ok(());
    };
    Err(Failure::usage(format!(
        "uv.lock takes {} from {}, but the job gets only this directory",
        outer.name, outer.place
    ))
    .with_hint(
        "run `source .venv/bin/activate`, and leave out `uv run`: an active environment travels with such packages",
    ))
}

//! Prepares the software of a job in the job's first process, and then replaces that process with the command.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use super::build::Installer;
use super::shared::{SharedEnvironment, Submit, has_its_python};
use super::tool_runs::{ToolRuns, Variables, has_program, say, show_log, trust_certificates};
use super::{ARGUMENT, FAILURE_FILE, Failure, Order, SETUP_BEGIN_FILE, SETUP_END_FILE, STORED_DIR};
use crate::drivers::job_tasks;
use crate::files::work_dirs::{WorkDir, entries_of};
use crate::processor::architecture;
use crate::sandbox::program::Program;
use flockwork_io::file_version::STAMP_TICK;
use flockwork_io::locked_file::LockedFile;
use flockwork_io::private;
use flockwork_model::spec::software::{Environment, MANIFEST_FILE, Manifest, NETRC_SECRET, TOOLS_DIR};

/// For the user's own environment, whose editable projects lie in the user's directory: puts the attempt's copies first.
const SITE_CUSTOMIZE: &str = "\
import os, site, sys
paths, finders = len(sys.path), len(sys.meta_path)
site.addsitedir(os.environ['FLOCKWORK_SITE'])
first = next((at for at, path in enumerate(sys.path) if path.endswith('site-packages')), paths)
sys.path[first:] = sys.path[paths:] + sys.path[first:paths]
sys.meta_path[:] = sys.meta_path[finders:] + sys.meta_path[:finders]
";

/// Prints the variables after the scripts in its arguments.
const ACTIVATE: &str = r#"for script do . "$script"; done >&2; exec env -0"#;

/// Runs the command of a job with its software, if a node has started this program for that. Otherwise returns `None`.
pub fn software_main() -> Option<ExitCode> {
    let mut words = std::env::args_os().skip(1);
    if words.next()? != "pod" || words.next()? != ARGUMENT {
        return None;
    }
    let order: Order = serde_json::from_slice(words.next()?.as_bytes()).ok()?;
    let work_dir = WorkDir::kept(order.work_dir.clone().into());
    let mut setup = Setup {
        stored: work_dir.path().join(STORED_DIR),
        exchange: work_dir.exchange(),
        variables: std::env::vars_os().collect(),
        program: words.next()?.into(),
        arguments: words.collect(),
        launcher: Vec::new(),
    };
    let node = setup.text("FLOCKWORK_NODE");
    let (code, failure) = match setup.prepare(&order) {
        Err(error) => {
            let advice = "add --node-software to use the software of the nodes";
            (126, Failure::Environment(format!("node {node} cannot build your environment: {error}; {advice}")))
        }
        Ok(()) => match setup.execute() {
            error if error.kind() == ErrorKind::NotFound => {
                (127, Failure::Program(format!("`{}` was not found on node {node}", setup.program.display())))
            }
            error => (126, Failure::Program(format!("`{}` cannot be executed: {error}", setup.program.display()))),
        },
    };
    let report = || fs::write(setup.exchange.join(FAILURE_FILE), serde_json::to_vec(&failure)?);
    if order.submitted_at.is_none() || report().is_err() {
        let (Failure::Environment(reason) | Failure::Program(reason)) = &failure;
        say(reason);
    }
    Some(ExitCode::from(code))
}

struct Setup {
    stored: PathBuf,
    exchange: PathBuf,
    variables: Variables,
    program: PathBuf,
    arguments: Vec<OsString>,
    launcher: Vec<String>,
}

impl Setup {
    fn text(&self, name: &str) -> String {
        self.variables.get(OsStr::new(name)).map(|value| value.to_string_lossy().into_owned()).unwrap_or_default()
    }

    fn set(&mut self, name: &str, value: impl Into<OsString>) {
        self.variables.insert(name.into(), value.into());
    }

    fn put_first(&mut self, list: &str, dir: &Path) {
        let rest = self.text(list);
        self.set(list, format!("{}{}{rest}", dir.display(), if rest.is_empty() { "" } else { ":" }));
    }

    fn prepare(&mut self, order: &Order) -> io::Result<()> {
        let manifest = fs::read(self.stored.join(MANIFEST_FILE)).and_then(|json| Ok(serde_json::from_slice(&json)?));
        let mut manifest: Manifest = manifest.map_err(|error| io::Error::other(format!("{MANIFEST_FILE}: {error}")))?;
        // `flockwork exec` and `mpirun` start further commands, even while the first process prepares.
        let lock = File::options().read(true).append(true).create(true).open(self.exchange.join("setup-lock"))?;
        let lock = LockedFile::lock(lock)?;
        if manifest.arch == architecture() {
            self.put_first("PATH", &self.stored.join(TOOLS_DIR));
        }
        if let Some(text) = self.variables.get(OsStr::new(NETRC_SECRET)) {
            private::replace(&self.exchange.join("netrc"), text.as_bytes())?;
            self.set("NETRC", self.exchange.join("netrc"));
        }
        // Otherwise the caches could lie in the job's directory, as the home of an isolated user does.
        let cache_dir = PathBuf::from(self.text("FLOCKWORK_CACHE_DIR"));
        for (name, dir) in [("UV_CACHE_DIR", "uv"), ("PIXI_CACHE_DIR", "pixi")] {
            self.variables.entry(name.into()).or_insert_with(|| cache_dir.join(dir).into());
        }
        if let Some(list) = manifest.variables.get_mut("PYTHONPATH") {
            *list = python_path(list, manifest.environment.as_ref())?;
            self.set("PYTHONPATH", list.as_str());
        }
        if let Some(environment) = &manifest.environment {
            let Some(prefix) = self.find_or_build(environment, &cache_dir, order)? else { return Ok(()) };
            self.set("PYTHONNOUSERSITE", "1");
            self.install_own(environment, &prefix, &lock)?;
            self.enter(environment, &prefix, &manifest.variables)?;
        } else {
            trust_certificates(&mut self.variables);
            manifest.variables.iter().for_each(|(name, value)| self.set(name, value));
        }
        if let Some((tool, arguments)) = manifest.launcher.split_first() {
            // This tells a failed installation from a failed command.
            let runs = ToolRuns::new(&self.variables, self.log(), &lock)?;
            let installed = runs.run("install your environment", runs.command(tool).args(arguments).arg("true"));
            installed.inspect_err(|_| show_log(&self.log()))?;
        }
        self.launcher = manifest.launcher;
        Ok(())
    }

    fn log(&self) -> PathBuf {
        self.exchange.join("setup-log")
    }

    /// Returns the path of the environment on this node, or `None` if the job does not need it.
    fn find_or_build(&self, environment: &Environment, cache_dir: &Path, order: &Order) -> io::Result<Option<PathBuf>> {
        if is_at_its_path(environment) {
            return Ok(Some(environment.prefix.clone().into()));
        }
        let programs = &environment.unless_programs;
        if !programs.is_empty() && programs.iter().all(|name| has_program(&self.variables, name)) {
            return Ok(None);
        }
        let array = self.text("FLOCKWORK_ARRAY");
        let id = if array.is_empty() { self.text("FLOCKWORK_JOB_ID") } else { array };
        let shared = SharedEnvironment::new(cache_dir, &environment.packages, &self.variables)?;
        shared.enter(&self.stored, &Submit { id, at: order.submitted_at }, &self.text("FLOCKWORK_NODE")).map(Some)
    }

    /// Installs the parts that each attempt has for itself: the editable projects, and the link to the environment.
    fn install_own(&self, environment: &Environment, prefix: &Path, lock: &File) -> io::Result<()> {
        let Environment { editables, sent_editables, link, build_indexes, .. } = environment;
        let is_original = prefix == Path::new(&environment.prefix);
        let has_work = !editables.is_empty() || link.is_some() || !is_original && !sent_editables.is_empty();
        if !has_work || self.exchange.join(SETUP_END_FILE).exists() {
            return Ok(());
        }
        File::create(self.exchange.join(SETUP_BEGIN_FILE))?;
        std::thread::sleep(STAMP_TICK);
        if let Some(link) = link.as_deref().map(Path::new).filter(|link| !link.exists()) {
            link.parent().map(fs::create_dir_all).transpose()?;
            symlink(prefix, link)?;
        }
        let runs = ToolRuns::new(&self.variables, self.log(), lock)?;
        let mut projects = editables.iter().map(std::path::absolute).collect::<io::Result<Vec<_>>>()?;
        for sent in sent_editables.iter().filter(|_| !is_original) {
            // An installation writes into the project, and the stored files are shared.
            let copy = self.exchange.join(sent);
            copy.parent().map(fs::create_dir_all).transpose()?;
            let mut cp = runs.command("sh");
            cp.args(["-c", r#"cp -R "$0" "$1" && chmod -R u+w "$1""#]).arg(self.stored.join(sent)).arg(&copy);
            runs.run("copy an editable project", &mut cp)?;
            projects.push(copy);
        }
        if !projects.is_empty() {
            let installed = Installer::new(runs, prefix).install_editables(&projects, build_indexes, &self.site());
            installed.inspect_err(|_| show_log(&self.log()))?;
            if is_original {
                fs::create_dir(self.exchange.join("startup"))?;
                fs::write(self.exchange.join("startup/sitecustomize.py"), SITE_CUSTOMIZE)?;
            }
        }
        std::thread::sleep(STAMP_TICK);
        File::create(self.exchange.join(SETUP_END_FILE)).map(drop)
    }

    fn site(&self) -> PathBuf {
        self.exchange.join("site")
    }

    /// Sets the variables and the program for the environment at `prefix`.
    fn enter(&mut self, environment: &Environment, prefix: &Path, sent: &BTreeMap<String, String>) -> io::Result<()> {
        let original = Path::new(&environment.prefix);
        self.set("FLOCKWORK_ENVIRONMENT", prefix);
        // The scripts of editable projects come before those of the environment.
        let bins = [self.site().join("bin"), prefix.join("bin")];
        let bins: Vec<PathBuf> = bins.into_iter().filter(|dir| dir.is_dir()).collect();
        let mut path: Vec<PathBuf> = std::env::split_paths(&self.text("PATH")).collect();
        match path.iter().position(|dir| *dir == original.join("bin")) {
            Some(at) => drop(path.splice(at..=at, bins.clone())),
            None if environment.active => drop(path.splice(0..0, bins.clone())),
            None => {}
        }
        self.set("PATH", std::env::join_paths(path).map_err(io::Error::other)?);
        let link = environment.link.as_deref().map(Path::new);
        let program = self.program.strip_prefix(".").unwrap_or(&self.program);
        if let Some(rest) = [Some(original), link].into_iter().flatten().find_map(|dir| program.strip_prefix(dir).ok())
        {
            self.program = Some(self.site().join(rest)).filter(|own| own.exists()).unwrap_or_else(|| prefix.join(rest));
        }
        // A shell line, `time` or `mpirun` would otherwise start whatever the node has at that path.
        let [of_user, of_node] = [original, prefix].map(|dir| format!("{}/bin/", dir.display()));
        for argument in &mut self.arguments {
            if let Some(text) = argument.to_str() {
                *argument = text.replace(&of_user, &of_node).into();
            }
        }
        let is_conda = environment.active && environment.packages.python.is_none();
        if environment.active {
            self.set(if is_conda { "CONDA_PREFIX" } else { "VIRTUAL_ENV" }, prefix);
        }
        let mut variables = BTreeMap::<String, String>::new();
        for file in sorted_files(&prefix.join("etc/conda/env_vars.d"), "json").into_iter().filter(|_| is_conda) {
            variables.append(&mut serde_json::from_slice(&fs::read(file)?)?);
        }
        for (name, value) in variables.iter().chain(sent) {
            self.set(name, value.replace(&environment.prefix, &prefix.to_string_lossy()));
        }
        if self.site().is_dir() {
            self.set("FLOCKWORK_SITE", self.site());
            if prefix == original {
                self.put_first("PYTHONPATH", &self.exchange.join("startup"));
            }
        }
        if is_conda {
            let own = environment.activation_scripts.iter().filter(|_| prefix != original);
            let mut scripts = sorted_files(&prefix.join("etc/conda/activate.d"), "sh");
            scripts.extend(own.map(|script| self.stored.join(script)));
            self.activate(&scripts)?;
        }
        Ok(())
    }

    /// Takes the variables that conda's activation scripts set. `micromamba run` would stay between the node and the command.
    fn activate(&mut self, scripts: &[PathBuf]) -> io::Result<()> {
        if scripts.is_empty() {
            return Ok(());
        }
        let mut shell = Command::new(if has_program(&self.variables, "bash") { "bash" } else { "sh" });
        shell.env_clear().envs(&self.variables).args(["-c", ACTIVATE, "activate"]).args(scripts);
        let printed = shell.stdin(Stdio::null()).stderr(Stdio::inherit()).output()?;
        if !printed.status.success() || printed.stdout.is_empty() {
            return Err(io::Error::other("an activation script of conda has failed"));
        }
        let entries = printed.stdout.split(|byte| *byte == 0).filter_map(|entry| {
            let mut parts = entry.splitn(2, |byte| *byte == b'=').map(|part| OsStr::from_bytes(part).to_owned());
            parts.next().zip(parts.next())
        });
        self.variables = entries.collect();
        Ok(())
    }

    /// Returns only after a failure.
    fn execute(&self) -> io::Error {
        let mut program = self.program.clone();
        if !self.launcher.is_empty() && program == Path::new(job_tasks::program(true)) {
            // For the launcher, "self" is another process. This process becomes the launcher.
            program = std::env::current_exe().unwrap_or(program);
        }
        let mut words = self.launcher.iter().map(OsString::from).chain([program.into()]).chain(self.arguments.clone());
        let name = words.next().unwrap_or_default();
        let mut command = Command::new(&name);
        command.args(words).envs(&self.variables);
        #[expect(unsafe_code, reason = "Rust ignores SIGPIPE, and the command would inherit that")]
        // SAFETY: the default action runs no code of this program.
        unsafe {
            libc::signal(libc::SIGPIPE, libc::SIG_DFL);
        }
        Program::new(&command, &name.to_string_lossy()).map_or_else(|error| error, |program| program.execute())
    }
}

/// Whether this node has the user's very environment, as on the user's machine or on NFS.
fn is_at_its_path(environment: &Environment) -> bool {
    let Environment { prefix, modified_unix_s, packages, .. } = environment;
    let prefix = Path::new(prefix);
    let is_equal = |(path, time): (&String, &i64)| prefix.join(path).metadata().is_ok_and(|file| file.mtime() == *time);
    !modified_unix_s.is_empty()
        && modified_unix_s.iter().all(is_equal)
        && has_its_python(prefix, packages)
        && !prefix.ancestors().any(may_be_planted)
}

/// Below a directory such as `/tmp`, the job of another person could have created it.
fn may_be_planted(dir: &Path) -> bool {
    let is_public = dir.parent().and_then(|above| above.metadata().ok()).is_some_and(|above| above.mode() & 0o002 != 0);
    is_public && !dir.symlink_metadata().is_ok_and(|dir| [0, rustix::process::geteuid().as_raw()].contains(&dir.uid()))
}

/// Makes the entries of the user's `PYTHONPATH` absolute. Those that begin with `/` or `./` have files on the user's machine.
///
/// Python would skip a missing one, and import the installed package of the same name.
fn python_path(sent: &str, environment: Option<&Environment>) -> io::Result<String> {
    let resolve = |entry: &str| {
        let path = Path::new(entry);
        if entry.is_empty() || environment.is_some_and(|environment| path.starts_with(&environment.prefix)) {
            return Ok(entry.to_owned());
        }
        let remedy = if path.is_absolute() && (!path.exists() || path.ancestors().any(may_be_planted)) {
            "move it into the directory that you send"
        } else if entry.starts_with("./") && !path.exists() {
            "take it out of your ignore files"
        } else {
            return std::path::absolute(path).map(|path| path.display().to_string());
        };
        Err(io::Error::other(format!("it lacks {entry} of your PYTHONPATH ({remedy}, or set --env PYTHONPATH=...)")))
    };
    Ok(sent.split(':').map(resolve).collect::<io::Result<Vec<_>>>()?.join(":"))
}

fn sorted_files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let mut files: Vec<_> =
        entries_of(dir).filter(|file| file.extension().is_some_and(|end| end == extension)).collect();
    files.sort();
    files
}

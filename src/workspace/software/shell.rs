//! `Shell` holds the directory and the variables of the user's shell, and finds programs and tools in it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use crate::input_files::cache_dir_for;

#[derive(Debug)]
pub(super) struct Shell {
    /// The real path of the current directory.
    pub(super) dir: PathBuf,
    pub(super) variables: BTreeMap<String, String>,
    /// Returns a directory that keeps what is derived from a path for the next command.
    pub(super) cache_dir_for: fn(&Path) -> io::Result<PathBuf>,
}

impl Shell {
    pub(super) fn current() -> Self {
        let in_text =
            std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        let variables = in_text.filter(|(_, value)| !value.is_empty()).collect();
        Self { dir: std::env::current_dir().unwrap_or_default(), variables, cache_dir_for }
    }

    pub(super) fn path_in(&self, variable: &str) -> Option<PathBuf> {
        self.variables.get(variable).map(PathBuf::from)
    }

    pub(super) fn at_home(&self, path: &str) -> Option<PathBuf> {
        Some(self.path_in("HOME")?.join(path))
    }

    pub(super) fn search_path(&self) -> impl Iterator<Item = PathBuf> {
        self.variables.get("PATH").into_iter().flat_map(std::env::split_paths).map(|dir| self.dir.join(dir))
    }

    /// Returns the executable file that a word of a command stands for. Links stay, because that of `python` leaves its venv.
    pub(super) fn find_program(&self, word: &str) -> Option<PathBuf> {
        if word.contains('/') {
            return Some(self.dir.join(word)).filter(|file| is_executable(file));
        }
        self.search_path().map(|dir| dir.join(word)).find(|file| is_executable(file))
    }

    /// Returns the binary of a tool, from `PATH`, from `other_dirs`, or from where its installers put it.
    pub(super) fn find_tool(&self, name: &str, other_dirs: &[PathBuf]) -> Option<PathBuf> {
        // micromamba is often only a function of the shell.
        let named = ["UV", "MAMBA_EXE", "PIXI_EXE"].into_iter().filter_map(|variable| self.path_in(variable));
        let usual = [".local/bin", ".pixi/bin", &format!(".pixi/envs/{name}/bin")].map(|dir| self.at_home(dir));
        let dirs = self.search_path().chain(other_dirs.iter().cloned()).chain(usual.into_iter().flatten());
        // The shims of pyenv, snap and `pixi global` only start the real program.
        let is_real = |file: &PathBuf| {
            file.ends_with(name)
                && head_of(file).starts_with("\x7fELF")
                && !file.with_file_name(format!("trampoline_configuration/{name}.json")).exists()
        };
        dirs.map(|dir| dir.join(name)).chain(named).filter_map(|file| file.canonicalize().ok()).find(is_real)
    }
}

pub(super) fn is_executable(file: &Path) -> bool {
    file.metadata().is_ok_and(|found| found.is_file() && found.mode() & 0o111 != 0)
}

pub(super) fn modified(file: &Path) -> Option<SystemTime> {
    file.metadata().and_then(|found| found.modified()).ok()
}

/// Returns the first bytes of a file, or none if it cannot be read.
pub(super) fn head_of(file: &Path) -> String {
    let mut head = Vec::new();
    if file.is_file() {
        let _ = File::open(file).and_then(|file| file.take(256).read_to_end(&mut head));
    }
    String::from_utf8_lossy(&head).into_owned()
}

/// Returns the text of a file that need not exist, without a byte order mark.
pub(super) fn text_of(file: &Path) -> String {
    String::from_utf8_lossy(&std::fs::read(file).unwrap_or_default()).trim_start_matches('\u{feff}').to_owned()
}

/// Returns the sorted entries of a directory that need not exist.
pub(super) fn entries_of(dir: &Path) -> Vec<PathBuf> {
    let mut entries: Vec<PathBuf> = dir.read_dir().into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    entries.sort();
    entries
}

pub(super) fn name_of(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

/// Returns the value in the first line `KEY: VALUE` or `KEY = VALUE`.
pub(super) fn field_of<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    text.lines().find_map(|line| Some(line.strip_prefix(key)?.trim_start().strip_prefix([':', '='])?.trim()))
}

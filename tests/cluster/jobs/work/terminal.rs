//! `Terminal` runs the commands of one sequence with a real binary, in a directory of its own.

use std::cell::RefCell;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::rc::Rc;

use tempfile::TempDir;

use super::Response;
use crate::cluster::Cluster;
use crate::harness::program::{Running, program_at};

/// With this option of `unshare`, a command sees another user id, and needs no rights for that.
const AS_SECOND_USER: &str = "--map-user=61001";

#[derive(Clone)]
pub struct Terminal {
    pub cluster: Rc<Cluster>,
    pub binary: OsString,
    pub home: Rc<TempDir>,
    pub exit_codes: Rc<RefCell<Vec<i32>>>,
}

pub fn has_second_user() -> bool {
    std::process::Command::new("unshare").args([AS_SECOND_USER, "true"]).output().is_ok_and(|ran| ran.status.success())
}

impl Terminal {
    /// Starts a node of this binary.
    pub async fn start(binary: OsString) -> Self {
        let cluster = Rc::new(Cluster::of_program(1, &binary, "--slots 128").await);
        Self { cluster, binary, home: Rc::new(TempDir::new().unwrap()), exit_codes: Rc::default() }
    }

    /// Returns a terminal for another sequence on the same node.
    pub fn another(&self) -> Self {
        Self { home: Rc::new(TempDir::new().unwrap()), exit_codes: Rc::default(), ..self.clone() }
    }

    /// Runs a command as the OS user 0 or 1, and returns its exit code and lines. `script` becomes the program of a new job.
    pub async fn run_as(&self, user: u8, words: &str, script: Option<&str>) -> (i32, Vec<String>) {
        let home = self.home.path();
        let mut command = program_at(if user == 0 { self.binary.as_os_str() } else { OsStr::new("unshare") }, home);
        if user != 0 {
            command.arg(AS_SECOND_USER).arg(&self.binary).env("USER", "second-user");
        }
        command.env("FLOCKWORK_ADDR", self.cluster.node(0).http_addr()).current_dir(home);
        let program = script.into_iter().flat_map(|script| ["--", "sh", "-c", script, home.to_str().unwrap()]);
        let result = Running::start(command, words.split_whitespace().chain(program)).finish().await;
        let Some(code @ 0..=4) = result.code else { panic!("{words}: {result:?}") };
        if code > 1 {
            println!("{words}: {}", result.err.trim_end());
        }
        self.exit_codes.borrow_mut().push(code);
        (code, result.out.lines().map(str::to_owned).collect())
    }

    /// Returns the sorted contents of the fetched files.
    pub async fn fetch(&self, user: u8, words: &str) -> Response {
        let paths = self.fetch_paths(user, words).await?;
        let mut contents: Vec<String> = paths.iter().flat_map(|path| self.take_lines(path)).collect();
        contents.sort();
        for path in paths {
            fs::remove_file(self.home.path().join(path)).unwrap();
        }
        Some(contents)
    }

    /// The files of work that has not succeeded come with the exit code 1. The models and the previous release know only the files.
    pub async fn fetch_paths(&self, user: u8, words: &str) -> Response {
        let (code, paths) = self.run_as(user, &format!("fetch {words} --to fetched"), None).await;
        let code = if code == 1 && !paths.is_empty() { 0 } else { code };
        *self.exit_codes.borrow_mut().last_mut().unwrap() = code;
        (code == 0).then_some(paths)
    }

    pub fn write(&self, file: &str, text: &str) {
        fs::write(self.home.path().join(file), text).unwrap();
    }

    /// Returns the sorted lines of a file, and empties it.
    pub fn take_lines(&self, file: &str) -> Vec<String> {
        let text = fs::read_to_string(self.home.path().join(file)).unwrap_or_default();
        self.write(file, "");
        let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
        lines.sort();
        lines
    }

    /// All sequences share the node, so each has its own names.
    pub fn name(&self, name: u8) -> String {
        format!("n{name}{}", self.home.path().file_name().unwrap().display())
    }
}

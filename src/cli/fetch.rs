//! `flockwork fetch` copies the files that jobs have left into a local directory.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use clap::Args;
use flockwork::model::file::{FileRef, check_path};
use futures_util::{StreamExt, TryStreamExt, stream};
use globset::{GlobBuilder, GlobSet, GlobSetBuilder};
use indicatif::ProgressBar;
use rustix::fs::{AtFlags, Mode, OFlags};
use rustix::io::Errno;
use serde::Deserialize;
use tokio::io::AsyncWriteExt;

use super::Session;
use super::answers::Job;
use super::client::{Client, Request};
use super::failure::{Failure, Kind, Outcome, exit};
use super::input_files::progress_bar;
use super::jobs::for_each_job;
use super::render::{note, printable};

/// The number of files, or of lists of files, that are read at the same time.
const MAX_PARALLEL_READS: usize = 8;

/// The arguments of `flockwork fetch`.
#[derive(Debug, Args)]
pub(crate) struct FetchArgs {
    /// Job, or array: then the files of all tasks
    #[arg(value_name = "ID")]
    job: String,
    /// Files to copy, such as 'plots/*.png' [default: all but hidden]
    #[arg(value_name = "PATH")]
    paths: Vec<String>,
    /// Directory to copy into
    #[arg(long, value_name = "DIR", default_value = ".")]
    to: PathBuf,
}

#[derive(Debug, Deserialize)]
struct Files {
    files: Vec<File>,
}

#[derive(Debug, Deserialize)]
struct File {
    path: String,
    #[serde(flatten)]
    file: FileRef,
}

pub(crate) async fn fetch(session: &Session, args: &FetchArgs) -> Outcome {
    let client = session.client()?.persistent();
    let job: Job = client.read(&Request::get(format!("/v1/jobs/{}", session.name_in_path(&args.job)?))).await?;
    let jobs = if job.tasks.is_some() { tasks_of(&client, &job.id).await? } else { vec![job.id.clone()] };
    let wanted = Selection::new(&args.paths)?;
    let mut hidden = 0;
    let mut listing = Vec::with_capacity(jobs.len());
    for job in jobs {
        let client = &client;
        listing.push(async move {
            let listed: Files = client.read(&Request::get(format!("/v1/jobs/{job}/files"))).await?;
            Ok::<_, Failure>((job, listed.files))
        });
    }
    let listed: Vec<(String, Vec<File>)> = stream::iter(listing).buffered(MAX_PARALLEL_READS).try_collect().await?;
    let mut files: BTreeMap<String, (String, FileRef)> = BTreeMap::new();
    for (job, left) in listed {
        for File { path, file } in left {
            match wanted.includes(Path::new(&path)) {
                Included::Yes => {}
                Included::No => continue,
                Included::Hidden => {
                    hidden += 1;
                    continue;
                }
            }
            check_path("path", &path).map_err(|invalid| Failure::internal(invalid.to_string()))?;
            if let Some((other, known)) = files.insert(path.clone(), (job.clone(), file))
                && known.id != file.id
            {
                let message = format!("jobs {other} and {job} have different files `{path}`");
                return Err(Failure::new(Kind::Failed, message).with_hint("fetch the tasks one by one, with --to DIR"));
            }
        }
    }
    if hidden > 0 {
        let files = if hidden == 1 { "file" } else { "files" };
        note(&format!("left out {hidden} hidden {files}: to copy them, name their directory, or `.*`"));
    }
    if files.is_empty() {
        let message = format!("job {} has left no such files", job.id);
        let hint = "a job keeps the files that match its option --out: `flockwork run --out 'plots/*' -- CMD`";
        return Err(Failure::new(Kind::NotFound, message).with_hint(hint));
    }
    let bar = progress_bar(files.values().map(|(_, file)| file.size).sum());
    let mut copying = Vec::with_capacity(files.len());
    for (path, (job, file)) in &files {
        copying.push(copy(&client, job, path, *file, &args.to, &bar));
    }
    stream::iter(copying).buffer_unordered(MAX_PARALLEL_READS).try_collect::<()>().await?;
    bar.finish_and_clear();
    for path in files.keys() {
        let shown = args.to.join(path);
        session.printer.line(&printable(&shown.strip_prefix(".").unwrap_or(&shown).to_string_lossy()))?;
    }
    Ok(exit::SUCCESS)
}

async fn tasks_of(client: &Client, array: &str) -> Result<Vec<String>, Failure> {
    let mut tasks = Vec::new();
    for_each_job(client, Request::get("/v1/jobs").query("array", array), |task: Job| tasks.push(task.id)).await?;
    Ok(tasks)
}

/// The files that the user wants.
///
/// As in a shell, a pattern matches names that begin with a dot only if it has a dot there too. A job chooses the names
/// of its files, and could otherwise replace a `.bashrc` or a `project/.git/config`.
struct Selection {
    patterns: GlobSet,
    has_patterns: bool,
    names_hidden: bool,
}

/// Whether a file is copied.
#[derive(Debug, PartialEq, Eq)]
enum Included {
    Yes,
    No,
    /// No, only because its name begins with a dot.
    Hidden,
}

impl Selection {
    fn new(paths: &[String]) -> Result<Self, Failure> {
        let mut patterns = GlobSetBuilder::new();
        for path in paths {
            let pattern = GlobBuilder::new(path.trim_end_matches('/')).literal_separator(true).build();
            patterns.add(pattern.map_err(|error| Failure::usage(error.to_string()))?);
        }
        let patterns = patterns.build().map_err(|error| Failure::usage(error.to_string()))?;
        Ok(Self {
            patterns,
            has_patterns: !paths.is_empty(),
            names_hidden: paths.iter().any(|path| has_hidden_part(Path::new(path))),
        })
    }

    /// A pattern that matches a directory includes all files below it.
    fn includes(&self, path: &Path) -> Included {
        if !self.has_patterns {
            return if has_hidden_part(path) { Included::Hidden } else { Included::Yes };
        }
        let above = path.ancestors().filter(|part| !part.as_os_str().is_empty());
        let matching: Vec<&Path> = above.filter(|part| self.patterns.is_match(part)).collect();
        if matching.is_empty() {
            Included::No
        } else if self.names_hidden || matching.into_iter().any(|part| !has_hidden_part(part)) {
            Included::Yes
        } else {
            Included::Hidden
        }
    }
}

fn has_hidden_part(path: &Path) -> bool {
    path.iter().any(|name| name.as_encoded_bytes().starts_with(b"."))
}

/// Copies one file. It appears under its name only when it is complete.
async fn copy(
    client: &Client,
    job: &str,
    path: &str,
    file: FileRef,
    dir: &Path,
    bar: &ProgressBar,
) -> Result<(), Failure> {
    let target = dir.join(path);
    let cannot_write =
        |error: io::Error| Failure::new(Kind::Failed, format!("cannot write {}: {error}", target.display()));
    let (written, partial) = Partial::create(dir, Path::new(path), file.executable).map_err(cannot_write)?;
    let mut written = tokio::fs::File::from_std(written);
    let mut received = 0;
    // If a node stops answering, another one continues.
    while received < file.size || file.size == 0 {
        let request = Request::get(format!("/v1/jobs/{job}/files/{}", encoded(path))).starting_at(received);
        let mut content = client.open(&request).await?;
        let broken = loop {
            match content.next().await {
                Ok(Some(bytes)) => {
                    written.write_all(&bytes).await.map_err(cannot_write)?;
                    received += bytes.len() as u64;
                    bar.inc(bytes.len() as u64);
                }
                Ok(None) => break None,
                Err(why) => break Some(why),
            }
        };
        match broken {
            Some(why) => drop(content.give_up(&why)),
            None => break,
        }
    }
    written.flush().await.map_err(cannot_write)?;
    partial.complete().map_err(cannot_write)
}

/// The place of a file that does not have its final name yet.
struct Partial {
    parent: OwnedFd,
    name: OsString,
}

impl Partial {
    /// Creates the file `path` below `dir`, with its directories.
    ///
    /// Follows no links below `dir`. Otherwise a job that knows where its files will be copied could prepare links there,
    /// and replace other files of the person who copies them.
    fn create(dir: &Path, path: &Path, is_executable: bool) -> io::Result<(std::fs::File, Self)> {
        std::fs::create_dir_all(dir)?;
        let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
        let mut parent = rustix::fs::open(dir, flags, Mode::empty())?;
        for name in path.parent().into_iter().flat_map(Path::iter) {
            match rustix::fs::mkdirat(&parent, name, Mode::from(0o777)) {
                Ok(()) | Err(Errno::EXIST) => {}
                Err(error) => return Err(error.into()),
            }
            parent = rustix::fs::openat(&parent, name, flags | OFlags::NOFOLLOW, Mode::empty())
                .map_err(|_| io::Error::other(format!("{} is no directory, or a link", name.display())))?;
        }
        let name = path.file_name().unwrap_or_default().to_owned();
        let partial = partial_name(&name);
        // An interrupted copy may have left one.
        let _ = rustix::fs::unlinkat(&parent, &partial, AtFlags::empty());
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let mode = Mode::from(if is_executable { 0o777 } else { 0o666 });
        let file = rustix::fs::openat(&parent, &partial, flags, mode)?.into();
        Ok((file, Self { parent, name }))
    }

    /// Gives the file its final name. This replaces an older file.
    fn complete(self) -> io::Result<()> {
        Ok(rustix::fs::renameat(&self.parent, partial_name(&self.name), &self.parent, &self.name)?)
    }
}

fn partial_name(name: &OsStr) -> OsString {
    let mut partial = name.to_owned();
    partial.push(".part");
    partial
}

/// Encodes a path as one segment of a URL.
pub(super) fn encoded(path: &str) -> String {
    let encode = |byte: u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    path.bytes().map(encode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_are_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let (outside, copies) = (dir.path().join("outside"), dir.path().join("copies"));
        std::fs::create_dir_all(copies.join("plots")).unwrap();
        std::fs::create_dir(&outside).unwrap();
        std::fs::write(outside.join("mine"), "old").unwrap();
        for name in ["a.png.part", "a.png"] {
            std::os::unix::fs::symlink(outside.join("mine"), copies.join("plots").join(name)).unwrap();
        }
        std::os::unix::fs::symlink(&outside, copies.join("linked")).unwrap();
        let (mut file, partial) = Partial::create(&copies, Path::new("plots/a.png"), false).unwrap();
        io::Write::write_all(&mut file, b"new").unwrap();
        partial.complete().unwrap();
        let read = |path: PathBuf| std::fs::read_to_string(path).unwrap();
        assert_eq!((read(copies.join("plots/a.png")), read(outside.join("mine"))), ("new".into(), "old".into()));
        assert!(Partial::create(&copies, Path::new("linked/mine"), false).is_err());
    }

    #[test]
    fn hidden_files_are_copied_only_if_they_are_named() {
        let included = |patterns: &[&str], path: &str| {
            let patterns: Vec<String> = patterns.iter().map(|pattern| (*pattern).to_owned()).collect();
            Selection::new(&patterns).unwrap().includes(Path::new(path))
        };
        for path in [".bashrc", ".ssh/authorized_keys"] {
            assert_eq!(included(&[], path), Included::Hidden, "{path}");
            assert_eq!(included(&["*"], path), Included::Hidden, "{path}");
            assert_eq!(included(&[".*"], path), Included::Yes, "{path}");
        }
        for path in ["a.txt", "out/.cache/a"] {
            assert_eq!(included(&["*"], path), Included::Yes, "{path}");
        }
        assert_eq!([included(&[], "out/a"), included(&[], "out/.git/config")], [Included::Yes, Included::Hidden]);
        assert_eq!(included(&["out/*.txt"], "out/a.txt"), Included::Yes);
        assert_eq!(included(&["out/*.txt"], "out/a.png"), Included::No);
    }
}

//! Finds and reads the programs that `flockwork add --program` names: binaries, archives and directories of both.
//!
//! - In a directory, only names that begin with `flockwork` count, so no other program is run on a host.
//! - Old packages stay in their directory after a build. Only the newest archives count, so all hosts get one version.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use flockwork_client::output::error::Failure;
use flockwork_client::output::render::note;

use super::installer::version_numbers;
use super::program::{ELF_MAGIC, Program};
use crate::cluster::restart::{MAX_BINARY_BYTES, check_size};

const BINARY_IN_ARCHIVE: &str = "bin/flockwork";

const HINT: &str = "name a binary, an archive flockwork-VERSION-ARCH.tar.gz, or their directory; \
    `packaging/build` writes archives to target/packages";

/// Reads the named programs in their order, or else the running program. The result is never empty.
pub(super) fn read(named: &[PathBuf]) -> Result<Vec<Program>, Failure> {
    let wrong =
        |path: &Path, why: io::Error| Failure::usage(format!("--program {}: {why}", path.display())).with_hint(HINT);
    let mut files = Vec::new();
    for path in named {
        if path.is_dir() {
            files.extend(files_in(path).map_err(|why| wrong(path, why))?);
        } else {
            files.push(path.clone());
        }
    }
    if named.is_empty() {
        // This link also works if the file was replaced since the start.
        files.push(PathBuf::from("/proc/self/exe"));
    }
    files.iter().map(|file| read_file(file).map_err(|why| wrong(file, why))).collect()
}

/// Returns the binaries and the newest archives of a directory, sorted by name.
fn files_in(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let path = entry.path();
        let is_candidate = entry.file_name().to_string_lossy().starts_with("flockwork") && path.is_file();
        if is_candidate && (archive_version(&path).is_some() || may_be_binary(&path)) {
            files.push(path);
        }
    }
    files.sort();
    let newest = files.iter().filter_map(|file| archive_version(file)).max().unwrap_or_default();
    files.retain(|file| {
        let is_old = archive_version(file).is_some_and(|version| version < newest);
        if is_old {
            note(&format!("ignoring {}: its directory has a newer version", file.display()));
        }
        !is_old
    });
    let unpacked = dir.join(BINARY_IN_ARCHIVE);
    if files.is_empty() && unpacked.is_file() {
        files.push(unpacked);
    }
    if files.is_empty() {
        return Err(io::Error::other("this directory has no binary or archive whose name begins with `flockwork`"));
    }
    Ok(files)
}

/// An unreadable file counts too, so that its error is reported.
fn may_be_binary(path: &Path) -> bool {
    let mut start = Vec::new();
    let read = File::open(path).and_then(|file| file.take(ELF_MAGIC.len() as u64).read_to_end(&mut start));
    read.is_err() || start == ELF_MAGIC
}

fn read_file(path: &Path) -> io::Result<Program> {
    check_size(path).map_err(io::Error::other)?;
    let is_archive = path.extension().is_some_and(|extension| extension == "gz" || extension == "tgz");
    let bytes = if is_archive { unpack_binary(path)? } else { fs::read(path)? };
    Program::parse(path, bytes).ok_or_else(|| io::Error::other("this is no program for Linux"))
}

/// Returns the version in a name `flockwork-VERSION-ARCH.tar.gz`.
fn archive_version(path: &Path) -> Option<Vec<u32>> {
    let stem = path.file_name()?.to_str()?.strip_suffix(".tar.gz")?;
    let (version, _architecture) = stem.strip_prefix("flockwork-")?.rsplit_once('-')?;
    Some(version_numbers(version)).filter(|numbers| !numbers.is_empty())
}

/// Unpacks into memory, and writes no file. The archive may have been renamed, so its list names the member.
fn unpack_binary(archive: &Path) -> io::Result<Vec<u8>> {
    note(&format!("reading {}", archive.display()));
    let list = output_of_tar(archive, &["-tzf", "-"])?;
    let list = String::from_utf8_lossy(&list);
    let member = list.lines().find(|member| Path::new(member).ends_with(BINARY_IN_ARCHIVE));
    let member = member.ok_or_else(|| io::Error::other(format!("this archive has no {BINARY_IN_ARCHIVE}")))?;
    output_of_tar(archive, &["-xzOf", "-", "--", member])
}

fn output_of_tar(archive: &Path, arguments: &[&str]) -> io::Result<Vec<u8>> {
    let mut command = Command::new("tar");
    // As an argument, a path with a colon would name a remote machine.
    command.args(arguments).stdin(File::open(archive)?).stdout(Stdio::piped());
    let mut tar = command.spawn().map_err(|error| io::Error::other(format!("cannot start `tar`: {error}")))?;
    let mut bytes = Vec::new();
    let read = tar.stdout.take().map(|output| output.take(MAX_BINARY_BYTES + 1).read_to_end(&mut bytes));
    let status = tar.wait()?;
    read.transpose()?;
    if bytes.len() as u64 > MAX_BINARY_BYTES {
        return Err(io::Error::other(format!("its binary has more than {} GiB", MAX_BINARY_BYTES >> 30)));
    }
    if !status.success() {
        return Err(io::Error::other("`tar` cannot unpack it"));
    }
    Ok(bytes)
}

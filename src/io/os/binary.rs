//! Finds and replaces the installed binary of a node.
//!
//! The last versions stay beside the installed file, as hidden hard links. In a shared home directory, nodes of other
//! machines may still run them, and NFS would take a deleted file from under those nodes.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use aws_lc_rs::digest::{Context, SHA256};

/// The running binary, also if its file was replaced.
pub const RUNNING: &str = "/proc/self/exe";

const VERSION_PREFIX: &str = ".flockwork-version-";
const KEPT_VERSIONS: usize = 3;

static INSTALLED: OnceLock<Option<PathBuf>> = OnceLock::new();

/// The file from which this process was started first.
pub fn installed() -> Option<&'static Path> {
    INSTALLED.get_or_init(|| std::env::current_exe().ok()).as_deref()
}

/// Sets [`installed`] after a restart, in which the process may run another file.
pub fn set_installed(path: PathBuf) {
    INSTALLED.get_or_init(|| Some(path));
}

/// Returns the SHA-256 of a file in hexadecimal digits. Blocks.
pub fn sha256(path: &Path) -> io::Result<String> {
    let (mut file, mut hash, mut buffer) = (File::open(path)?, Context::new(&SHA256), vec![0; 1 << 20]);
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(data_encoding::HEXLOWER.encode(hash.finish().as_ref())),
            length => hash.update(&buffer[..length]),
        }
    }
}

/// The place of a version beside the installed file.
pub fn version_path(installed: &Path, sha256: &str) -> PathBuf {
    let digits: String = sha256.chars().filter(char::is_ascii_hexdigit).take(16).collect();
    installed.with_file_name(format!("{VERSION_PREFIX}{digits}"))
}

/// An unused name beside the installed file. A later [`install`] removes a file that has stayed there.
pub fn temporary_path(installed: &Path) -> PathBuf {
    installed.with_file_name(format!("{VERSION_PREFIX}new-{:016x}", rand::random::<u64>()))
}

/// Gives `new` the name `installed` too, in one step. Blocks.
pub fn install(new: &Path, installed: &Path) -> io::Result<()> {
    File::open(new)?.sync_all()?;
    // There may be no earlier file, or it has its link already.
    let _ = sha256(installed).and_then(|old| fs::hard_link(installed, version_path(installed, &old)));
    let link = temporary_path(installed);
    fs::hard_link(new, &link).or_else(|_| fs::copy(new, &link).and_then(|_| File::open(&link)?.sync_all()))?;
    let renamed = fs::rename(&link, installed);
    // A rename leaves both names if they are links to one file.
    let _ = fs::remove_file(&link);
    renamed?;
    let dir = installed.parent().unwrap_or(installed);
    remove_old_versions(dir, KEPT_VERSIONS);
    File::open(dir)?.sync_all()
}

/// Removes the installed file, and the versions beside it. Blocks.
pub fn uninstall(installed: &Path) -> io::Result<()> {
    remove_old_versions(installed.parent().unwrap_or(installed), 0);
    fs::remove_file(installed)
}

fn remove_old_versions(dir: &Path, kept: usize) {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let versions = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(VERSION_PREFIX));
    let changed_at = |entry: &fs::DirEntry| entry.metadata().ok().map(|found| (found.ctime(), found.ctime_nsec()));
    let mut versions: Vec<_> = versions.map(|entry| (changed_at(&entry), entry.path())).collect();
    versions.sort_unstable();
    for (_, path) in versions.iter().rev().skip(kept) {
        // The next call tries again.
        let _ = fs::remove_file(path);
    }
}

/// Names the program that owns the installed file, and that must therefore replace it. Blocks.
pub fn package_manager(installed: &Path) -> Option<&'static str> {
    if ["/usr/bin", "/bin", "/nix/store", "/snap"].iter().any(|dir| installed.starts_with(dir)) {
        return Some("the package manager of its system");
    }
    let entries = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let is_wheel = |path: &PathBuf| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("flock"));
    let libraries = entries(installed.parent()?.parent()?.join("lib"));
    let sites = libraries.flat_map(|python| ["site-packages", "dist-packages"].map(|name| python.join(name)));
    let mut lists = sites.flat_map(entries).filter(is_wheel).flat_map(|it| fs::read_to_string(it.join("RECORD")));
    lists.any(|files| files.contains("/bin/flockwork,")).then_some("pip")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaced_binary_keeps_a_name_and_old_versions_go() {
        let dir = tempfile::tempdir().unwrap();
        let (new, installed) = (dir.path().join("new"), dir.path().join("flockwork"));
        fs::write(&installed, "first").unwrap();
        let running = File::open(&installed).unwrap();
        for version in 0..6 {
            fs::write(&new, version.to_string()).unwrap();
            install(&new, &installed).unwrap();
            fs::remove_file(&new).unwrap();
            assert!(version > 0 || running.metadata().unwrap().nlink() == 1);
        }
        assert_eq!(fs::read_to_string(&installed).unwrap(), "5");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1 + KEPT_VERSIONS);
    }

    #[test]
    fn binary_belongs_to_pip_only_if_a_wheel_lists_it() {
        let dir = tempfile::tempdir().unwrap();
        let wheel = dir.path().join("lib/python3.11/site-packages/flockrun-0.4.0.dist-info");
        fs::create_dir_all(&wheel).unwrap();
        assert_eq!(package_manager(&dir.path().join("bin/flockwork")), None);
        fs::write(wheel.join("RECORD"), "../../../bin/flockwork,sha256=x,1\n").unwrap();
        assert_eq!(package_manager(&dir.path().join("bin/flockwork")), Some("pip"));
    }
}

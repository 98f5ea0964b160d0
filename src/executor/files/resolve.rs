//! Opens a path that a job controls, by `openat2`. If that call is missing (before Linux 5.6) or gives up, a walk with
//! the same rules takes its place.
//!
//! The walk holds against a job that changes its directories meanwhile:
//!
//! - Each step opens one name in an open directory, and the kernel follows no link.
//! - The type and the target of a link come from its descriptor, so both belong to the same file.
//! - `..` must lead to the directory from which the walk came.
//! - The last directory must still be below the first one when the file is open.
//! - The number of open descriptors does not grow with the path.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{FileType, Mode, OFlags, ResolveFlags, Stat, fstat};
use rustix::io::{Errno, Result};

/// The limits of the kernel, see path_resolution(7).
const MAX_LINKS: usize = 40;
const MAX_PATH_BYTES: usize = 4_095;

/// The flag of a mount with the option `nosymfollow`.
const ST_NOSYMFOLLOW: u64 = 0x2000;

/// Opens an existing file. Magic links, such as `/proc/self/cwd`, are always refused. Blocks.
///
/// `rules` may have `BENEATH` and `NO_SYMLINKS`.
pub(super) fn open(dir: impl AsFd, path: &Path, flags: OFlags, rules: ResolveFlags) -> Result<OwnedFd> {
    debug_assert!((ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS).contains(rules));
    match rustix::fs::openat2(&dir, path, flags, Mode::empty(), rules | ResolveFlags::NO_MAGICLINKS) {
        // Old container runtimes answer unknown calls with EPERM. If the file is the cause, the walk gets that error too.
        Err(Errno::NOSYS | Errno::PERM) => walk(dir.as_fd(), path, flags, rules),
        // The kernel gives up at `..` if anything on the machine is renamed or mounted meanwhile, for example by another job.
        // The walk minds only the directories of this path.
        Err(Errno::AGAIN) => walk(dir.as_fd(), path, flags, rules),
        opened => opened,
    }
}

fn walk(top: BorrowedFd<'_>, path: &Path, flags: OFlags, rules: ResolveFlags) -> Result<OwnedFd> {
    let is_confined = rules.contains(ResolveFlags::BENEATH);
    let mut names = names_in_reverse(path.as_os_str().as_bytes())?;
    let mut entered: Option<OwnedFd> = None;
    // The directories from `top` to the parent of `entered`, if the walk is confined.
    let mut parents = Vec::new();
    let mut links = 0;
    while let Some(name) = names.pop() {
        let dir = entered.as_ref().map_or(top, AsFd::as_fd);
        let leaves_top = name == b"/" || name == b".." && parents.is_empty();
        if is_confined && leaves_top {
            return Err(Errno::XDEV);
        }
        let entry = open_entry(dir, &name)?;
        let found = fstat(&entry)?;
        let is_last = names.is_empty();
        let wants_link_itself = is_last && flags.contains(OFlags::NOFOLLOW);
        if FileType::from_raw_mode(found.st_mode) == FileType::Symlink && !wants_link_itself {
            links += 1;
            if rules.contains(ResolveFlags::NO_SYMLINKS) || links > MAX_LINKS {
                return Err(Errno::LOOP);
            }
            check_link(dir, &found, names.iter().all(|name| name == b"."))?;
            names.extend(names_in_reverse(rustix::fs::readlinkat(&entry, "", Vec::new())?.as_bytes())?);
        } else if is_last {
            let opened = rustix::fs::openat(dir, name, flags | OFlags::NOFOLLOW, Mode::empty())?;
            if is_confined {
                check_depth(top, dir, parents.len())?;
            }
            return Ok(opened);
        } else {
            if is_confined && name == b".." {
                if !parents.pop().is_some_and(|parent| is_same_file(&parent, &found)) {
                    return Err(Errno::AGAIN);
                }
            } else if is_confined && name != b"." {
                parents.push(fstat(dir)?);
            }
            entered = Some(entry);
        }
    }
    Err(Errno::NOENT)
}

/// Splits a path. An absolute one begins with the name `/`. The last name is never `/` or `..`, because `.` follows them.
fn names_in_reverse(path: &[u8]) -> Result<Vec<Vec<u8>>> {
    if path.len() > MAX_PATH_BYTES {
        return Err(Errno::NAMETOOLONG);
    }
    let mut names = Vec::new();
    if path.ends_with(b"/") || path.ends_with(b"/..") || path == b".." {
        names.push(b".".to_vec());
    }
    names.extend(path.rsplit(|byte| *byte == b'/').filter(|name| !name.is_empty()).map(<[u8]>::to_vec));
    if path.starts_with(b"/") {
        names.push(b"/".to_vec());
    }
    Ok(names)
}

/// Opens an entry of any type, without access to its content.
fn open_entry(dir: impl AsFd, name: &[u8]) -> Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    // Only a request for a directory starts the automounter.
    match rustix::fs::openat(&dir, name, flags | OFlags::DIRECTORY, Mode::empty()) {
        Err(Errno::NOTDIR) => rustix::fs::openat(&dir, name, flags, Mode::empty()),
        opened => opened,
    }
}

/// Refuses a link in `dir` that the kernel would refuse. All links in `/proc` count as magic.
fn check_link(dir: BorrowedFd<'_>, link: &Stat, is_last: bool) -> Result<()> {
    // `dir` can be `CWD`, which the next calls do not take.
    let dir = open_entry(dir, b".")?;
    let is_magic = rustix::fs::fstatfs(&dir)?.f_type == rustix::fs::PROC_SUPER_MAGIC;
    if is_magic || rustix::fs::fstatvfs(&dir)?.f_flag.bits() & ST_NOSYMFOLLOW != 0 {
        return Err(Errno::LOOP);
    }
    let dir = fstat(&dir)?;
    let is_shared = Mode::from_raw_mode(dir.st_mode).contains(Mode::SVTX | Mode::WOTH);
    let is_foreign = ![dir.st_uid, rustix::process::geteuid().as_raw()].contains(&link.st_uid);
    let is_allowed = || std::fs::read("/proc/sys/fs/protected_symlinks").is_ok_and(|setting| setting == b"0\n");
    if is_last && is_shared && is_foreign && !is_allowed() { Err(Errno::ACCESS) } else { Ok(()) }
}

/// Checks that `dir` is `depth` levels below `top`. `top` is open, so no other directory can have got its inode.
fn check_depth(top: BorrowedFd<'_>, dir: BorrowedFd<'_>, depth: usize) -> Result<()> {
    let mut above = open_entry(dir, b".")?;
    for _ in 0..depth {
        above = open_entry(&above, b"..")?;
    }
    if is_same_file(&fstat(above)?, &fstat(top)?) { Ok(()) } else { Err(Errno::XDEV) }
}

fn is_same_file(one: &Stat, other: &Stat) -> bool {
    one.st_dev == other.st_dev && one.st_ino == other.st_ino
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::os::unix::fs::symlink;

    use rustix::fs::{CWD, RenameFlags};

    use super::*;

    /// Returns a directory with the file `secret`, and its open subdirectory `top`.
    fn tree() -> (tempfile::TempDir, File) {
        let outer = tempfile::tempdir().unwrap();
        let top = outer.path().join("top");
        fs::create_dir_all(top.join("dir/dir")).unwrap();
        fs::write(outer.path().join("secret"), "outside").unwrap();
        for dir in [top.clone(), top.join("dir")] {
            fs::write(dir.join("secret"), "inside").unwrap();
            symlink(&top, dir.join("absolute")).unwrap();
            for link in ["up=..", "down=dir/", "file=../secret", "loop=loop", "broken=none", "magic=/proc/self/root"] {
                let (name, target) = link.split_once('=').unwrap();
                symlink(target, dir.join(name)).unwrap();
            }
        }
        (outer, File::open(top).unwrap())
    }

    #[test]
    fn walk_gives_the_same_file_or_error_as_openat2() {
        let (_outer, top) = tree();
        let names =
            ["", ".", "..", "top", "dir", "secret", "absolute", "up", "down", "file", "loop", "broken", "magic"];
        let mut paths = names.map(str::to_owned).to_vec();
        for _ in 0..2 {
            paths.extend(paths.clone().iter().flat_map(|path| names.map(|name| format!("{path}/{name}"))));
        }
        paths.push("./".repeat(2_048));
        let inode = |opened: Result<OwnedFd>| opened.and_then(fstat).map(|found| found.st_ino);
        for rules in [ResolveFlags::empty(), ResolveFlags::BENEATH, ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS] {
            for flags in [OFlags::RDONLY, OFlags::DIRECTORY, OFlags::PATH, OFlags::PATH | OFlags::NOFOLLOW] {
                let flags = flags | OFlags::CLOEXEC;
                for path in paths.iter().map(Path::new) {
                    let expected = inode(open(&top, path, flags, rules));
                    assert_eq!(inode(walk(top.as_fd(), path, flags, rules)), expected, "{path:?} {flags:?} {rules:?}");
                }
            }
        }
    }

    #[test]
    fn link_through_a_parent_opens_while_other_files_are_renamed() {
        let (outer, top) = tree();
        let [one, other] = ["one", "other"].map(|name| outer.path().join(name));
        fs::write(&one, "").unwrap();
        let reader = std::thread::spawn(move || {
            for _ in 0..20_000 {
                let file = open(&top, Path::new("dir/file"), OFlags::CLOEXEC, ResolveFlags::BENEATH).unwrap();
                assert_eq!(std::io::read_to_string(File::from(file)).unwrap(), "inside");
            }
        });
        while !reader.is_finished() {
            fs::rename(&one, &other).unwrap();
            fs::rename(&other, &one).unwrap();
        }
        reader.join().unwrap();
    }

    #[test]
    fn walk_stays_inside_while_entries_are_exchanged() {
        let cases = [
            ("top/dir", "top/up", "dir/secret"),
            ("top/secret", "top/file", "secret"),
            ("top/dir", "other", "dir/../secret"),
        ];
        for (one, other, path) in cases {
            let (outer, top) = tree();
            fs::create_dir(outer.path().join("other")).unwrap();
            let [one, other] = [one, other].map(|name| outer.path().join(name));
            let reader = std::thread::spawn(move || {
                let open = || walk(top.as_fd(), Path::new(path), OFlags::CLOEXEC, ResolveFlags::BENEATH);
                for file in std::iter::repeat_with(open).flatten().take(5_000) {
                    assert_eq!(std::io::read_to_string(File::from(file)).unwrap(), "inside");
                }
            });
            while !reader.is_finished() {
                rustix::fs::renameat_with(CWD, &one, CWD, &other, RenameFlags::EXCHANGE).unwrap();
            }
            reader.join().unwrap();
        }
    }
}

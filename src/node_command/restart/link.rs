//! Finds the installed binary through the path that has started the node, whose symbolic links can change later.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use flockwork_io::binary;

static LINK: OnceLock<Option<PathBuf>> = OnceLock::new();

/// Call this at the start, while the path still leads to this binary. `carried` is [`path`] before a restart.
pub(crate) fn remember(carried: Option<PathBuf>) {
    LINK.get_or_init(|| carried.or_else(find));
}

/// The path that has started the node, with its links unresolved.
pub(super) fn path() -> Option<&'static Path> {
    LINK.get()?.as_deref()
}

/// The file that a new start of the node would execute.
pub(super) fn installed() -> PathBuf {
    match path() {
        Some(link) => link.canonicalize().unwrap_or_else(|_| link.to_owned()),
        None => binary::installed().unwrap_or(Path::new(binary::RUNNING)).to_owned(),
    }
}

/// Looks up the first argument as a shell does. The caller chooses that argument, so it must lead to the binary.
fn find() -> Option<PathBuf> {
    let (name, binary) = (std::env::args_os().next()?, binary::installed()?);
    let dirs = if name.as_encoded_bytes().contains(&b'/') { ".".into() } else { std::env::var_os("PATH")? };
    let mut paths = std::env::split_paths(&dirs).flat_map(|dir| std::path::absolute(dir.join(&name)));
    paths.find(|path| !path.starts_with("/proc") && path.canonicalize().is_ok_and(|file| file == binary))
}

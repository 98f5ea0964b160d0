//! Writes the script that a hook carries in its spec, for a node that lacks the user's directory.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use flockwork_model::spec::Spec;

/// Returns the path and the text of the script. A job with hooks only passes its scripts on.
///
/// A hook with input files has its script among them. These may be links, through which the node must not write.
pub(super) fn of(spec: &Spec) -> Option<(&String, &String)> {
    spec.hook_scripts.first_key_value().filter(|_| !spec.has_hooks() && !spec.has_input_files())
}

/// Creates the script below the empty directory `own`.
pub(super) fn write(own: &Path, path: &str, text: &str) -> io::Result<()> {
    let file = own.join(path);
    fs::create_dir_all(file.parent().unwrap_or(own))?;
    OpenOptions::new().write(true).create_new(true).mode(0o700).open(file)?.write_all(text.as_bytes())
}

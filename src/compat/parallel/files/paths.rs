//! Finds the paths of a task's files on this machine and in the task's directory, as `rsync --relative` does.

use std::fs;
use std::path::PathBuf;

use flockwork_client::output::error::Failure;
use flockwork_client::output::render::note;
use flockwork_model::array::has_placeholder;
use flockwork_model::file::{TOP, check_path, plain_path};
use flockwork_workspace::input_files::LocalInputs;
use rustix::fs::Access;

use super::FileArgs;
use crate::parallel::template::{Syntax, Template, Values};

/// The part of a path before this text exists only on this machine.
const ROOT_END: &str = "/./";

/// A file or directory that travels.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FilePath {
    /// The local directory that stands for the directory of the task. It is empty for the current one.
    pub(super) root: PathBuf,
    /// The path below both directories, or [`TOP`].
    pub(crate) name: String,
}

impl FilePath {
    fn sent(option: &str, text: &str) -> Result<Self, Failure> {
        Self::new(option, text, text.find(ROOT_END))
    }

    /// GNU parallel splits these paths itself, at the last `/./`.
    fn returned(text: &str) -> Result<Self, Failure> {
        Self::new("--return", text, text.rfind(ROOT_END))
    }

    fn new(option: &str, text: &str, root_end: Option<usize>) -> Result<Self, Failure> {
        let (root, name) = text.split_at(root_end.map_or(0, |at| at + 1));
        let name = plain_path(name);
        if name.starts_with('/') || name.split('/').any(|part| part == "..") {
            return Err(Failure::usage(format!("{option} {text}: a task has files only below its own directory"))
                .with_hint("write DIR/./NAME here and NAME in the command, such as {//}/./{/} and {/}"));
        }
        if name != TOP {
            check_path(option, &name).map_err(|invalid| Failure::usage(format!("{option}: {}", invalid.message)))?;
        }
        Ok(Self { root: root.into(), name })
    }

    pub(crate) fn local(&self) -> PathBuf {
        self.root.join(&self.name)
    }

    /// Returns the path itself, or the entries of [`TOP`]. An unreadable path gets a warning, as in GNU parallel.
    pub(super) fn readable_entries(&self, option: &str) -> Vec<Self> {
        self.entries().unwrap_or_else(|error| {
            note(&format!("warning: {option} leaves out {}: {error}", self.local().display()));
            Vec::new()
        })
    }

    fn entries(&self) -> std::io::Result<Vec<Self>> {
        let local = self.local();
        rustix::fs::access(&local, Access::READ_OK)?;
        if !local.is_file() && !local.is_dir() {
            return Err(std::io::Error::other("it is a pipe, socket or device"));
        }
        if self.name != TOP {
            return Ok(vec![self.clone()]);
        }
        let mut entries = Vec::new();
        for entry in fs::read_dir(local)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            entries.extend(Self { root: self.root.clone(), name }.readable_entries("the upload"));
        }
        Ok(entries)
    }
}

/// The values of the options for files.
#[derive(Debug, Default)]
pub(crate) struct PathTemplates {
    basefiles: Vec<FilePath>,
    /// The values of `--transferfile` without a replacement string.
    common: Vec<FilePath>,
    transfers: Vec<Template>,
    returns: Vec<Template>,
}

impl PathTemplates {
    pub(in crate::parallel) fn new(args: &FileArgs, syntax: &Syntax) -> Result<Self, Failure> {
        let mut paths = Self::default();
        if args.transfer || !args.trc.is_empty() && args.transferfile.is_empty() {
            paths.transfers.push(syntax.template(&[""; 0])?.with_values_at_end());
        }
        for text in &args.transferfile {
            let template = syntax.template(&[text])?;
            if template.has_slot() {
                let message = format!("--transferfile {text}: files are sent before their task has a slot for {{%}}");
                return Err(Failure::usage(message));
            } else if template.is_plain() {
                paths.common.push(FilePath::sent("--transferfile", text)?);
            } else {
                paths.transfers.push(template);
            }
        }
        for text in args.returns.iter().chain(&args.trc) {
            paths.returns.push(syntax.template(&[text])?);
        }
        for text in &args.basefile {
            paths.basefiles.push(FilePath::sent("--basefile", text)?);
        }
        Ok(paths)
    }

    /// Whether tasks have input files of their own.
    pub(crate) fn has_transfers(&self) -> bool {
        !self.transfers.is_empty()
    }

    pub(crate) fn has_slot(&self) -> bool {
        self.returns.iter().any(Template::has_slot)
    }

    /// Adds the files that all tasks get.
    pub(crate) fn add_shared(&self, inputs: &mut LocalInputs) -> Result<(), Failure> {
        for (option, paths, is_data) in [("--basefile", &self.basefiles, true), ("--transferfile", &self.common, false)]
        {
            for path in paths.iter().flat_map(|path| path.readable_entries(option)) {
                if has_placeholder(&path.name) {
                    let message = format!("{option} {}: a file for all tasks must have no {{}} in its name", path.name);
                    return Err(Failure::usage(message));
                }
                inputs.add_shared(option, &path.name, &path.local(), is_data)?;
            }
        }
        Ok(())
    }

    pub(in crate::parallel) fn transfers(&self, values: Values<'_>) -> Result<Vec<FilePath>, Failure> {
        let texts = self.transfers.iter().flat_map(|template| template.paths(values));
        texts.map(|text| FilePath::sent("--transfer", &text)).collect()
    }

    pub(in crate::parallel) fn returns(&self, values: Values<'_>) -> Result<Vec<FilePath>, Failure> {
        let texts = self.returns.iter().flat_map(|template| template.paths(values));
        texts.map(|text| FilePath::returned(&text)).collect()
    }
}

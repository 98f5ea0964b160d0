//! `flockwork export` writes the export that a node sends into a file.
//!
//! The file gets its name only when it is whole and on disk. So a failed export leaves an earlier one as it was.

use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use flockwork_client::output::error::{Failure, Kind, Outcome, exit};
use flockwork_client::output::render::{OutputForm, add_bar, note, printable};
use flockwork_client::session::Session;
use flockwork_io::private;
use flockwork_model::export::{Entry, Reader, SIGNATURE};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;

use super::{Counts, Heading};

/// `flockwork export`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ExportArgs {
    /// File to write. An earlier export with this name is replaced
    file: PathBuf,
    /// Write the file even if some jobs or files cannot be read, and exit with 1 then
    #[arg(long)]
    partial: bool,
}

pub(super) async fn export(session: &Session, args: &ExportArgs) -> Outcome {
    check_destination(&args.file)?;
    let cannot_write =
        |error: io::Error| Failure::new(Kind::OutputFailed, format!("cannot write {}: {error}", args.file.display()));
    let mut file = NewFile::beside(&args.file).map_err(cannot_write)?;
    let client = session.client()?;
    let mut stream = client.export().open().await?;
    let style = ProgressStyle::with_template("{spinner} {bytes} exported, {bytes_per_sec}")
        .expect("the template is a valid constant");
    let bar = add_bar(ProgressBar::new_spinner().with_style(style));
    bar.enable_steady_tick(Duration::from_millis(200));
    let (mut reader, mut counts, mut gaps, mut warnings) =
        (Reader::default(), Counts::default(), Vec::new(), Vec::new());
    let broken = |why: String| Failure::new(Kind::Unreachable, format!("no file was written: {why}"));
    loop {
        let bytes = match stream.next().await {
            Ok(Some(bytes)) => bytes,
            Ok(None) => break,
            Err(why) => return Err(broken(stream.give_up(&why))),
        };
        file.content.write_all(&bytes).map_err(cannot_write)?;
        bar.inc(bytes.len() as u64);
        reader.handle_bytes(&bytes);
        while let Some((_, entry)) = reader.poll_entry().map_err(|error| broken(format!("the export {error}")))? {
            match entry {
                Entry::Job(job) => counts.add(Heading::of(&job.record)),
                Entry::Gap(gap) if args.partial => gaps.push(gap),
                Entry::Gap(gap) => {
                    return Err(broken(gap).with_hint("check `flockwork status`, or save the rest with --partial"));
                }
                Entry::Warning(warning) => warnings.push(warning),
                Entry::Start(_) | Entry::Piece(_) | Entry::Parts(_) | Entry::End(_) => {}
            }
        }
    }
    reader.finish().map_err(|_| broken("the node stopped before the end of the export".to_owned()))?;
    file.complete(&args.file).map_err(cannot_write)?;
    bar.finish_and_clear();
    warnings.iter().for_each(|warning| note(&format!("warning: {}", printable(warning))));
    gaps.iter().for_each(|gap| note(&format!("warning: the export is partial: {}", printable(gap))));
    match session.printer.form {
        OutputForm::Json | OutputForm::Jsonl => {
            let summary = json!({"exported": counts, "bytes": bar.position(), "gaps": gaps, "warnings": warnings});
            session.printer.json(&summary)?;
        }
        OutputForm::Table | OutputForm::Wide => session.printer.line(&format!("exported {}", counts.text()))?,
        OutputForm::Id => {}
    }
    Ok(if gaps.is_empty() { exit::SUCCESS } else { exit::FAILED })
}

/// Checks that the export would replace nothing but an earlier export or an empty file.
fn check_destination(path: &Path) -> Result<(), Failure> {
    if path == Path::new("-") {
        return Err(Failure::usage("FILE must name a file, and `-` does not").with_hint("write ./- for that name"));
    }
    let Ok(existing) = fs::symlink_metadata(path) else { return Ok(()) };
    let is_export = || {
        let mut first = [0; SIGNATURE.len()];
        File::open(path).and_then(|mut file| file.read_exact(&mut first)).is_ok() && first == SIGNATURE.as_bytes()
    };
    if existing.is_file() && (existing.len() == 0 || is_export()) {
        return Ok(());
    }
    let what = if existing.is_symlink() { "is a link" } else { "exists, and is no earlier export" };
    Err(Failure::usage(format!("{} {what}", path.display())).with_hint("name another file, or remove this one"))
}

/// A file with mode 600 and a temporary name. It is deleted if it is dropped before it is complete.
struct NewFile {
    content: BufWriter<File>,
    path: PathBuf,
}

impl NewFile {
    fn beside(destination: &Path) -> io::Result<Self> {
        let path = destination.with_file_name(format!(".flockwork-{:032x}", rand::random::<u128>()));
        Ok(Self { content: BufWriter::new(private::file_options().write(true).create_new(true).open(&path)?), path })
    }

    fn complete(mut self, destination: &Path) -> io::Result<()> {
        self.content.flush()?;
        self.content.get_ref().sync_all()?;
        fs::rename(&self.path, destination)?;
        // Some directories can be written but not opened. The name then reaches the disk a little later.
        File::open(self.path.with_file_name(".")).map_or(Ok(()), |directory| directory.sync_all())
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        // After `complete`, no file has this name.
        let _ = fs::remove_file(&self.path);
    }
}

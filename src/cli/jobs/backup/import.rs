//! `flockwork import` sends the content of an export to a cluster.
//!
//! - The command first reads the whole file. A damaged file or a missing secret changes nothing.
//! - Stored files go first, then the jobs in their [`Order`].
//! - If the cluster refuses a job, the jobs that wait for it are left out, and all others are imported.
//! - Each request can be repeated, so a second import completes an interrupted one.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use flockwork_client::http::Client;
use flockwork_client::output::bars::progress_bar;
use flockwork_client::output::error::{Failure, Kind, Outcome, exit};
use flockwork_client::output::render::{OutputForm, note, now, printable, span};
use flockwork_client::session::Session;
use flockwork_model::daily_usage::MAX_PAGES;
use flockwork_model::export::{Entry, ReadError, Reader, Writer};
use flockwork_model::id::ObjectId;
use flockwork_model::time::Timestamp;
use flockwork_views::{OutcomeView, SubmittedView, short_id};
use indicatif::ProgressBar;
use serde_json::{Value, json};

use super::order::{Item, Order, Stage};
use super::{Counts, Heading};

/// The size of the parts in which the file is checked.
const READ_BYTES: usize = 1 << 20;

/// A request has entries up to this size, or one larger entry.
const REQUEST_BYTES: u64 = 9 << 20;

/// The maximum number of entries of a request.
const REQUEST_ENTRIES: usize = 500;

/// How long a node may take to receive and store the entries of a request.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(150);

/// The number of refused jobs that are named on a terminal. `-o json` has all.
const MAX_NAMED: usize = 10;

/// The advice after an interruption.
pub(super) const INCOMPLETE: &str = "the import is not complete: run it again, which creates nothing twice";

/// `flockwork import`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ImportArgs {
    /// File that `flockwork export` has written
    file: PathBuf,
    /// Check the file and the secrets of the cluster, and change nothing
    #[arg(long)]
    dry_run: bool,
}

pub(super) async fn import(session: &Session, args: &ImportArgs) -> Outcome {
    let export = Export::check(&args.file)?;
    let client = session.client()?;
    check_secrets(&client, &export.secrets).await?;
    export.warnings.iter().for_each(|warning| note(&format!("warning: {}", printable(warning))));
    export.gaps.iter().for_each(|gap| note(&format!("warning: the export is partial: {}", printable(gap))));
    let mut summary = json!({"exported_at": export.started_at, "gaps": export.gaps, "warnings": export.warnings});
    if args.dry_run {
        let mut counts = Counts::default();
        export.jobs.iter().for_each(|item| counts.add(item.heading));
        summary["exported"] = json!(counts);
        let age = span(now().since(export.started_at));
        print(session, &summary, &[format!("exported {age} ago: {}", counts.text())], &[])?;
        return Ok(exit::SUCCESS);
    }
    let bar = progress_bar(export.file.metadata().map_or(0, |file| file.len()));
    let sent = send_all(&client, &export, &bar).await;
    bar.finish_and_clear();
    let Report { created, existed, new_jobs, refused, lacks_copies } = sent?;
    for (job, why) in refused.iter().take(MAX_NAMED) {
        note(&format!("error: job {} was not imported: {}", short_id(job), printable(why)));
    }
    if refused.len() > MAX_NAMED {
        note(&format!("error: {} more jobs were not imported; `-o json` names all", refused.len() - MAX_NAMED));
    }
    if lacks_copies {
        note("warning: some jobs are stored on fewer nodes than their durability asks for");
    }
    (summary["imported"], summary["existed"]) = (json!(created), json!(existed));
    summary["refused"] = refused.iter().map(|(id, error)| json!({"id": id, "error": error})).collect();
    let mut lines = vec![format!("imported {}", created.text())];
    lines.extend((existed != Counts::default()).then(|| format!("already there: {}", existed.text())));
    print(session, &summary, &lines, &new_jobs)?;
    Ok(match (refused.is_empty(), lacks_copies) {
        (false, _) => exit::FAILED,
        (true, true) => exit::LESS_DURABLE,
        (true, false) => exit::SUCCESS,
    })
}

fn print(session: &Session, summary: &Value, lines: &[String], jobs: &[ObjectId]) -> io::Result<()> {
    match session.printer.form {
        OutputForm::Json | OutputForm::Jsonl => session.printer.json(summary),
        OutputForm::Table | OutputForm::Wide => session.printer.line(&lines.join("\n")),
        OutputForm::Id => jobs.iter().try_for_each(|job| session.printer.line(&job.to_string())),
    }
}

/// A checked export, and the positions of its entries.
#[derive(Debug)]
struct Export {
    path: PathBuf,
    file: File,
    started_at: Timestamp,
    jobs: Vec<Item>,
    /// The parts of stored files.
    parts: Vec<Range<u64>>,
    /// The pages of usage counters.
    usage: Vec<Range<u64>>,
    /// The secrets that unfinished jobs name.
    secrets: BTreeSet<String>,
    gaps: Vec<String>,
    warnings: Vec<String>,
}

impl Export {
    fn check(path: &Path) -> Result<Self, Failure> {
        let size = std::fs::metadata(path).map_err(|error| cannot_read(path, &error))?;
        if !size.is_file() {
            return Err(Failure::usage(format!("{} must be a regular file, because it is read twice", path.display())));
        }
        let mut export = Self {
            path: path.to_owned(),
            file: File::open(path).map_err(|error| cannot_read(path, &error))?,
            started_at: Timestamp(0),
            jobs: Vec::new(),
            parts: Vec::new(),
            usage: Vec::new(),
            secrets: BTreeSet::new(),
            gaps: Vec::new(),
            warnings: Vec::new(),
        };
        let bar = progress_bar(size.len());
        let read = export.read_all(&bar);
        bar.finish_and_clear();
        read.map(|()| export)
    }

    fn read_all(&mut self, bar: &ProgressBar) -> Result<(), Failure> {
        let (mut reader, mut buffer) = (Reader::default(), vec![0; READ_BYTES]);
        loop {
            let length = self.file.read(&mut buffer).map_err(|error| cannot_read(&self.path, &error))?;
            if length == 0 {
                return reader.finish().map_err(|error| self.unusable(&error));
            }
            bar.inc(length as u64);
            reader.handle_bytes(&buffer[..length]);
            while let Some((at, entry)) = reader.poll_entry().map_err(|error| self.unusable(&error))? {
                match entry {
                    Entry::Job(job) => {
                        let (path, record) = (self.path.display(), &job.record);
                        job.validate()
                            .map_err(|invalid| Failure::usage(format!("{path}: job {}: {invalid}", record.id)))?;
                        if Heading::of(record) != Heading::Ended {
                            self.secrets.extend(job.specs().flat_map(|spec| spec.secrets.iter().cloned()));
                        }
                        self.jobs.push(Item::new(record, at));
                    }
                    Entry::Piece(_) | Entry::Parts(_) => self.parts.push(at),
                    Entry::Start(at) => {
                        self.started_at = at;
                        self.usage = std::mem::take(&mut self.parts);
                    }
                    Entry::Gap(gap) => self.gaps.push(gap),
                    Entry::Warning(warning) => self.warnings.push(warning),
                    Entry::End(_) => {}
                }
            }
        }
    }

    fn entry(&self, at: &Range<u64>) -> Result<Entry, Failure> {
        let mut bytes = vec![0; (at.end - at.start) as usize];
        self.file.read_exact_at(&mut bytes, at.start).map_err(|error| cannot_read(&self.path, &error))?;
        Entry::decode(&bytes).map_err(|error| self.unusable(&error))
    }

    fn unusable(&self, error: &ReadError) -> Failure {
        let failure = Failure::usage(format!("{} {error}", self.path.display()));
        match error {
            ReadError::Foreign => failure,
            ReadError::LaterFormat(_) => {
                failure.with_hint("import it with the version that exported it, or a later one")
            }
            ReadError::Truncated | ReadError::Damaged(_) => failure.with_hint("copy it again, or use another export"),
        }
    }
}

fn cannot_read(path: &Path, error: &io::Error) -> Failure {
    Failure::usage(format!("cannot read {}: {error}", path.display()))
}

async fn check_secrets(client: &Client, needed: &BTreeSet<String>) -> Result<(), Failure> {
    if needed.is_empty() {
        return Ok(());
    }
    let known = client.secrets().await?.secrets;
    let missing: Vec<&str> =
        needed.iter().map(String::as_str).filter(|name| known.iter().all(|known| known.name != *name)).collect();
    let Some(first) = missing.first() else { return Ok(()) };
    let message =
        format!("nothing was imported, because jobs need secrets that this cluster lacks: {}", missing.join(", "));
    Err(Failure::new(Kind::Refused, message)
        .with_hint(format!("set each of them first: `flockwork secret set {first}`")))
}

/// The results of an import.
#[derive(Debug, Default)]
struct Report {
    created: Counts,
    existed: Counts,
    /// The unfinished jobs and arrays that were created.
    new_jobs: Vec<ObjectId>,
    /// The groups that are not whole, with the reason.
    refused: BTreeMap<ObjectId, String>,
    lacks_copies: bool,
}

async fn send_all(client: &Client, export: &Export, bar: &ProgressBar) -> Result<Report, Failure> {
    // The request without entries finds out whether this user may import, also if the export is empty.
    send(client, Vec::new()).await?;
    let interrupted = |failure: Failure| {
        let hint = failure.hint.as_ref().map_or_else(|| INCOMPLETE.to_owned(), |hint| format!("{hint}; {INCOMPLETE}"));
        failure.with_hint(hint)
    };
    send_usage(client, export, bar).await.map_err(interrupted)?;
    for parts in requests(&export.parts, |at| at) {
        let entries = parts.iter().map(|at| export.entry(at)).collect::<Result<_, _>>()?;
        send(client, entries).await.map_err(interrupted)?;
        bar.inc(parts.iter().map(|at| at.end - at.start).sum());
    }
    let (order, mut report) = (Order::of(&export.jobs), Report::default());
    for (stage, items) in &order.rounds {
        let items: Vec<&Item> = items.iter().copied().filter(|item| report.admits(&order, item)).collect();
        for items in requests(&items, |item| &item.at) {
            let entries = items
                .iter()
                .map(|item| export.entry(&item.at).map(|entry| with_pause(entry, item.is_paused_in(*stage))));
            let answers = send(client, entries.collect::<Result<_, _>>()?).await.map_err(interrupted)?;
            if answers.len() != items.len() {
                return Err(interrupted(Failure::internal("the node did not answer for each job")));
            }
            items.iter().zip(answers).for_each(|(item, answer)| report.add(&order, item, *stage, answer));
            bar.inc(
                items.iter().filter(|item| !item.is_paused_in(*stage)).map(|item| item.at.end - item.at.start).sum(),
            );
        }
    }
    Ok(report)
}

async fn send_usage(client: &Client, export: &Export, bar: &ProgressBar) -> Result<(), Failure> {
    for pages in export.usage.chunks(MAX_PAGES) {
        let mut entries: Vec<Entry> = pages.iter().map(|at| export.entry(at)).collect::<Result<_, _>>()?;
        entries.push(Entry::Start(export.started_at));
        send(client, entries).await?;
        bar.inc(pages.iter().map(|at| at.end - at.start).sum());
    }
    Ok(())
}

impl Report {
    /// Whether all that the job needs was imported. If not, its group counts as refused.
    fn admits(&mut self, order: &Order<'_>, item: &Item) -> bool {
        let group = order.group_of(item.id);
        if let Some(needed) = order.needs_of(group).find(|needed| self.refused.contains_key(needed)) {
            self.refuse(order, item, format!("it waits for {}", short_id(needed)));
        }
        !self.refused.contains_key(&group) && !self.refused.contains_key(&item.id)
    }

    fn refuse(&mut self, order: &Order<'_>, item: &Item, why: String) {
        self.refused.entry(order.group_of(item.id)).or_insert(why);
        if let Some(flow) = item.flow {
            self.refused.entry(flow).or_insert_with(|| format!("its step {} is missing", short_id(item.id)));
        }
    }

    fn add(&mut self, order: &Order<'_>, item: &Item, stage: Stage, answer: OutcomeView) {
        match answer {
            OutcomeView::Refused { error } => self.refuse(order, item, error.message),
            OutcomeView::Submitted(_) if item.is_paused_in(stage) => {}
            OutcomeView::Submitted(SubmittedView { existed, receipt, .. }) => {
                self.lacks_copies |= receipt.stored < receipt.wanted;
                if existed { &mut self.existed } else { &mut self.created }.add(item.heading);
                self.new_jobs.extend((!existed && item.heading == Heading::Job).then_some(item.id));
            }
        }
    }
}

fn with_pause(mut entry: Entry, is_paused: bool) -> Entry {
    if let Entry::Job(job) = &mut entry {
        if is_paused { job.await_tasks() } else { job.release_tasks() }
    }
    entry
}

/// Divides entries into those of single requests. `at` returns the position of an entry in the file.
fn requests<T>(mut entries: &[T], at: impl Fn(&T) -> &Range<u64>) -> Vec<&[T]> {
    let mut requests = Vec::new();
    while !entries.is_empty() {
        let mut bytes = 0;
        let fitting = entries.iter().take(REQUEST_ENTRIES).take_while(|entry| {
            bytes += at(entry).end - at(entry).start;
            bytes <= REQUEST_BYTES
        });
        let (request, rest) = entries.split_at(fitting.count().max(1));
        requests.push(request);
        entries = rest;
    }
    requests
}

/// Sends entries, and returns the answers about their jobs.
async fn send(client: &Client, entries: Vec<Entry>) -> Result<Vec<OutcomeView>, Failure> {
    let (mut writer, mut body) = Writer::begin();
    for entry in entries {
        body.extend(writer.write(&entry));
    }
    body.extend(writer.finish());
    Ok(client.import(body).within(ANSWER_TIMEOUT).await?.jobs)
}

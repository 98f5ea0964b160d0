//! Reads the unfinished work of a cluster for an export, with all that it needs to continue elsewhere.
//!
//! - The export has all unfinished records, the ended jobs that they need, the rest of their works, and all their tasks.
//! - Each record comes with its blobs and its stored files. Only ids and a few pieces are in memory.
//! - Data that cannot be read becomes an [`Entry::Gap`]. The client decides whether it keeps such an export.
//! - The cluster continues meanwhile, so each record has the state of its own moment.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use tokio::sync::mpsc::{self, error::SendError};

use super::files::{ClusterFiles, MAX_PARALLEL_PIECES};
use super::handle::Handle;
use super::work::WorkReader;
use flockwork_executor::FileStore;
use flockwork_model::blob::Blob;
use flockwork_model::export::records::ExportedJob;
use flockwork_model::export::{Entry, Writer};
use flockwork_model::file::{FileContent, FileRef};
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::kind::Kind;
use flockwork_model::request::{ErrorCode, JobFilter, JobPage, ListCursor, RequestError};
use flockwork_model::stored::Purpose;
use flockwork_model::wire::MAX_LIST_RECORDS;
use flockwork_model::work::Reach;
use flockwork_protocol::ring::majority;
use flockwork_protocol::snapshot::Snapshot;

/// How long an export waits for nodes that are busy, or that do not agree yet.
const PATIENCE: Duration = Duration::from_secs(10);

/// The delay before a question is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The number of jobs whose blobs are read at the same time.
const MAX_PARALLEL_JOBS: usize = 4;

/// How often a job is read if its blobs are missing. A job that runs replaces its checkpoint, and the old one is deleted.
const MAX_READS: usize = 5;

/// The receiver of the export has gone.
type Closed = SendError<Bytes>;

/// Sends the bytes of an export to `sender`, until the export is whole or the receiver is dropped.
pub async fn export(handle: Handle, files: ClusterFiles, sender: mpsc::Sender<Bytes>) -> Result<(), Closed> {
    let (writer, first_line) = Writer::begin();
    sender.send(first_line.into()).await?;
    let mut export = Export {
        works: WorkReader::new(&handle),
        in_works: BTreeSet::new(),
        handle,
        files,
        sender,
        writer,
        jobs: BTreeSet::new(),
        needed: VecDeque::new(),
        stored_files: BTreeSet::new(),
        reported: BTreeSet::new(),
    };
    export.add_usage().await?;
    export.send(&Entry::Start(flockwork_io::clock::wall())).await?;
    export.check_members().await?;
    export.add_unfinished().await?;
    export.add_needed().await?;
    export.check_members().await?;
    export.sender.send(export.writer.finish().into()).await
}

struct Export {
    handle: Handle,
    files: ClusterFiles,
    sender: mpsc::Sender<Bytes>,
    writer: Writer,
    /// The jobs that were sent, or that are known to be gone.
    jobs: BTreeSet<ObjectId>,
    /// The jobs to which sent ones refer.
    needed: VecDeque<ObjectId>,
    works: WorkReader,
    /// The members of the works that were read.
    in_works: BTreeSet<ObjectId>,
    /// The stored files that were sent.
    stored_files: BTreeSet<ObjectId>,
    /// The gaps and warnings that were sent.
    reported: BTreeSet<String>,
}

impl Export {
    async fn send(&mut self, entry: &Entry) -> Result<(), Closed> {
        if let Entry::Gap(text) | Entry::Warning(text) = entry
            && !self.reported.insert(text.clone())
        {
            return Ok(());
        }
        self.sender.send(self.writer.write(entry).into()).await
    }

    /// Reports the members without which a list can miss jobs. Their replacements answer, although they have no copies.
    async fn check_members(&mut self) -> Result<(), Closed> {
        let until = Instant::now() + PATIENCE;
        while !self.handle.snapshot().assessment.live_nodes_agree && Instant::now() < until {
            tokio::time::sleep(RETRY_DELAY).await;
        }
        for entry in doubts(&self.handle.snapshot()) {
            self.send(&entry).await?;
        }
        Ok(())
    }

    /// `check_members` reports the members that are absent.
    async fn add_usage(&mut self) -> Result<(), Closed> {
        match patiently(|| crate::usage::collect(&self.handle)).await {
            Ok((pages, _)) => {
                for page in pages {
                    self.send(&Entry::Piece(Blob::new(page))).await?;
                }
                Ok(())
            }
            Err(error) => self.send(&Entry::Gap(format!("the usage cannot be read: {}", error.message))).await,
        }
    }

    async fn add_unfinished(&mut self) -> Result<(), Closed> {
        let (filter, mut after) = (JobFilter { unfinished: true, ..JobFilter::default() }, None);
        while let Some(page) = self.page(&filter, after).await? {
            after = page.next();
            self.add_with_tasks(page.records).await?;
            if after.is_none() {
                break;
            }
        }
        Ok(())
    }

    async fn add_needed(&mut self) -> Result<(), Closed> {
        while let Some(job) = self.needed.pop_front() {
            if self.jobs.contains(&job) {
                continue;
            }
            match patiently(|| self.handle.job(job.into())).await {
                // The export has all unfinished tasks that exist. The array creates the others.
                Ok(found) if found.record.submission.task_of.is_some() && !found.record.state().is_terminal() => {
                    self.needed.extend(found.record.submission.task_of.map(|task| task.array));
                    continue;
                }
                Ok(found) => self.add_with_tasks(vec![found.record]).await?,
                // The job has expired. The new cluster finds the same.
                Err(error) if error.code == ErrorCode::NotFound => {}
                Err(error) => self.send(&Entry::Gap(format!("job {job} cannot be read: {}", error.message))).await?,
            }
            self.jobs.insert(job);
        }
        Ok(())
    }

    /// Adds jobs with all tasks of the arrays, and the unfinished runs of the schedules.
    async fn add_with_tasks(&mut self, records: Vec<Arc<Job>>) -> Result<(), Closed> {
        let parents: Vec<_> = records.iter().filter(|record| record.has_tasks()).map(|it| (it.id, it.kind())).collect();
        self.add(records).await?;
        for (array, kind) in parents {
            let filter = JobFilter { array: Some(array), unfinished: kind == Kind::Schedule, ..JobFilter::default() };
            let mut after = None;
            while let Some(page) = self.page(&filter, after).await? {
                after = page.next();
                self.add(page.records).await?;
                if after.is_none() {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Reads a page of a list. Returns `None` if the list cannot be continued.
    async fn page(&mut self, filter: &JobFilter, after: Option<ListCursor>) -> Result<Option<JobPage>, Closed> {
        let until = Instant::now() + PATIENCE;
        let read = loop {
            let read = patiently(|| self.handle.list(filter.clone(), after, MAX_LIST_RECORDS as u32)).await;
            if read.as_ref().is_ok_and(|page| page.missing.is_empty()) || Instant::now() >= until {
                break read;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        };
        match read {
            Ok(page) => {
                if !page.missing.is_empty() {
                    let names = names_of(&page.missing, &self.handle.snapshot());
                    self.send(&Entry::Gap(format!("jobs are missing, because nodes did not answer: {names}"))).await?;
                }
                Ok(Some(page))
            }
            Err(error) => {
                let list = filter.array.map_or_else(|| "the jobs".to_owned(), |array| format!("the tasks of {array}"));
                self.send(&Entry::Gap(format!("{list} cannot be listed: {}", error.message))).await.map(|()| None)
            }
        }
    }

    async fn add(&mut self, mut records: Vec<Arc<Job>>) -> Result<(), Closed> {
        records.retain(|record| self.jobs.insert(record.id));
        let handle = self.handle.clone();
        let mut read =
            stream::iter(records).map(move |record| with_blobs(handle.clone(), record)).buffered(MAX_PARALLEL_JOBS);
        let mut files = Vec::new();
        while let Some((job, gap)) = read.next().await {
            let record = &job.record;
            if !record.state().is_terminal() {
                let awaited = job.specs().flat_map(|spec| &spec.after).map(|after| after.job);
                self.needed.extend(awaited.chain(record.submission.flow));
                self.needed.extend(record.steps().into_iter().map(|(step, _)| step));
            }
            self.note_work_of(record).await?;
            files.extend(record.files().map(|file| (record.id, file)));
            // A running job would replace its checkpoint meanwhile. After a failure, the read names the gap.
            if record.checkpoint.is_some() && !record.state().is_terminal() {
                let saved = record.files().filter(|file| !record.spec().stored_inputs().any(|input| input == *file));
                for file in saved.collect::<Vec<_>>() {
                    let _ = self.files.hold(file, Purpose::DOWNLOAD).await;
                }
            }
            self.send(&Entry::Job(Box::new(job))).await?;
            if let Some(gap) = gap {
                self.send(&Entry::Gap(gap)).await?;
            }
        }
        self.add_files(files).await
    }

    /// Notes the jobs that have the other results of a sweep, a flow or a long list.
    async fn note_work_of(&mut self, record: &Job) -> Result<(), Closed> {
        let has_rows = matches!(record.kind(), Kind::Array | Kind::Flow) || record.submission.retry_of.is_some();
        if !has_rows || self.in_works.contains(&record.id) {
            return Ok(());
        }
        let reach = if record.state().is_terminal() { Reach::Retries } else { Reach::Whole };
        let until = Instant::now() + PATIENCE;
        let work = loop {
            match self.works.members(record, reach).await.and_then(|work| self.works.check_complete().map(|()| work)) {
                Ok(work) => break work,
                Err(error) => {
                    self.works = WorkReader::new(&self.handle);
                    let gap = format!("the retries of some jobs cannot be read: {}", error.message);
                    if Instant::now() >= until || self.reported.contains(&gap) {
                        return self.send(&Entry::Gap(gap)).await;
                    }
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        };
        if work.is_spread() {
            for member in work.members() {
                self.in_works.insert(member.fact.id);
                self.needed.push_back(member.fact.id);
            }
        }
        Ok(())
    }

    /// Adds stored files with all their parts. Each file comes with a job that refers to it.
    async fn add_files(&mut self, mut files: Vec<(ObjectId, FileRef)>) -> Result<(), Closed> {
        while !files.is_empty() {
            files.retain(|(_, file)| self.stored_files.insert(file.id));
            let (handle, store) = (self.handle.clone(), self.files.clone());
            let reading = stream::iter(std::mem::take(&mut files)).map(move |(job, file)| {
                let (handle, store) = (handle.clone(), store.clone());
                async move { (job, patiently(|| read_part(&handle, &store, file)).await) }
            });
            let (mut read, mut directories) = (reading.buffered(MAX_PARALLEL_PIECES), Vec::new());
            while let Some((job, part)) = read.next().await {
                let entry = part.unwrap_or_else(|error| unreadable_file(job, &error));
                self.send(&entry).await?;
                if let Entry::Parts(content) = &entry {
                    files.extend(content.parts().map(|part| (job, part)));
                    if matches!(content, FileContent::Directory(_)) {
                        directories.push((job, content.reference()));
                    }
                }
            }
            for (job, directory) in directories {
                self.add_packed_files(job, directory).await?;
            }
        }
        Ok(())
    }

    /// An export has single files in place of fine packs, so that any version can import it.
    async fn add_packed_files(&mut self, job: ObjectId, directory: FileRef) -> Result<(), Closed> {
        let store = self.files.clone();
        // After a failure, the reads of the single files name the gap.
        let Ok(Some(contents)) = patiently(|| store.listed(directory)).await else { return Ok(()) };
        let mut packed = contents.packed_files();
        packed.retain(|file| self.stored_files.insert(file.id));
        let mut blobs = store.read_small(packed, &contents.places);
        while let Some(blob) = blobs.next().await {
            self.send(&blob.map_or_else(|error| unreadable_file(job, &error), Entry::Piece)).await?;
        }
        Ok(())
    }
}

fn unreadable_file(job: ObjectId, error: &RequestError) -> Entry {
    Entry::Gap(format!("a file of job {job} cannot be read: {}", error.message))
}

async fn read_part(handle: &Handle, files: &ClusterFiles, file: FileRef) -> Result<Entry, RequestError> {
    match files.content(file).await? {
        (FileContent::Piece(blob), holders) => handle.read_piece(blob, holders).await.map(Entry::Piece),
        (content @ (FileContent::Pieces(_) | FileContent::Directory(_)), _) => Ok(Entry::Parts(content)),
    }
}

/// Reads the blobs of a job. Also returns a sentence about the blobs that it had to leave out.
async fn with_blobs(handle: Handle, mut record: Arc<Job>) -> (ExportedJob, Option<String>) {
    let mut reads = 0;
    loop {
        reads += 1;
        let (mut job, mut gap) = (ExportedJob::without_blobs(&record), None);
        for blob in job.record.blobs() {
            let replicas = {
                let placement = &handle.snapshot().placement;
                placement.active_replicas(placement.partition_of(record.id)).to_vec()
            };
            let executor = record.representative_attempt().map(|attempt| attempt.claim.executor.node);
            let holders: Vec<NodeId> = replicas.into_iter().chain(executor).collect();
            match patiently(|| handle.read_blob(blob, holders.clone())).await {
                Ok(blob) => job.blobs.push(blob),
                Err(error) => {
                    let (id, why) = (record.id, error.message);
                    gap = Some(format!("the checkpoint, result or output of job {id} cannot be read: {why}"));
                    job.leave_out(blob);
                }
            }
        }
        if gap.is_none() || reads == MAX_READS {
            return (job, gap);
        }
        match handle.job(record.id.into()).await {
            Ok(found) if found.record != record => record = found.record,
            Ok(_) | Err(_) => return (job, gap),
        }
    }
}

/// Repeats a request while this node is too busy for it.
async fn patiently<T, F: Future<Output = Result<T, RequestError>>>(ask: impl Fn() -> F) -> Result<T, RequestError> {
    let until = Instant::now() + PATIENCE;
    loop {
        let answer = ask().await;
        if !answer.as_ref().is_err_and(|error| error.code == ErrorCode::SlowDown) || Instant::now() >= until {
            return answer;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Returns the gaps and warnings that follow from the state of the members.
fn doubts(snapshot: &Snapshot) -> Vec<Entry> {
    let assessment = &snapshot.assessment;
    let placement = &snapshot.placement;
    let mut absent = assessment.unreached.holders.clone();
    let mut lacks_copies = assessment.unreached.percent > 0;
    for partition in placement.all() {
        let (preferred, active) = (placement.preference_list(partition), placement.active_replicas(partition));
        let missing = preferred.iter().filter(|node| !active.contains(node));
        // A submit is acknowledged with a majority of the copies.
        lacks_copies |= missing.clone().count() as u32 >= majority(preferred.len());
        absent.extend(missing);
    }
    let names = names_of(&absent, snapshot);
    let mut doubts = Vec::new();
    if lacks_copies {
        doubts.push(Entry::Gap(format!("some jobs may have all their copies on nodes that are down: {names}")));
    } else if !absent.is_empty() {
        doubts.push(Entry::Warning(format!(
            "jobs with only one copy are missing if it is on a node that is down: {names}"
        )));
    }
    if let Some(hold) = &snapshot.hold_back {
        doubts.push(Entry::Gap(format!("after a stop of the cluster, {}", hold.describe(&snapshot.view))));
    }
    if !assessment.live_nodes_agree {
        doubts.push(Entry::Gap("the nodes do not agree yet, so some may lack jobs".to_owned()));
    }
    doubts
}

fn names_of(nodes: &BTreeSet<NodeId>, snapshot: &Snapshot) -> String {
    let name = |node| snapshot.view.get(node).map_or_else(|| node.to_string(), |member| member.info.name.clone());
    nodes.iter().map(name).collect::<BTreeSet<_>>().into_iter().collect::<Vec<_>>().join(", ")
}

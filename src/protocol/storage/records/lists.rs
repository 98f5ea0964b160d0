//! `Lists` keeps the jobs of a node in the order in which clients list them, and `Records::list` reads pages of them.

use super::Records;
use super::entry::{Body, Held};
use crate::chunked_sorted_set::ChunkedSortedSet;
use flockwork_model::id::ObjectId;
use flockwork_model::job::{Job, JobState};
use flockwork_model::member::PartitionSet;
use flockwork_model::packed::Summary;
use flockwork_model::request::{EncodedJob, JobFilter, JobPage, ListCursor, NamePattern};
use flockwork_model::time::Timestamp;

/// How long one call of [`Records::list`] may search, in examined records. The node handles no other message meanwhile,
/// so this bounds a search to about 20 milliseconds.
pub(super) const MAX_LIST_EFFORT: usize = 40_000;
/// How many records can be examined by their summaries in the time that unpacking one takes.
pub(super) const UNPACKING_EFFORT: usize = 20;
/// The size of the records after which a list ends early, in bytes.
const MAX_LIST_BYTES: usize = 8 << 20;

/// A job's position in the list of all jobs. It takes less memory than a [`ListCursor`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ListPosition {
    submitted_at: u64,
    job: IdHalves,
}

/// A job ID as two numbers. This avoids the padding that a 128-bit number needs beside smaller ones.
pub(super) type IdHalves = [u64; 2];

pub(super) fn split_id(job: ObjectId) -> IdHalves {
    [(job.0 >> 64) as u64, job.0 as u64]
}

pub(super) fn join_id(job: IdHalves) -> ObjectId {
    ObjectId(u128::from(job[0]) << 64 | u128::from(job[1]))
}

impl From<ListCursor> for ListPosition {
    fn from(cursor: ListCursor) -> Self {
        Self { submitted_at: cursor.submitted_at.0, job: split_id(cursor.job) }
    }
}

impl From<ListPosition> for ListCursor {
    fn from(position: ListPosition) -> Self {
        Self { submitted_at: Timestamp(position.submitted_at), job: position.job() }
    }
}

impl ListPosition {
    pub(super) fn of(job: ObjectId, submitted_at: Timestamp) -> Self {
        Self::from(ListCursor { submitted_at, job })
    }

    fn job(&self) -> ObjectId {
        join_id(self.job)
    }
}

/// Holds the positions of the jobs, sorted as the answers to list requests need them.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Lists {
    /// All jobs except for the tasks of arrays. Stored files are no jobs.
    pub(super) all: ChunkedSortedSet<ListPosition>,
    /// The jobs in `all` that have not ended.
    pub(super) open: ChunkedSortedSet<ListPosition>,
    /// The jobs in `all` that wait for other jobs, or retry one.
    pub(super) dependent: ChunkedSortedSet<ListPosition>,
    /// The jobs and tasks that run.
    pub(super) running: ChunkedSortedSet<ListPosition>,
    /// The jobs and tasks with attempts that ran, or may have run, at the same time.
    pub(super) overlapped: ChunkedSortedSet<ListPosition>,
}

impl Lists {
    /// Returns the lists that contain a job with this summary.
    pub(super) fn of(&mut self, summary: Summary) -> impl Iterator<Item = &mut ChunkedSortedSet<ListPosition>> {
        let is_listed = !summary.is_task() && !summary.is_file();
        let lists = [
            (&mut self.all, is_listed),
            (&mut self.open, is_listed && !summary.state.is_terminal()),
            (&mut self.dependent, is_listed && summary.is_dependent()),
            (&mut self.running, summary.state == JobState::Running),
            (&mut self.overlapped, summary.has_overlaps()),
        ];
        lists.into_iter().filter(|(_, contains)| *contains).map(|(list, _)| list)
    }

    /// Removes a job with this summary. `guess` is where it probably is. If it is somewhere else, `find` is called.
    pub(super) fn remove(
        &mut self,
        summary: Summary,
        guess: Option<ListPosition>,
        find: impl FnOnce() -> ListPosition,
    ) {
        let mut lists = self.of(summary).peekable();
        if let Some(first) = lists.peek() {
            let position = guess.filter(|guess| first.contains(*guess)).unwrap_or_else(find);
            lists.for_each(|list| list.remove(position));
        }
    }

    /// Returns the list with all jobs that the filter may accept.
    fn for_filter(&self, filter: &JobFilter) -> &ChunkedSortedSet<ListPosition> {
        match filter.state {
            _ if filter.overlapped => &self.overlapped,
            Some(JobState::Running) if filter.node.is_some() => &self.running,
            _ if filter.dependent => &self.dependent,
            Some(state) if !state.is_terminal() => &self.open,
            _ if filter.unfinished => &self.open,
            Some(_) | None => &self.all,
        }
    }
}

impl Records {
    /// Returns up to `limit` records of `partitions` that `filter` accepts, the newest first, beginning behind `after`.
    /// The tasks of an array are in the order of their numbers instead, and the runs of a schedule begin with the last.
    ///
    /// A search that takes too long ends early. The page then tells where the next search begins.
    pub fn list(
        &self,
        filter: &JobFilter,
        after: Option<ListCursor>,
        limit: usize,
        partitions: &PartitionSet,
    ) -> JobPage<EncodedJob> {
        if let Some(array) = filter.array {
            let (mut first, mut last) = (array.of_task(0), array.of_task(u32::MAX));
            let begins_with_last = self.get(array).is_some_and(|held| held.record().spec().schedule.is_some());
            // The client chooses the cursor, so it may lie outside of the array.
            match after.map(|after| after.job.0) {
                Some(after) if begins_with_last => last = last.min(ObjectId(after.saturating_sub(1))),
                Some(after) => first = first.max(ObjectId(after.saturating_add(1))),
                None => {}
            }
            let tasks = (first <= last).then(|| self.held.range(first..=last)).into_iter().flatten();
            let tasks = tasks.map(|(job, entry)| {
                // Only the ID counts for the order of tasks.
                (ListCursor { submitted_at: Timestamp(0), job: *job }, Some(Held::new(*job, entry, &self.heavy)))
            });
            return if begins_with_last { page_of(filter, limit, tasks.rev()) } else { page_of(filter, limit, tasks) };
        }
        let newest = ListPosition { submitted_at: u64::MAX, job: [u64::MAX; 2] };
        let before = after.map_or(newest, ListPosition::from);
        let jobs = self.lists.for_filter(filter).down_from(before).map(|position| {
            let job = position.job();
            let is_wanted = partitions.contains(self.partition_of(job));
            (ListCursor::from(position), is_wanted.then(|| self.get(job)).flatten())
        });
        page_of(filter, limit, jobs)
    }
}

/// Returns the first `limit` of these records that the filter accepts. `None` stands for a record that is not searched.
/// Ends early if the search takes too long.
fn page_of<'a>(
    filter: &JobFilter,
    limit: usize,
    records: impl Iterator<Item = (ListCursor, Option<Held<'a>>)>,
) -> JobPage<EncodedJob> {
    let pattern = filter.name_pattern();
    let is_decided_by_summary =
        pattern.is_none() && filter.queue.is_none() && filter.node.is_none() && filter.person.is_none();
    let (mut page, mut effort, mut bytes) = (JobPage::default(), 0, 0);
    for (position, held) in records {
        page.is_large = bytes >= MAX_LIST_BYTES;
        if effort >= MAX_LIST_EFFORT || page.is_large {
            page.more = true;
            break;
        }
        effort += 1;
        if let Some(held) = held.filter(|held| held.may_match(filter)) {
            effort += UNPACKING_EFFORT * held.weight();
            if is_decided_by_summary || matches(&held.record(), filter, pattern.as_ref()) {
                if page.records.len() == limit {
                    page.more = true;
                    break;
                }
                bytes += held.load_bytes();
                page.records.push(match &held.entry.body {
                    Body::Unpacked(record) => EncodedJob::of(record),
                    Body::Packed(packed) => EncodedJob::new(position, packed.decompress()),
                });
            }
        }
        page.complete_until = Some(position);
    }
    page
}

/// Whether the record fulfils the conditions of the filter that [`Held::may_match`] does not decide. `pattern` is that of
/// the filter.
fn matches(record: &Job, filter: &JobFilter, pattern: Option<&NamePattern>) -> bool {
    let (name, queue) = (record.spec().name.as_deref(), record.spec().queue.as_ref());
    let runs_on = |node| record.representative_attempt().is_some_and(|attempt| attempt.nodes().any(|it| it == node));
    pattern.is_none_or(|pattern| name.is_some_and(|name| pattern.matches(name)))
        && filter.queue.as_ref().is_none_or(|wanted| queue.is_some_and(|queue| queue.name == *wanted))
        && filter.node.is_none_or(runs_on)
        && filter.accepts_person_of(record.spec())
}

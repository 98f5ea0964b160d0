//! Defines one attempt of a job: the owner's claim and the outcome.
//!
//! An attempt is part of its [`Job`](super::job::Job). Two copies of an attempt merge field by field:
//!
//! - The claim never changes.
//! - For every other field, the greater value replaces the smaller one. Most compare their [encoded values](crate::merging).
//!
//! The phase `lost` outranks `running`, so an executor cannot refute a lost mark by its outcome. It raises
//! [`Attempt::mark`] instead, and [`Attempt::phase`] reads both.

use serde::{Deserialize, Serialize};

use super::end_cause::EndCause;
use super::notes::{Note, NoteKind};
use super::report::{LogTails, Progress, ResultRef};
use super::round::Round;
use super::saved_work::CheckpointFiles;
use super::time_spent::FileTimes;
use crate::blob::BlobRef;
use crate::crowding::MemoryKill;
use crate::file::FileRef;
use crate::id::{Actor, Clock, Dot, Fence, ObjectId};
use crate::merging::{Revised, keep_greater_bytes};
use crate::old_reasons;
use crate::stored::Transfer;
use crate::time::Timestamp;
use crate::unknown::{Extended, Extensible, UnknownFields, keep_unknown_fields};
use crate::word::Word;

/// The phase of an attempt.
///
/// - `claimed`: a node was chosen to run the attempt.
/// - `running`: the node started it.
/// - `lost`: the node went down. The attempt may still run there.
/// - `returned`: the node gave the attempt back, for instance because it shuts down. This counts as no failure.
/// - `failed`: it ended with an error. With `restart`, any exit of the program counts as one.
/// - `stopped`: the node ended it, because the job was cancelled, timed out or continued elsewhere.
/// - `succeeded`: it ended with exit code 0.
///
/// Phases are ordered: a later phase of this list replaces an earlier one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// The owner decided that the executor shall run the attempt.
    Claimed,
    /// The executor started the pod.
    Running,
    /// The executor went down or restarted. This is another node's opinion, which a later report of the executor
    /// replaces.
    Lost,
    /// The executor gave the attempt back, for instance because it shut down. This counts against no limit.
    Returned,
    /// The attempt ran and failed.
    Failed,
    /// The executor ended the attempt because the job was stopped, or because another attempt superseded this one.
    Stopped,
    /// The pod ended with exit code 0.
    Succeeded,
}

impl Phase {
    /// Whether the attempt is claimed or running.
    pub fn is_live(self) -> bool {
        match self {
            Self::Claimed | Self::Running => true,
            Self::Lost | Self::Returned | Self::Failed | Self::Stopped | Self::Succeeded => false,
        }
    }
}

/// An owner's conclusion that an attempt is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LostMark {
    /// A side without a majority misses the executor. The attempt is replaced, but the job cannot fail.
    Provisional = 1,
    /// A majority misses the executor, or the executor's process has ended.
    Firm = 2,
}

/// The values of [`Attempt::mark`] in each round: the two kinds of [`LostMark`], and the refutation.
const MARKS_PER_ROUND: u32 = 3;

/// How a pod ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Exit {
    /// The pod ended with this exit code.
    Code(i32),
    /// This signal ended the pod.
    Signal(i32),
    /// The pod ran longer than the `timeout` of the spec, and the executor ended it.
    TimedOut,
}

impl Exit {
    /// Ended by SIGKILL.
    pub const KILLED: Self = Self::Signal(9);

    /// Describes the end for users, such as `exit code 3`.
    pub fn text(self) -> String {
        match self {
            Self::Code(code) => format!("exit code {code}"),
            Self::Signal(signal) => format!("ended by signal {signal}"),
            Self::TimedOut => "ran longer than its `timeout`".to_owned(),
        }
    }
}

/// The latest known phase of an attempt, and the node that reported it. Merges by maximum, in the order of the fields.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AttemptOutcome {
    /// The phase of the attempt.
    pub phase: Phase,
    /// Whether the executor reported this about its own attempt. `false` if another node concluded it.
    #[serde(rename = "own")]
    pub reported_by_executor: bool,
    /// The id of the write that reported it.
    pub dot: Dot,
    /// The time of the event, by the clock of the reporting node.
    pub at: Timestamp,
    /// How the pod ended. Absent if it has not ended, or if that is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit: Option<Exit>,
    /// The reason, as text for users.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
}

impl Extensible for AttemptOutcome {
    const LAST_UNSORTED_FIELD: &'static str = "reason";
}

/// The owner's decision that a node shall run an attempt. The claim never changes, and its write id identifies the
/// attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The number of the attempt, from 1. Two owners on different sides of a network partition can give the same
    /// number.
    pub number: u32,
    /// The node that shall run the attempt, in one of its starts.
    pub executor: Actor,
    /// The time of the decision, by the owner's clock.
    pub at: Timestamp,
    /// The writes that the owner knew when it claimed the attempt.
    #[serde(rename = "seen")]
    pub known_writes: Clock,
    /// The `chain` of the checkpoint from which this attempt continues. Absent if the owner knew no checkpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resumed_from: Option<u32>,
    /// Whether the owner reached a majority of the members. Absent if the attempt is not
    /// [protected](Attempt::is_protected).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub majority: Option<bool>,
    /// The fencing token of the attempt among all attempts in its queue. Absent if the job is in no queue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue_fence: Option<u64>,
}

impl Extensible for Claim {
    const LAST_UNSORTED_FIELD: &'static str = "resumed_from";
}

impl Claim {
    /// A total order for merging. Any order would do: two claims with the same write id differ only if a node has a
    /// fault.
    fn order(&self) -> impl Ord + '_ {
        (
            self.number,
            self.executor,
            self.at,
            self.resumed_from,
            self.queue_fence,
            &self.known_writes.dots,
            self.majority,
        )
    }

    /// The value of `chain` in the checkpoints that this attempt saves.
    pub fn chain(&self) -> u32 {
        self.resumed_from.map_or(0, |chain| chain.saturating_add(1))
    }
}

/// One execution of the job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct Attempt {
    /// The owner's decision to run the attempt.
    pub claim: Extended<Claim>,
    /// The time at which the pod started, by the executor's clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_at: Option<Timestamp>,
    /// The latest known phase, and how the attempt ended.
    #[serde(rename = "fate")]
    pub outcome: Extended<AttemptOutcome>,
    /// The latest progress that the attempt reported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<Progress>,
    /// The latest result that the attempt returned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result: Option<ResultRef>,
    /// The last part of each output. The executor updates it from time to time while the attempt writes, and at its
    /// end.
    #[serde(default, skip_serializing_if = "LogTails::is_empty")]
    pub tails: LogTails,
    /// The CPU time and memory that the attempt used, if they were measured. Written when the attempt ends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usage: Option<Box<Usage>>,
    /// Why the attempt has ended, unless its exit implies that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<Word<EndCause>>,
    /// The files that belong to the last checkpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoint_files: Option<CheckpointFiles>,
    /// The directories that the attempt of `continues` had handed on when this one started, if it was lost then. It may have run on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub continued_files: Vec<FileRef>,
    /// The claim of the attempt from whose checkpoint this one has started. Only jobs with `files_out` record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub continues: Option<Dot>,
    /// Whether the executor was cut off at some time from a majority that knows the job.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cut_off: bool,
    /// The notes of the executor about the end. Read them with [`notes`](Self::notes), which also covers earlier records.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub end_notes: Vec<Note>,
    /// Whether the attempt failed while its executor reached no majority, and the job is from before the cut. The missing
    /// network may be the cause, so the failure uses no retry.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub failed_cut_off: bool,
    /// How long the executor has fetched and stored files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file_times: Option<FileTimes>,
    /// The directory with the files that the attempt left, if it left any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<FileRef>,
    /// For a task of a step: its flow, to whose trace the attempt belongs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flow: Option<ObjectId>,
    /// Each checkpoint of the attempt comes with its `tails`. So the output that lies beyond them belongs to unsaved work.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_tails_of_checkpoints: bool,
    /// The executor has given up storing the files of `files_out`, and keeps their directory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_unstored_files: bool,
    /// The attempt has started with the files of its checkpoint, so its own directory replaces those of earlier attempts.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_whole_directory: bool,
    /// An owner with a majority has chosen this success. See [`Job::counted_success`](super::job::Job::counted_success).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_accepted: bool,
    /// The owner has a quicker node for the task. The executor returns the attempt if it still fetches its inputs, or is preemptible.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_straggler: bool,
    /// A piece of its files or of a checkpoint was stored with fewer copies than wanted. Each rank may set this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacked_copies: bool,
    /// Counts the lost marks of a protected attempt and their refutations: 1 is a provisional mark, 2 a firm one, 3 the
    /// refutation, 4 the next provisional mark, and so on.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub mark: u32,
    /// Present if the attempt was returned because its machine ran out of memory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_kill: Option<MemoryKill>,
    /// Set if a rank above 0 has run out of memory, or was preempted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rank_cause: Option<Word<EndCause>>,
    /// All notes of those ranks above 0 that have a loss. If ranks write at once, those of one of them stay.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rank_losses: Vec<Note>,
    /// In a reused attempt: the directories of the attempts that it continued in its own job.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reused_files: Vec<FileRef>,
    /// The ranks, if the attempt runs on several nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub round: Option<Box<Round>>,
    /// The owner expects that further tasks keep all slots of the node busy, so the attempt should use only its part of the CPUs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shares_cpus: bool,
    /// Why the executor stops the attempt while it still runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stopping: Option<Revised<String>>,
    /// The transfer that is under way.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transfer: Option<Revised<Option<Transfer>>>,
    /// Why the node cannot save the path of the spec's `checkpoint` at present.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unsaved_checkpoint: Option<Revised<Option<String>>>,
    /// The program has ended after a checkpoint, perhaps in the middle of a write. See [`file_layers`](crate::file_layers).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_interrupted: bool,
    /// A job or a client has got the files of this success while it was not accepted, and another success was possible.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_read: bool,
    /// The fields that a newer version added.
    #[serde(skip)]
    pub unknown: UnknownFields,
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

impl Extensible for Attempt {
    const LAST_UNSORTED_FIELD: &'static str = "usage";
}

keep_unknown_fields!(Attempt);

/// The resources that an attempt used in total. Merges by the greater value of each field, because these counts only
/// grow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Usage {
    /// CPU time, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_ms: Option<u64>,
    /// Peak memory, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peak_memory_bytes: Option<u64>,
}

impl Usage {
    fn merge(self, other: Self) -> Self {
        Self {
            cpu_ms: self.cpu_ms.max(other.cpu_ms),
            peak_memory_bytes: self.peak_memory_bytes.max(other.peak_memory_bytes),
        }
    }

    /// Sets `own` to the merged usage, or to `other` if `own` is absent.
    pub(super) fn merge_into(own: &mut Option<Box<Self>>, other: Option<&Self>) {
        if let Some(other) = other {
            *own = Some(Box::new(own.as_deref().map_or(*other, |own| own.merge(*other))));
        }
    }
}

impl Attempt {
    /// Whether the attempt is claimed or running.
    pub fn is_live(&self) -> bool {
        self.phase().is_live()
    }

    /// The phase of the attempt. It is `Running` again if the executor has refuted a lost mark.
    pub fn phase(&self) -> Phase {
        let is_refuted = self.was_revived() && self.mark.is_multiple_of(MARKS_PER_ROUND);
        if is_refuted && self.was_marked_last() { Phase::Running } else { self.outcome.phase }
    }

    /// The mark by which the attempt counts as lost. `None` if there is none, or if the executor has reported since.
    pub fn lost_mark(&self) -> Option<LostMark> {
        let is_provisional = self.mark % MARKS_PER_ROUND == LostMark::Provisional as u32;
        let mark = if is_provisional { LostMark::Provisional } else { LostMark::Firm };
        (self.was_marked_last() && !self.is_live()).then_some(mark)
    }

    fn was_marked_last(&self) -> bool {
        self.outcome.phase == Phase::Lost && !self.outcome.reported_by_executor
    }

    /// Whether the executor has refuted a lost mark at some time.
    pub fn was_revived(&self) -> bool {
        self.mark >= MARKS_PER_ROUND
    }

    /// Whether the attempt can refute a lost mark, and can outlast its replacement. Not so for exclusive jobs, for a
    /// `lost_after` of zero, and for attempts that were stored by version 0.2.0 or older.
    pub fn is_protected(&self) -> bool {
        self.claim.majority.is_some()
    }

    /// Whether the attempt was claimed or has run without a majority of the members in reach.
    pub fn was_cut_off(&self) -> bool {
        self.cut_off || self.claim.majority == Some(false)
    }

    /// Raises [`mark`](Self::mark) to a lost mark, or with `None` to the refutation of the present one.
    pub(super) fn raise_mark(&mut self, mark: Option<LostMark>) {
        let round = self.mark - self.mark % MARKS_PER_ROUND;
        self.mark = self.mark.max(round.saturating_add(mark.map_or(MARKS_PER_ROUND, |mark| mark as u32)));
    }

    /// The executor's remark about how the attempt ended, if it made one.
    pub fn executor_remark(&self) -> Option<&str> {
        let has_remark = !self.is_live() && self.outcome.reported_by_executor && !self.outcome.reason.is_empty();
        has_remark.then_some(self.outcome.reason.as_str())
    }

    /// Why the executor stops this attempt so that the job continues later, while the attempt still runs.
    pub fn reason_for_stopping(&self) -> Option<&str> {
        let stored = self.stopping.as_ref().map(|reason| reason.value.as_str());
        stored.or_else(|| old_reasons::why_stopping(&self.outcome.reason)).filter(|_| self.is_live())
    }

    /// Whether the program could not start, and the attempt was returned so that another node tries.
    pub fn has_failed_to_start(&self) -> bool {
        self.outcome.phase == Phase::Returned
            && matches!(self.outcome.exit, Some(Exit::Code(1..)))
            && self.ended_before_its_program()
    }

    /// Whether the program of an ended attempt never ran. With `software`, a process starts before the program.
    pub fn ended_before_its_program(&self) -> bool {
        let is_of_setup =
            |note: &Note| note.kind == NoteKind::UnbuiltEnvironment || note.kind == NoteKind::UnusableProgram;
        self.started_at.is_none() || self.notes().iter().any(is_of_setup)
    }

    /// The fencing token. It grows with each attempt.
    pub fn fence(&self) -> Fence {
        Fence::new(self.claim.number, self.claim.executor.node)
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        if (other.claim.order(), other.claim.unknown()) > (self.claim.order(), self.claim.unknown()) {
            self.claim = other.claim.clone();
        }
        self.started_at = self.started_at.max(other.started_at);
        if other.outcome > self.outcome {
            self.outcome = other.outcome.clone();
        }
        if other.progress > self.progress {
            self.progress.clone_from(&other.progress);
        }
        self.result = self.result.max(other.result);
        self.tails.merge(&other.tails);
        Usage::merge_into(&mut self.usage, other.usage.as_deref());
        self.files = self.files.max(other.files);
        self.cut_off |= other.cut_off;
        self.failed_cut_off |= other.failed_cut_off;
        self.mark = self.mark.max(other.mark);
        Round::merge_into(&mut self.round, other.round.as_deref());
        self.has_tails_of_checkpoints |= other.has_tails_of_checkpoints;
        self.has_unstored_files |= other.has_unstored_files;
        self.has_whole_directory |= other.has_whole_directory;
        self.is_accepted |= other.is_accepted;
        self.is_straggler |= other.is_straggler;
        self.lacked_copies |= other.lacked_copies;
        self.shares_cpus |= other.shares_cpus;
        self.was_interrupted |= other.was_interrupted;
        self.was_read |= other.was_read;
        keep_greater_bytes(&mut self.cause, &other.cause);
        keep_greater_bytes(&mut self.checkpoint_files, &other.checkpoint_files);
        keep_greater_bytes(&mut self.continued_files, &other.continued_files);
        keep_greater_bytes(&mut self.continues, &other.continues);
        keep_greater_bytes(&mut self.end_notes, &other.end_notes);
        keep_greater_bytes(&mut self.file_times, &other.file_times);
        keep_greater_bytes(&mut self.flow, &other.flow);
        keep_greater_bytes(&mut self.memory_kill, &other.memory_kill);
        keep_greater_bytes(&mut self.rank_cause, &other.rank_cause);
        keep_greater_bytes(&mut self.rank_losses, &other.rank_losses);
        keep_greater_bytes(&mut self.reused_files, &other.reused_files);
        keep_greater_bytes(&mut self.stopping, &other.stopping);
        keep_greater_bytes(&mut self.transfer, &other.transfer);
        keep_greater_bytes(&mut self.unsaved_checkpoint, &other.unsaved_checkpoint);
        self.unknown.merge(&other.unknown);
    }

    /// The blobs to which the attempt refers.
    pub fn blobs(&self) -> impl Iterator<Item = BlobRef> {
        self.result.map(|result| result.blob()).into_iter().chain(self.tails.blobs())
    }

    /// Whether `seen` includes the writes in which the executor and all ranks reported their own ends.
    pub(super) fn outcome_was_known_to(&self, seen: &Clock) -> bool {
        self.is_reported() && self.reports().all(|report| seen.get(&report.actor) >= report.counter)
    }

    /// Whether the executor and all ranks have reported their own ends.
    pub(super) fn is_reported(&self) -> bool {
        !self.is_live() && self.outcome.reported_by_executor && self.unreported_followers().next().is_none()
    }

    /// The writes of the outcome, and of the reports of the ranks.
    pub(super) fn reports(&self) -> impl Iterator<Item = Dot> + '_ {
        [self.outcome.dot].into_iter().chain(self.followers().iter().filter_map(|rank| rank.reported))
    }

    /// Whether the attempt may have run: its pod started, or its executor never reported that it did not.
    ///
    /// A restarted node does not know what its earlier start did after its last write to the disk.
    pub fn may_have_run(&self) -> bool {
        self.started_at.is_some()
            || self.outcome.phase == Phase::Lost
            || self.round.as_ref().is_some_and(|round| round.are_all_ready())
    }

    /// Whether the attempt certainly ran until its reported end.
    ///
    /// This is `false` for an attempt that was killed unobserved: with its node, or by the guard while the node was
    /// frozen. Such an attempt may have ended before another one started. The time of the kill is reported later, but
    /// it proves nothing because clocks can be wrong. It is only shown to users.
    pub(super) fn certainly_ran(&self) -> bool {
        let was_killed_unseen = self.outcome.phase == Phase::Returned
            && self.outcome.exit == Some(Exit::KILLED)
            && self.memory_kill.is_none();
        self.started_at.is_some() && self.phase() != Phase::Lost && !was_killed_unseen
    }
}

/// Two attempts that ran, or may have run, at the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Overlap {
    /// The write id of the first attempt's claim.
    pub first: Dot,
    /// The write id of the second attempt's claim.
    pub second: Dot,
    /// Whether both attempts certainly ran at the same time. If `false`, one of them may have ended before the other
    /// started, or may never have started.
    pub certain: bool,
}

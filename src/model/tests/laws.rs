//! Tests the merge rules of job records and of the roster, and the placement on the ring, with random inputs.
//!
//! - **Merging.** Several nodes write to their copies of one record, and merge them now and then. For every history,
//!   merging is commutative, associative and idempotent, and equal records have equal versions.
//! - **Roster.** Random keys admit and revoke each other. Which of them are members depends only on the set of statements,
//!   and a revoked key never returns.
//! - **Placement.** A ring is built from random members. If a member joins, leaves or dies, preference lists change
//!   only as consistent hashing allows.
//!
//! `LAW_CASES` sets the number of cases for the merge rules. The default is 500. `.ci/run` tries 4,000, and
//! `.ci/long` 20,000 in an optimized build.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crdts::CmRDT;
use flockwork_model::array::{Array, ArrayProgress, TaskCounts};
use flockwork_model::attempt::{Attempt, AttemptOutcome, Claim, Exit, LostMark, Overlap, Phase, Usage};
use flockwork_model::blob::{Blob, BlobRef};
use flockwork_model::crowding::MemoryKill;
use flockwork_model::daily_usage::{DailyUsage, UsageCounts};
use flockwork_model::end_cause::EndCause;
use flockwork_model::features::FEATURE_LEVEL;
use flockwork_model::file::FileRef;
use flockwork_model::id::{Actor, Dot, Generation, Incarnation, KeyId, NodeId, ObjectId, Partition};
use flockwork_model::job::{CacheKey, Job, JobState, Seal, StopKind, StopRequest, Submission, Version};
use flockwork_model::member::{
    ClusterSettings, ClusterView, Fingerprint, Load, Member, MemberState, NodeInfo, PartitionSet, Status, WIRE_VERSION,
};
use flockwork_model::merging::Revised;
use flockwork_model::notes::{CountedNote, Note, NoteKind, WordedNote};
use flockwork_model::placement_notes::PlacementNote;
use flockwork_model::report::{Checkpoint, LogTail, LogTails, Progress, ResultRef, TailOrder};
use flockwork_model::resources::Resources;
use flockwork_model::ring::Placement;
use flockwork_model::roster::{Content, Roster, Statement};
use flockwork_model::saved_work::CheckpointFiles;
use flockwork_model::spec::{Driver, Spec};
use flockwork_model::stored::{FileRequest, Purpose, Save, SaveKind, TimeOrder, Transfer};
use flockwork_model::time::{Moment, Timestamp};
use flockwork_model::time_spent::FileTimes;
use flockwork_model::unknown::{Extended, UnknownFields};
use flockwork_model::word::Word;
use flockwork_model::work::Origins;
use proptest::prelude::*;
use serde_bytes::ByteBuf;

fn merge_cases() -> ProptestConfig {
    let asked = std::env::var("LAW_CASES").ok().and_then(|cases| cases.parse().ok());
    ProptestConfig { cases: asked.unwrap_or(500), failure_persistence: None, ..ProptestConfig::default() }
}

fn ring_cases() -> ProptestConfig {
    ProptestConfig { cases: 48, failure_persistence: None, ..ProptestConfig::default() }
}

// ---- Roster --------------------------------------------------------------------------------------------------

/// The founder has the key 0.
const KEYS: u8 = 7;

fn key(number: u8) -> KeyId {
    KeyId::of(&[number])
}

fn signed(signer: u8, content: &Content) -> Statement {
    Statement { signer: vec![signer], content: content.encode().unwrap(), signature: Vec::new() }
}

/// Statements of random keys about random keys. A `Revoke` keeps some of the statements before it.
fn statements() -> impl Strategy<Value = Vec<Statement>> {
    let steps = prop::collection::vec((0..KEYS, 0..KEYS, 0..5_u8, any::<u32>()), 0..24);
    steps.prop_map(|steps| {
        let mut all: Vec<Statement> = Vec::new();
        for (signer, about, kind, kept) in steps {
            let content = match kind {
                0 | 1 => Content::Node { key: key(about), node: NodeId(about.into()) },
                2 | 3 => Content::Invite { key: key(about), ends_at: Timestamp(kept.into()) },
                _ => {
                    let is_kept = |at: &usize| kept >> at & 1 == 1;
                    let keep = (0..all.len()).filter(is_kept).map(|at| all[at].id()).collect();
                    Content::Revoke { key: key(about), keep, cancels_jobs: false }
                }
            };
            all.push(signed(signer, &content));
        }
        all
    })
}

fn roster(statements: &[Statement]) -> Roster {
    let mut roster = Roster::new(key(0));
    roster.merge(statements.iter().cloned());
    roster
}

fn members(roster: &Roster) -> Vec<u8> {
    (0..KEYS).filter(|number| roster.is_member(key(*number))).collect()
}

proptest! {
    #![proptest_config(merge_cases())]

    #[test]
    fn roster_depends_only_on_the_set_of_statements(
        (statements, shuffled) in statements().prop_flat_map(|all| (Just(all.clone()), Just(all).prop_shuffle())),
        cut in 0..24_usize,
    ) {
        let whole = roster(&statements);
        let (one, other) = shuffled.split_at(cut.min(shuffled.len()));
        let mut merged = roster(one);
        // Two nodes whose rosters grew apart send each other everything, some of it twice.
        merged.merge(roster(other).statements().cloned().chain(one.iter().cloned()));
        prop_assert_eq!(merged.version(), whole.version());
        prop_assert_eq!(members(&merged), members(&whole));
    }

    #[test]
    fn revoked_key_never_returns_and_its_later_statements_are_void(
        before in statements(),
        after in statements(),
        revoked in 1..KEYS,
    ) {
        let mut roster = roster(&before);
        let had = members(&roster);
        let revocation = roster.revocation(&[key(revoked)]);
        roster.merge(revocation.iter().map(|content| signed(0, content)));
        let left: Vec<u8> = had.iter().copied().filter(|number| *number != revoked).collect();
        prop_assert_eq!(members(&roster), left, "all others must stay members");

        let by_revoked = after.iter().map(|statement| Statement { signer: vec![revoked], ..statement.clone() });
        let admissions = by_revoked.filter(|statement| {
            !matches!(rmp_serde::from_slice(&statement.content), Ok(Content::Revoke { .. }))
        });
        let is_new = |statement: &Statement| !before.contains(statement);
        let admissions: Vec<Statement> = admissions.filter(is_new).collect();
        let before_them = members(&roster);
        roster.merge(admissions);
        prop_assert!(members(&roster).iter().all(|number| before_them.contains(number)));
        roster.merge(after);
        prop_assert!(!roster.is_member(key(revoked)));
    }

    #[test]
    fn further_revocation_adds_no_member(statements in statements(), signer in 0..KEYS, about in 0..KEYS) {
        let mut roster = roster(&statements);
        let had = members(&roster);
        roster.merge([signed(signer, &Content::Revoke { key: key(about), keep: BTreeSet::new(), cancels_jobs: false })]);
        prop_assert!(members(&roster).iter().all(|number| had.contains(number)));
    }

    #[test]
    fn statements_of_unknown_keys_have_no_effect(statements in statements(), unknown in statements()) {
        let mut roster = roster(&statements);
        let had = members(&roster);
        // No statement is about this key, so it is never introduced.
        roster.merge(unknown.into_iter().map(|statement| Statement { signer: vec![KEYS], ..statement }));
        prop_assert_eq!(members(&roster), had);
    }
}

// ---- Records -------------------------------------------------------------------------------------------------

const COPIES: usize = 3;

/// The kinds of steps in a history: a merge, and those in [`write`].
const WRITE_KINDS: u8 = 15;

/// One node with its copy of the record.
#[derive(Debug, Clone)]
struct Writer {
    actor: Actor,
    next_write: u64,
    copy: Job,
}

impl Writer {
    fn next_dot(&mut self) -> Dot {
        let dot = Dot { actor: self.actor, counter: self.next_write };
        self.next_write += 1;
        dot
    }
}

/// A step of a history: its kind, its node, and a number from which details are chosen.
type Step = (u8, u8, u8);

fn actor(node: usize, generation: u64) -> Actor {
    Actor { node: NodeId(node as u32), generation: Generation(generation) }
}

fn submission() -> Arc<Submission> {
    let unknown = UnknownFields::one("robots", &2).unwrap();
    let spec = Spec { command: vec!["true".into()], retries: 1, lost_limit: 1, unknown, ..Spec::default() };
    let (submitted_at, coordinator) = (Timestamp(1), NodeId(0));
    Arc::new(Submission::new(spec, submitted_at, coordinator, vec![NodeId(0), NodeId(1)]))
}

fn first_dot() -> Dot {
    Dot { actor: actor(0, 1), counter: 1 }
}

fn new_record() -> Job {
    Job::new(ObjectId(7), submission(), first_dot())
}

/// Returns a new job that runs its command for several tasks.
fn new_array() -> Job {
    let mut submission = Submission::clone(&submission());
    submission.spec.array = Some(Box::new(Array::of_range("1-300")));
    Job::new(ObjectId(7), Arc::new(submission), first_dot())
}

/// Applies `steps` to three nodes that hold copies of `job`. Returns their copies.
fn history(job: &Job, steps: &[Step]) -> [Job; COPIES] {
    let writer = |node| Writer { actor: actor(node, 1), next_write: 2, copy: job.clone() };
    let mut writers: [Writer; COPIES] = std::array::from_fn(writer);
    for (at, (kind, node, pick)) in steps.iter().enumerate() {
        let (node, pick) = (usize::from(*node) % COPIES, usize::from(*pick));
        let time = Timestamp(10 + at as u64);
        if kind % WRITE_KINDS == 0 {
            let other = writers[pick % COPIES].copy.clone();
            writers[node].copy.merge(&other);
        } else {
            write(&mut writers[node], kind % WRITE_KINDS, pick, time);
        }
    }
    writers.map(|writer| writer.copy)
}

fn write(writer: &mut Writer, kind: u8, pick: usize, at: Timestamp) {
    let claims: Vec<Dot> = writer.copy.attempts.keys().copied().collect();
    let chosen = (!claims.is_empty()).then(|| claims[pick % claims.len()]);
    let dot = writer.next_dot();
    let copy = &mut writer.copy;
    match (kind, chosen) {
        (1, _) => {
            let executor = actor(pick % COPIES, 1 + (pick / COPIES % 2) as u64);
            copy.claim_with_majority(dot, executor, at, None, [None, Some(true), Some(false)][pick / 6 % 3]);
        }
        (2, Some(claim)) => copy.start(dot, claim, at),
        (3 | 4, Some(claim)) => {
            let phases = [Phase::Returned, Phase::Failed, Phase::Stopped, Phase::Succeeded, Phase::Lost];
            let phase = phases[pick % phases.len()];
            let exit = (phase == Phase::Failed).then_some(Exit::Code(pick as i32 % 3));
            copy.advance(
                claim,
                AttemptOutcome { phase, reported_by_executor: true, dot, at, exit, reason: String::new() },
            );
        }
        (5, Some(claim)) => {
            let mark = if (pick / 4).is_multiple_of(2) { LostMark::Firm } else { LostMark::Provisional };
            copy.mark_lost(dot, claim, mark, at, "its node is down".to_owned());
        }
        (6, _) => {
            let kind = if pick.is_multiple_of(2) { StopKind::Cancelled } else { StopKind::TimedOut };
            copy.request_stop(StopRequest { kind, dot, at, reason: "enough".into(), skipped: false });
        }
        (7, _) => {
            // After a restart, the node writes with a new generation.
            writer.actor.generation = Generation(writer.actor.generation.0 + 1);
            writer.next_write = 1;
        }
        (8, Some(claim)) => {
            let progress = Progress { serial: pick as u64 % 5, permille: pick as u16 % 1_001, message: String::new() };
            copy.report_progress(dot, claim, progress);
        }
        (9, Some(claim)) => {
            let attempt = &copy.attempts[&claim];
            let (chain, number) = (attempt.claim.chain(), attempt.claim.number);
            let node = attempt.claim.executor.node;
            let before = copy.checkpoint.clone();
            let (serial, blob) = (pick as u64 % 7, blob(pick % 5));
            copy.save_checkpoint(
                dot,
                Checkpoint { chain, number, node, serial, claim, blob, saved_at: at, stored: None },
            );
            assert!(copy.checkpoint >= before, "checkpoints are never replaced by older ones");
        }
        (10, Some(claim)) => {
            let tail =
                |of: usize| (of > 0).then(|| LogTail { offset: of as u64, blob: blob(pick % of + 1), as_of: None });
            let order = (pick % 4 > 1).then(|| TailOrder { written: pick as u64 % 5, blob: blob(pick % 3) });
            let tails = LogTails { stdout: tail(pick % 3), stderr: tail(pick / 3 % 3), order };
            let outcome = match pick % 4 {
                0 => Some(ResultRef::left(blob(pick % 3))),
                1 | 2 => Some(ResultRef::posted(pick as u64 % 5, blob(pick % 3))),
                _ => None,
            };
            let before = (copy.attempts[&claim].result, copy.attempts[&claim].tails);
            copy.save_result_and_tails(dot, claim, outcome, tails);
            let attempt = &copy.attempts[&claim];
            assert!(
                attempt.result >= before.0 && attempt.tails.stdout >= before.1.stdout,
                "results and log tails are never replaced by older ones"
            );
            let counted = |of: usize| (of > 0).then_some(of as u64);
            copy.record_usage(
                dot,
                claim,
                Usage { cpu_ms: counted(pick % 3), peak_memory_bytes: counted(pick / 2 % 3) },
            );
        }
        (11, chosen) => {
            // A newer version writes a field that this version does not know.
            let added = unknown(pick);
            match chosen.and_then(|claim| copy.attempts.get_mut(&claim)).filter(|_| pick.is_multiple_of(2)) {
                Some(attempt) => attempt.unknown.merge(&added),
                None => copy.unknown.merge(&added),
            }
            copy.clock.apply(dot.into());
        }
        (12, _) if copy.has_tasks() => {
            let mut tasks = TaskCounts::default();
            *tasks.of([JobState::Running, JobState::Succeeded, JobState::Failed][pick % 3]) = pick as u32;
            let is_halted = pick.is_multiple_of(7);
            let before = copy.tasks.clone();
            copy.count_tasks(dot, ArrayProgress { revision: pick as u64 % 5, at, started_at: at, is_halted, tasks });
            assert!(copy.tasks >= before, "counts of tasks are never replaced by older ones");
        }
        (13, _) => match pick % 5 {
            0 => copy.set_paused(dot, pick.is_multiple_of(2), at),
            1 => copy.release(dot, at),
            2 => copy.note_hooks(dot, &[ObjectId(dot.counter.into())]),
            _ => copy.handle_until(dot, Some(at)),
        },
        (14, Some(claim)) if (pick / 4).is_multiple_of(3) => copy.note_cut_off(dot, claim),
        (14, Some(claim)) if pick / 4 % 6 == 1 => copy.note_failure_while_cut_off(dot, claim),
        (14, Some(claim)) => copy.revive(dot, claim),
        _ => {}
    }
}

/// A field of a newer version: none, or one of three names with one of four values.
fn unknown(pick: usize) -> UnknownFields {
    match pick % 4 {
        0 => UnknownFields::default(),
        name => UnknownFields::one(["gate", "halted", "x"][name - 1], &(pick / 4 % 4)).unwrap(),
    }
}

fn blob(number: usize) -> BlobRef {
    Blob::new(vec![number as u8; number]).reference()
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    prop::collection::vec(any::<Step>(), 0..14)
}

/// Chooses values for the fields that merge by their encoding. The values are few, so that copies often agree on a part of one.
#[derive(Debug, Clone)]
struct Choices(Vec<u8>);

fn choices() -> impl Strategy<Value = Choices> {
    prop::collection::vec(any::<u8>(), 251).prop_map(Choices)
}

impl Choices {
    fn of<T: Clone>(&mut self, values: &[T]) -> T {
        self.0.rotate_left(1);
        values[usize::from(self.0[0]) % values.len()].clone()
    }

    fn flag(&mut self) -> bool {
        self.of(&[false, true])
    }

    /// Their encodings have different lengths.
    fn number(&mut self) -> u32 {
        self.of(&[0, 1, 1, 1, 128, 300, 70_000])
    }

    /// The order of their encodings is not that of the alphabet.
    fn text(&mut self) -> String {
        self.of(&["", "b", "aa", "a text that has more than thirty-two bytes"]).to_owned()
    }

    fn time(&mut self) -> Timestamp {
        Timestamp(self.number().into())
    }

    fn dot(&mut self) -> Dot {
        Dot { actor: actor(self.of(&[0, 1]), 1), counter: self.of(&[1, 200]) }
    }

    fn file(&mut self) -> FileRef {
        FileRef { id: ObjectId(self.number().into()), size: self.number().into(), executable: self.flag() }
    }

    fn cause(&mut self) -> Word<EndCause> {
        self.of(&[EndCause::Drain.into(), EndCause::Cancel.into(), Word::Unknown("flood".to_owned())])
    }

    fn note(&mut self) -> Note {
        let kind = self.of(&[NoteKind::NoMatch.into(), NoteKind::Other.into(), Word::Unknown("flood".to_owned())]);
        Note { kind, ..Note::new(NoteKind::Other, self.text()).with_paths(self.list(Self::text)) }
    }

    fn counted_note(&mut self) -> CountedNote {
        let name = self.maybe(Self::text);
        CountedNote { note: self.note(), job: self.text(), name, count: self.number(), similar: self.number() }
    }

    fn maybe<T>(&mut self, value: impl FnOnce(&mut Self) -> T) -> Option<T> {
        self.of(&[false, true, true]).then(|| value(self))
    }

    fn list<T>(&mut self, value: impl Fn(&mut Self) -> T) -> Vec<T> {
        (0..self.of(&[0, 1, 1, 2])).map(|_| value(self)).collect()
    }

    fn revised<T>(&mut self, value: impl FnOnce(&mut Self) -> T) -> Option<Revised<T>> {
        self.maybe(|choose| Revised { revision: choose.number().into(), value: value(choose) })
    }

    fn fill_attempt(&mut self, attempt: &mut Attempt) {
        attempt.cause = self.maybe(Self::cause);
        attempt.checkpoint_files = self.maybe(|choose| CheckpointFiles {
            serial: choose.number().into(),
            directory: choose.maybe(Self::file),
            is_behind: choose.flag(),
        });
        attempt.continued_files = self.list(Self::file);
        attempt.continues = self.maybe(Self::dot);
        attempt.end_notes = self.list(Self::note);
        attempt.file_times = self.maybe(|choose| FileTimes {
            exited_at: choose.time(),
            fetching_ms: choose.of(&[None, Some(1), Some(300)]),
            saving_ms: choose.of(&[None, Some(1), Some(300)]),
        });
        attempt.flow = self.maybe(|choose| ObjectId(choose.number().into()));
        attempt.has_tails_of_checkpoints = self.flag();
        attempt.has_unstored_files = self.flag();
        attempt.has_whole_directory = self.flag();
        attempt.is_accepted = self.flag();
        attempt.is_straggler = self.flag();
        attempt.lacked_copies = self.flag();
        attempt.memory_kill =
            self.maybe(|choose| MemoryKill { jobs: choose.number(), limit: choose.number(), room_bytes: 1 });
        attempt.rank_cause = self.maybe(Self::cause);
        attempt.rank_losses = self.list(Self::note);
        attempt.reused_files = self.list(Self::file);
        attempt.shares_cpus = self.flag();
        attempt.stopping = self.revised(Self::text);
        let transfers = [None, Some(Transfer::Fetching { bytes: 1 }), Some(Transfer::Storing { bytes: 300 })];
        attempt.transfer = self.revised(|choose| choose.of(&transfers));
        attempt.unsaved_checkpoint = self.revised(|choose| choose.maybe(Self::text));
        attempt.was_interrupted = self.flag();
        attempt.was_read = self.flag();
    }

    fn fill_job(&mut self, job: &mut Job) {
        let save = |choose: &mut Self| Save { series: (choose.dot(), SaveKind::Files), serial: choose.number().into() };
        for save in self.list(save) {
            let request =
                FileRequest { purpose: self.of(&[Purpose::Upload, Purpose::Save(save)]), ..Default::default() };
            job.add_use(self.dot(), self.time(), Duration::from_secs(1), &request);
            job.end_saves(|_| self.flag());
            if self.flag() {
                job.end_shared_uses();
            }
        }
        job.counted_notes = self.revised(|choose| choose.list(Self::counted_note));
        let text = |choose: &mut Self| WordedNote { note: None, ..choose.counted_note().into() };
        job.note_texts = self.revised(|choose| choose.list(text));
        job.packs = self.list(Self::file);
        job.placement_notes = self.revised(|choose| choose.list(|choose| PlacementNote::new("slow", choose.text())));
        job.removed = self.flag();
        job.has_replaced_part = self.flag();
        job.collected = self.flag();
        job.has_part_outputs = self.flag();
        job.task_origins = self.maybe(|choose| Origins { key: CacheKey::of(&choose.flag()), ended_at: choose.time() });
        job.time_order = self.revised(|choose| TimeOrder::of(choose.of(&[&[2, 1][..], &[1, 2], &[1, 1, 1]])).unwrap());
        job.tombstone = self.maybe(|choose| (choose.time(), choose.number()));
    }
}

/// Copies that need not result from any history, as a faulty peer may send them: any write ids, outcomes and
/// submissions. The merge rules hold for them as well.
fn arbitrary_record() -> impl Strategy<Value = Job> {
    let attempt = (0_u8..4, 0_u8..3, any::<u16>(), any::<bool>());
    (prop::collection::vec(attempt, 0..4), any::<u8>(), prop::option::of(any::<u8>()), choices()).prop_map(
        |(attempts, flavour, stop, mut choices)| {
            let mut record = new_record();
            if flavour.is_multiple_of(3) {
                let mut other = Submission::clone(&record.submission);
                other.coordinator = NodeId(u32::from(flavour % 4));
                other.spec.name = (flavour % 2 == 0).then(|| "other".into());
                other.unknown = unknown(usize::from(flavour / 3));
                record.submission = Arc::new(other);
            }
            for (counter, node, bits, by_executor) in attempts {
                let dot = Dot { actor: actor(usize::from(node), 1), counter: 2 + u64::from(counter) };
                record.claim(
                    dot,
                    actor(usize::from(bits % 3), u64::from(bits / 3 % 2)),
                    Timestamp(u64::from(bits % 5)),
                );
                let attempt = record.attempts.get_mut(&dot).expect("the attempt was claimed above");
                attempt.claim.number = u32::from(bits % 4) + 1;
                let phases = [Phase::Claimed, Phase::Running, Phase::Lost, Phase::Failed, Phase::Succeeded];
                attempt.outcome.phase = phases[usize::from(bits) / 16 % phases.len()];
                attempt.outcome.reported_by_executor = by_executor;
                attempt.outcome =
                    Extended::new(AttemptOutcome::clone(&attempt.outcome), unknown(usize::from(bits / 11)));
                attempt.claim = Extended::new(Claim::clone(&attempt.claim), unknown(usize::from(bits / 13)));
                attempt.unknown = unknown(usize::from(bits / 17));
                attempt.started_at = (bits % 7 > 2).then_some(Timestamp(u64::from(bits % 7)));
                choices.fill_attempt(attempt);
            }
            if let Some((claim, attempt)) = record.attempts.last_key_value().filter(|_| flavour % 5 < 3) {
                let (chain, number, node) =
                    (u32::from(flavour % 2), attempt.claim.number, NodeId(u32::from(flavour % 3)));
                let (serial, claim, saved_at) = (u64::from(flavour % 4), *claim, Timestamp(u64::from(flavour % 7)));
                let blob = blob(usize::from(flavour % 6));
                let checkpoint = Checkpoint { chain, number, node, serial, claim, blob, saved_at, stored: None };
                record.checkpoint = Some(Box::new(Extended::new(checkpoint, unknown(usize::from(flavour / 5)))));
            }
            if let Some(stop) = stop {
                let kind = if stop % 2 == 0 { StopKind::Cancelled } else { StopKind::TimedOut };
                let dot = Dot { actor: actor(usize::from(stop % 3), 1), counter: 9 };
                let asked = StopRequest {
                    kind,
                    dot,
                    at: Timestamp(u64::from(stop / 2 % 2)),
                    reason: String::new(),
                    skipped: false,
                };
                record.request_stop(Extended::new(asked, unknown(usize::from(stop / 4))));
            }
            choices.fill_job(&mut record);
            if flavour.is_multiple_of(7) {
                let seal = Seal { expires_hour: 9, dot: first_dot(), at: Timestamp(u64::from(flavour % 2)) };
                record.seal(seal);
                record.seal = record.seal.map(|_| Box::new(Extended::new(seal, unknown(usize::from(flavour / 7)))));
            }
            record.unknown = unknown(usize::from(flavour));
            record
        },
    )
}

fn merged(first: &Job, second: &Job) -> Job {
    let mut merged = first.clone();
    merged.merge(second);
    merged
}

fn check_laws([a, b, c]: &[Job; 3]) {
    let ab = merged(a, b);
    let ba = merged(b, a);
    assert_eq!(ab, ba, "commutative");
    let ab_c = merged(&ab, c);
    let a_bc = merged(a, &merged(b, c));
    assert_eq!(ab_c, a_bc, "associative");
    assert_eq!(merged(&ab_c, a), ab_c, "idempotent: merging a copy again changes nothing");
    assert_eq!(merged(a, a), *a, "idempotent");
    assert_eq!((ab.version(), ab.state()), (ba.version(), ba.state()), "equal records have equal versions and states");
    assert_eq!(
        (ab_c.version(), ab_c.state()),
        (a_bc.version(), a_bc.state()),
        "equal records have equal versions and states"
    );
    assert_eq!(ab.has_replaced_part, a.has_replaced_part || b.has_replaced_part, "no seal drops this mark");
    if a != b {
        assert_ne!(a.version(), b.version(), "different records have different versions");
    }
}

/// The file has pairs of records that version 0.8.0 has written, each with the version that its merge had there.
#[test]
fn stored_records_keep_their_bytes_and_their_merges() {
    let pairs: Vec<(ByteBuf, ByteBuf, Version)> =
        rmp_serde::from_slice(include_bytes!("merges-0.8.0.msgpack")).unwrap();
    assert_eq!(pairs.len(), 12);
    for (first, second, version) in pairs {
        let [first, second] = [first, second].map(|bytes| {
            let record: Job = rmp_serde::from_slice(&bytes).unwrap();
            assert_eq!(record.version(), Version::of(&bytes), "{record:?}");
            record
        });
        assert_eq!((merged(&first, &second).version(), merged(&second, &first).version()), (version, version));
    }
}

fn known_part<T: Clone>(value: &Extended<T>) -> Box<Extended<T>> {
    Box::new(Extended::from(T::clone(value)))
}

/// The record as it was stored by a version that dropped unknown fields.
fn without_unknown(record: &Job) -> Job {
    let mut stripped = record.clone();
    let mut submission = Submission::clone(&record.submission);
    submission.unknown = UnknownFields::default();
    submission.spec.unknown = UnknownFields::default();
    stripped.submission = Arc::new(submission);
    stripped.unknown = UnknownFields::default();
    stripped.stop = record.stop.as_deref().map(known_part);
    stripped.checkpoint = record.checkpoint.as_deref().map(known_part);
    stripped.seal = record.seal.as_deref().map(known_part);
    for attempt in stripped.attempts.values_mut() {
        attempt.unknown = UnknownFields::default();
        attempt.outcome = AttemptOutcome::clone(&attempt.outcome).into();
        attempt.claim = Claim::clone(&attempt.claim).into();
    }
    stripped
}

proptest! {
    #![proptest_config(merge_cases())]

    #[test]
    fn copies_with_a_common_history_follow_the_merge_rules(steps in steps()) {
        for job in [new_record(), new_array()] {
            let copies = history(&job, &steps);
            for copy in &copies {
                prop_assert_eq!(copy.validate(), Ok(()), "records that nodes write are valid");
            }
            check_laws(&copies);
        }
    }

    #[test]
    fn unknown_fields_survive_a_merge_with_a_copy_without_them(record in arbitrary_record()) {
        let stripped = without_unknown(&record);
        prop_assert_eq!(&merged(&record, &stripped), &record);
        prop_assert_eq!(&merged(&stripped, &record), &record);
    }

    #[test]
    fn any_copies_follow_the_merge_rules(a in arbitrary_record(), b in arbitrary_record(), c in arbitrary_record()) {
        check_laws(&[a, b, c]);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: merge_cases().cases / 10, ..merge_cases() })]

    #[test]
    fn decoding_restores_the_encoded_record(steps in steps()) {
        for copy in history(&new_array(), &steps) {
            let packed = rmp_serde::to_vec_named(&copy).unwrap();
            let unpacked: Job = rmp_serde::from_slice(&packed).unwrap();
            prop_assert_eq!(unpacked.version(), copy.version());
            prop_assert_eq!(unpacked, copy);
        }
    }

    #[test]
    fn merging_never_reverts_an_outcome(steps in steps()) {
        let copies = history(&new_record(), &steps);
        let all = merged(&merged(&copies[0], &copies[1]), &copies[2]);
        let ended = |copy: &Job| copy.attempts.values().any(|attempt| attempt.outcome.phase == Phase::Succeeded);
        if copies.iter().any(ended) {
            prop_assert_eq!(all.state(), JobState::Succeeded);
        }
        for copy in &copies {
            for (dot, attempt) in &copy.attempts {
                prop_assert!(all.attempts[dot].outcome >= attempt.outcome);
            }
        }
        prop_assert!(copies.iter().all(|copy| all.stop >= copy.stop));
    }

    #[test]
    fn successive_attempts_never_overlap(ends in prop::collection::vec((any::<bool>(), 0_usize..3, 0_u8..4), 1..6)) {
        let mut owner = Writer { actor: actor(0, 1), next_write: 2, copy: new_record() };
        let mut executors: Vec<Writer> = (1..4).map(|node| Writer { actor: actor(node, 1), ..owner.clone() }).collect();
        for (at, (starts, executor, end)) in ends.into_iter().enumerate() {
            let time = Timestamp(at as u64);
            let executor = &mut executors[executor];
            let claim = owner.next_dot();
            owner.copy.claim(claim, executor.actor, time);
            executor.copy.merge(&owner.copy);
            if starts {
                let dot = executor.next_dot();
                executor.copy.start(dot, claim, time);
            }
            let phase = [Phase::Returned, Phase::Failed, Phase::Stopped, Phase::Succeeded][usize::from(end)];
            let (dot, reason) = (executor.next_dot(), String::new());
            executor.copy.advance(claim, AttemptOutcome { phase, reported_by_executor: true, dot, at: time, exit: None, reason });
            owner.copy.merge(&executor.copy);
        }
        prop_assert_eq!(owner.copy.overlaps(), vec![]);
    }
}

/// A record with two attempts on two executors. One owner claimed both, the second without knowing the first one's
/// outcome.
fn two_attempts(started: [bool; 2]) -> (Job, [Dot; 2]) {
    let claims = [2, 3].map(|counter| Dot { actor: actor(0, 1), counter });
    let mut record = new_record();
    for (at, claim) in claims.into_iter().enumerate() {
        record.claim(claim, actor(1 + at, 1), Timestamp(1));
        if started[at] {
            record.start(Dot { actor: actor(1 + at, 1), counter: 1 }, claim, Timestamp(2));
        }
    }
    (record, claims)
}

fn observed_loss(dot: Dot) -> AttemptOutcome {
    AttemptOutcome {
        phase: Phase::Lost,
        reported_by_executor: false,
        dot,
        at: Timestamp(3),
        exit: None,
        reason: String::new(),
    }
}

#[test]
fn concurrent_attempts_overlap_for_certain() {
    let (record, [first, second]) = two_attempts([true, true]);
    assert_eq!(record.overlaps(), [Overlap { first, second, certain: true }]);
    let (record, _) = two_attempts([true, false]);
    assert_eq!(record.overlaps(), [], "an attempt that was only claimed did not run");
}

#[test]
fn lost_attempt_may_overlap_its_successor_until_its_executor_reports() {
    let (mut record, [first, second]) = two_attempts([true, true]);
    let observer = |counter| Dot { actor: actor(0, 1), counter };
    record.advance(first, observed_loss(observer(4)));
    assert_eq!(record.overlaps(), [Overlap { first, second, certain: false }]);
    let word = Dot { actor: actor(1, 1), counter: 2 };
    record.advance(first, AttemptOutcome { phase: Phase::Failed, reported_by_executor: true, ..observed_loss(word) });
    assert_eq!(
        record.overlaps(),
        [Overlap { first, second, certain: true }],
        "the executor reports that the attempt continued"
    );
}

#[test]
fn executor_report_replaces_an_observed_loss() {
    for phase in [Phase::Lost, Phase::Returned, Phase::Failed, Phase::Stopped, Phase::Succeeded] {
        let (mut opinion, [claim, _]) = two_attempts([true, false]);
        let mut word = opinion.clone();
        opinion.advance(claim, observed_loss(Dot { actor: actor(0, 1), counter: 4 }));
        let dot = Dot { actor: actor(1, 1), counter: 2 };
        let said = AttemptOutcome { phase, reported_by_executor: true, ..observed_loss(dot) };
        word.advance(claim, said.clone());
        assert_eq!(merged(&opinion, &word).attempts[&claim].outcome, said);
        assert_eq!(merged(&word, &opinion).attempts[&claim].outcome, said);
    }
}

#[test]
fn job_result_is_that_of_the_succeeded_or_else_the_latest_attempt() {
    let (mut record, [first, second]) = two_attempts([true, true]);
    let mut counter = 10;
    let mut dot = || {
        counter += 1;
        Dot { actor: actor(0, 1), counter }
    };
    let shown = |record: &Job| record.result().map(|(attempt, result)| (attempt.claim.number, result.blob()));
    assert_eq!(shown(&record), None);
    record.save_result_and_tails(dot(), first, Some(ResultRef::posted(1, blob(1))), LogTails::default());
    record.save_result_and_tails(dot(), first, Some(ResultRef::posted(2, blob(2))), LogTails::default());
    assert_eq!(shown(&record), Some((1, blob(2))), "the last result that the attempt posted");
    let mut succeeded = observed_loss(dot());
    (succeeded.phase, succeeded.reported_by_executor) = (Phase::Succeeded, true);
    let mut silent = record.clone();
    silent.advance(second, succeeded.clone());
    assert_eq!(shown(&silent), Some((1, blob(2))), "the succeeded attempt has no result");
    record.save_result_and_tails(dot(), second, Some(ResultRef::posted(1, blob(3))), LogTails::default());
    assert_eq!(shown(&record), Some((2, blob(3))), "while both run, the newer attempt's result");
    record.advance(first, succeeded);
    assert_eq!(shown(&record), Some((1, blob(2))), "the succeeded attempt's result, whatever others posted");
}

#[test]
fn attempts_in_two_generations_of_a_node_never_overlap() {
    let claims = [2, 3].map(|counter| Dot { actor: actor(0, 1), counter });
    let mut record = new_record();
    record.claim(claims[0], actor(1, 1), Timestamp(1));
    record.start(Dot { actor: actor(1, 1), counter: 1 }, claims[0], Timestamp(2));
    record.advance(claims[0], observed_loss(Dot { actor: actor(0, 1), counter: 4 }));
    record.claim(claims[1], actor(1, 2), Timestamp(4));
    record.start(Dot { actor: actor(1, 2), counter: 1 }, claims[1], Timestamp(5));
    assert_eq!(record.overlaps(), [], "all pods of a generation end before the next one begins");
}

#[test]
fn outcome_reported_by_a_later_generation_leaves_an_overlap_uncertain() {
    for (phase, ended_at) in [(Phase::Lost, 1_000), (Phase::Lost, 5_000), (Phase::Returned, 1_000)] {
        let (mut record, [first, second]) = two_attempts([true, true]);
        let dot = Dot { actor: actor(1, 2), counter: 1 };
        let (at, exit) = (Timestamp(ended_at), Some(Exit::KILLED));
        record.advance(first, AttemptOutcome { phase, reported_by_executor: true, at, exit, ..observed_loss(dot) });
        assert_eq!(record.overlaps(), [Overlap { first, second, certain: false }]);
    }
}

#[test]
fn loss_reported_after_a_restart_leaves_an_overlap_uncertain() {
    let (mut record, [first, second]) = two_attempts([true, true]);
    let dot = Dot { actor: actor(1, 2), counter: 1 };
    record.advance(first, AttemptOutcome { reported_by_executor: true, ..observed_loss(dot) });
    assert_eq!(
        record.overlaps(),
        [Overlap { first, second, certain: false }],
        "the first attempt may have ended before the second began"
    );
}

// ---- The ring ------------------------------------------------------------------------------------------------

const PARTITIONS: u32 = 256;

fn node_info(node: u32, weight: u16) -> NodeInfo {
    let addr = "127.0.0.1:1".parse().unwrap();
    NodeInfo {
        node: NodeId(node),
        name: format!("n{node}"),
        generation: Generation(1),
        incarnation: Incarnation(0),
        cluster_addr: addr,
        http_addr: addr,
        status: Status::Serving,
        revision: 0,
        capacity: Resources::default(),
        gpus: Vec::new(),
        weight,
        load: Load::default(),
        idle_since: None,
        leaves_when_idle: false,
        lacks_root: false,
        waiting: Vec::new(),
        services: Vec::new(),
        labels: BTreeMap::new(),
        drivers: BTreeSet::from([Driver::Process]),
        held_partitions: PartitionSet::default(),
        ring: Fingerprint::default(),
        cluster: ClusterSettings {
            name: "laws".into(),
            partitions: PARTITIONS,
            replicas: 3,
            forget_after: Duration::from_secs(60),
        },
        wire_version: WIRE_VERSION,
        version: String::new(),
        feature_level: FEATURE_LEVEL,
        suspicions: BTreeMap::new(),
        departed: BTreeMap::new(),
        dismissed: BTreeMap::new(),
        awaited: None,
        hides_alias: false,
    }
}

fn view_of(members: impl IntoIterator<Item = (u32, u16)>) -> ClusterView {
    let member = |(node, weight)| {
        let member = Member { info: node_info(node, weight), state: MemberState::Alive, since: Moment::START };
        (NodeId(node), member)
    };
    members.into_iter().map(member).collect()
}

fn equal_view(nodes: &BTreeSet<u32>) -> ClusterView {
    view_of(nodes.iter().map(|node| (*node, 1)))
}

fn some_nodes(range: std::ops::Range<usize>) -> impl Strategy<Value = BTreeSet<u32>> {
    prop::collection::btree_set(any::<u32>(), range)
}

fn lists(placement: &Placement) -> Vec<(Vec<NodeId>, Vec<NodeId>)> {
    let lists =
        |partition| (placement.preference_list(partition).to_vec(), placement.active_replicas(partition).to_vec());
    placement.all().map(lists).collect()
}

proptest! {
    #![proptest_config(ring_cases())]

    #[test]
    fn new_node_displaces_at_most_one_node(nodes in some_nodes(1..9), new_node in any::<u32>(), replicas in 1_u32..5) {
        prop_assume!(!nodes.contains(&new_node));
        let before = Placement::new(&equal_view(&nodes), PARTITIONS, replicas);
        let mut with = nodes.clone();
        with.insert(new_node);
        let after = Placement::new(&equal_view(&with), PARTITIONS, replicas);
        for partition in before.all() {
            let mut others: Vec<NodeId> = after.preference_list(partition).to_vec();
            others.retain(|node| *node != NodeId(new_node));
            prop_assert_eq!(&others[..], &before.preference_list(partition)[..others.len()]);
            prop_assert!(before.preference_list(partition).len() - others.len() <= 1);
        }
    }

    #[test]
    fn preference_lists_have_as_many_distinct_nodes_as_possible(nodes in some_nodes(1..7), replicas in 1_u32..6) {
        let placement = Placement::new(&equal_view(&nodes), PARTITIONS, replicas);
        let length = nodes.len().min(replicas as usize);
        for (preferred, active) in lists(&placement) {
            prop_assert_eq!(preferred.len(), length);
            prop_assert_eq!(preferred.iter().collect::<BTreeSet<_>>().len(), length);
            prop_assert_eq!(preferred, active);
        }
        let walk = placement.walk(ObjectId(u128::from(replicas)));
        prop_assert_eq!(walk.len(), nodes.len());
        prop_assert_eq!(walk.into_iter().map(|node| node.0).collect::<BTreeSet<_>>(), nodes);
    }

    #[test]
    fn down_node_keeps_its_place_but_is_not_active(nodes in some_nodes(2..8), pick in any::<prop::sample::Index>()) {
        let mut view = equal_view(&nodes);
        let before = Placement::new(&view, PARTITIONS, 3);
        let down_node = NodeId(*pick.get(&nodes.iter().copied().collect::<Vec<_>>()));
        for (state, status) in [
            (MemberState::Down, Status::Serving),
            (MemberState::Alive, Status::Restarting),
            (MemberState::Alive, Status::ReadOnly),
        ] {
            let member = view.get_mut(&down_node).expect("the view has this member");
            (member.state, member.info.status) = (state, status);
            let after = Placement::new(&view, PARTITIONS, 3);
            for partition in before.all() {
                prop_assert_eq!(before.preference_list(partition), after.preference_list(partition));
                let mut expected = before.active_replicas(partition).to_vec();
                expected.retain(|node| *node != down_node);
                prop_assert_eq!(&after.active_replicas(partition)[..expected.len()], &expected[..]);
                prop_assert_eq!(after.active_replicas(partition).len(), 3.min(nodes.len() - 1));
                prop_assert!(!after.active_replicas(partition).contains(&down_node));
            }
            prop_assert_ne!(before.fingerprint(), after.fingerprint());
        }
    }

    #[test]
    fn leaving_and_joining_nodes_are_not_on_the_ring(nodes in some_nodes(2..8), pick in any::<prop::sample::Index>()) {
        let mut view = equal_view(&nodes);
        let removed = NodeId(*pick.get(&nodes.iter().copied().collect::<Vec<_>>()));
        let mut rest = view.clone();
        rest.remove(&removed);
        let without = Placement::new(&rest, PARTITIONS, 3);
        for (state, status) in [
            (MemberState::Left, Status::Left),
            (MemberState::Alive, Status::Draining),
            (MemberState::Alive, Status::Joining),
        ] {
            let member = view.get_mut(&removed).expect("the view has this member");
            (member.state, member.info.status) = (state, status);
            let placement = Placement::new(&view, PARTITIONS, 3);
            prop_assert_eq!(lists(&placement), lists(&without));
            prop_assert_eq!(placement.fingerprint(), without.fingerprint());
        }
    }

    #[test]
    fn equal_views_give_equal_placements(members in prop::collection::btree_map(any::<u32>(), 1_u16..4, 1..7)) {
        let forwards = view_of(members.iter().map(|(node, weight)| (*node, *weight)));
        let backwards = view_of(members.iter().rev().map(|(node, weight)| (*node, *weight)));
        let (first, second) = (Placement::new(&forwards, 64, 3), Placement::new(&backwards, 64, 3));
        prop_assert_eq!(first.fingerprint(), second.fingerprint());
        prop_assert_eq!(lists(&first), lists(&second));
    }
}

#[test]
fn draining_nodes_stay_active_if_no_other_node_is_left() {
    let mut view = equal_view(&BTreeSet::from([1, 2]));
    for member in view.values_mut() {
        member.info.status = Status::Draining;
    }
    let placement = Placement::new(&view, PARTITIONS, 3);
    assert!(placement.all().all(|partition| placement.active_replicas(partition).len() == 2));
    view.get_mut(&NodeId(1)).unwrap().state = MemberState::Down;
    let placement = Placement::new(&view, PARTITIONS, 3);
    assert!(placement.all().all(|partition| placement.active_replicas(partition) == [NodeId(2)]));
}

/// Clusters that are the same in every run, so the limits for their shares hold always, not only probably.
fn fixed_clusters(size: u32) -> impl Iterator<Item = BTreeSet<u32>> {
    (0..12_u32).map(move |cluster| (0..size).map(|node| (cluster * 1_000 + node).wrapping_mul(0x9e37_79b9)).collect())
}

#[test]
fn new_node_takes_about_one_nth_of_the_partitions() {
    for size in [3, 8, 15] {
        let mut shares = Vec::new();
        for nodes in fixed_clusters(size) {
            let view = equal_view(&nodes);
            let mut without = view.clone();
            let new_node = without.pop_first().expect("the cluster has several nodes").0;
            let (before, after) = (Placement::new(&without, 1_024, 1), Placement::new(&view, 1_024, 1));
            let moved: Vec<Partition> =
                after.all().filter(|p| before.preference_list(*p) != after.preference_list(*p)).collect();
            assert!(moved.iter().all(|partition| after.owner(*partition) == Some(new_node)));
            shares.push(moved.len() as f64 / 1_024.0 * f64::from(size));
        }
        let mean = shares.iter().sum::<f64>() / shares.len() as f64;
        assert!((0.8..1.25).contains(&mean), "of {size}: {shares:?}");
        assert!(shares.iter().all(|share| (0.4..2.0).contains(share)), "of {size}: {shares:?}");
    }
}

#[test]
fn owned_partitions_are_proportional_to_weights() {
    let mut ratios = Vec::new();
    for nodes in fixed_clusters(5) {
        let heavy = *nodes.first().expect("the cluster has several nodes");
        let view = view_of(nodes.iter().map(|node| (*node, if *node == heavy { 4 } else { 1 })));
        let placement = Placement::new(&view, 1_024, 3);
        let owned = placement.all().filter(|partition| placement.owner(*partition) == Some(NodeId(heavy))).count();
        ratios.push(owned as f64 / (1_024.0 * 4.0 / 8.0));
    }
    let mean = ratios.iter().sum::<f64>() / ratios.len() as f64;
    assert!((0.9..1.1).contains(&mean), "{ratios:?}");
    assert!(ratios.iter().all(|ratio| (0.7..1.3).contains(ratio)), "{ratios:?}");
}

#[test]
fn checkpoint_is_replaced_only_by_one_that_continues_more() {
    let mut record = new_record();
    let claim_by = |record: &mut Job, counter, node| {
        let dot = Dot { actor: actor(0, 1), counter };
        record.claim(dot, actor(node, 1), Timestamp(counter));
        dot
    };
    let save = |record: &mut Job, counter, claim: Dot, serial| {
        let attempt = &record.attempts[&claim].claim;
        let (chain, number, node) = (attempt.chain(), attempt.number, attempt.executor.node);
        let (dot, blob) = (Dot { actor: actor(node.0 as usize, 1), counter }, blob(counter as usize));
        record.save_checkpoint(
            dot,
            Checkpoint { chain, number, node, serial, claim, blob, saved_at: Timestamp(1), stored: None },
        )
    };
    let first = claim_by(&mut record, 2, 1);
    assert!(save(&mut record, 1, first, 1) && save(&mut record, 2, first, 2));
    let cut_off = record.clone();
    let second = claim_by(&mut record, 3, 2);
    assert_eq!(record.attempts[&second].claim.resumed_from, Some(0));
    assert!(save(&mut record, 1, second, 1), "a continuing attempt's checkpoint replaces the one it continues");

    // The first attempt is cut off and continues to save. Its checkpoints replace nothing, however many there are.
    let mut cut_off = cut_off;
    assert!(save(&mut cut_off, 3, first, 50));
    let merged = merged(&cut_off, &record);
    assert_eq!(merged.checkpoint, record.checkpoint);
    assert_eq!(merged.blobs().len(), 1, "only the newest checkpoint is kept");
}

#[test]
fn record_without_newer_fields_is_still_read() {
    let mut record = new_record();
    record.claim(Dot { actor: actor(0, 1), counter: 2 }, actor(1, 1), Timestamp(2));
    // Field names are part of the encoding, so a name that does not occur was not written. Older versions read and
    // write such records in the same way.
    let packed = rmp_serde::to_vec_named(&record).unwrap();
    for added in ["checkpoint", "progress", "result", "tails", "resumed_from"] {
        let is_written = packed.windows(added.len()).any(|part| part == added.as_bytes());
        assert!(!is_written, "{added} is written only if it has a value");
    }
    assert_eq!(rmp_serde::from_slice::<Job>(&packed).unwrap(), record);
}

fn daily_usage() -> impl Strategy<Value = DailyUsage> {
    let number = (any::<u64>(), 14..64_u32).prop_map(|(bits, shift)| bits >> shift);
    let counters = prop::collection::vec((0..2_u32, 1..3_u64, 0..12_u8, prop::array::uniform4(number)), 0..20);
    let time = || prop::option::of((0..9_u64).prop_map(Timestamp));
    (counters, time(), time()).prop_map(|(counters, first_use, uncounted_until)| {
        let mut usage = DailyUsage { first_use, uncounted_until, ..DailyUsage::default() };
        for (node, generation, person, [jobs, slot_ms, cpu_ms, gpu_ms]) in counters {
            let actor = Actor { node: NodeId(node), generation: Generation(generation) };
            usage.starts.insert(actor.node, Timestamp(jobs));
            usage
                .counters
                .entry(actor)
                .or_default()
                .insert(person.to_string(), UsageCounts { jobs, slot_ms, cpu_ms, gpu_ms });
        }
        usage
    })
}

proptest! {
    #![proptest_config(merge_cases())]

    #[test]
    fn usage_merges_by_the_laws_also_in_pages(a in daily_usage(), b in daily_usage(), c in daily_usage()) {
        let stored = |usage: &DailyUsage| DailyUsage::unpack(&usage.clone().pack()).unwrap();
        let join = |one: &DailyUsage, other: &DailyUsage| {
            let mut both = one.clone();
            both.merge(other.clone());
            both
        };
        prop_assert_eq!(join(&a, &b), join(&b, &a));
        prop_assert_eq!(join(&join(&a, &b), &c), join(&a, &join(&b, &c)));
        prop_assert_eq!(&join(&a, &a), &a);
        prop_assert_eq!(join(&stored(&a), &stored(&b)).pack(), join(&a, &b).pack());
        let read = stored(&a);
        for (actor, people) in &a.counters {
            for (person, exact) in people {
                let rounded = read.counters[actor][person];
                prop_assert_eq!(rounded.jobs, exact.jobs);
                prop_assert!((exact.cpu_ms - exact.cpu_ms / 500_000..=exact.cpu_ms).contains(&rounded.cpu_ms));
            }
        }
    }
}

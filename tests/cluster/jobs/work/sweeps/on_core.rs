//! Carries out commands with the pure core and records in memory. Ids are random, and hours pass between the commands.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flockwork_model::dependency::Condition;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::time::Timestamp;
use flockwork_model::work::names::{Candidate, Target, pick};
use flockwork_model::work::{Fact, Parts, Reach, Row, Run, Tasks, Work};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{Command, Response, System, TASKS};
use crate::jobs::work::search::search;

const HOUR: Duration = Duration::from_secs(3_600);
const RETENTION_HOURS: u32 = 7 * 24;

#[derive(Clone)]
struct Record {
    fact: Fact,
    job: usize,
    row: u32,
    from: Option<usize>,
    checkpoint: Option<usize>,
}

pub struct Core {
    rng: StdRng,
    now: Timestamp,
    /// The id and the name of each job.
    jobs: Vec<(ObjectId, u8)>,
    records: BTreeMap<ObjectId, Record>,
}

impl Core {
    pub fn new(seed: u64) -> Self {
        Self { rng: StdRng::seed_from_u64(seed), now: Timestamp(1 << 40), jobs: Vec::new(), records: BTreeMap::new() }
    }

    /// Reads a work as it will be in `hour`.
    fn work(&self, id: ObjectId, hour: u32) -> Work {
        let is_stored = |fact: &&Fact| !fact.state.is_terminal() || fact.last_hour >= Some(hour);
        let stored = self.records.values().map(|record| &record.fact).filter(is_stored);
        search(&Vec::from_iter(stored), id, Reach::Whole)
    }

    fn submit(&mut self, name: u8, is_array: bool, retry_of: Option<ObjectId>, rows: &[(u32, Option<usize>)]) {
        let (id, job) = (ObjectId(self.rng.random()), self.jobs.len());
        let fact = Fact { retry_of, retention: HOUR * RETENTION_HOURS, ..Fact::new(id, JobState::Running, self.now) };
        self.jobs.push((id, name));
        for &(row, from) in rows {
            let mut fact = fact.clone();
            if is_array {
                (fact.id, fact.task_of, fact.retry_of) = (id.of_task(row), Some(id), None);
            }
            self.records.insert(fact.id, Record { fact, job, row, from, checkpoint: from });
        }
        if is_array {
            let parts = Parts::Tasks(Tasks { numbers: rows.iter().map(|(row, _)| *row).collect(), ..Tasks::default() });
            self.records.insert(id, Record { fact: Fact { parts, ..fact }, job, row: 0, from: None, checkpoint: None });
        }
    }

    fn retry(&mut self, old: ObjectId, resume: bool) -> Response {
        let (work, record, mut rows) = (self.work(old, 0), &self.records[&old], Vec::new());
        let numbers: Vec<Option<u32>> = match record.fact.tasks() {
            Some(tasks) => work.to_retry(old).unwrap_or_else(|| tasks.numbers.clone()).into_iter().map(Some).collect(),
            None => vec![work.number_of(old)],
        };
        for number in numbers {
            let row = work.row(number).unwrap();
            let saved = row.to_resume().copied().filter(|_| resume);
            let checkpoint_of = |run: Run| self.records[&run.job].checkpoint;
            let is_overtaken = row
                .overtaken(old)
                .is_some_and(|(own, newer)| own.is_removed || checkpoint_of(own) != checkpoint_of(newer));
            if saved.is_some_and(|run| run.is_removed || is_overtaken) {
                return None;
            }
            rows.push((number.unwrap_or(0), saved.and_then(checkpoint_of)));
        }
        if resume && rows.iter().all(|(_, from)| from.is_none()) {
            return None;
        }
        self.submit(self.jobs[record.job].1, record.fact.tasks().is_some(), Some(old), &rows);
        Some(rows.iter().map(|(row, _)| row.to_string()).collect())
    }

    fn end(&mut self, job: usize, saves: u8, state_of: impl Fn(u32) -> JobState) {
        for Record { fact, row, checkpoint, .. } in self.records.values_mut().filter(|record| record.job == job) {
            let rows = fact.tasks().map_or_else(|| BTreeSet::from([*row]), |tasks| tasks.numbers.clone());
            fact.state = rows.into_iter().map(&state_of).min_by_key(|state| *state == JobState::Succeeded).unwrap();
            if saves >> *row & 1 == 1 {
                *checkpoint = Some(job);
            }
            fact.has_checkpoint = checkpoint.is_some();
            fact.last_hour = fact.last_hour.max(Some(self.now.hour() + RETENTION_HOURS));
        }
    }

    /// Does the hourly round, and returns the rows as they will be at the latest date of a job of the work.
    fn lasting_rows(&mut self, id: ObjectId) -> Vec<String> {
        let work = self.work(id, 0);
        let keep = work.to_keep(self.now);
        for job in keep.jobs {
            self.records.get_mut(&job).unwrap().fact.last_hour = Some(keep.last_hour);
        }
        let latest = &work.members().iter().max_by_key(|member| member.fact.last_hour).unwrap().fact;
        let late = self.work(latest.id, latest.last_hour.unwrap_or(0));
        let line = |row: &Row| {
            let run = row.counted();
            let state = if run.state.is_terminal() { run.state.as_str() } else { "open" };
            run.is_stored.then(|| format!("{} by {} {state}", row.number.unwrap_or(0), self.records[&run.job].job))
        };
        // Without a newer failure that has expired, an older run that never ends would count.
        let has_ended = work.members().iter().all(|member| member.fact.state.is_terminal());
        if has_ended {
            assert_eq!((late.last_hour(self.now + HOUR), late.to_keep(self.now + HOUR).jobs), (keep.last_hour, vec![]));
        }
        if has_ended { late } else { work }.rows().iter().filter_map(line).collect()
    }

    fn files(&self, id: ObjectId, is_reader: bool) -> Response {
        let named = &self.records[&id];
        let run_of = |row: &Row| {
            &self.records[&if is_reader { row.for_reader(id, named.fact.state) } else { row.for_fetch(id) }.job]
        };
        let mut runs = if named.fact.tasks().is_some() {
            self.work(id, 0).rows().iter().map(run_of).collect()
        } else {
            vec![named]
        };
        if is_reader && runs.iter().chain([&named]).any(|run| run.fact.is_removed) {
            return None;
        }
        runs.retain(|run| run.fact.state.is_terminal() && !run.fact.is_removed);
        let writers = runs.into_iter().filter_map(|run| {
            let writer = if run.fact.state == JobState::Cancelled { run.from? } else { run.job };
            self.records.values().find(|record| (record.job, record.row) == (writer, run.row))
        });
        Some(writers.map(|run| format!("{} by {} from {:?}", run.row, run.job, run.from)).collect())
    }
}

impl System<(Command, usize)> for Core {
    async fn run(&mut self, (command, job): (Command, usize)) -> Response {
        self.now = self.now + HOUR * 2;
        let id = self.jobs.get(job).map_or(ObjectId(0), |(id, _)| *id);
        match command {
            Command::Submit { is_array, name } => {
                let rows = if is_array { 1..=TASKS } else { 0..=0 };
                self.submit(name, is_array, None, &Vec::from_iter(rows.map(|row| (row, None))));
            }
            Command::Retry { task, resume } => return self.retry(task.map_or(id, |row| id.of_task(row)), resume),
            Command::End { fails, saves } => {
                self.end(job, saves, |row| if fails >> row & 1 == 1 { JobState::Failed } else { JobState::Succeeded });
            }
            Command::Cancel => self.end(job, 0, |_| JobState::Cancelled),
            Command::Remove => self.records.values_mut().for_each(|record| record.fact.is_removed |= record.job == job),
            Command::Keep { days } => {
                let fact = &mut self.records.get_mut(&id).unwrap().fact;
                fact.last_hour = fact.last_hour.max(Some(self.now.hour() + days * 24));
                return Some(self.lasting_rows(id));
            }
            Command::Results => return Some(self.lasting_rows(id)),
            Command::Fetch => return self.files(id, false),
            Command::Read => return self.files(id, true),
            Command::Find { name } => {
                let named = self.jobs.iter().filter(|(_, other)| *other == name);
                let found = pick(named.map(|(id, _)| candidate(&self.records[id].fact, None)).collect(), "ana", false)?;
                return Some(vec![self.jobs.iter().position(|(id, _)| found.target == Target::Job(*id))?.to_string()]);
            }
        }
        Some(Vec::new())
    }
}

fn candidate(fact: &Fact, os_user: Option<&str>) -> Candidate {
    let Fact { id: job, submitted_at, retry_of, state, .. } = *fact;
    let (is_unfinished, os_user) = (!state.is_terminal(), os_user.map(str::to_owned));
    Candidate { job, target: Target::Job(job), submitted_at, is_unfinished, retry_of, os_user }
}

/// Returns a job whose id is its submit time.
fn job(at: u64, state: JobState, retry_of: Option<u128>) -> Fact {
    Fact { retry_of: retry_of.map(ObjectId), ..Fact::new(ObjectId(at.into()), state, Timestamp(at)) }
}

fn counted<const N: usize>(facts: [Fact; N]) -> u128 {
    Work::of(facts.map(Arc::new)).row(None).unwrap().counted().job.0
}

#[test]
fn retry_is_newer_than_its_source_whatever_the_clocks_say() {
    assert_eq!(counted([job(9, JobState::Succeeded, None), job(2, JobState::Succeeded, Some(9))]), 2);
}

#[test]
fn success_is_void_once_its_input_was_made_again() {
    let (old, retry) = (job(1, JobState::Succeeded, None), job(2, JobState::Failed, Some(1)));
    assert_eq!(counted([old.clone(), retry.clone()]), 1);
    assert_eq!(counted([old, Fact { after: [(ObjectId(7), Condition::Succeeded)].into(), ..retry }]), 2);
}

#[test]
fn job_without_an_os_user_counts_as_everybodys() {
    let of = |at, user| candidate(&job(at, JobState::Succeeded, None), user);
    let found = pick(vec![of(1, Some("ana")), of(2, None), of(3, Some("ben"))], "ana", false).unwrap();
    assert_eq!((found.target, found.rival), (Target::Job(ObjectId(2)), Some(Target::Job(ObjectId(3)))));
}

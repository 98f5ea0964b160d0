//! A `Row` chooses among the runs of one task or job: the run that counts, and the checkpoint to continue from.

use std::collections::{BTreeMap, BTreeSet};

use super::{Member, Tasks, Work};
use crate::id::ObjectId;
use crate::job::JobState;

/// A job for a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Run {
    pub job: ObjectId,
    /// The array of the job, or else the job itself.
    pub member: ObjectId,
    pub state: JobState,
    /// False for a task that was not created, or has expired.
    pub is_stored: bool,
    pub is_removed: bool,
    pub saved: Option<Saved>,
    has_new_input: bool,
}

impl Run {
    /// The id as commands accept it: `ARRAY.NUMBER` for a task.
    pub fn shown_id(&self) -> String {
        if self.job == self.member {
            self.job.to_string()
        } else {
            format!("{}.{}", self.member, self.job.task_number())
        }
    }
}

/// The record that names the checkpoint of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Saved {
    InJob,
    /// The task is not stored, and its array has the checkpoint with which it was to begin.
    InArray,
}

/// A task, step or single job with its runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Row {
    /// The number of a task.
    pub number: Option<u32>,
    /// At least one. The oldest is first.
    runs: Vec<Run>,
}

impl Row {
    /// The oldest is first.
    pub fn runs(&self) -> &[Run] {
        &self.runs
    }

    /// Returns the run that counts: the newest if it is unfinished, else the newest success, else the newest.
    pub fn counted(&self) -> &Run {
        let newest = self.newest();
        self.ended().filter(|_| newest.state.is_terminal()).unwrap_or(newest)
    }

    /// Returns the run that counts among those that have ended.
    pub fn ended(&self) -> Option<&Run> {
        self.valid().find(|run| run.state == JobState::Succeeded).or_else(|| self.valid().next())
    }

    pub fn newest(&self) -> &Run {
        self.runs.last().expect("a row is created with a run")
    }

    /// Returns the run whose files `fetch` of the member `named` gives.
    pub fn for_fetch(&self, named: ObjectId) -> &Run {
        self.unless_removed(self.counted(), named)
    }

    /// Returns the run whose files a reader of the member `named` gets. If its `state` is a success, it gives only successes.
    pub fn for_reader(&self, named: ObjectId, state: JobState) -> &Run {
        let success = self.runs.iter().rfind(|run| run.state == JobState::Succeeded && state == JobState::Succeeded);
        self.unless_removed(success.or_else(|| self.ended()).unwrap_or_else(|| self.newest()), named)
    }

    /// Whether the member `named` has a success, and a retry has a newer one.
    pub fn is_redone(&self, named: ObjectId) -> bool {
        let successes = self.runs.iter().filter(|run| run.state == JobState::Succeeded);
        successes.rev().skip(1).any(|run| run.member == named)
    }

    /// If a redo was removed, the named member gives its own success.
    fn unless_removed<'a>(&'a self, chosen: &'a Run, named: ObjectId) -> &'a Run {
        let is_own_success = |run: &&Run| run.member == named && run.state == JobState::Succeeded && !run.is_removed;
        if chosen.is_removed { self.runs.iter().find(is_own_success).unwrap_or(chosen) } else { chosen }
    }

    /// Whether the row has a success whose files are still there.
    pub fn is_done(&self) -> bool {
        self.ended().is_some_and(|run| run.state == JobState::Succeeded && !run.is_removed)
    }

    /// Returns the newest ended run with a checkpoint. A removed one is the last choice, so that the caller can name it.
    pub fn to_resume(&self) -> Option<&Run> {
        self.valid().filter(|run| run.saved.is_some()).min_by_key(|run| run.is_removed)
    }

    /// Returns the run of the job or array `named`, and a newer run that [`to_resume`](Self::to_resume) prefers.
    ///
    /// A task that was retried alone still belongs to its array, because no other id stands for all tasks.
    pub fn overtaken(&self, named: ObjectId) -> Option<(Run, Run)> {
        let chosen = *self.to_resume()?;
        let mut older = self.runs.iter().take_while(|run| run.job != chosen.job);
        let own = *older.find(|run| run.job == named || run.member == named)?;
        let belongs_to_named = own.job != named && chosen.job == chosen.member;
        (!belongs_to_named).then_some((own, chosen))
    }

    /// Returns the ended runs that had the newest input, the newest first.
    fn valid(&self) -> impl Iterator<Item = &Run> {
        let from = self.runs.iter().rposition(|run| run.has_new_input && run.state.is_terminal()).unwrap_or(0);
        self.runs[from..].iter().rev().filter(|run| run.state.is_terminal())
    }
}

impl Work {
    /// Returns all rows, in the order of their numbers.
    pub fn rows(&self) -> Vec<Row> {
        let mut rows: BTreeMap<_, Vec<Run>> = BTreeMap::new();
        for member in self.members.iter().filter(|member| member.fact.steps().is_empty()) {
            let Some(tasks) = member.fact.tasks() else {
                rows.entry((member.number, member.first)).or_default().push(own_run(member));
                continue;
            };
            // The id of a task needs a hash, which is the same for all tasks.
            let zero = member.fact.id.of_task(0);
            for number in &tasks.numbers {
                let run = self.task_run(member, tasks, ObjectId(zero.0 | u128::from(*number)));
                rows.entry((Some(*number), member.first)).or_default().push(run);
            }
        }
        rows.into_iter().map(|((number, _), runs)| Row { number, runs }).collect()
    }

    /// Returns the row with this number in a work that has one first job. A single job has no number.
    pub fn row(&self, number: Option<u32>) -> Option<Row> {
        let members = self.members.iter().filter(|member| number.is_none_or(|number| member.has(number)));
        let run_of = |member: &Member| match member.fact.tasks().zip(number) {
            Some((tasks, number)) => self.task_run(member, tasks, member.fact.id.of_task(number)),
            None => own_run(member),
        };
        let runs: Vec<Run> = members.map(run_of).collect();
        (!runs.is_empty()).then_some(Row { number, runs })
    }

    /// Returns the tasks that did not succeed in `array`, and that no other run has done.
    pub fn open_tasks(&self, array: ObjectId) -> BTreeSet<u32> {
        self.unsuccessful_rows(array).filter(|row| !row.is_done()).filter_map(|row| row.number).collect()
    }

    /// Returns the tasks for a retry of `array`: the open ones, else those that did not succeed in it. `None` means all.
    pub fn to_retry(&self, array: ObjectId) -> Option<BTreeSet<u32>> {
        let mut numbers = self.open_tasks(array);
        if numbers.is_empty() {
            numbers.extend(self.unsuccessful_rows(array).filter_map(|row| row.number));
        }
        (!numbers.is_empty()).then_some(numbers)
    }

    fn unsuccessful_rows(&self, array: ObjectId) -> impl Iterator<Item = Row> {
        let is_unsuccessful = move |run: &Run| run.member == array && run.state != JobState::Succeeded;
        self.rows().into_iter().filter(move |row| row.runs.iter().any(is_unsuccessful))
    }

    fn task_run(&self, array: &Member, tasks: &Tasks, job: ObjectId) -> Run {
        let of_array = Run { job, ..own_run(array) };
        if let Some(task) = self.tasks.get(&job) {
            let saved = task.has_checkpoint.then_some(Saved::InJob);
            return Run { state: task.state, is_removed: task.is_removed, saved, ..of_array };
        }
        let state = match (array.fact.state.is_terminal(), tasks.have_all_succeeded) {
            (false, _) => JobState::Pending,
            (true, true) => JobState::Succeeded,
            (true, false) => JobState::Cancelled,
        };
        let saved = tasks.resumed.contains(&job.task_number()).then_some(Saved::InArray);
        Run { state, is_stored: false, saved, ..of_array }
    }
}

fn own_run(Member { fact, has_new_input, .. }: &Member) -> Run {
    Run {
        job: fact.id,
        member: fact.id,
        state: fact.state,
        is_stored: true,
        is_removed: fact.is_removed,
        saved: fact.has_checkpoint.then_some(Saved::InJob),
        has_new_input: *has_new_input,
    }
}

//! The reference model of jobs and their retries. It shares no code with the product.

use super::{Command, Response, TASKS};

#[derive(Clone, Copy)]
struct Job {
    work: usize,
    name: u8,
    is_array: bool,
    is_removed: bool,
}

#[derive(Clone, Copy)]
struct Run {
    job: usize,
    row: u32,
    state: &'static str,
    /// The job that has saved the checkpoint with which the run began.
    from: Option<usize>,
    checkpoint: Option<usize>,
}

#[derive(Default)]
pub struct Model {
    jobs: Vec<Job>,
    runs: Vec<Run>,
}

impl Model {
    pub fn jobs(&self) -> usize {
        self.jobs.len()
    }

    /// The arrays of the job's work.
    pub fn relatives(&self, job: usize) -> Vec<usize> {
        (0..self.jobs()).filter(|at| self.jobs[*at].is_array && self.jobs[*at].work == self.jobs[job].work).collect()
    }

    pub fn applies(&self, command: Command, job: usize) -> bool {
        let Some(named) = self.jobs.get(job) else { return matches!(command, Command::Submit { .. }) };
        let is_open = self.own(job).any(|run| run.state == "open");
        match command {
            Command::End { .. } | Command::Cancel => is_open,
            Command::Retry { task: Some(row), .. } => {
                !is_open && named.is_array && self.own(job).any(|run| run.row == row)
            }
            Command::Retry { .. } | Command::Remove | Command::Read => !is_open,
            Command::Results | Command::Keep { .. } => named.is_array,
            Command::Submit { .. } | Command::Fetch | Command::Find { .. } => true,
        }
    }

    fn own(&self, job: usize) -> impl Iterator<Item = Run> {
        self.runs.iter().copied().filter(move |run| run.job == job)
    }

    /// The runs of a row, the newest first.
    fn history(&self, job: usize, row: u32) -> impl Iterator<Item = Run> {
        self.runs
            .iter()
            .copied()
            .rev()
            .filter(move |run| run.row == row && self.jobs[run.job].work == self.jobs[job].work)
    }

    /// The runs that count. A reader does not wait for open ones.
    fn counted(&self, job: usize, is_reader: bool) -> Vec<Run> {
        let choose = |row| {
            let runs: Vec<Run> = self.history(job, row).filter(|run| !is_reader || run.state != "open").collect();
            *runs.iter().find(|run| run.state == "succeeded" && runs[0].state != "open").unwrap_or(&runs[0])
        };
        if self.jobs[job].is_array { (1..=TASKS).map(choose).collect() } else { self.own(job).collect() }
    }

    /// In place of a removed run, the named job gives its own success.
    fn with_files(&self, job: usize, is_reader: bool) -> Vec<Run> {
        let choose = |run: Run| {
            let own = self.own(job).find(|own| own.row == run.row && own.state == "succeeded");
            if self.is_removed(&run) { own.unwrap_or(run) } else { run }
        };
        self.counted(job, is_reader).into_iter().map(choose).collect()
    }

    fn files(&self, runs: &[Run]) -> Vec<String> {
        // A cancelled run has the file of the run that it continued.
        let writer = |run: &Run| match run.state {
            "cancelled" => self.own(run.from?).find(|saver| saver.row == run.row),
            state => (state != "open").then_some(*run),
        };
        let left = runs.iter().filter(|run| !self.is_removed(run)).filter_map(writer);
        left.map(|run| format!("{} by {} from {:?}", run.row, run.job, run.from)).collect()
    }

    fn is_removed(&self, run: &Run) -> bool {
        self.jobs[run.job].is_removed
    }

    fn retry(&mut self, old: usize, task: Option<u32>, resume: bool) -> Response {
        let all: Vec<Run> = self.own(old).filter(|run| task.is_none_or(|row| run.row == row)).collect();
        let failed: Vec<Run> = all.iter().copied().filter(|run| run.state != "succeeded").collect();
        let success = |row| self.history(old, row).find(|run| run.state == "succeeded");
        let open =
            failed.iter().copied().filter(|run| success(run.row).is_none_or(|run| self.is_removed(&run))).collect();
        let (job, mut runs) = (self.jobs(), Vec::new());
        let is_array = self.jobs[old].is_array && task.is_none();
        for own @ Run { row, .. } in [open, failed, all].into_iter().find(|runs| !runs.is_empty())? {
            let saved =
                || self.history(old, row).filter(|run| resume && run.state != "open" && run.checkpoint.is_some());
            let saver = if saved().count() > 0 { Some(saved().find(|run| !self.is_removed(run))?) } else { None };
            let from = saver.and_then(|run| run.checkpoint);
            // An array takes the checkpoint of a task that was retried alone.
            let is_overtaken = saver.is_some_and(|run| run.job > old && (!is_array || self.jobs[run.job].is_array));
            if is_overtaken && (from != own.checkpoint || self.is_removed(&own)) {
                return None;
            }
            runs.push(Run { job, row, state: "open", from, checkpoint: from });
        }
        if resume && runs.iter().all(|run| run.from.is_none()) {
            return None;
        }
        self.jobs.push(Job { is_array, is_removed: false, ..self.jobs[old] });
        self.runs.extend(&runs);
        Some(runs.iter().map(|run| run.row.to_string()).collect())
    }

    pub fn run(&mut self, command: Command, job: usize) -> Response {
        let own = self.runs.iter_mut().filter(|run| run.job == job);
        match command {
            Command::Submit { is_array, name } => {
                let (job, rows) = (self.jobs(), if is_array { 1..=TASKS } else { 0..=0 });
                self.jobs.push(Job { work: job, name, is_array, is_removed: false });
                self.runs.extend(rows.map(|row| Run { job, row, state: "open", from: None, checkpoint: None }));
            }
            Command::Retry { task, resume } => return self.retry(job, task, resume),
            Command::End { fails, saves } => own.for_each(|run| {
                run.state = if fails >> run.row & 1 == 1 { "failed" } else { "succeeded" };
                run.checkpoint = if saves >> run.row & 1 == 1 { Some(job) } else { run.from };
            }),
            Command::Cancel => own.for_each(|run| run.state = "cancelled"),
            Command::Remove => self.jobs[job].is_removed = true,
            Command::Results | Command::Keep { .. } => {
                let line = |run: &Run| format!("{} by {} {}", run.row, run.job, run.state);
                return Some(self.counted(job, false).iter().map(line).collect());
            }
            Command::Fetch => return Some(self.files(&self.with_files(job, false))),
            Command::Read => {
                let runs = self.with_files(job, true);
                let is_whole = !self.jobs[job].is_removed && !runs.iter().any(|run| self.is_removed(run));
                return is_whole.then(|| self.files(&runs));
            }
            Command::Find { name } => {
                return Some(vec![self.jobs.iter().rposition(|job| job.name == name)?.to_string()]);
            }
        }
        Some(Vec::new())
    }
}

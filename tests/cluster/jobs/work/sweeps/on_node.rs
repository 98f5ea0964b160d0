//! Carries out commands as a user does, with the real binary and a real node.

use std::fs;
use std::time::{SystemTime, UNIX_EPOCH};

use flockwork_model::array::Array;
use flockwork_model::id::ObjectId;
use flockwork_model::time::Timestamp;

use super::{Command, Response, System, TASKS, Terminal};

/// Each run waits until the test has written its script.
const PROGRAM: &str = "until [ -e $0/$FLOCKWORK_JOB_ID ]; do sleep 0.1; done; . $0/$FLOCKWORK_JOB_ID";

struct Job {
    id: String,
    /// Each row with the id of its run.
    runs: Vec<(u32, ObjectId)>,
}

pub struct User {
    terminal: Terminal,
    jobs: Vec<Job>,
}

impl User {
    pub fn new(terminal: Terminal) -> Self {
        Self { terminal, jobs: Vec::new() }
    }

    async fn flockwork(&self, words: &str, script: Option<&str>) -> Response {
        let (code, lines) = self.terminal.run_as(0, words, script).await;
        (code == 0).then_some(lines)
    }

    /// Notes a new job when all its runs have begun, and returns its rows. `row` is that of a single job.
    async fn add(&mut self, id: String, row: u32) -> Vec<String> {
        let job = self.terminal.cluster.job(0, &id).await;
        let whole: ObjectId = id.parse().unwrap();
        let runs = match serde_json::from_value::<Option<Array>>(job["spec"]["array"].clone()).unwrap() {
            Some(array) => array.numbers().unwrap().into_iter().map(|row| (row, whole.of_task(row))).collect(),
            None => vec![(row, whole)],
        };
        for (row, run) in &runs {
            let run = if *run == whole { id.clone() } else { format!("{id}.{row}") };
            self.terminal.cluster.job_where(0, &run, |job| job["started_at"].is_string()).await;
        }
        let rows = runs.iter().map(|(row, _)| row.to_string()).collect();
        self.jobs.push(Job { id, runs });
        rows
    }

    /// Returns the rows of `results`, without the ended runs that expire within `days`.
    async fn rows(&self, id: &str, days: u32) -> Response {
        let soon = (SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + u64::from(days) * 86_400) * 1_000;
        let mut lines = Vec::new();
        for (row, run) in (1..).zip(self.flockwork(&format!("results {id} -o id"), None).await?) {
            let (job, run) = (self.number_of(&run)?, self.terminal.cluster.job(0, &run).await);
            if run["ended_at"].is_null() {
                lines.push(format!("{row} by {job} open"));
            } else if serde_json::from_value::<Timestamp>(run["kept_until"].clone()).unwrap() > Timestamp(soon) {
                lines.push(format!("{row} by {job} {}", run["state"].as_str()?));
            }
        }
        Some(lines)
    }

    fn number_of(&self, run: &str) -> Option<usize> {
        self.jobs.iter().position(|job| run.starts_with(&job.id))
    }

    fn release(&self, job: usize, fails: u8, saves: u8) {
        for (row, run) in &self.jobs[job].runs {
            let mut script =
                format!("echo {row} by {job} from $(cat \"$FLOCKWORK_CHECKPOINT_FILE\" || echo None) >r{row}\n");
            if saves >> row & 1 == 1 {
                script += &format!("echo 'Some({job})' | '{}' pod checkpoint -\n", self.terminal.binary.display());
            }
            let draft = self.terminal.home.path().join("draft");
            fs::write(&draft, format!("{script}exit {}", fails >> row & 1)).unwrap();
            fs::rename(&draft, draft.with_file_name(run.to_string())).unwrap();
        }
    }
}

impl System<(Command, usize)> for User {
    async fn run(&mut self, (command, job): (Command, usize)) -> Response {
        let id = self.jobs.get(job).map(|job| job.id.clone()).unwrap_or_default();
        match command {
            Command::Submit { is_array, name } => {
                let array = if is_array { format!("--array 1-{TASKS}") } else { String::new() };
                let submit = format!("submit {array} --name {} --own-dir --out r*", self.terminal.name(name));
                let new = self.flockwork(&submit, Some(PROGRAM)).await?.pop()?;
                self.add(new, 0).await;
            }
            Command::Retry { task, resume } => {
                let old = task.map_or_else(|| id.clone(), |row| format!("{id}.{row}"));
                let new = self
                    .flockwork(&format!("retry {old} {}", if resume { "--resume" } else { "" }), None)
                    .await?
                    .pop()?;
                return Some(self.add(new, task.unwrap_or(self.jobs[job].runs[0].0)).await);
            }
            Command::End { fails, saves } => {
                self.release(job, fails, saves);
                self.terminal.cluster.ended(0, &id).await;
            }
            Command::Cancel => {
                self.flockwork(&format!("cancel {id}"), None).await?;
                self.terminal.cluster.ended(0, &id).await;
            }
            Command::Remove => _ = self.flockwork(&format!("rm {id}"), None).await?,
            Command::Keep { days } => {
                self.flockwork(&format!("update {id} --ttl {days}days"), None).await?;
                return self.rows(&id, days - 1).await;
            }
            Command::Results => return self.rows(&id, 0).await,
            Command::Fetch => {
                let paths = self.terminal.fetch_paths(0, &id).await.unwrap_or_default();
                let content =
                    |path| fs::read_to_string(self.terminal.home.path().join(path)).unwrap().trim().to_owned();
                return Some(paths.iter().map(content).collect());
            }
            Command::Read => {
                return self
                    .flockwork(&format!("run --after {id}:any --files-from d={id}"), Some("cat d/r* || true"))
                    .await;
            }
            Command::Find { name } => {
                let found = self.flockwork(&format!("job {} -o id", self.terminal.name(name)), None).await?.pop()?;
                return Some(vec![self.number_of(&found)?.to_string()]);
            }
        }
        Some(Vec::new())
    }
}

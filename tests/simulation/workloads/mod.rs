//! Replays jobs of hours on four nodes with eight GPUs, and compares their waits with those under a central scheduler.

pub mod central;
mod checks;
pub mod lab;
pub mod report;

use std::time::Duration;

use flockwork_model::id::ObjectId;
use flockwork_model::resources::Gpus;
use flockwork_model::spec::Spec;

use crate::pods::work;
use crate::world::{Options, World};

pub const NODES: usize = 4;
pub const GPUS: u32 = 8;
pub const HOUR: u64 = 3_600;
/// How often the checkers look.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// One row of a workload. Times are seconds.
#[derive(Debug, Clone)]
pub struct Row {
    pub submit: u64,
    pub seconds: u64,
    /// The GPUs on each of its nodes.
    pub gpus: u32,
    pub limit: u64,
    pub user: String,
    pub nodes: usize,
}

impl Row {
    pub fn spec(&self) -> Spec {
        Spec {
            gpus: Gpus { millis: self.gpus * 1_000 },
            timeout: Some(Duration::from_secs(self.limit)),
            submitted_by: Some(self.user.clone()),
            nodes: (self.nodes > 1).then_some(self.nodes as u32),
            ..work(self.seconds * 1_000, 0)
        }
    }
}

/// Reads CSV with the columns `submit,seconds,gpus,limit,user`, and optionally `nodes`.
pub fn parse(text: &str) -> Result<Vec<Row>, String> {
    let row = |line: &str| {
        let cells: Vec<&str> = line.split(',').map(|cell| cell.trim().trim_matches('"')).collect();
        let number = |at: usize| cells.get(at)?.parse::<u32>().ok();
        Some(Row {
            submit: number(0)?.into(),
            seconds: number(1).filter(|it| *it > 0)?.into(),
            gpus: number(2).filter(|gpus| (1..=GPUS).contains(gpus))?,
            limit: number(3).filter(|limit| Some(*limit) >= number(1))?.into(),
            user: (*cells.get(4)?).to_owned(),
            nodes: cells
                .get(5)
                .map_or(Ok(1), |nodes| nodes.parse())
                .ok()
                .filter(|nodes| (1..=NODES).contains(nodes))?,
        })
    };
    let wrong = |at| {
        format!(
            "line {at}: expected submit,seconds,gpus,limit,user[,nodes], with at most {GPUS} GPUs, {NODES} nodes, and seconds up to the limit"
        )
    };
    let lines = (1..).zip(text.lines()).skip(1).filter(|(_, line)| !line.trim().is_empty());
    let mut rows = lines.map(|(at, line)| row(line).ok_or_else(|| wrong(at))).collect::<Result<Vec<_>, _>>()?;
    rows.sort_by_key(|row| row.submit);
    if rows.is_empty() { Err("it has no job below its header".to_owned()) } else { Ok(rows) }
}

/// Returns the options of a replay without faults.
pub fn options(seed: u64) -> Options {
    Options {
        slots: GPUS,
        is_leisurely: true,
        retention: Duration::from_secs(90 * 24 * HOUR),
        ..Options::new(seed, NODES)
    }
}

impl World {
    /// Draws the jobs of a day that ask for 85% of the GPU time. One to three users submit them, depending on the seed.
    pub fn draw_day(&mut self) -> Vec<Row> {
        let (mut rows, mut asked) = (Vec::new(), 0);
        while asked < 24 * HOUR * NODES as u64 * u64::from(GPUS) * 85 / 100 {
            let (gpus, nodes) = match self.rng.number(0..100) {
                0..70 => (1, 1),
                70..80 => (2, 1),
                80..90 => (4, 1),
                90..97 => (GPUS, 1),
                _ => (GPUS, 2),
            };
            let seconds = self.rng.number(900..1_800) << self.rng.number(0..5);
            let limit = (seconds * self.rng.number(11..30) / 10).next_multiple_of(HOUR);
            let user = format!("u{}", self.rng.number(0..1 + self.options.seed % 3));
            rows.push(Row { submit: self.rng.number(0..24 * HOUR), seconds, gpus, limit, user, nodes });
            asked += seconds * u64::from(gpus) * nodes as u64;
        }
        rows.sort_by_key(|row| row.submit);
        rows
    }

    /// Starts the nodes, and submits each row at its time. Returns the first start of each, or `None` after a violation. Unless the
    /// world is leisurely, a fault comes about every half hour. `progress` gets the number of started jobs.
    pub fn replay(&mut self, rows: &[Row], mut progress: impl FnMut(usize)) -> Option<Vec<u64>> {
        (0..NODES).for_each(|node| self.start(node));
        self.run_for(CHECK_INTERVAL);
        let (begun, mut jobs, mut checks) = (self.now, Vec::new(), checks::Checks::default());
        let due = |row: &Row| begun + Duration::from_secs(row.submit);
        while self.findings.violations.is_empty() {
            while let Some(row) = rows.get(jobs.len()).filter(|row| due(row) <= self.now) {
                let node = self.rng.pick(&self.up())?;
                jobs.push((self.submit(node, row.spec()), row));
            }
            let first_start = |(job, _): &(ObjectId, &Row)| self.ledger.runs_of(*job).find_map(|run| run.started);
            let starts: Vec<u64> = jobs.iter().filter_map(first_start).map(|at| (at - begun).as_secs()).collect();
            progress(starts.len());
            if starts.len() == rows.len() && (self.options.is_leisurely || self.ledger.running().next().is_none()) {
                return Some(starts);
            }
            checks.look(self, &jobs);
            if !self.options.is_leisurely && self.rng.chance(1.5) {
                self.pass_through_fault();
                // A failed sync stops its node only at the next write.
                for node in 0..NODES {
                    self.nodes[node].disk.repair();
                    self.start(node);
                }
                self.run_for(CHECK_INTERVAL);
            }
            self.run_for(
                rows.get(jobs.len())
                    .map_or(CHECK_INTERVAL, |row| due(row).saturating_sub(self.now).min(CHECK_INTERVAL)),
            );
        }
        None
    }
}

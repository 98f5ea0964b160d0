//! Compares random flows, and their retries, with a small model: the steps that ran, and the files that they saw.
//!
//! `FLOW_SEEDS` sets the number of flows.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::Path;

use futures_util::stream::{self, StreamExt};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::cluster::Cluster;

#[derive(Debug)]
struct Step {
    /// For each task, whether its first run fails. A step with one task is no array.
    fails_once: Vec<bool>,
    /// Earlier steps, each with its condition. The step gets the files of those that must succeed.
    after: Vec<(usize, &'static str)>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum End {
    Succeeded,
    Failed,
    Skipped,
}

fn random_steps(seed: u64) -> Vec<Step> {
    let mut rng = StdRng::seed_from_u64(seed);
    let step = |position| {
        let tasks = if rng.random_bool(0.4) { rng.random_range(2..4) } else { 1 };
        let fails_once = (0..tasks).map(|_| rng.random_bool(0.25)).collect();
        let conditions = ["ok", "ok", "ok", "any", "failed", "", "", "", "", ""];
        let after = (0..position).map(|earlier| (earlier, conditions[rng.random_range(0..conditions.len())]));
        Step { fails_once, after: after.filter(|(_, condition)| !condition.is_empty()).collect() }
    };
    (0..6).map(step).collect()
}

/// Returns the file of the flow. Each run of a task leaves a file with the number of the run, and logs the files it sees.
fn file_of(steps: &[Step], dir: &Path) -> String {
    let mut text = String::new();
    for (position, step) in steps.iter().enumerate() {
        let task = if step.fails_once.len() > 1 { "{}" } else { "0" };
        let (name, dir) = (format!("s{position}t{task}"), dir.display());
        let run = format!(
            "echo {name}: $(cat s*/out-* 2>/dev/null) >>{dir}/trace; echo {name}r$(grep -c ^{name}: {dir}/trace) >out-{name}; \
             ! rm {dir}/fail-{name} 2>/dev/null"
        );
        let after: Vec<String> = step.after.iter().map(|(earlier, how)| format!("s{earlier}:{how}")).collect();
        let sources: Vec<String> = sources(step).map(|earlier| format!("s{earlier}")).collect();
        writeln!(text, "[steps.s{position}]\nrun = '{run}'\nfiles_out = ['out-*']\nafter = {after:?}").unwrap();
        writeln!(text, "files_from = {sources:?}").unwrap();
        if step.fails_once.len() > 1 {
            writeln!(text, "array = {{ range = '0-{}' }}", step.fails_once.len() - 1).unwrap();
        }
    }
    text
}

fn sources(step: &Step) -> impl Iterator<Item = usize> {
    step.after.iter().filter(|(_, condition)| *condition == "ok").map(|(earlier, _)| *earlier)
}

/// The state of a flow after its runs so far.
#[derive(Debug, Default)]
struct Model {
    ends: BTreeMap<usize, End>,
    /// How often each task of each step has run, and whether its last run succeeded.
    tasks: BTreeMap<(usize, usize), (usize, bool)>,
    trace: Vec<String>,
}

impl Model {
    /// Runs the flow, or retries it. Returns whether no step has failed.
    fn run(&mut self, steps: &[Step]) -> bool {
        let mut submitted = Vec::new();
        for (position, step) in steps.iter().enumerate() {
            let holds = |(earlier, condition): &(usize, &str)| match *condition {
                "ok" => self.ends[earlier] == End::Succeeded,
                "failed" => self.ends[earlier] == End::Failed,
                _ => true,
            };
            let follows_new = step.after.iter().any(|(earlier, _)| submitted.contains(earlier));
            let is_due = self.ends.get(&position) != Some(&End::Succeeded) || follows_new;
            let is_first = !self.ends.contains_key(&position);
            if !is_due || !is_first && !step.after.iter().all(|after| submitted.contains(&after.0) || holds(after)) {
                continue;
            }
            submitted.push(position);
            let end =
                if step.after.iter().all(holds) { self.run_step(steps, position, follows_new) } else { End::Skipped };
            self.ends.insert(position, end);
        }
        self.ends.values().all(|end| *end != End::Failed)
    }

    /// Runs the tasks that have not succeeded. All tasks run if an earlier step has run again.
    fn run_step(&mut self, steps: &[Step], position: usize, runs_all: bool) -> End {
        let step = &steps[position];
        let files = sources(step).flat_map(|earlier| self.tasks.range((earlier, 0)..(earlier + 1, 0)));
        let seen: String = files.map(|((step, task), (runs, _))| format!(" s{step}t{task}r{runs}")).collect();
        let mut end = End::Succeeded;
        for (task, fails_once) in step.fails_once.iter().enumerate() {
            let (runs, has_succeeded) = self.tasks.entry((position, task)).or_default();
            if runs_all || !*has_succeeded {
                (*has_succeeded, *runs) = (!fails_once || *runs > 0, *runs + 1);
                self.trace.push(format!("s{position}t{task}:{seen}"));
            }
            end = if *has_succeeded { end } else { End::Failed };
        }
        end
    }
}

async fn compare(cluster: &Cluster, seed: u64) {
    let (steps, dir, mut model) = (random_steps(seed), tempfile::TempDir::new().unwrap(), Model::default());
    for (position, step) in steps.iter().enumerate() {
        for (task, _) in step.fails_once.iter().enumerate().filter(|(_, fails)| **fails) {
            std::fs::write(dir.path().join(format!("fail-s{position}t{task}")), "").unwrap();
        }
    }
    let file = dir.path().join("flow.toml");
    std::fs::write(&file, file_of(&steps, dir.path())).unwrap();
    let first = cluster.flockwork(&[0], &["submit", "-f", file.to_str().unwrap()]).await.success();
    let mut printed = first.clone();
    loop {
        let waited = cluster.flockwork(&[1], &["wait", "--flow", printed.lines().next().unwrap()]).await;
        let has_succeeded = model.run(&steps);
        let trace = std::fs::read_to_string(dir.path().join("trace")).unwrap();
        let mut trace: Vec<&str> = trace.lines().collect();
        trace.sort_unstable();
        model.trace.sort_unstable();
        assert_eq!(trace, model.trace, "seed {seed}: {steps:?}");
        assert_eq!(waited.code == Some(0), has_succeeded, "seed {seed}: {steps:?}: {waited:?}");
        if has_succeeded {
            return;
        }
        printed = cluster.flockwork(&[0], &["retry", "--flow", first.lines().next().unwrap()]).await.success();
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn random_flows_and_their_retries_run_the_steps_of_the_model() {
    let seeds = std::env::var("FLOW_SEEDS").map_or(16, |seeds| seeds.parse().unwrap());
    let cluster = Cluster::of(2).await;
    stream::iter(0..seeds).for_each_concurrent(4, |seed| compare(&cluster, seed)).await;
}

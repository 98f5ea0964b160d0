//! `UsageMeter` counts the pods of one start of a node, by user and day.
//!
//! - Reserved time counts while a pod runs. Processor time is known at its end, and is spread evenly over its days.
//! - Rank 0 counts the reserved time of a whole round, as the job's record shows it.
//! - The monotonic clock bounds each step, so a jump of the wall clock adds no time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flockwork_model::daily_usage::{DAY, DailyUsage, USAGE_RETENTION, UsageCounts, day_of};
use flockwork_model::id::{Actor, Dot};
use flockwork_model::job::Job;
use flockwork_model::time::{Moment, Now, Timestamp};

/// By how much the wall clock may outrun the monotonic clock in one step.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct UsageMeter {
    pods: BTreeMap<Dot, MeteredPod>,
    days: OwnDays,
    has_counted: bool,
}

#[derive(Debug)]
struct MeteredPod {
    counter: Actor,
    person: String,
    slots: u64,
    gpu_millis: u64,
    run_time: Duration,
    counted_until: Now,
}

#[derive(Debug, Default)]
struct OwnDays {
    days: BTreeMap<Timestamp, DailyUsage>,
    changed: BTreeSet<Timestamp>,
}

impl UsageMeter {
    /// Counts a pod from `at` on. `record` has a start of the attempt only if the pod was carried over a restart.
    pub(crate) fn handle_start(&mut self, at: Now, me: Actor, record: &Job, claim: Dot) {
        let Some(attempt) = record.attempts.get(&claim) else { return };
        if !std::mem::replace(&mut self.has_counted, true) {
            let started = at.wall - at.moment.since(Moment::START);
            self.days.change(started).starts.insert(me.node, started);
        }
        let spec = record.spec();
        let is_first_rank = attempt.claim.executor.node == me.node;
        let nodes = if is_first_rank { u64::from(spec.nodes.unwrap_or(1)) } else { 0 };
        let pod = MeteredPod {
            counter: me,
            person: spec.submitted_by.clone().unwrap_or_default(),
            slots: u64::from(spec.slots) * nodes,
            gpu_millis: u64::from(spec.gpus.millis) * nodes,
            run_time: attempt.started_at.map_or(Duration::ZERO, |started| at.wall.since(started)),
            counted_until: at,
        };
        if is_first_rank && record.attempts.values().all(|attempt| attempt.started_at.is_none()) {
            self.days.add(&pod, at.wall, UsageCounts { jobs: 1, ..UsageCounts::default() });
        }
        self.pods.entry(claim).or_insert(pod);
    }

    pub(crate) fn handle_end(&mut self, at: Now, claim: Dot, cpu_ms: Option<u64>) {
        let Some(mut pod) = self.pods.remove(&claim) else { return };
        self.days.advance(&mut pod, at);
        let Some(cpu_ms) = cpu_ms else { return };
        let run_time = pod.run_time.clamp(Duration::from_millis(1), USAGE_RETENTION);
        for (from, ms) in split_at_midnights(at.wall - run_time, at.wall) {
            let cpu_ms = (u128::from(cpu_ms) * u128::from(ms) / run_time.as_millis()) as u64;
            self.days.add(&pod, from, UsageCounts { cpu_ms, ..UsageCounts::default() });
        }
    }

    /// Counts the running pods up to now, and returns the days that have changed since the last call.
    pub(crate) fn poll_changes(&mut self, now: Now) -> Vec<DailyUsage> {
        for pod in self.pods.values_mut() {
            self.days.advance(pod, now);
        }
        std::mem::take(&mut self.days.changed).iter().filter_map(|day| self.days.days.get(day).cloned()).collect()
    }
}

impl OwnDays {
    fn change(&mut self, at: Timestamp) -> &mut DailyUsage {
        let day = day_of(at);
        self.changed.insert(day);
        self.days.entry(day).or_insert_with(|| DailyUsage::new(day))
    }

    fn add(&mut self, pod: &MeteredPod, from: Timestamp, counts: UsageCounts) {
        let usage = self.change(from);
        usage.first_use = Some(usage.first_use.map_or(from, |first| first.min(from)));
        usage.counters.entry(pod.counter).or_default().entry(pod.person.clone()).or_default().increase(counts);
    }

    fn advance(&mut self, pod: &mut MeteredPod, to: Now) {
        let before = std::mem::replace(&mut pod.counted_until, to);
        let step = to.wall.since(before.wall).min(to.moment.since(before.moment) + CLOCK_TOLERANCE);
        pod.run_time += step;
        for (from, ms) in split_at_midnights(to.wall - step, to.wall) {
            let slot_ms = ms.saturating_mul(pod.slots);
            let gpu_ms = ms.saturating_mul(pod.gpu_millis) / 1_000;
            self.add(pod, from, UsageCounts { slot_ms, gpu_ms, ..UsageCounts::default() });
        }
    }
}

/// Returns the start and the milliseconds of each part.
fn split_at_midnights(mut from: Timestamp, until: Timestamp) -> impl Iterator<Item = (Timestamp, u64)> {
    std::iter::from_fn(move || {
        let start = from;
        from = until.min(day_of(start) + DAY);
        (start < until).then(|| (start, from.0 - start.0))
    })
}

//! Keeps the samples of processor time and memory of a running pod, and describes the pod for `flockwork top`.
//!
//! - The drivers add samples at their own pace. A request only reads them, so clients cause no work in `/proc`.
//! - The history covers the whole attempt. When it is full, neighbouring samples are joined.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use flockwork_model::activity::{AttemptActivity, GpuSample, MAX_GPU_SAMPLES, MAX_SAMPLES, Sample};
use flockwork_model::id::{AttemptKey, ObjectId};
use flockwork_model::job::Submission;
use flockwork_model::pod::{PodSample, PodStart};
use flockwork_model::spec::Driver;

/// The shortest time between two samples. The kernel counts processor time in steps of 10 ms.
pub(crate) const MIN_PERIOD: Duration = Duration::from_millis(500);

/// A pod that has no sample after this time will probably never have one.
const FIRST_SAMPLE_TIMEOUT: Duration = Duration::from_secs(5);

/// A pod that has lost a process, and then uses no CPU for this long, probably waits for that process.
const MAX_IDLE_MS: u64 = 60_000;

const MAX_TITLE_CHARS: usize = 120;

/// The use by all pods in a period, estimated from their latest samples. Handlers count as the node's own process.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PodsUse {
    pub cpu_ms: u64,
    /// For how much of the period a pod ran that has no sample yet.
    pub unmeasured: Duration,
    /// The memory that the pods use now, each up to its reservation.
    pub reserved_memory_bytes: u64,
    /// The running pods that have a sample.
    pub samples: Vec<PodSample>,
}

/// The description and the samples of one pod.
#[derive(Debug)]
pub(crate) struct Activity {
    job: ObjectId,
    number: u32,
    submission: Arc<Submission>,
    gpus: Vec<String>,
    /// `None` until the pod runs.
    running: Mutex<Option<(Instant, History)>>,
}

impl Activity {
    pub(crate) fn new(start: &PodStart) -> Self {
        Self {
            job: start.key.job,
            number: start.number,
            submission: Arc::clone(&start.submission),
            gpus: start.gpus.clone().unwrap_or_default(),
            running: Mutex::default(),
        }
    }

    /// Notes that the pod runs from now on, unless it did before a restart. Returns since when it runs.
    pub(crate) fn begin(&self) -> Instant {
        self.running.lock().get_or_insert_with(|| (Instant::now(), History::default())).0
    }

    pub(crate) fn hand_over(&self) -> CarriedActivity {
        let (began, history) = self.running.lock().clone().unwrap_or_else(|| (Instant::now(), History::default()));
        CarriedActivity {
            number: self.number,
            gpus: self.gpus.clone(),
            began: monotonic().saturating_sub(began.elapsed()),
            history,
        }
    }

    pub(crate) fn adopt(&self, carried: CarriedActivity) {
        let began = Instant::now().checked_sub(monotonic().saturating_sub(carried.began));
        *self.running.lock() = Some((began.unwrap_or_else(Instant::now), carried.history));
    }

    /// Adds a sample. `cpu_ms` is the processor time since the start of the pod.
    pub(crate) fn record(&self, cpu_ms: u64, memory_bytes: u64) {
        if let Some((began, history)) = &mut *self.running.lock() {
            history.add(elapsed_ms(*began), cpu_ms, memory_bytes);
        }
    }

    /// Adds the use of this running pod to `sum`.
    pub(crate) fn add_use_since(&self, key: AttemptKey, since: Instant, sum: &mut PodsUse) {
        let Some((began, history)) = &*self.running.lock() else { return };
        let (spec, time) = (&self.submission.spec, since.max(*began).elapsed());
        if let Some(latest) = history.latest {
            sum.cpu_ms += cpu_ms_in(time, latest);
            sum.reserved_memory_bytes += latest.memory_bytes.min(spec.memory.bytes);
            let Sample { cpu_millis, memory_bytes, .. } = latest;
            let peak_bytes = history.points.iter().map(|point| point.memory_bytes).fold(memory_bytes, u64::max);
            sum.samples.push(PodSample { key, cpu_millis, memory_bytes, peak_bytes });
        } else if spec.driver != Driver::Handler && began.elapsed() < FIRST_SAMPLE_TIMEOUT {
            sum.unmeasured = sum.unmeasured.max(time);
        }
    }

    /// Returns the memory of the pod, or `None` if the pod is so young that it may have grown far beyond its latest sample.
    pub(crate) fn settled_memory_bytes(&self) -> Option<u64> {
        let Some((began, history)) = &*self.running.lock() else { return Some(0) };
        (began.elapsed() >= FIRST_SAMPLE_TIMEOUT).then(|| history.latest.map_or(0, |latest| latest.memory_bytes))
    }

    /// Whether the samples of the last minute show no use of the CPU. That is normal for services and terminals.
    pub(crate) fn seems_hung(&self) -> bool {
        let spec = &self.submission.spec;
        let Some((_, history)) = &*self.running.lock() else { return false };
        let may_be_idle = spec.terminal || spec.restart || !spec.serve.is_empty();
        !may_be_idle && history.idle_ms() >= MAX_IDLE_MS
    }

    /// Returns the CPU time from `since` to the end of the pod. `total_ms` is that of the whole pod.
    pub(crate) fn cpu_ms_until_end(&self, since: Instant, total_ms: Option<u64>) -> u64 {
        match &*self.running.lock() {
            Some((began, History { latest: Some(latest), .. })) => cpu_ms_in(since.max(*began).elapsed(), *latest),
            Some(_) | None => total_ms.unwrap_or(0),
        }
    }

    /// Describes the pod if it runs, and if it belongs to `wanted` or to one of its tasks. The GPUs have no figures yet.
    pub(crate) fn describe(&self, wanted: Option<ObjectId>) -> Option<AttemptActivity> {
        let Submission { spec, task_of, .. } = &*self.submission;
        if wanted.is_some_and(|wanted| wanted != self.job && task_of.is_none_or(|task| task.array != wanted)) {
            return None;
        }
        let running = self.running.lock();
        let (began, history) = running.as_ref()?;
        let unmeasured = |index: &String| GpuSample { index: index.clone(), busy_percent: None, memory_bytes: None };
        Some(AttemptActivity {
            job: self.job,
            task_of: *task_of,
            number: self.number,
            title: spec.title().chars().take(MAX_TITLE_CHARS).collect(),
            submitted_by: spec.submitted_by.clone(),
            running_ms: elapsed_ms(*began),
            latest: history.latest,
            history: if wanted == Some(self.job) { history.samples() } else { Vec::new() },
            gpus: self.gpus.iter().take(MAX_GPU_SAMPLES).map(unmeasured).collect(),
        })
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CarriedActivity {
    pub(crate) number: u32,
    pub(crate) gpus: Vec<String>,
    /// A reading of the monotonic clock.
    began: Duration,
    history: History,
}

fn cpu_ms_in(time: Duration, sample: Sample) -> u64 {
    (time.as_secs_f64() * sample.cpu_millis as f64) as u64
}

fn monotonic() -> Duration {
    rustix::time::clock_gettime(rustix::time::ClockId::Monotonic).try_into().unwrap_or_default()
}

fn elapsed_ms(since: Instant) -> u64 {
    u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX)
}

/// The totals of a pod at one time.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
struct Point {
    at_ms: u64,
    cpu_ms: u64,
    /// The most memory since the previous point.
    memory_bytes: u64,
}

impl Point {
    fn sample_since(self, earlier: Self) -> Sample {
        let period_ms = self.at_ms.saturating_sub(earlier.at_ms).max(1);
        let cpu_millis = (self.cpu_ms - earlier.cpu_ms).saturating_mul(1_000) / period_ms;
        Sample { at_ms: self.at_ms, cpu_millis, memory_bytes: self.memory_bytes }
    }

    /// Returns one point for this period and the `later` one.
    fn joined_with(self, later: Self) -> Self {
        Self { memory_bytes: self.memory_bytes.max(later.memory_bytes), ..later }
    }
}

#[derive(Debug, Default, Clone, Serialize, Deserialize)]
struct History {
    points: Vec<Point>,
    /// The last point takes in new samples until its period has this length.
    period_ms: u64,
    /// The processor time that the driver reported last. It falls if a process leaves the pod.
    reported_cpu_ms: u64,
    latest: Option<Sample>,
    /// The time of the last sample in which the processor time has changed.
    #[serde(default)]
    busy_at_ms: u64,
}

impl History {
    fn add(&mut self, at_ms: u64, cpu_ms: u64, memory_bytes: u64) {
        let last = self.points.last().copied().unwrap_or_default();
        if cpu_ms != self.reported_cpu_ms {
            self.busy_at_ms = at_ms;
        }
        let used_ms = cpu_ms.saturating_sub(std::mem::replace(&mut self.reported_cpu_ms, cpu_ms));
        let point = Point { at_ms, cpu_ms: last.cpu_ms.saturating_add(used_ms), memory_bytes };
        self.latest = Some(point.sample_since(last));
        match self.points.as_mut_slice() {
            [.., before, open] if open.at_ms - before.at_ms < self.period_ms => *open = open.joined_with(point),
            _ => self.points.push(point),
        }
        if self.points.len() == MAX_SAMPLES {
            self.points = self.points.as_chunks().0.iter().map(|&[first, second]| first.joined_with(second)).collect();
            self.period_ms = at_ms / self.points.len() as u64;
        }
    }

    fn idle_ms(&self) -> u64 {
        self.latest.map_or(0, |latest| latest.at_ms.saturating_sub(self.busy_at_ms))
    }

    fn samples(&self) -> Vec<Sample> {
        let earlier = std::iter::once(Point::default()).chain(self.points.iter().copied());
        self.points.iter().zip(earlier).map(|(point, earlier)| point.sample_since(earlier)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_history_keeps_its_beginning_its_means_and_a_short_peak() {
        let mut history = History::default();
        for second in 1..=100_000 {
            // Two processors are busy in the first half, and none afterwards.
            history.add(second * 1_000, second.min(50_000) * 2_000, if second == 777 { 900 } else { 5 });
        }
        let samples = history.samples();
        assert!((MAX_SAMPLES / 2..MAX_SAMPLES).contains(&samples.len()), "{}", samples.len());
        assert!(samples[0].at_ms < 2_000_000 && samples[0].cpu_millis == 2_000, "{:?}", samples[0]);
        assert_eq!(samples.iter().filter(|sample| sample.memory_bytes == 900).count(), 1);
        assert_eq!(samples.last().map(|sample| sample.at_ms), Some(100_000_000));
        assert_eq!(history.idle_ms(), 50_000_000);
        assert_eq!(history.latest, Some(Sample { at_ms: 100_000_000, cpu_millis: 0, memory_bytes: 5 }));
    }

    #[test]
    fn process_that_leaves_the_pod_does_not_hide_later_use() {
        let mut history = History::default();
        for (at_ms, cpu_ms) in [(1_000, 1_000), (2_000, 100), (3_000, 600)] {
            history.add(at_ms, cpu_ms, 0);
        }
        assert_eq!(history.samples().iter().map(|sample| sample.cpu_millis).collect::<Vec<_>>(), [1_000, 0, 500]);
    }
}

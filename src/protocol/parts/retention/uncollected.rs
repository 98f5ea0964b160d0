//! `Retention` keeps ended work from expiring while nobody has collected its outputs.
//!
//! The owner treats such work as [needed](super::needed_jobs), and so begins its retention again when half of it has passed.
//! A seal never names the whole 90 days, because an expiry cannot move back when the work is collected.

use std::collections::BTreeSet;
use std::time::Duration;

use flockwork_model::id::ObjectId;
use flockwork_model::job::Job;
use flockwork_model::time::{Moment, Now};

use super::Retention;
use crate::parts::agenda::MAX_WORK_PER_STEP;
use crate::parts::base::Base;
use crate::records::Held;

/// Several rounds fall into half a retention, so a lost message or a new owner costs nothing.
const ROUNDS_PER_RETENTION: u32 = 28;

/// A node knows by then what it owns. A cluster that runs for only an hour each day must still get a round.
const FIRST_ROUND: Duration = Duration::from_mins(5);

/// The round through the ended jobs of this node.
#[derive(Debug)]
pub(super) struct Uncollected {
    next_round: Moment,
    to_check: Vec<ObjectId>,
}

impl Uncollected {
    pub(super) fn new(now: Moment) -> Self {
        Self { next_round: now + FIRST_ROUND, to_check: Vec::new() }
    }
}

impl Retention {
    /// Checks some jobs of the round.
    pub(super) fn keep_uncollected(&mut self, base: &mut Base, now: Now) {
        let retention = base.cluster.config().retention;
        let Some(longest) = base.cluster.config().uncollected_retention else { return };
        let submit_limit = base.cluster.config().uncollected_limit.unwrap_or(longest);
        let interval = retention / ROUNDS_PER_RETENTION;
        if self.uncollected.next_round <= now.moment && self.uncollected.to_check.is_empty() {
            self.uncollected.next_round = now.moment + interval;
            let is_candidate =
                |held: &Held<'_>| held.state().is_terminal() && !held.summary.is_task() && !held.summary.is_file();
            let candidates = base.replica.records().iter().filter(|(_, held)| is_candidate(held));
            self.uncollected.to_check = candidates.map(|(job, _)| job).collect();
        }
        let time = base.cluster.clock().latest(now);
        let mut needed = BTreeSet::new();
        let mut weight = 0;
        while weight < MAX_WORK_PER_STEP * 4
            && let Some(job) = self.uncollected.to_check.pop()
        {
            let is_owned = base.cluster.decides_for(base.replica.records().partition_of(job));
            let Some(held) = base.replica.records().get(job).filter(|_| is_owned) else { continue };
            weight += held.weight();
            let record = held.record();
            let keep = if record.spec().token_id.is_some() { longest.min(submit_limit) } else { longest };
            // The last new beginning lasts for at least half a retention.
            let is_wanted = record.uncollected_until(keep).is_some_and(|until| time + retention / 2 < until);
            // Most work is collected or removed soon after its end.
            let is_fresh = record.ended_at().is_some_and(|end| time < end + interval);
            if is_wanted && keep > retention && !is_fresh {
                needed.extend(parts_of(&record).map(|part| (part, true)));
            }
        }
        self.ask_to_keep(base, needed);
    }
}

/// The job, and its steps without a `ttl`. The owner of an array keeps its tasks.
fn parts_of(record: &Job) -> impl Iterator<Item = ObjectId> {
    let steps = record.steps().into_iter().filter(|(_, step)| step.spec.ttl.is_none());
    steps.map(|(id, _)| id).chain([record.id])
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use flockwork_model::array::{Array, ArrayProgress, TaskCounts};
    use flockwork_model::config::Config;
    use flockwork_model::id::KeyId;
    use flockwork_model::job::Seal;

    use super::*;
    use crate::parts::testing::{JOB, ME, NOW, after, base_with, cluster_of, config, job, record};

    const DAY: Duration = Duration::from_hours(24);

    /// Returns for how many days an array with `--out` exists after its end. `change` gets it on each day.
    fn days_of_array(change: impl Fn(&mut Job, u32)) -> u32 {
        days_with_limit(None, change)
    }

    fn days_with_limit(uncollected_limit: Option<Duration>, change: impl Fn(&mut Job, u32)) -> u32 {
        let mut base = base_with(&[]);
        base.cluster = cluster_of(Config { uncollected_limit, ..config() }, &[]);
        let mut retention = Retention::new(NOW, ME, &config(), base.replica.records());
        let mut array = job(base.replica.next_dot());
        let spec = &mut Arc::make_mut(&mut array.submission).spec;
        spec.array = Some(Box::new(Array::of_range("1-2")));
        spec.files_out = vec!["result".into()];
        let tasks = TaskCounts { succeeded: 1, failed: 1, ..TaskCounts::default() };
        let progress = ArrayProgress { revision: 1, at: NOW.wall, started_at: NOW.wall, is_halted: false, tasks };
        array.count_tasks(base.replica.next_dot(), progress);
        array.seal(Seal { expires_hour: (NOW.wall + DAY * 7).hour(), dot: base.replica.next_dot(), at: NOW.wall });
        let mut rounds = (1..).map(|number| after(DAY * number / 4));
        let end = rounds.find(|now| {
            change(&mut array, (now.wall.since(NOW.wall).as_secs() / DAY.as_secs()) as u32);
            base.replica.save_and_push(&base.cluster, *now, array.clone());
            retention.keep_uncollected(&mut base, *now);
            while retention.keep_next_job(&mut base, *now) {}
            array = Job::clone(&record(&base));
            assert_eq!(array.id, JOB);
            array.expires_hour().unwrap() < now.wall.hour()
        });
        (end.unwrap().wall.since(NOW.wall).as_secs() / DAY.as_secs()) as u32
    }

    #[test]
    fn work_stays_for_ninety_days_unless_it_is_collected() {
        assert!((90..=94).contains(&days_of_array(|_, _| {})));
        assert_eq!(days_of_array(|array, _| array.collected = true), 7);
        assert!((23..=27).contains(&days_of_array(|array, day| array.collected = day >= 20)));
    }

    #[test]
    fn chosen_time_and_work_without_outputs_stay_as_they_are() {
        assert_eq!(days_of_array(|array, _| Arc::make_mut(&mut array.submission).spec.ttl = Some(DAY * 7)), 7);
        assert_eq!(days_of_array(|array, _| Arc::make_mut(&mut array.submission).spec.files_out.clear()), 7);
    }

    #[test]
    fn results_of_tasks_keep_their_array() {
        let days = days_of_array(|array, _| {
            Arc::make_mut(&mut array.submission).spec.files_out.clear();
            array.has_part_outputs = true;
        });
        assert!((90..=94).contains(&days), "{days}");
    }

    #[test]
    fn only_a_chosen_limit_shortens_the_time_of_the_role_submit() {
        let sign = |array: &mut Job, _| Arc::make_mut(&mut array.submission).spec.token_id = Some(KeyId(1));
        assert!((90..=94).contains(&days_with_limit(None, sign)));
        assert!((30..=34).contains(&days_with_limit(Some(DAY * 30), sign)));
        assert_eq!(days_with_limit(Some(DAY), sign), 7);
        assert!((90..=94).contains(&days_with_limit(Some(DAY), |_, _| {})));
    }
}

//! Defines schedules: jobs that run their command again and again, at planned times.
//!
//! - A schedule is a job whose spec has the field `schedule`. Its owner creates a job for each planned time: a *run*.
//! - Runs are tasks of the schedule. The number of a run is its planned time in seconds since 1970. So all nodes give a
//!   run the same id, and it is one job even if both sides of a network partition start it.
//! - All nodes compute the same times, because the time zones are part of the program.

use std::ops::RangeInclusive;
use std::time::Duration;

use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use croner::{Cron, CronPattern};
use jiff::tz::{TimeZone, TimeZoneDatabase};
use serde::{Deserialize, Serialize};

use super::spec::{InvalidField, MAX_DURATION, Spec};
use crate::id::ObjectId;
use crate::time::{Timestamp, duration};

/// The shortest time between two runs.
const MIN_INTERVAL: Duration = Duration::from_secs(1);

/// The beginning of the year 4950. `croner` ends each search in the year 5000, and every date meets each day of the week
/// within 40 years.
const LAST_SEARCHED_YEARS: Timestamp = Timestamp(94_039_747_200_000);

/// The bit with which `croner` marks a day such as `15W`, the weekday that is nearest to the 15th.
const NEAREST_WEEKDAY: u8 = 1 << 7;

/// The planned times of a job, and the rules for late runs.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default)]
pub struct Schedule {
    /// The planned times as a cron pattern: minute, hour, day of the month, month and day of the week.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(example = "30 2 * * *")]
    pub cron: Option<String>,
    /// The time zone of the pattern. The default is UTC.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(example = "Europe/Berlin")]
    pub time_zone: Option<String>,
    /// The time between two runs, instead of a pattern. The first run begins this long after the submit.
    #[serde(skip_serializing_if = "Option::is_none", with = "duration::option")]
    #[schema(value_type = Option<String>, example = "15m")]
    pub every: Option<Duration>,
    /// The rule for a planned time at which an earlier run has not ended.
    pub overlap: Overlap,
    /// The rule for planned times at which the whole cluster was off.
    pub missed: Missed,
}

/// The rule for a planned time at which an earlier run has not ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Overlap {
    /// No new run begins.
    #[default]
    Skip,
    /// The earlier run is cancelled. The new one begins when it has ended.
    Replace,
    /// Both run.
    Allow,
}

/// The rule for planned times at which the whole cluster was off.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Missed {
    /// The last missed run begins.
    #[default]
    Last,
    /// All missed runs begin, at most 1,000. Unless overlaps are allowed, they run one after the other.
    All,
    /// No missed run begins.
    None,
}

/// A client's request to a schedule, other than a pause.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScheduleAction {
    /// Begin a run now.
    Trigger {
        /// The time of the request. A repeated request has the same one, and finds its run.
        at: Timestamp,
    },
    /// Begin no further run, and end when the runs have ended.
    Retire {
        /// The reason, as text for users.
        reason: String,
    },
}

/// The planned times of a valid [`Schedule`].
#[derive(Debug)]
pub enum Times {
    /// A cron pattern in its time zone.
    Cron(Box<Cron>, TimeZone),
    /// Multiples of an interval after a start.
    Every(Duration, Timestamp),
}

impl Schedule {
    /// Whether a day must match both day fields of the pattern. As in cronie, this is so if one of them begins with `*`,
    /// as in `0 9 1-7 * */7`. If one of them is only `*`, the rule makes no difference, and the result is `false`.
    pub(crate) fn needs_both_days(&self) -> bool {
        let fields: Vec<&str> = self.cron.as_deref().unwrap_or_default().split_whitespace().collect();
        let [_, _, day, _, weekday] = fields[..] else { return false };
        [day, weekday].iter().any(|field| field.starts_with('*')) && day != "*" && weekday != "*"
    }

    /// Returns the planned times of a schedule that was submitted at `start`.
    ///
    /// # Errors
    /// One of the fields is invalid.
    pub fn times(&self, start: Timestamp) -> Result<Times, InvalidField> {
        let wrong = |field: &str, message: String| InvalidField::new(format!("schedule.{field}"), message);
        match (&self.cron, self.every) {
            (Some(pattern), None) => {
                let name = self.time_zone.as_deref().unwrap_or("UTC");
                let zone = TimeZoneDatabase::bundled().get(name).map_err(|_| {
                    wrong("time_zone", format!("`{name}` is no time zone: write a name such as {}", nearest_zone(name)))
                })?;
                // A fixed time runs once on the day when the clocks change, as people expect of a nightly job.
                let parser = CronParser::builder().seconds(Seconds::Disallowed).year(Year::Disallowed);
                let cron = parser
                    .fixed_time_rule(FixedTimeRule::NoWildcard)
                    .dom_and_dow(self.needs_both_days())
                    .build()
                    .parse(pattern);
                let cron = cron.map_err(|error| {
                    let message = "is no cron pattern with minute, hour, day of month, month and day of week";
                    wrong("cron", format!("`{pattern}` {message}: {error}"))
                })?;
                Ok(Times::Cron(Box::new(cron), zone))
            }
            (None, Some(every)) if self.time_zone.is_some() => {
                let every = duration::format(every);
                Err(wrong("time_zone", format!("is allowed only with a cron pattern, not with every {every}")))
            }
            (None, Some(every)) if !(MIN_INTERVAL..=MAX_DURATION).contains(&every) || every.subsec_nanos() != 0 => {
                let longest = duration::format(MAX_DURATION);
                Err(wrong("every", format!("must be a whole number of seconds, from 1s to {longest}")))
            }
            // The number of a run is its planned time in whole seconds.
            (None, Some(every)) => Ok(Times::Every(every, Timestamp::from_secs(start.to_secs().into()))),
            (Some(_), Some(_)) | (None, None) => Err(wrong("cron", "or `every` must be set, and not both".to_owned())),
        }
    }
}

impl Times {
    /// Returns the first planned times after `time`, in order.
    pub fn following(&self, time: Timestamp) -> impl Iterator<Item = Timestamp> + '_ {
        std::iter::successors(self.next_after(time), |time| self.next_after(*time))
    }

    /// Whether planned times continue for ever. A pattern can name only an hour that the clocks skip in each spring, and each
    /// search for its next time would then take a second.
    pub fn recurs(&self) -> bool {
        self.next_after(LAST_SEARCHED_YEARS).is_some()
    }

    /// Returns the first planned time after `time`, or `None` if the pattern never matches again.
    pub fn next_after(&self, time: Timestamp) -> Option<Timestamp> {
        match self {
            Self::Cron(cron, _) if lacks_common_day(&cron.pattern) => None,
            Self::Cron(cron, zone) => {
                let next = cron.find_next_occurrence(&zoned(time, zone)?, false).ok()?;
                u64::try_from(next.timestamp().as_millisecond()).ok().map(Timestamp)
            }
            Self::Every(interval, start) => {
                let interval = interval.as_millis() as u64;
                let passed = time.0.checked_sub(start.0).map_or(0, |since| since / interval);
                Some(Timestamp(start.0.saturating_add(passed.saturating_add(1).saturating_mul(interval))))
            }
        }
    }

    /// Returns the last planned time at or before `time`, or `None` if there is none.
    pub fn last_until(&self, time: Timestamp) -> Option<Timestamp> {
        match self {
            Self::Cron(cron, _) if lacks_common_day(&cron.pattern) => None,
            Self::Cron(cron, zone) => {
                let last = cron.find_previous_occurrence(&zoned(time, zone)?, true).ok()?;
                u64::try_from(last.timestamp().as_millisecond()).ok().map(Timestamp)
            }
            Self::Every(interval, start) => {
                let interval = interval.as_millis() as u64;
                let passed = time.0.checked_sub(start.0)? / interval;
                (passed > 0).then(|| Timestamp(start.0 + passed * interval))
            }
        }
    }
}

/// Returns the zone whose name has the most pairs of letters in common with `name`.
fn nearest_zone(name: &str) -> String {
    let typed: Vec<u8> = name.bytes().take(64).map(|byte| byte.to_ascii_lowercase()).collect();
    let similarity = |zone: &String| {
        let zone = zone.to_ascii_lowercase().into_bytes();
        let common = typed.windows(2).filter(|pair| zone.windows(2).any(|other| other == *pair)).count();
        (common, std::cmp::Reverse(zone.len()))
    };
    let zones: Vec<String> = TimeZoneDatabase::bundled().available().map(|zone| zone.to_string()).collect();
    zones.into_iter().max_by_key(similarity).unwrap_or_default()
}

fn zoned(time: Timestamp, zone: &TimeZone) -> Option<jiff::ZonedDateTime> {
    let time = jiff::Timestamp::from_millisecond(i64::try_from(time.0).ok()?).ok()?;
    Some(time.to_zoned_datetime(zone.clone()))
}

/// Checks the fields of a schedule.
///
/// # Errors
/// The first invalid field, with its allowed values.
pub(crate) fn validate(spec: &Spec) -> Result<(), InvalidField> {
    let Some(schedule) = &spec.schedule else {
        return Ok(());
    };
    if spec.array.is_some() {
        let message = "cannot have an array: let the job run `flockwork submit --array`";
        return Err(InvalidField::new("schedule", message));
    }
    if spec.delay.is_some() {
        return Err(InvalidField::new("delay", "is not allowed with a schedule"));
    }
    if !spec.files_from.is_empty() {
        return Err(InvalidField::new("files_from", "is not allowed with a schedule, because the other job expires"));
    }
    match schedule.times(Timestamp(0))? {
        // Such a pattern may match only once in centuries, and the search takes long.
        Times::Cron(..)
            if schedule.cron.as_ref().is_some_and(|pattern| {
                pattern.split_whitespace().nth(4).is_some_and(|weekday| weekday.starts_with('+'))
            }) =>
        {
            Err(InvalidField::new("schedule.cron", "must not contain `+`"))
        }
        Times::Cron(cron, _) if cron.pattern.is_dow_wildcard() && !has_day(&cron.pattern) => {
            Err(InvalidField::new("schedule.cron", "has no day that exists"))
        }
        Times::Cron(..) | Times::Every(..) => Ok(()),
    }
}

/// Whether both day fields must match, and the day of the month does not exist. Version 0.2.0 stored such patterns.
fn lacks_common_day(pattern: &CronPattern) -> bool {
    pattern.matches_dom_and_dow() && !has_day(pattern)
}

/// Whether a month of the pattern has one of its days. A search in the calendar would need milliseconds to find none.
fn has_day(pattern: &CronPattern) -> bool {
    let first = pattern.days.values().into_iter().chain(pattern.days.get_set_values(NEAREST_WEEKDAY)).min();
    // Without a number, the day of the month is `L`, which every month has.
    let Some(first) = first else { return true };
    pattern.months.values().into_iter().any(|month| match month {
        2 => first <= 29,
        4 | 6 | 9 | 11 => first <= 30,
        _ => true,
    })
}

/// The variable with the planned time of a run.
#[doc(hidden)]
pub const PLANNED_AT: &str = "FLOCKWORK_PLANNED_AT";

/// The bits of an id that do not decide its partition.
const OWN_BITS: u128 = u128::MAX >> 16;

/// Returns the spec of the run that is planned for `at`. The environment has this time, too.
pub fn run_spec(schedule: &Spec, at: Timestamp) -> Spec {
    let mut spec = Spec { schedule: None, key: None, after: Vec::new(), ..schedule.clone() };
    spec.env.insert(PLANNED_AT.to_owned(), at.to_string());
    // A run without input files reads the code that the directory has by then.
    if spec.files_in.is_empty() {
        spec.forget_commit();
    }
    spec
}

/// Moves the id for the retry of a run into the partition of its schedule, whose owner applies the rule for overlaps.
/// The ids of other retries stay as they are.
#[doc(hidden)]
pub fn id_of_retry(id: ObjectId, spec: &Spec, old: ObjectId) -> ObjectId {
    if spec.env.contains_key(PLANNED_AT) { ObjectId(old.0 & !OWN_BITS | id.0 & OWN_BITS) } else { id }
}

/// Returns the ids that [`id_of_retry`] gives the retries of a schedule's runs.
#[doc(hidden)]
pub fn ids_of_retries(schedule: ObjectId) -> RangeInclusive<ObjectId> {
    ObjectId(schedule.0 & !OWN_BITS)..=ObjectId(schedule.0 | OWN_BITS)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::array::{ArrayProgress, TaskCounts};
    use crate::id::{Actor, Dot, Generation, NodeId};
    use crate::job::{Job, Submission};

    fn cron(pattern: &str, zone: &str) -> Schedule {
        Schedule { cron: Some(pattern.into()), time_zone: Some(zone.into()), ..Schedule::default() }
    }

    fn at(text: &str) -> Timestamp {
        Timestamp(text.parse::<jiff::Timestamp>().unwrap().as_millisecond() as u64)
    }

    fn following(schedule: &Schedule, from: &str, count: usize) -> Vec<String> {
        let times = schedule.times(Timestamp(0)).unwrap();
        times.following(at(from)).take(count).map(|time| time.to_string()[..16].to_owned()).collect()
    }

    #[test]
    fn fixed_times_run_once_on_both_days_of_a_clock_change() {
        let nightly = cron("30 2,14 * * *", "Europe/Berlin");
        let march = ["2027-03-28T01:00", "2027-03-28T12:30", "2027-03-29T00:30"];
        assert_eq!(following(&nightly, "2027-03-27T20:00:00Z", 3), march, "2:30 does not exist, so it runs at 3:00");
        let october = ["2027-10-31T00:30", "2027-10-31T13:30", "2027-11-01T01:30"];
        assert_eq!(following(&nightly, "2027-10-30T20:00:00Z", 3), october, "2:30 exists twice");
    }

    #[test]
    fn day_field_with_a_star_joins_both_day_fields() {
        let next = |pattern| following(&cron(pattern, "UTC"), "2027-01-01T12:00:00Z", 2);
        assert_eq!(next("0 9 1-7 * */7"), ["2027-01-03T09:00", "2027-02-07T09:00"], "the first Sundays");
        assert_eq!(next("0 9 */2 * 1"), ["2027-01-11T09:00", "2027-01-25T09:00"], "Mondays with an odd date");
        assert_eq!(next("0 9 2 * 1"), ["2027-01-02T09:00", "2027-01-04T09:00"], "the second day, or Mondays");
        assert_eq!(next("0 9 */2 * *"), ["2027-01-03T09:00", "2027-01-05T09:00"]);
        assert!(!cron("0 9 30 2 */7", "UTC").times(Timestamp(0)).unwrap().recurs());
    }

    #[test]
    fn last_time_is_the_inverse_of_the_next() {
        let every = Schedule { every: Some(Duration::from_secs(90)), ..Schedule::default() };
        for schedule in [cron("*/7 3 * * 1-5", "America/New_York"), every] {
            let times = schedule.times(at("2026-12-22T00:00:30Z")).unwrap();
            let next = times.next_after(at("2026-12-23T00:00:00Z")).unwrap();
            assert_eq!(times.last_until(next), Some(next));
            assert!(times.last_until(next - Duration::from_millis(1)).unwrap() < next);
        }
    }

    #[test]
    fn schedule_may_have_more_runs_than_an_array_has_tasks() {
        let every_second = Schedule { every: Some(MIN_INTERVAL), ..Schedule::default() };
        let spec = Spec { command: vec!["x".into()], schedule: Some(Box::new(every_second)), ..Spec::default() };
        let (at, node) = (Timestamp(1), NodeId(1));
        let dot = |counter| Dot { actor: Actor { node, generation: Generation(1) }, counter };
        let mut job = Job::new(ObjectId(1), Arc::new(Submission::new(spec, at, node, vec![node])), dot(1));
        let tasks = TaskCounts { succeeded: 86_400, ..TaskCounts::default() };
        job.count_tasks(dot(2), ArrayProgress { revision: 1, at, started_at: at, is_halted: false, tasks });
        assert_eq!(job.validate(), Ok(()));
    }

    #[test]
    fn errors_name_the_field() {
        let field_of = |schedule: Schedule| {
            let spec = Spec { command: vec!["x".into()], schedule: Some(Box::new(schedule)), ..Spec::default() };
            validate(&spec).map_err(|invalid| invalid.field)
        };
        assert_eq!(field_of(cron("0 0 1 1 *", "UTC")), Ok(()));
        for pattern in ["0 0 31 2,3 *", "0 0 29 2 *", "0 0 L 2 *", "0 0 30 2 1", "0 0 30,2W 2 *", "@daily"] {
            assert_eq!(field_of(cron(pattern, "UTC")), Ok(()), "{pattern}");
            assert!(cron(pattern, "UTC").times(Timestamp(0)).unwrap().next_after(Timestamp(0)).is_some(), "{pattern}");
        }
        let impossible = ["0 0 30 2 *", "0 0 31 2,4,6,9,11 *", "0 0 31W 4 *", "0 0 L 2 +1#1"];
        for pattern in ["", "61 * * * *", "* * * *", "* * * * * *"].into_iter().chain(impossible) {
            assert_eq!(field_of(cron(pattern, "UTC")), Err("schedule.cron".into()), "{pattern}");
        }
        assert_eq!(field_of(cron("* * * * *", "Berlin")), Err("schedule.time_zone".into()));
        assert_eq!(["America/New_Yrok", "berlin"].map(nearest_zone), ["America/New_York", "Europe/Berlin"]);
        assert_eq!(field_of(Schedule::default()), Err("schedule.cron".into()));
        // The last one has no milliseconds in 64 bits.
        for every in [Duration::from_millis(500), Duration::from_secs(1 << 61)] {
            let wrong = Schedule { every: Some(every), ..Schedule::default() };
            assert_eq!(field_of(wrong), Err("schedule.every".into()), "{every:?}");
        }
    }
}

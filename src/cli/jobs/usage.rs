//! `flockwork usage` sums what the jobs of each person have used, and `flockwork job` compares it with the spec.
//!
//! With `--since`, whole days come from the counters of the nodes. Stored jobs supply the rest: the day that the period cuts,
//! and the time before a node began to count. An attempt that began before the period counts in proportion.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use flockwork_client::http::Client;
use flockwork_client::http::job_list::note_missing_jobs;
use flockwork_client::jobs::since::Since;
use flockwork_client::output::error::{Failure, Kind, Outcome, exit};
use flockwork_client::output::render::{OutputForm, add_bar, note, now, printable, span};
use flockwork_client::session::Session;
use flockwork_model::daily_usage::{DAY, day_of};
use flockwork_model::file::listed;
use flockwork_model::id::NodeId;
use flockwork_model::resources::Memory;
use flockwork_model::time::Timestamp;
use flockwork_views::{AttemptView, JobView, PersonShareView, SharesView, ShortJobView, UsageHistoryView, UsedView};
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;

/// How many tasks of an array `flockwork job` reads for their median, maximum and sums.
const MAX_SAMPLED_TASKS: usize = 10_000;

const NEVER: Timestamp = Timestamp(u64::MAX);

/// Counters and jobs are read at different moments, so their slot times may differ by this much.
const TOLERANCE_SECONDS: f64 = 0.5;

/// `flockwork usage`.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct UsageArgs {
    /// Count from then, such as 30days or 2026-12-01, with removed jobs [default: all stored jobs]
    #[arg(long, value_name = "TIME", value_parser = Since::parse)]
    since: Option<Since>,
}

/// The sums of one person.
#[derive(Debug, Default, Serialize)]
struct Sums {
    person: Option<String>,
    jobs: u64,
    slot_seconds: f64,
    cpu_seconds: f64,
    gpu_seconds: f64,
    running_slots: f64,
    recent_slot_seconds: f64,
}

#[derive(Debug, Default)]
struct Report {
    /// Zero without `--since`.
    since: Timestamp,
    until: Timestamp,
    first_start: Timestamp,
    people: BTreeMap<Option<String>, Sums>,
    history: UsageHistoryView,
    /// The start of the first day that comes from the counters.
    whole_days_since: Timestamp,
    /// The counted slot time of the day before that no stored job explains.
    unexplained_seconds: f64,
}

impl Report {
    fn sums_of(&mut self, person: Option<&String>) -> &mut Sums {
        self.people.entry(person.cloned()).or_insert_with(|| Sums { person: person.cloned(), ..Sums::default() })
    }

    /// Adds the days whose use lies wholly in the period. Call this before any job is added.
    fn add_history(&mut self, history: UsageHistoryView) {
        let first_day = day_of(self.since);
        let is_cut = history.first_use.is_some_and(|first| first < self.since);
        self.whole_days_since = if is_cut { first_day + DAY } else { first_day };
        for row in &history.days {
            if row.day >= self.whole_days_since {
                let sums = self.sums_of(row.person.as_ref());
                sums.jobs += row.jobs;
                sums.slot_seconds += row.slot_seconds;
                sums.cpu_seconds += row.cpu_seconds;
                sums.gpu_seconds += row.gpu_seconds;
            } else if row.day == first_day {
                self.unexplained_seconds += row.slot_seconds;
            }
        }
        self.history = history;
    }

    /// Adds the part of a job that the added days lack.
    fn add(&mut self, person: Option<&String>, attempts: &[UsedView]) {
        let first_start = attempts.iter().map(|used| used.started_at).min();
        let mut is_in_period = false;
        let mut is_in_days = false;
        for used in attempts {
            let (start, end) = (used.started_at, used.ended_at.unwrap_or(self.until));
            let between = |from: Timestamp, to: Timestamp| end.min(to).since(start.max(from)).as_secs_f64();
            let counted_since = used.node.and_then(|node| self.history.counted_since.get(&node).copied());
            let counted_since = counted_since.unwrap_or(NEVER);
            let on_cut_day = between(counted_since.max(day_of(self.since)), self.whole_days_since);
            self.unexplained_seconds -= on_cut_day * f64::from(used.slots);
            if end < self.since {
                continue;
            }
            let in_days_since = counted_since.max(self.whole_days_since);
            is_in_period = true;
            is_in_days |= Some(start) == first_start && start >= in_days_since;
            let seconds = between(self.since, in_days_since);
            // A node counts all processor time at the end of an attempt, also the part from before its upgrade.
            let cpu_until = if end >= counted_since { self.whole_days_since } else { NEVER };
            let cpu_part = if end > start {
                between(self.since, cpu_until) / between(start, end)
            } else {
                f64::from(end < cpu_until)
            };
            let sums = self.sums_of(person);
            sums.slot_seconds += seconds * f64::from(used.slots);
            sums.gpu_seconds += seconds * used.gpus;
            sums.cpu_seconds += used.cpu_ms.unwrap_or(0) as f64 / 1_000.0 * cpu_part;
            self.first_start = self.first_start.min(start);
        }
        if is_in_period && !is_in_days {
            self.sums_of(person).jobs += 1;
        }
    }

    /// From when on the sums also have all jobs that are no longer stored.
    fn complete_since(&self) -> Option<Timestamp> {
        let from = if self.unexplained_seconds > TOLERANCE_SECONDS { self.whole_days_since } else { self.since };
        Some(self.history.complete_since.max(from)).filter(|from| *from <= self.until)
    }

    /// Adds all jobs and tasks. Returns the nodes for whose jobs no node answered.
    async fn read(&mut self, client: &Client, bar: &ProgressBar) -> Result<Vec<NodeId>, Failure> {
        let mut arrays = Vec::new();
        let listing = client.jobs().rows_with_usage().for_each(|job| {
            bar.inc(1);
            self.add(job.submitted_by.as_ref(), &job.used);
            if job.tasks.is_some() && job.ended_at.is_none_or(|end| end >= day_of(self.since)) {
                arrays.push(job.id);
            }
        });
        let mut missing = listing.await?;
        for array in arrays {
            let add = |task: ShortJobView| {
                bar.inc(1);
                self.add(task.submitted_by.as_ref(), &task.used);
            };
            match client.tasks(array).rows_with_usage().for_each(add).await {
                Ok(without_answer) => missing.extend(without_answer),
                // The array has expired meanwhile.
                Err(failure) if failure.kind == Kind::NotFound => {}
                Err(failure) => return Err(failure),
            }
        }
        missing.sort();
        missing.dedup();
        Ok(missing)
    }
}

pub(crate) async fn usage(session: &Session, args: UsageArgs) -> Outcome {
    let client = session.client()?;
    let SharesView { people } = client.shares().await?;
    let style = ProgressStyle::with_template("{spinner} {human_pos} jobs read, {elapsed}");
    let bar = add_bar(ProgressBar::no_length().with_style(style.unwrap_or_else(|_| ProgressStyle::default_spinner())));
    bar.enable_steady_tick(Duration::from_millis(200));
    let history = match args.since {
        Some(since) => client.usage(since.period()).await.inspect_err(|_| bar.finish_and_clear())?,
        None => UsageHistoryView::default(),
    };
    let until = now();
    let sums_of = |PersonShareView { person, recent_slot_seconds, running_slots }| {
        (person.clone(), Sums { person, recent_slot_seconds, running_slots, ..Sums::default() })
    };
    let people = people.into_iter().map(sums_of).collect();
    let since = args.since.map(|since| since.start(until));
    let mut report =
        Report { since: since.unwrap_or_default(), until, first_start: until, people, ..Report::default() };
    report.add_history(history);
    let missing = report.read(&client, &bar).await;
    bar.finish_and_clear();
    note_missing_jobs(&missing?);
    let silent: Vec<String> = report.history.missing.iter().map(|name| printable(name).into_owned()).collect();
    if let Some(names) = listed(silent, report.history.missing.len()) {
        note(&format!("the latest use of these nodes may be missing, because they did not answer: {names}"));
    }

    let since = since.unwrap_or(report.first_start);
    let complete_since = args.since.and_then(|_| report.complete_since());
    let mut people: Vec<Sums> = report.people.into_values().collect();
    people.sort_by(|one, other| other.slot_seconds.total_cmp(&one.slot_seconds));
    let printer = session.printer;
    let name = |sums: &Sums| printable(sums.person.as_deref().unwrap_or("(no token)")).into_owned();
    match printer.form {
        OutputForm::Json | OutputForm::Jsonl => {
            let mut json = serde_json::json!({"since": since, "until": until, "people": people});
            if args.since.is_some() {
                json["complete_since"] = serde_json::json!(complete_since);
                json["missing"] = serde_json::json!(report.history.missing);
            }
            printer.json(&json)?;
        }
        OutputForm::Id => people.iter().try_for_each(|sums| printer.line(&name(sums)))?,
        OutputForm::Table | OutputForm::Wide => {
            let recent = people.iter().map(|sums| sums.recent_slot_seconds).sum::<f64>().max(f64::MIN_POSITIVE);
            let time = |seconds: f64| {
                if seconds < 172_800.0 {
                    span(Duration::from_secs_f64(seconds))
                } else {
                    format!("{:.0}h", seconds / 3_600.0)
                }
            };
            let row = |sums: &Sums| {
                let times = [sums.slot_seconds, sums.cpu_seconds, sums.gpu_seconds].map(time);
                let now = [
                    format!("{:.0}", sums.running_slots),
                    format!("{:.0}%", sums.recent_slot_seconds / recent * 100.0),
                ];
                [name(sums), sums.jobs.to_string()].into_iter().chain(times).chain(now).collect()
            };
            let scope = match complete_since {
                Some(from) if from > since => format!("complete since {from}"),
                Some(_) => "complete".to_owned(),
                None if args.since.is_some() => "may lack jobs that are no longer stored".to_owned(),
                None => "of the jobs that are still stored".to_owned(),
            };
            printer.message(&format!("since {since} ({}), {scope}", span(until.since(since))))?;
            let header = ["PERSON", "JOBS", "SLOT-TIME", "CPU-TIME", "GPU-TIME", "RUNNING", "SHARE"];
            printer.table(&header, &["PERSON"], people.iter().map(row).collect())?;
        }
    }
    Ok(exit::SUCCESS)
}

fn reserved_cpus(job: &JobView) -> String {
    if job.spec.cpus.millis == 0 { "none reserved".to_owned() } else { format!("{} reserved", job.spec.cpus) }
}

fn reserved_memory(job: &JobView) -> Option<Memory> {
    Some(job.spec.memory).filter(|memory| memory.bytes > 0)
}

/// The mean number of processors that an attempt has kept busy. Very short attempts give no useful number.
fn mean_cpus(cpu_ms: Option<u64>, started_at: Option<Timestamp>, ended_at: Option<Timestamp>) -> Option<f64> {
    let time = Some(ended_at?.since(started_at?)).filter(|time| *time >= Duration::from_millis(100))?;
    Some(cpu_ms? as f64 / 1_000.0 / time.as_secs_f64())
}

/// Returns a line that says how much of the reserved resources an attempt has needed. It is empty if that is unknown.
pub(super) fn compared_with_spec(job: &JobView, attempt: &AttemptView) -> String {
    let Some(usage) = &attempt.usage else { return String::new() };
    let cpus = mean_cpus(usage.cpu_ms, attempt.started_at, attempt.ended_at);
    let cpus = cpus.map(|cpus| format!("{cpus:.1} processors on average, {}", reserved_cpus(job)));
    let memory = usage.peak_memory_bytes.zip(reserved_memory(job));
    let memory = memory.map(|(peak, all)| format!("{}% of the {all} reserved", peak.saturating_mul(100) / all.bytes));
    [cpus, memory].into_iter().flatten().collect::<Vec<_>>().join("; ")
}

/// Reads the tasks of an array or the runs of a schedule, with their usage. There are none if they cannot be listed.
pub(crate) async fn sample_tasks(client: &Client, job: &JobView) -> Vec<ShortJobView> {
    if job.tasks.as_ref().is_none_or(|tasks| tasks.ended() == 0) {
        return Vec::new();
    }
    let page = client.tasks(job.id).rows_with_usage().page(MAX_SAMPLED_TASKS, None).await;
    page.map(|page| page.jobs).unwrap_or_default()
}

/// Returns lines with the median and the maximum of what the tasks have used.
pub(super) fn of_tasks(job: &JobView, tasks: &[ShortJobView]) -> Vec<String> {
    let line = |what: &str,
                value: &dyn Fn(&UsedView) -> Option<f64>,
                text: &dyn Fn(f64) -> String,
                reserved: Option<String>| {
        let last_attempts = tasks.iter().filter_map(|task| task.used.iter().max_by_key(|used| used.started_at));
        let mut values: Vec<f64> = last_attempts.filter_map(value).collect();
        values.sort_by(f64::total_cmp);
        let (median, most) = (text(*values.get(values.len() / 2)?), text(*values.last()?));
        let reserved = reserved.map(|reserved| format!("; {reserved}")).unwrap_or_default();
        Some(format!("{what} of {} tasks: median {median}, maximum {most}{reserved}", values.len()))
    };
    let time = |seconds| span(Duration::from_secs_f64(seconds));
    let memory = reserved_memory(job).map_or_else(|| "none reserved".to_owned(), |memory| format!("{memory} reserved"));
    let lines = [
        line("time", &|used| Some(used.ended_at?.since(used.started_at).as_secs_f64()), &time, None),
        line("processor time", &|used| Some(used.cpu_ms? as f64 / 1_000.0), &time, None),
        line(
            "processors",
            &|used| mean_cpus(used.cpu_ms, Some(used.started_at), used.ended_at),
            &|cpus| format!("{cpus:.1}"),
            Some(reserved_cpus(job)),
        ),
        line(
            "memory",
            &|used| Some(used.peak_memory_bytes? as f64 / 1_048_576.0),
            &|mib| format!("{mib:.1} MiB"),
            Some(memory),
        ),
    ];
    lines.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn hour(number: u64) -> Timestamp {
        Timestamp::from_secs(number * 3_600)
    }

    /// One attempt ran from hour 20 to hour 30, on a node that has counted since hour 22.
    #[test]
    fn counters_and_stored_jobs_count_each_hour_once() {
        let day = |day, slot_hours: u64, cpu_hours: u64| {
            json!({"day": hour(day), "jobs": 0, "slot_seconds": slot_hours * 3_600,
                "cpu_seconds": cpu_hours * 3_600, "gpu_seconds": 0})
        };
        let history = json!({"complete_since": hour(22), "days": [day(0, 2, 4), day(24, 6, 6)], "first_use": hour(20),
            "counted_since": {"00000001": hour(22)}, "missing": []});
        // The start of the period, the node of a stored attempt, the hours, and from when they are complete.
        for (since, stored_on, hours, complete) in [
            (0, Some(1), 10, Some(22)),
            (0, Some(2), 18, Some(22)),
            (0, None, 8, Some(22)),
            (23, Some(1), 7, Some(23)),
            (23, None, 6, Some(24)),
            (29, Some(1), 1, Some(29)),
            (29, None, 0, None),
        ] {
            let mut report = Report { since: hour(since), until: hour(31), ..Report::default() };
            report.add_history(serde_json::from_value(history.clone()).unwrap());
            if let Some(node) = stored_on {
                let used = json!({"node": NodeId(node), "started_at": hour(20), "ended_at": hour(30), "slots": 1,
                    "gpus": 0, "cpu_ms": 36_000_000});
                report.add(None, &[serde_json::from_value(used).unwrap()]);
            }
            assert_eq!(report.complete_since(), complete.map(hour), "{since} {stored_on:?}");
            let sums = report.sums_of(None);
            assert_eq!((sums.slot_seconds as u64, sums.jobs), (hours * 3_600, u64::from(stored_on.is_some())));
            if stored_on == Some(1) {
                assert_eq!(sums.cpu_seconds.round() as u64, hours * 3_600);
            }
        }
    }
}

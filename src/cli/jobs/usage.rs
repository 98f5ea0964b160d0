//! `flockwork usage` sums what the jobs of each person have used, and `flockwork job` compares it with the spec.
//!
//! The sums come from the jobs that the cluster still has. An attempt that began before the period counts in proportion.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use flockwork_model::id::NodeId;
use flockwork_model::resources::Memory;
use flockwork_model::time::{Timestamp, duration};
use flockwork_views::{AttemptView, JobView, PersonShareView, SharesView, ShortJobView, UsedView};
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;

use crate::client::Client;
use crate::client::job_list::note_missing_jobs;
use crate::output::error::{Failure, Kind, Outcome, exit};
use crate::output::render::{OutputForm, add_bar, now, printable, span};
use crate::session::Session;

/// How many tasks of an array `flockwork job` reads for their median, maximum and sums.
const MAX_SAMPLED_TASKS: usize = 10_000;

/// `flockwork usage`.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct UsageArgs {
    /// Count only this much of the past, such as 24h [default: all jobs that the cluster still has]
    #[arg(long, value_name = "TIME", value_parser = duration::parse)]
    since: Option<Duration>,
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

#[derive(Debug)]
struct Report {
    since: Option<Timestamp>,
    until: Timestamp,
    first_start: Timestamp,
    people: BTreeMap<Option<String>, Sums>,
}

impl Report {
    fn add(&mut self, job: &ShortJobView) {
        let mut is_counted = false;
        for used in &job.used {
            let (start, end) = (used.started_at, used.ended_at.unwrap_or(self.until));
            if self.since.is_some_and(|since| end < since) {
                continue;
            }
            let (whole, inside) = (end.since(start), end.since(self.since.map_or(start, |since| since.max(start))));
            let part = if whole.is_zero() { 1.0 } else { inside.div_duration_f64(whole) };
            let new = || Sums { person: job.submitted_by.clone(), ..Sums::default() };
            let sums = self.people.entry(job.submitted_by.clone()).or_insert_with(new);
            sums.jobs += u64::from(!std::mem::replace(&mut is_counted, true));
            sums.slot_seconds += inside.as_secs_f64() * f64::from(used.slots);
            sums.gpu_seconds += inside.as_secs_f64() * used.gpus;
            sums.cpu_seconds += used.cpu_ms.unwrap_or(0) as f64 / 1_000.0 * part;
            self.first_start = self.first_start.min(start);
        }
    }

    /// Adds all jobs and tasks. Returns the nodes for whose jobs no node answered.
    async fn read(&mut self, client: &Client, bar: &ProgressBar) -> Result<Vec<NodeId>, Failure> {
        let mut arrays = Vec::new();
        let listing = client.jobs().rows_with_usage().for_each(|job| {
            bar.inc(1);
            self.add(&job);
            if job.tasks.is_some() && job.ended_at.is_none_or(|end| Some(end) >= self.since) {
                arrays.push(job.id);
            }
        });
        let mut missing = listing.await?;
        for array in arrays {
            let add = |task: ShortJobView| {
                bar.inc(1);
                self.add(&task);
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
    let SharesView { people } = client.shares().await.map_err(|failure| {
        if failure.kind == Kind::NotFound {
            failure.with_hint("`usage` needs a node of version 0.3.0 or newer")
        } else {
            failure
        }
    })?;
    let until = now();
    let sums_of = |PersonShareView { person, recent_slot_seconds, running_slots }| {
        (person.clone(), Sums { person, recent_slot_seconds, running_slots, ..Sums::default() })
    };
    let people = people.into_iter().map(sums_of).collect();
    let mut report = Report { since: args.since.map(|time| until - time), until, first_start: until, people };
    let style = ProgressStyle::with_template("{spinner} {human_pos} jobs read, {elapsed}");
    let bar = add_bar(ProgressBar::no_length().with_style(style.unwrap_or_else(|_| ProgressStyle::default_spinner())));
    let missing = report.read(&client, &bar).await;
    bar.finish_and_clear();
    note_missing_jobs(&missing?);

    let since = report.since.unwrap_or(report.first_start);
    let mut people: Vec<Sums> = report.people.into_values().collect();
    people.sort_by(|one, other| other.slot_seconds.total_cmp(&one.slot_seconds));
    let printer = session.printer;
    let name = |sums: &Sums| printable(sums.person.as_deref().unwrap_or("(no token)")).into_owned();
    match printer.form {
        OutputForm::Json | OutputForm::Jsonl => {
            printer.json(&serde_json::json!({"since": since, "until": until, "people": people}))?;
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
            printer
                .message(&format!("since {since} ({}), of the jobs that are still stored", span(until.since(since))))?;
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

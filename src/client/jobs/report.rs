//! Reports how submitted jobs have ended, and chooses the exit code of the command.

use std::collections::BTreeSet;

use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_views::{JobView, short_id};
use futures_util::{StreamExt, TryStreamExt, stream};
use jiff::tz::TimeZoneDatabase;

use super::advice::suggest_retry;
use super::facts::exit_code_for_shell;
use super::failure_summary::Failures;
use super::notes;
use super::waiting::{Wanted, wait_for, wait_for_each};
use super::watcher::Watcher;
use crate::http::Client;
use crate::jobs::flow_steps::is_skipped_within;
use crate::output::error::{Kind, Outcome, exit};
use crate::output::render::note;

pub(crate) const READS_AT_ONCE: usize = 16;

/// Returns the exit code for a job that has ended. Prints the reason if the job did not succeed.
pub fn report_end(job: &JobView) -> u8 {
    let code = exit_code_for_shell(job);
    if job.state != JobState::Succeeded {
        let (state, reason) = (job.state.as_str(), job.reason.as_str());
        note(&match reason {
            "" => format!("{} {state}: no reason was given", job.id),
            _ if reason.starts_with(state) => format!("{} {reason}", job.id),
            _ => format!("{} {state}: {reason}", job.id),
        });
        notes::suggest_sync(job);
        suggest_retry(job);
    } else if job.reused_from.is_some() {
        note(&format!("{} did not run: {}", job.short_id(), notes::plain_reason(job)));
    }
    code
}

/// Says when a new schedule runs next, and whether its runs depend on the current directory.
pub async fn report_schedule(client: &Client, id: ObjectId) {
    // The schedule is stored, whether or not this read succeeds.
    let Ok(JobView { spec, next_runs, .. }) = client.job(id).await else { return };
    let name = spec.schedule.as_ref().and_then(|schedule| schedule.time_zone.as_deref()).unwrap_or("UTC");
    let next = next_runs.first().and_then(|next| jiff::Timestamp::from_second(next.to_secs().into()).ok());
    if let (Some(next), Ok(zone)) = (next, TimeZoneDatabase::bundled().get(name)) {
        note(&format!("the next run is at {} {name}", next.to_zoned_datetime(zone).strftime("%Y-%m-%d %H:%M:%S")));
    }
    let may_lack_dir = spec.cwd_optional && !spec.needs_cwd_origin() && !spec.require.contains_key("node");
    if let Some(dir) = spec.cwd.as_ref().filter(|_| may_lack_dir) {
        note(&format!("on a node without {dir}, a run starts in an empty directory; --require node=NAME chooses one"));
    }
}

/// Waits until the arrays have ended, and reports how. `code` is the exit code if all of them succeed.
pub async fn report_arrays(client: &Client, arrays: &[ObjectId], code: u8) -> Outcome {
    // The first failure is the cause if later arrays were skipped.
    let mut of_arrays = exit::SUCCESS;
    for &id in arrays {
        let (job, _) = wait_for(client, &[id], None).await?.remove(0);
        let (state, reason) = (job.state.as_str(), job.reason.as_str());
        let reused = if job.spec.cache { count_reused(client, id).await } else { None };
        let reused = reused.map(|tasks| format!("; {} reused", tasks.reused)).unwrap_or_default();
        note(&format!("{} {state}: {reason}{reused}", short_id(id)));
        if job.state != JobState::Succeeded {
            Failures::of_array(client, id).await?.explain(client, &short_id(id)).await;
        }
        of_arrays = exit::combined(of_arrays, exit_code_for_shell(&job));
    }
    Ok(exit::combined(of_arrays, code))
}

/// Shows the notes of the steps of a flow without an id, for which no node collects them. Returns the exit code that they
/// call for.
pub async fn show_notes_of_steps(client: &Client, ids: &[ObjectId]) -> Outcome {
    let mut code = exit::SUCCESS;
    let mut reads = stream::iter(ids.to_vec()).map(|id| async move { client.job(id).await }).buffered(READS_AT_ONCE);
    while let Some(read) = reads.next().await {
        match read {
            Ok(step) => {
                notes::show(&step);
                if step.incomplete {
                    code = exit::INCOMPLETE;
                }
            }
            // A step with a short `ttl` expires before the end of its flow.
            Err(failure) if failure.kind == Kind::NotFound => {}
            Err(failure) => return Err(failure),
        }
    }
    Ok(code)
}

/// Counts the jobs that did not run because of `--cache`.
#[derive(Debug, Default)]
struct ReuseCount {
    reused: usize,
    all: usize,
}

impl ReuseCount {
    fn add(&mut self, is_reused: bool) {
        self.reused += usize::from(is_reused);
        self.all += 1;
    }
}

/// Returns `None` if the tasks cannot be listed.
async fn count_reused(client: &Client, array: ObjectId) -> Option<ReuseCount> {
    let mut tasks = ReuseCount::default();
    client.tasks(array).rows().for_each(|task| tasks.add(task.reused_from.is_some())).await.ok()?;
    Some(tasks)
}

/// Says how many steps of an ended flow were reused, and how many of their tasks. An array counts if none of its tasks ran.
/// Returns `None` if a step cannot be read.
pub async fn describe_reuse(client: &Client, ids: &[ObjectId]) -> Option<String> {
    let (mut steps, mut tasks) = (ReuseCount::default(), ReuseCount::default());
    let mut reads = stream::iter(ids.to_vec()).map(|id| async move { client.job(id).await }).buffered(READS_AT_ONCE);
    while let Some(step) = reads.try_next().await.ok()? {
        if step.tasks.is_none() {
            steps.add(step.reused_from.is_some());
            continue;
        }
        let own = count_reused(client, step.id).await?;
        steps.add(step.state == JobState::Succeeded && own.reused == own.all);
        tasks.reused += own.reused;
        tasks.all += own.all;
    }
    let of_tasks = if tasks.all > 0 { format!(", {} of {} tasks", tasks.reused, tasks.all) } else { String::new() };
    Some(format!("reused: {} of {} steps{of_tasks}", steps.reused, steps.all))
}

/// Waits until many jobs have ended, and reports how. `selection` selects them in `ps`. `submitted` is their number, with
/// those that were refused, and `code` the exit code if all of them succeed.
pub async fn report_many(
    watcher: Watcher<'_>,
    selection: Option<String>,
    ids: &[ObjectId],
    submitted: usize,
    code: u8,
) -> Outcome {
    let (client, judged) = (watcher.client, ids.iter().copied().collect());
    let (mut unsuccessful, mut skipped, mut cancelled, mut failures) = (BTreeSet::new(), 0, 0, Failures::default());
    let mut failed = 0;
    let mut of_successes = exit::SUCCESS;
    let mut count = |job: JobView, _| {
        match job.state {
            JobState::Succeeded => {
                of_successes = exit::combined(of_successes, exit_code_for_shell(&job));
                return;
            }
            JobState::Failed => {
                failed += 1;
                failures.add(&job);
            }
            _ if is_skipped_within(&job, &judged) => skipped += 1,
            JobState::Cancelled | JobState::Pending | JobState::Running => cancelled += 1,
        }
        unsuccessful.insert(job.id);
    };
    wait_for_each(watcher, ids, Wanted::Unsuccessful, &mut count).await?;
    // Specs with one key have one id.
    let succeeded = ids.iter().filter(|id| !unsuccessful.contains(id)).count();
    let mut counted = format!("{succeeded} of {submitted} succeeded");
    for (count, what) in [(failed, "failed"), (cancelled, "cancelled"), (skipped, "skipped")] {
        if count > 0 {
            counted.push_str(&format!(", {count} {what}"));
        }
    }
    note(&counted);
    let selection = selection.unwrap_or_else(|| format!("-n {failed}"));
    failures.explain(client, &selection).await;
    Ok(if failed + cancelled > 0 { exit::FAILED } else { exit::combined(code, of_successes) })
}

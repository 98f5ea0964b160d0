//! Turns `--dependency` into the jobs for which a job waits.

use flockwork_client::http::Client;
use flockwork_client::http::job_list::note_missing_jobs;
use flockwork_client::jobs::names::full_id;
use flockwork_client::output::error::Failure;
use flockwork_client::session::Session;
use flockwork_client::settings::os_user::user;
use flockwork_model::dependency::{Condition, Dependency, MAX_DEPENDENCIES};
use flockwork_model::job::JobState;
use flockwork_model::queue::Queue;

use super::numbers::{JobName, with_numbers};

/// A part of `--dependency`.
#[derive(Debug, PartialEq, Eq)]
enum Wish {
    /// The condition and the jobs.
    After(&'static str, Vec<JobName>),
    Singleton,
}

/// Reads `afterok:17:18,afterany:19,singleton`.
fn wishes(text: &str) -> Result<Vec<Wish>, Failure> {
    let wrong = |why: String| Failure::usage(format!("--dependency={text}: {why}"));
    if text.contains('?') {
        return Err(wrong("flockwork can wait for all of the jobs, and not for any of them".to_owned()));
    }
    let read = |part: &str| {
        let (kind, jobs) = match part.split_once(':') {
            Some(split) => split,
            None if part.starts_with(|first: char| first.is_ascii_digit()) => ("afterany", part),
            None => (part, ""),
        };
        let condition = match kind {
            "singleton" => return Ok(Wish::Singleton),
            "afterok" | "aftercorr" => "ok",
            "after" => {
                return Err(wrong("a job can wait for the end of another one, and not for its start".to_owned()));
            }
            "afternotok" => "failed",
            "afterany" => "any",
            _ => return Err(wrong(format!("`{kind}` must be afterok, afternotok, afterany, aftercorr or singleton"))),
        };
        let jobs = jobs.split(':').map(|job| job.parse().map_err(wrong)).collect::<Result<_, _>>()?;
        Ok(Wish::After(condition, jobs))
    };
    text.split(',').filter(|part| !part.is_empty()).map(read).collect()
}

/// Returns the jobs that must end first, and the queue that lets one job of this name run at once.
pub(super) async fn dependencies(
    session: &Session,
    text: &str,
    name: &str,
) -> Result<(Vec<Dependency>, Option<Queue>), Failure> {
    let (mut after, mut queue) = (Vec::new(), None);
    for wish in wishes(text)? {
        match wish {
            Wish::Singleton => {
                after.extend(open_namesakes(&session.client()?, name).await?);
                // The queue separates jobs that are submitted at the same time.
                let usable = |c: char| if c.is_ascii_lowercase() || c.is_ascii_digit() { c } else { '-' };
                let in_queue = |text: &str| text.to_lowercase().chars().map(usable).collect::<String>();
                let name = format!("singleton/{}/{}", in_queue(&user()), in_queue(name));
                queue = Some(Queue { name, limit: 1, for_all: false, rate: None });
            }
            Wish::After(condition, jobs) => {
                let client = session.client()?;
                for job in jobs.iter().flat_map(JobName::path_names) {
                    let id = full_id(&client, &job).await;
                    let id = id.map_err(|failure| with_numbers(failure, &jobs))?;
                    let dependency = format!("{id}:{condition}").parse();
                    after.push(dependency.map_err(Failure::internal)?);
                }
            }
        }
    }
    // A job that is named twice keeps the stricter condition, which sorts first.
    after.sort();
    after.dedup_by(|later, first| later.job == first.job && later.condition == Condition::Ended);
    Ok((after, queue))
}

/// Returns the newest jobs of this user and name that have not ended.
async fn open_namesakes(client: &Client, name: &str) -> Result<Vec<Dependency>, Failure> {
    let (user, mut jobs) = (user(), Vec::new());
    // In this order, a job that starts between the two requests is still found.
    for state in [JobState::Pending, JobState::Running] {
        let list = client.jobs().named(Some(name)).in_state(state);
        note_missing_jobs(&list.for_each(|job| jobs.push(job)).await?);
    }
    jobs.retain(|job| job.array.is_none() && job.spec.env.get("SLURM_JOB_USER") == Some(&user));
    jobs.sort_by_key(|job| std::cmp::Reverse(job.submitted_at));
    let newest = jobs.iter().take(MAX_DEPENDENCIES);
    newest.map(|job| format!("{}:any", job.id).parse().map_err(Failure::internal)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dependencies_are_read() {
        let jobs = |names: &[&str]| names.iter().map(|name| name.parse().unwrap()).collect::<Vec<JobName>>();
        let read = wishes("afterok:17:18_2,afterany:19,singleton").unwrap();
        assert_eq!(
            read,
            [Wish::After("ok", jobs(&["17", "18_2"])), Wish::After("any", jobs(&["19"])), Wish::Singleton]
        );
        for wrong in ["afterok", "after:17", "afterok:x", "afterok:17?afterok:18"] {
            assert!(wishes(wrong).unwrap_err().message.contains(wrong), "{wrong}");
        }
    }
}

//! Fetches the steps of a flow, and the runs of a schedule.

use std::path::PathBuf;

use flockwork_client::http::job_list::note_missing_jobs;
use flockwork_client::jobs::flow_steps::{counted_steps, flow_of};
use flockwork_client::jobs::notes;
use flockwork_client::jobs::work::Works;
use flockwork_client::output::error::{Failure, Kind, exit};
use flockwork_client::output::render::note;
use flockwork_model::file::check_path;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_views::JobView;

use super::{Fetch, Layout, copy};

/// One of the newest runs has mostly succeeded.
const RUNS_PER_PAGE: usize = 16;

impl Fetch<'_> {
    pub(super) fn wants_flow(self, job: &JobView) -> bool {
        self.args.flow || if job.is_schedule() { !job.spec.steps.is_empty() } else { !job.steps.is_empty() }
    }

    pub(super) fn wants_one_run(self, schedule: &JobView) -> bool {
        self.args.newest || self.wants_flow(schedule)
    }

    pub(super) fn directory_of_step(self, name: &str, step: ObjectId) -> PathBuf {
        // Another user may have chosen the name.
        let is_plain = check_path("name", name).is_ok() && !name.starts_with('.') && !name.contains('/');
        self.args.to.join(if is_plain { name.to_owned() } else { step.to_string() })
    }

    /// Gives each step a directory. Returns whether there were files.
    pub(super) async fn steps(self, job: &JobView) -> Result<bool, Failure> {
        let (mut works, mut has_copied) = (Works::new(self.client), false);
        let flow = flow_of(self.client, job.id).await?;
        let steps = counted_steps(&mut works, flow).await?;
        // A flow can succeed although a step was skipped, so its own state decides.
        if let Some(flow) = works.job(flow).cloned()
            && !works.has_succeeded(&flow).await?
        {
            self.raise_code(exit::FAILED);
        }
        for (name, step) in steps {
            let directory = self.directory_of_step(&name, step.id);
            if step.removed {
                note(&format!("warning: the files of step {name} were removed"));
                continue;
            }
            // Only a warning depends on this read.
            if !step.spec.files_out.is_empty() && !works.has_succeeded(&step).await.unwrap_or(false) {
                note(&format!("warning: step {name} has the state {}", step.state.as_str()));
            }
            let sources = match step.tasks {
                Some(_) => self.sources(&mut works, &step).await?,
                None => {
                    notes::show(&step);
                    Vec::from_iter(super::Source::of_task(&step, self.args.version))
                }
            };
            has_copied |= copy(self, &step, &sources, &directory).await?.is_some();
        }
        Ok(has_copied)
    }

    /// Returns the newest run that has succeeded with its retries. For a command, that may be the retry.
    /// Warns of the newest failure since then.
    async fn newest_success(self, schedule: &JobView) -> Result<Option<JobView>, Failure> {
        let mut works = Works::new(self.client);
        let list = self.client.tasks(schedule.id);
        let mut cursor: Option<String> = None;
        let mut has_warned = false;
        loop {
            let page = list.whole_page(RUNS_PER_PAGE, cursor.as_deref()).await?;
            note_missing_jobs(&page.missing);
            for run in page.jobs {
                let (id, has_failed) = (run.short_id(), run.state == JobState::Failed);
                if schedule.spec.steps.is_empty() {
                    let counted = works.counted_run(run).await?;
                    if counted.state == JobState::Succeeded {
                        return Ok(Some(counted));
                    }
                } else if works.has_succeeded(&self.client.job(run.id).await?).await? {
                    return Ok(Some(run));
                }
                if has_failed && !has_warned {
                    note(&format!("warning: run {id} has failed, and no later run has succeeded"));
                    has_warned = true;
                }
            }
            cursor = page.next_cursor;
            if cursor.is_none() {
                return Ok(None);
            }
        }
    }

    /// Copies the newest run that has succeeded, and without `--newest` also the others. Returns whether there were files.
    pub(super) async fn runs(self, schedule: &JobView) -> Result<bool, Failure> {
        let copy_job =
            async |job| copy(self, job, &self.sources(&mut Works::new(self.client), job).await?, &self.args.to).await;
        let is_flow = self.wants_flow(schedule);
        let only_newest = self.wants_one_run(schedule);
        let layout = if only_newest { None } else { copy_job(schedule).await? };
        if !only_newest && (layout != Some(Layout::Numbered) || self.args.version != super::Version::default()) {
            return Ok(layout.is_some());
        }
        let Some(run) = self.newest_success(schedule).await?.filter(|run| !run.removed) else {
            let message = format!("{} has no files of a run that has succeeded", schedule.short_id());
            return layout.map(|_| true).ok_or_else(|| Failure::new(Kind::NotFound, message));
        };
        let others = if only_newest { "" } else { "; --newest leaves out the directories of all runs" };
        note(&format!("the newest run that has succeeded is {}{others}", run.short_id()));
        if is_flow { self.steps(&run).await } else { Ok(copy_job(&run).await?.or(layout).is_some()) }
    }
}

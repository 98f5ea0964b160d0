//! Gives the jobs of `flockwork retry` today's files, and says what they keep and lose of the old jobs.
//!
//! The node replaces the files in each job. The command reads only a few of the old jobs, for its messages.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::Path;

use clap::Args;
use flockwork_client::http::Client;
use flockwork_client::output::error::Failure;
use flockwork_client::output::render::warn;
use flockwork_client::session::Session;
use flockwork_model::array::{COLUMN_PREFIX, fill_text, has_placeholder};
use flockwork_model::file::{listed, plain_path};
use flockwork_model::job::JobState;
use flockwork_run::submit::ListOrigin;
use flockwork_views::JobView;
use flockwork_workspace::fetch::sync::SyncedDir;
use flockwork_workspace::input_files::{InputFile, LocalInputs, PROJECT, Project, ProjectKind, TakenOut, tasks_in};
use flockwork_workspace::software::SoftwareSender;
use futures_util::future::join_all;
use serde_json::Value;

/// The number of old jobs, and of the tasks of an array, that the command looks at.
const MAX_SAMPLES: usize = 32;

/// The options of `retry` for new files.
#[derive(Debug, Clone, Args)]
pub(super) struct RetryInputs {
    /// Send the current directory as it is today, instead of the project of the old job
    #[arg(long)]
    project: bool,
    /// For a job with --sync: send the current directory as it is today. With --wait, a conflict then fails the command
    #[arg(long, conflicts_with = "project")]
    pub(super) sync: bool,
    /// Send this file or directory as it is today, instead of the one that the old job got with --in, --data or
    /// --project. May be repeated
    #[arg(long = "in", value_name = "[NAME=]PATH")]
    inputs: Vec<InputFile>,
}

impl RetryInputs {
    pub(super) fn has_any(&self) -> bool {
        self.project || self.sync || !self.inputs.is_empty()
    }

    /// Stores the new files, and names them in the body of the request. Returns the messages for a successful retry.
    pub(super) async fn store(
        &self,
        session: &Session,
        client: &Client,
        old: &[JobView],
        body: &mut Value,
    ) -> Result<Vec<String>, Failure> {
        let is_synced = old.iter().all(|job| job.spec.sync) && (self.sync || !old.is_empty());
        if self.sync && !is_synced {
            return Err(Failure::usage("--sync is only for the retry of jobs that were submitted with --sync")
                .with_hint("for other jobs, send the current files with `retry --project` or `retry --in PATH`"));
        }
        if self.sync && old.first().is_some_and(|job| SyncedDir::current().sent_at(&job.spec).is_none()) {
            warn("the retry gets the current directory, although the old job was sent from another one".to_owned());
        }
        let of_lists = match self.project || self.sync {
            true => Box::pin(ListOrigin::check_retry(client, old)).await?,
            false => BTreeSet::new(),
        };
        let kind = if is_synced { ProjectKind::Synced } else { ProjectKind::Plain };
        let mut replaced = BTreeSet::new();
        let mut keeps_software = false;
        if self.has_any() {
            let tasks = match old {
                [only] if self.inputs.iter().any(InputFile::is_for_each_task) => tasks_in(only.spec.array.as_deref())?,
                _ => Vec::new(),
            };
            let inputs = LocalInputs::scan(Path::new(""), &self.inputs, &[], &tasks)?;
            let project = (self.project || self.sync).then(|| scan_project(kind, old, &inputs)).transpose()?;
            if project.is_some() {
                keeps_software = !Box::pin(renew_software(session, old, body)).await?;
            }
            let mut files_in = inputs.store_with(Some(client), project.as_ref()).await?.files_in;
            replaced = files_in.keys().map(|name| plain_path(name)).collect();
            if project.is_some() {
                body["project"] = serde_json::to_value(files_in.remove(PROJECT))?;
            }
            body["files_in"] = serde_json::to_value(files_in)?;
        }
        let kept = old.iter().flat_map(input_names).filter(|name| !replaced.contains(&plain_path(name)));
        let mut remarks: Vec<String> = remark_of_old_files(kind, &kept.collect()).into_iter().collect();
        remarks.extend(of_lists);
        if keeps_software {
            remarks.push(
                "the retry uses the old copy of the environment; to send its current state, activate it first"
                    .to_owned(),
            );
        }
        let gets_state = old.iter().filter_map(|job| job.spec.checkpoint.as_ref()).any(|path| replaced.contains(path));
        if body["resume"] != true && !gets_state && has_checkpoint(client, old).await {
            remarks
                .push("the retry starts from the beginning: `retry --resume` continues from the checkpoint".to_owned());
        }
        Ok(remarks)
    }
}

/// Gives the jobs today's state of their environments. Returns `false` if this shell has another one, which no job gets.
async fn renew_software(session: &Session, old: &[JobView], body: &mut Value) -> Result<bool, Failure> {
    let mut sender = SoftwareSender::new(session, false, false, Vec::new())?;
    let mut has_renewed_all = true;
    for job in old {
        let Some(software) = &job.spec.software else { continue };
        match sender.send_successor(&job.spec, software.files.id).await? {
            Some(new) => body["software"][software.files.id.to_string()] = serde_json::to_value(new)?,
            None => has_renewed_all &= software.arch.is_none(),
        }
    }
    Ok(has_renewed_all)
}

fn input_names(job: &JobView) -> impl Iterator<Item = &str> {
    job.spec.files_in.keys().map(String::as_str)
}

/// Lists the project without the paths at which the jobs have other inputs. These may be too large for a project.
fn scan_project(kind: ProjectKind, old: &[JobView], new: &LocalInputs) -> Result<Project, Failure> {
    let mut taken_out = TakenOut { as_before: true, ..new.taken_out().clone() };
    for job in old {
        // One step of a flow may have an input that the other steps need from the project.
        let is_of_all = |name: &&str| old.iter().all(|other| input_names(other).any(|own| own == *name));
        let is_data = |name: &&str| job.spec.data.contains(*name);
        for name in input_names(job).filter(|name| *name != PROJECT && (is_data(name) || is_of_all(name))) {
            let tasks = if has_placeholder(name) { tasks_in(job.spec.array.as_deref())? } else { Vec::new() };
            let of_tasks = tasks.iter().map(|(number, input)| fill_text(name, input, &number.to_string()));
            taken_out.inputs.extend(of_tasks.chain([name.to_owned()]).map(|name| plain_path(&name)));
        }
    }
    Project::scan(kind, &taken_out)
}

fn remark_of_old_files(kind: ProjectKind, kept: &BTreeSet<&str>) -> Option<String> {
    let project = if kind == ProjectKind::Synced { "the directory" } else { "the project" };
    let shown = |name: &&str| if *name == PROJECT { project } else { name }.to_owned();
    let (of_rows, plain): (Vec<&str>, Vec<&str>) = kept.iter().copied().partition(|name| name.contains(COLUMN_PREFIX));
    if plain.is_empty() && !of_rows.is_empty() {
        return Some(
            "the retry uses the old copy of each task's files; to send the current files, submit again".to_owned(),
        );
    }
    let names = listed(plain.iter().map(shown), plain.len())?;
    let names = if of_rows.is_empty() { names } else { format!("{names}, and of each task's files") };
    let option = if kept.contains(PROJECT) { kind.option() } else { "--in PATH" };
    Some(format!("the retry uses the old copy of {names}; to send the current files, use `retry {option}`"))
}

/// Whether one of the jobs, or of the first failed or cancelled tasks of the first array, has saved a checkpoint.
async fn has_checkpoint(client: &Client, old: &[JobView]) -> bool {
    if old.iter().any(|job| !job.removed && job.can_resume()) {
        return true;
    }
    let Some(array) = old.iter().find(|job| !job.removed && job.spec.array.is_some()) else { return false };
    let has_one = async |state: JobState| {
        let page = client.tasks(array.id).in_state(state).page(MAX_SAMPLES, None).await;
        page.is_ok_and(|page| page.jobs.iter().any(|task| task.checkpoint.is_some() && !task.removed))
    };
    has_one(JobState::Failed).await || has_one(JobState::Cancelled).await
}

/// Keeps a job if it has something to say, and there is room for it.
pub(super) fn add_sample(samples: &mut Vec<JobView>, job: JobView) {
    let is_plain = input_names(&job).next().is_none() && job.checkpoint.is_none() && job.spec.array.is_none();
    if samples.len() < MAX_SAMPLES && !is_plain {
        samples.push(job);
    }
}

/// Reads the first of the jobs. The retry itself reports a job that cannot be read.
pub(super) async fn read_samples(client: &Client, ids: &[impl Display]) -> Vec<JobView> {
    let reading = ids.iter().take(MAX_SAMPLES).map(async |id| client.job(id).patient().await);
    join_all(reading).await.into_iter().flatten().collect()
}

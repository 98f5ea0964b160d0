//! `fetch --follow` waits like `wait`, and meanwhile downloads the files of the tasks and steps that have ended.
//!
//! The layout depends on all tasks, and another run may count in the end. So these downloads only fill the [`Staging`],
//! and an ordinary fetch follows. That fetch also gets each file that was missed here, and reports the errors.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;
use std::pin::pin;
use std::rc::Rc;

use flockwork_client::http::call::Download;
use flockwork_client::jobs::flow_steps::{counted_steps, flow_of, flows_of};
use flockwork_client::jobs::names::{Intent, full_id};
use flockwork_client::jobs::outcome::wait_and_report;
use flockwork_client::jobs::waiting::wait_for;
use flockwork_client::jobs::watcher::{EventItem, job_ends};
use flockwork_client::jobs::work::Works;
use flockwork_client::output::bars::progress_bar;
use flockwork_client::output::error::{Failure, Kind, Outcome, exit, print_failure};
use flockwork_client::output::render::note;
use flockwork_model::file::{FileRef, check_path};
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::work::Reach;
use flockwork_views::JobView;
use futures_util::stream::{FuturesUnordered, StreamExt};
use indicatif::ProgressFinish;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::copying::open_if_equal;
use super::selection::{Included, Selection};
use super::staging::Staging;
use super::{Fetch, MAX_PARALLEL_READS, cannot_write};

/// A job, and the directory for the files of its step or array.
type EndedJob = (ObjectId, Rc<Path>);

/// The jobs whose files the fetch will probably want, with their directories.
#[derive(Debug, Default)]
struct Scope {
    jobs: BTreeMap<ObjectId, Rc<Path>>,
    /// For each array or schedule, the part that the ids of its tasks share.
    task_prefixes: BTreeMap<u128, Rc<Path>>,
    ended: Vec<EndedJob>,
}

impl Scope {
    fn directory_of(&self, job: ObjectId) -> Option<Rc<Path>> {
        self.jobs.get(&job).or_else(|| self.task_prefixes.get(&job.without_task_number())).cloned()
    }

    async fn add(&mut self, works: &mut Works<'_>, job: &JobView, to: Rc<Path>) -> Result<(), Failure> {
        let prefix_of = |parent: ObjectId| parent.of_task(0).without_task_number();
        if job.is_array() {
            let mut work = works.members(job, Reach::Retries).await?;
            works.add_tasks(&mut work).await?;
            self.task_prefixes.extend(work.arrays().into_iter().map(|array| (prefix_of(array), Rc::clone(&to))));
            for row in work.rows() {
                if row.counted().is_stored && row.counted().state.is_terminal() {
                    self.ended.push((row.counted().job, Rc::clone(&to)));
                }
            }
        } else if job.is_schedule() {
            self.task_prefixes.insert(prefix_of(job.id), Rc::clone(&to));
            let runs = works.client.tasks(job.id).rows().for_each(|run| {
                if run.state.is_terminal() {
                    self.ended.push((run.id, Rc::clone(&to)));
                }
            });
            runs.await?;
        } else if job.state.is_terminal() {
            self.ended.push((job.id, to));
        } else {
            self.jobs.insert(job.id, to);
        }
        Ok(())
    }
}

/// Replaces the advice of `wait`, which would copy no files.
fn advise_repeating(failure: Failure) -> Failure {
    if failure.kind != Kind::Unreachable {
        return failure;
    }
    failure.with_hint("the job is not affected: try again with the same command")
}

impl<'a> Fetch<'a> {
    /// `job` is the first of `ids`. Returns the exit code of `wait` if that fails, and else the outcome of `fetch`.
    pub(super) async fn follow(self, job: &JobView, ids: &[String]) -> Outcome {
        self.check_keeps_files(job)?;
        let staging = self.staging_for(job)?;
        let fetch = Fetch { staging: staging.as_ref(), ..self };
        let (code, copied) = match fetch.wait_and_stage(job, ids).await {
            // The copy may deliver the files whose absence has made the result incomplete, so it judges again.
            Ok((exit::INCOMPLETE, ended)) if ended.state == JobState::Succeeded => {
                (exit::SUCCESS, fetch.copy_jobs(&ended, &ids[1..]).await)
            }
            Ok((code, ended)) => (code, fetch.copy_jobs(&ended, &ids[1..]).await),
            Err(failure) => (exit::SUCCESS, Err(advise_repeating(failure))),
        };
        let failure = match copied {
            Ok(of_copy) => return Ok(if code == exit::SUCCESS { of_copy } else { code }),
            Err(failure) => failure,
        };
        if let (Kind::Unreachable, Some(staging)) = (failure.kind, staging) {
            staging.keep();
        }
        if code == exit::SUCCESS {
            return Err(failure);
        }
        if failure.kind != Kind::OutputClosed {
            print_failure(&failure);
        }
        Ok(code)
    }

    /// Returns the exit code of `wait`, and the job after its end.
    async fn wait_and_stage(self, job: &JobView, ids: &[String]) -> Result<(u8, JobView), Failure> {
        // Otherwise no wanted file is known before the end.
        let has_parts =
            if job.is_schedule() { !self.wants_one_run(job) } else { job.is_array() || self.wants_flow(job) };
        let (ends, ended) = unbounded_channel();
        let waiting = async {
            // The end of the wait closes the channel.
            let ends = ends;
            tokio::select! {
                () = self.report_ends(job, &ids[1..], &ends), if has_parts && self.staging.is_some() => {
                    unreachable!("the events have no end")
                }
                code = self.wait() => code,
            }
        };
        let downloading = async {
            if let (Some(staging), true) = (self.staging, has_parts) {
                self.stage(ended, staging).await;
            }
            Ok(())
        };
        let (code, ()) = tokio::try_join!(waiting, downloading)?;
        Ok((code, self.client.job(job.id).await?))
    }

    /// Without `--out`, a job in your directory leaves only checkpoints, and hidden files that a path must name.
    fn check_keeps_files(self, job: &JobView) -> Result<(), Failure> {
        let wants_hidden = self.args.paths.iter().any(|path| path.starts_with('.'));
        let may_leave_files = job.spec.keeps_files() || job.spec.cwd.is_none() || job.state.is_terminal();
        if may_leave_files || self.wants_flow(job) || self.args.version.checkpoint || wants_hidden {
            return Ok(());
        }
        Err(Failure { message: format!("job {} keeps no files", job.short_id()), ..self.args.version.nothing_in(job) })
    }

    fn staging_for(self, job: &JobView) -> Result<Option<Staging>, Failure> {
        let to = &self.args.to;
        match Staging::create(to, job.id) {
            Ok(staging) => Ok(Some(staging)),
            // The files may belong into writable directories below it.
            Err(error) if to.is_dir() => {
                note(&format!("warning: nothing is copied before the end: cannot write {}: {error}", to.display()));
                Ok(None)
            }
            Err(error) => Err(cannot_write(to, &error)),
        }
    }

    async fn wait(self) -> Outcome {
        // After the retry of one task, a name means that retry for `wait`, and the whole array for `fetch`.
        let named = self.session.find(self.client, &self.args.job, Intent::Read).await?;
        let mut ids = Vec::new();
        for id in named.ids() {
            ids.push(full_id(self.client, &id).await?);
        }
        if self.args.flow {
            ids = flows_of(self.client, &ids).await?;
        } else if ids.len() > 1 {
            // This shows the progress of a group.
            for array in &ids {
                wait_for(self.client, &[*array], None).await?;
            }
        }
        let code = wait_and_report(self.client, &ids).await?;
        let Some(gap) = named.missing_arrays() else { return Ok(code) };
        note(&format!("{gap}, so it has not succeeded"));
        Ok(exit::combined(code, exit::FAILED))
    }

    /// Sends each job of the scope once, when it has ended.
    async fn report_ends(self, first: &JobView, further: &[String], ends: &UnboundedSender<EndedJob>) {
        // The events begin before the first list, so no end falls between them.
        let mut events = pin!(futures_util::stream::iter([EventItem::Gap]).chain(job_ends(self.client).await));
        let mut scope = Scope::default();
        let mut reported = BTreeSet::new();
        while let Some(event) = events.next().await {
            match event {
                EventItem::Gap => drop(self.extend_scope(first, further, &mut scope).await),
                EventItem::Ended(job) => {
                    if let Some(to) = scope.directory_of(job.id) {
                        self.client.remember_state(job.id, job.state);
                        scope.ended.push((job.id, to));
                    }
                }
            }
            for job in scope.ended.drain(..).filter(|(job, _)| reported.insert(*job)) {
                // The receiver outlives this function.
                let _ = ends.send(job);
            }
        }
    }

    /// The state of `first` may be old. That is harmless, because its tasks or steps are read now.
    async fn extend_scope(self, first: &JobView, further: &[String], scope: &mut Scope) -> Result<(), Failure> {
        let mut works = Works::new(self.client);
        let mut jobs = vec![first.clone()];
        for id in further {
            jobs.push(self.client.job(id).await?);
        }
        for job in jobs {
            if !self.wants_flow(&job) {
                scope.add(&mut works, &job, self.args.to.as_path().into()).await?;
                continue;
            }
            for (name, step) in counted_steps(&mut works, flow_of(self.client, job.id).await?).await? {
                scope.add(&mut works, &step, self.directory_of_step(&name, step.id).into()).await?;
            }
        }
        Ok(())
    }

    /// Downloads the files of the jobs in `ended`. When that channel closes, only the jobs that were begun are completed.
    async fn stage(self, mut ended: UnboundedReceiver<EndedJob>, staging: &Staging) {
        let bar = &progress_bar(0).with_finish(ProgressFinish::AndClear);
        let mut lists = FuturesUnordered::new();
        let mut queued: VecDeque<(Download<'_>, FileRef)> = VecDeque::new();
        let mut downloads = FuturesUnordered::new();
        loop {
            while downloads.len() < MAX_PARALLEL_READS
                && let Some((route, file)) = queued.pop_front()
            {
                downloads.push(async move { staging.download(&route, file, bar).await });
            }
            let takes_job = lists.len() < MAX_PARALLEL_READS && !ended.is_closed();
            tokio::select! {
                Some(job) = ended.recv(), if takes_job => lists.push(self.new_downloads(job, staging)),
                Some(new) = lists.next() => {
                    bar.inc_length(new.iter().map(|(_, file)| file.size).sum());
                    queued.extend(new);
                }
                Some(outcome) = downloads.next() => {
                    // A failure can take a minute, and the others may fail too.
                    if outcome.is_err() && ended.is_closed() {
                        queued.clear();
                    }
                }
                else => return,
            }
        }
    }

    /// Returns the wanted files and packs of a job, except for those that are here or that an earlier job had too.
    async fn new_downloads(self, (job, to): EndedJob, staging: &Staging) -> Vec<(Download<'a>, FileRef)> {
        let version = self.args.version;
        let Ok(list) = version.list(self.client, job).await else { return Vec::new() };
        let paths: Vec<&Path> = list.files.iter().map(|listed| Path::new(&listed.path)).collect();
        let Ok(wanted) = Selection::new(&self.args.patterns(), &paths) else { return Vec::new() };
        let numbered = to.join(job.task_number().to_string());
        let mut downloads = Vec::new();
        for listed in list.files.iter().filter(|listed| wanted.includes(Path::new(&listed.path)) == Included::Yes) {
            let is_in = async |dir: &Path| open_if_equal(&dir.join(&listed.path), listed.file).await.is_some();
            if check_path("path", &listed.path).is_err() || is_in(&to).await || is_in(&numbered).await {
                continue;
            }
            let file = listed.place.map_or(listed.file, |place| place.pack);
            if staging.add_use(file.id) {
                let route = match listed.place {
                    Some(_) => version.pack(self.client, job, &listed.path, file),
                    None => version.content(self.client, job, &listed.path, file),
                };
                downloads.push((route, file));
            }
        }
        if list.notes.is_empty() && list.replaced.is_empty() {
            staging.add_list(job, list);
        }
        downloads
    }
}

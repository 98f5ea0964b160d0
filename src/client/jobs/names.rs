//! Finds the jobs that an argument stands for: an id or its beginning, a group, a name, or `last`. `.N` selects a task of each.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::time::Duration;

use flockwork_model::array::group;
use flockwork_model::array::group::{first_number, is_group_id};
use flockwork_model::file::listed;
use flockwork_model::id::{JobIdPrefix, NodeId, ObjectId};
use flockwork_model::work::Reach;
use flockwork_model::work::names::{Candidate, Pick, Target, pick};
use flockwork_views::{JobView, ListView, ShortJobView, short_id};

use super::work::Works;
use crate::cluster::{members, split_reason};
use crate::http::Client;
use crate::http::job_list::{JobList, note_missing_jobs};
use crate::output::bars::with_spinner;
use crate::output::error::{Failure, Kind, exit};
use crate::output::render::{note, printable, warn};
use crate::session::Session;
use crate::settings::os_user::user;
use crate::settings::state::{Growth, ListPart};

/// Commands print ids with so many digits. Such a text is never a name, which saves a request for each id of a script.
const PRINTED_DIGITS: [usize; 2] = [12, 32];

/// Beyond this number of unfinished jobs with one name, the search ends, and messages give no exact count.
const MAX_COUNTED: usize = 100;

/// What a command does with the jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Intent {
    /// The command describes the job, and shows its id.
    Read,
    /// The command prints the output of the job, which does not show whose it is.
    Output,
    /// The end of the job decides what happens next, so a name must cover all unfinished work that has it.
    Await,
    /// A name means a whole array, also after the retry of one task.
    Results,
    /// The rules of both `Results` and `Await` apply.
    Source,
    /// A name must not fit several unfinished jobs.
    Change,
    /// The rules of both `Results` and `Change` apply.
    Keep,
    /// A name must leave no doubt at all.
    Remove,
}

impl Intent {
    fn changes(self) -> bool {
        matches!(self, Self::Change | Self::Keep | Self::Remove)
    }

    fn awaits(self) -> bool {
        matches!(self, Self::Await | Self::Source)
    }

    /// Whether a name is refused while some jobs are out of reach, because it could then mean an older job unnoticed.
    fn needs_all_jobs(self) -> bool {
        !matches!(self, Self::Read | Self::Change)
    }
}

/// The meaning of an argument.
#[derive(Debug)]
pub enum Named {
    /// A job, as a part of a request path.
    Job(String),
    /// The arrays of a long list, in their order. There is at least one.
    Group(Vec<ListPart>),
}

impl Named {
    pub fn ids(&self) -> Vec<String> {
        match self {
            Self::Job(id) => vec![id.clone()],
            Self::Group(parts) => parts.iter().map(|part| part.id.to_string()).collect(),
        }
    }

    /// Returns the job, or the last array of a group.
    pub fn single(&self, text: &str) -> String {
        let mut ids = self.ids();
        if ids.len() > 1 {
            let all: Vec<String> = ids.iter().map(short_id).collect();
            note(&format!("warning: `{text}` is only the last array of its list here: {}", all.join(" ")));
        }
        ids.pop().unwrap_or_default()
    }

    /// Returns the jobs that have all results. The retry of a group lacks the arrays that had succeeded, so they are added.
    pub async fn with_all_rows(&self, works: &mut Works<'_>) -> Result<Vec<String>, Failure> {
        let Self::Group(parts) = self else { return Ok(self.ids()) };
        let first = works.client.job(parts[0].id).await?;
        if first.retry_of.is_none() || first.group.is_none() {
            return Ok(self.ids());
        }
        let named: Vec<ObjectId> = parts.iter().map(|part| part.id).collect();
        Ok(works.members(&first, Reach::Whole).await?.parts_of_list(&named).iter().map(ToString::to_string).collect())
    }

    /// Returns a sentence if the submit of a long list has broken off.
    pub fn missing_arrays(&self) -> Option<String> {
        let Self::Group(parts) = self else { return None };
        if parts.iter().any(|part| part.growth == Some(Growth::Open)) {
            return Some("only a part of the list was submitted".to_owned());
        }
        // A list without its first tasks has begun to expire.
        let planned = parts.first().filter(|first| first.first_task <= 1)?.planned_arrays;
        (parts.len() < planned).then(|| format!("the list has only {} of its {planned} arrays", parts.len()))
    }

    /// Returns the exit code of a command that has delivered all arrays that exist. A part of a list is no success.
    pub fn exit_code(&self, code: u8) -> u8 {
        let Some(gap) = self.missing_arrays() else { return code };
        note(&format!("{gap}, so its results are incomplete"));
        if code == exit::SUCCESS { exit::FAILED } else { code }
    }

    /// Returns the task with this number. Except for `rm`, a task that a retry lacks comes from the rest of its work.
    async fn row(self, client: &Client, number: Option<u32>, intent: Intent) -> Result<Self, Failure> {
        let Some(number) = number else { return Ok(self) };
        let task = self.task(number);
        if intent == Intent::Remove || is_known(client, &task).await? {
            return Ok(Self::Job(task));
        }
        let mut works = Works::new(client);
        for id in self.with_all_rows(&mut works).await? {
            if let Some(row) = works.row(&client.job(&id).await?, number).await? {
                return Ok(Self::Job(row.counted().shown_id()));
            }
        }
        Ok(Self::Job(task))
    }

    fn task(&self, number: u32) -> String {
        let array = match self {
            Self::Job(id) => id.clone(),
            Self::Group(parts) => {
                parts.iter().rfind(|part| part.first_task <= number).unwrap_or(&parts[0]).id.to_string()
            }
        };
        format!("{array}.{number}")
    }
}

impl Session {
    /// Returns what `text` stands for. An id wins over a name.
    pub async fn find(&self, client: &Client, text: &str, intent: Intent) -> Result<Named, Failure> {
        let task = text.rsplit_once('.').and_then(|(whole, number)| Some((whole, number.parse::<u32>().ok()?)));
        let whole = task.map_or(text, |(whole, _)| whole);
        let with_task = |named: Named| Box::pin(named.row(client, task.map(|(_, number)| number), intent));
        if whole == "last" {
            return with_task(Box::pin(self.find_last(client)).await?).await;
        }
        let (prefix, id) = (text.parse::<JobIdPrefix>(), text.to_ascii_lowercase());
        if prefix.is_ok() && (PRINTED_DIGITS.contains(&whole.len()) || is_known(client, &id).await?) {
            if intent == Intent::Remove && !PRINTED_DIGITS.contains(&whole.len()) {
                refuse_if_name(client, text, text).await?;
                if task.is_some() {
                    refuse_if_name(client, text, whole).await?;
                }
            }
            return Ok(Named::Job(id));
        }
        if let Some(group) = find_group(client, whole).await? {
            return with_task(group).await;
        }
        if let Some(named) = find_name(client, text, intent, false).await? {
            return Ok(named);
        }
        if task.is_some()
            && let Some(named) = find_name(client, whole, intent, true).await?
        {
            return with_task(named).await;
        }
        let kind = if prefix.is_ok() { Kind::NotFound } else { Kind::Usage };
        for name in BTreeSet::from([whole, text]) {
            if let Some((id, owner)) = Box::pin(job_of_colleague(client, name)).await {
                let message = format!("no job of yours has the name `{name}`, but {id} of {} has", printable(&owner));
                let hint = format!("a name means only your own jobs, so use the id {id}");
                return Err(Failure::new(kind, message).with_hint(hint));
            }
        }
        let failure = match prefix {
            // The command reports that there is no such job.
            Ok(_) => return Ok(Named::Job(id)),
            Err(_) if is_group_id(whole) => Failure::new(Kind::NotFound, format!("there is no group {whole}")),
            Err(error) if whole.bytes().all(|byte| byte.is_ascii_hexdigit()) => {
                Failure::usage(format!("{error}, and no job has this name. {}", expiry_text(client).await))
            }
            Err(_) => Failure::new(kind, format!("no job has the name `{text}`. {}", expiry_text(client).await)),
        };
        Err(failure.with_hint(hint_for_unknown_name(client).await))
    }

    async fn find_last(&self, client: &Client) -> Result<Named, Failure> {
        let id = self.state.last()?;
        // All terminals of a user share `last`.
        if let Some((there, here)) = self.state.directory_of_last(id).zip(std::env::current_dir().ok())
            && there != here
        {
            warn(format!(
                "`last` is {}, which was submitted from another directory: {}",
                short_id(id),
                there.display()
            ));
        }
        let Some(stored) = self.state.list_ending_with(id) else { return Ok(Named::Job(id.to_string())) };
        if let [newest] = stored[..]
            && newest.growth.is_some()
            && let Some(group) = client.job(id).await?.group
            && let Some(Named::Group(mut parts)) = find_group(client, &group).await?
        {
            parts.retain(|part| part.id != id);
            parts.push(newest);
            parts.sort_by_key(|part| part.first_task);
            return Ok(Named::Group(parts));
        }
        Ok(Named::Group(stored))
    }

    /// Returns the jobs for which these arguments stand, as parts of request paths.
    pub async fn find_all(&self, client: &Client, texts: &[String], intent: Intent) -> Result<Vec<String>, Failure> {
        let mut ids = Vec::with_capacity(texts.len());
        for text in texts {
            ids.extend(self.find(client, text, intent).await?.ids());
        }
        Ok(ids)
    }

    /// Returns one job as a part of a request path.
    pub async fn find_one(&self, client: &Client, text: &str, intent: Intent) -> Result<String, Failure> {
        Ok(self.find(client, text, intent).await?.single(text))
    }
}

/// Returns the full id for the beginning of one, or for a task.
pub async fn full_id(client: &Client, id: &str) -> Result<ObjectId, Failure> {
    match id.parse() {
        Ok(id) => Ok(id),
        Err(_) => Ok(client.job(id).await?.id),
    }
}

/// Returns the id and the user of the newest job or flow with this name. It is only advice, so an error gives `None`.
async fn job_of_colleague(client: &Client, name: &str) -> Option<(String, String)> {
    let prefix = format!("{name}/");
    let lists = [client.jobs().named(Some(name)).exact(true), client.jobs().named(Some(&format!("{prefix}*")))];
    let mut found: Option<ShortJobView> = None;
    for list in lists {
        let mut take = |page: ListView<ShortJobView>| {
            let is_meant =
                |job: &ShortJobView| job.title == name || job.flow.is_some() && job.title.starts_with(&prefix);
            found = found.take().or_else(|| page.jobs.into_iter().find(is_meant));
            if found.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        with_spinner("finding the job", list.rows().read_pages(&mut take)).await.ok()?;
    }
    let job = found?;
    let id = if job.title == name { job.id } else { job.flow? };
    Some((short_id(id), job.submitted_by.unwrap_or_else(|| "a user without a token".to_owned())))
}

async fn expiry_text(client: &Client) -> String {
    let period = match client.nodes().await.ok().and_then(|view| view.retention_seconds) {
        Some(seconds) => {
            format!("{} after their end", flockwork_model::time::duration::format(Duration::from_secs(seconds)))
        }
        None => "after the --retention of the nodes".to_owned(),
    };
    format!("It may have expired: jobs are deleted {period}, or after their --ttl")
}

async fn hint_for_unknown_name(client: &Client) -> String {
    match split_reason(client).await {
        Some(reason) => format!("the other side of a split may have the job; {reason}"),
        None => "`flockwork ps` lists the jobs; `last` is the newest from here".to_owned(),
    }
}

async fn is_known(client: &Client, id: &str) -> Result<bool, Failure> {
    match client.job(id).await {
        Err(failure) if failure.kind == Kind::Unreachable => Err(failure),
        answer => Ok(!answer.is_err_and(|failure| failure.kind == Kind::NotFound)),
    }
}

async fn find_group(client: &Client, id: &str) -> Result<Option<Named>, Failure> {
    if !is_group_id(id) {
        return Ok(None);
    }
    let (mut parts, mut planned) = (Vec::new(), 0);
    let listing = client.jobs().in_group(id).for_each(|array| {
        planned = planned_arrays(&array).unwrap_or_default();
        parts.push(part_of(&array));
    });
    let missing = with_spinner("finding the arrays", listing).await?;
    check_complete(client, &missing, parts.iter().map(|part| part.id.to_string()).collect()).await?;
    if parts.len() < planned {
        note(&format!(
            "warning: {id} has only {} of its {planned} arrays: the others were not submitted, or have expired",
            parts.len()
        ));
    }
    parts.sort_by_key(|part| part.first_task);
    Ok((!parts.is_empty()).then_some(Named::Group(parts)))
}

fn part_of(array: &JobView) -> ListPart {
    let first_task = array.spec.array.as_ref().and_then(|array| first_number(array.range.as_ref()?)).unwrap_or(1);
    ListPart { id: array.id, first_task, planned_arrays: planned_arrays(array).unwrap_or_default(), growth: None }
}

/// Returns the meaning of a name, after it has reported the doubts.
async fn find_name(client: &Client, name: &str, intent: Intent, for_task: bool) -> Result<Option<Named>, Failure> {
    let candidates = candidates_of(client, name, intent, None).await?;
    let wants_all_rows =
        for_task && intent == Intent::Change || matches!(intent, Intent::Results | Intent::Source | Intent::Keep);
    let whole = pick(candidates.clone(), &user(), true);
    let Some(pick) = pick(candidates, &user(), wants_all_rows) else { return Ok(None) };
    if let Some(whole) = whole.filter(|whole| !for_task && whole.target != pick.target) {
        let (retry, array) = (shown(&pick.target), shown(&whole.target));
        let message = format!("`{name}` means only {retry} here, the retry of one task. Its array is {array}");
        if intent.awaits() {
            let hint = format!("to wait only for that task, use {retry}; `flockwork results {array}` shows all tasks");
            return Err(Failure::new(Kind::Refused, message).with_hint(hint));
        }
        note(&format!("warning: {message}"));
    }
    report_doubts(&pick, name, intent)?;
    match pick.target {
        Target::Group(id) => find_group(client, &id).await,
        Target::Flow(id) if matches!(intent, Intent::Results | Intent::Source) => {
            Ok(Some(Named::Job(pick.first_flow.unwrap_or(id).to_string())))
        }
        Target::Job(id) | Target::Array(id) | Target::Schedule(id) | Target::Flow(id) => {
            Ok(Some(Named::Job(id.to_string())))
        }
    }
}

/// `by_id` is the job whose id begins with `name`. A refusal names it.
async fn candidates_of(
    client: &Client,
    name: &str,
    intent: Intent,
    by_id: Option<&JobView>,
) -> Result<Vec<Candidate>, Failure> {
    let (mine, prefix) = (client.jobs().mine(true).needing_all(intent.needs_all_jobs()), format!("{name}/"));
    let (named, os_user) = (mine.clone().named(Some(name)).exact(true), user());
    let is_own = |job: &Candidate| job.os_user.as_ref().is_none_or(|user| *user == os_user);
    // Ended jobs cannot change the meaning of a name if its newest job is the user's own, and no retry.
    let is_decided = |jobs: &[Candidate]| jobs.first().is_some_and(|job| is_own(job) && job.retry_of.is_none());
    let of_jobs = read_candidates(named.clone(), &is_decided);
    let mut steps = Vec::new();
    let mut lone_retries = BTreeMap::new();
    // Lists have no flows, but the names of their steps begin with theirs.
    let of_steps = mine.named(Some(&format!("{prefix}*"))).for_each(|step| {
        if step.flow.is_some() && step.name.as_ref().is_some_and(|name| name.starts_with(&prefix)) {
            steps.push(candidate_of(&step, step.flow));
        } else if let Some(old) = step.retry_of {
            lone_retries.insert(step.id, old);
        }
    });
    let ((mut jobs, mut missing, is_whole), missing_of_steps) =
        with_spinner("finding the job", async { tokio::try_join!(of_jobs, of_steps) }).await?;
    missing.extend(missing_of_steps);
    if !is_whole {
        // A flow can be the run of an old schedule, so steps need all jobs. Otherwise only the unfinished ones leave a doubt.
        let has_enough = |jobs: &[Candidate]| {
            let single =
                jobs.iter().filter(|job| job.is_unfinished && is_own(job) && !matches!(job.target, Target::Group(_)));
            steps.is_empty() && single.count() > MAX_COUNTED
        };
        let rest = read_candidates(named.since(steps.is_empty().then_some(Duration::ZERO)), &has_enough);
        let (rest, missing_of_rest, _) = with_spinner("finding the job", rest).await?;
        let known: BTreeSet<ObjectId> = jobs.iter().map(|job| job.job).collect();
        jobs.extend(rest.into_iter().filter(|job| !known.contains(&job.job)));
        missing.extend(missing_of_rest);
    }
    missing.sort();
    missing.dedup();
    if intent.changes() || intent.needs_all_jobs() {
        let by_name = jobs.iter().chain(&steps).map(|candidate| shown(&candidate.target));
        check_complete(client, &missing, by_name.chain(by_id.map(JobView::short_id)).collect()).await?;
    }
    note_missing_jobs(&missing);
    for step in &mut steps {
        step.skip_lone_retries(&lone_retries);
    }
    Ok([jobs, steps].concat())
}

/// Reads pages until `has_enough` says so. Returns the jobs, the nodes that did not answer, and whether the list has ended.
async fn read_candidates(
    list: JobList<'_, JobView>,
    has_enough: &dyn Fn(&[Candidate]) -> bool,
) -> Result<(Vec<Candidate>, Vec<NodeId>, bool), Failure> {
    let (mut jobs, mut is_whole) = (Vec::new(), false);
    let mut take = |page: ListView<JobView>| {
        jobs.extend(page.jobs.iter().map(|job| candidate_of(job, None)));
        is_whole = page.next_cursor.is_none();
        if has_enough(&jobs) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    };
    let missing = list.read_pages(&mut take).await?;
    Ok((jobs, missing, is_whole))
}

fn candidate_of(job: &JobView, flow: Option<ObjectId>) -> Candidate {
    let target = match (flow, &job.group) {
        (Some(flow), _) => Target::Flow(flow),
        (None, Some(group)) => Target::Group(group.clone()),
        (None, None) if job.is_schedule() => Target::Schedule(job.id),
        (None, None) if job.is_array() => Target::Array(job.id),
        (None, None) => Target::Job(job.id),
    };
    Candidate {
        job: job.id,
        target,
        submitted_at: job.submitted_at,
        is_unfinished: !job.state.is_terminal(),
        retry_of: job.retry_of,
        os_user: job.spec.submitter_os_user.clone(),
    }
}

fn report_doubts(
    Pick { target, unfinished, other_user, rival, passed_over, .. }: &Pick,
    name: &str,
    intent: Intent,
) -> Result<(), Failure> {
    let id = shown(target);
    let (count, all) = match unfinished.len() {
        count @ ..=MAX_COUNTED => (count.to_string(), listed(unfinished.iter().map(shown), count).unwrap_or_default()),
        _ => (
            format!("more than {MAX_COUNTED}"),
            unfinished.iter().take(3).map(|other| shown(other) + ", ").collect::<String>() + "...",
        ),
    };
    if intent.changes() && unfinished.len() > 1 {
        let message = format!("{count} unfinished jobs have the name `{name}`: {all}");
        return Err(Failure::new(Kind::Refused, message).with_hint("use an id; `flockwork cancel --name` selects all"));
    }
    if let Some(user) = other_user {
        let message = format!("`{name}` is job {id} of the OS user {}", printable(user));
        if intent == Intent::Remove {
            return Err(needs_id(message));
        }
        note(&message);
    }
    if let Some(rival) = rival.as_ref().filter(|_| intent == Intent::Remove) {
        return Err(needs_id(format!("`{name}` means {id}, but {} has this name too", shown(rival))));
    }
    if let Some(newer) = passed_over {
        let message = format!("`{name}` means {id}, but another OS user has the newer {}", shown(newer));
        if intent == Intent::Remove {
            return Err(needs_id(message));
        }
        note(&format!("warning: {message}"));
    }
    if unfinished.iter().any(|other| other != target) {
        if intent.changes() {
            note(&format!("warning: {id} has ended; {all} has the same name and has not, and is left alone"));
            return Ok(());
        }
        let message = format!("the name `{name}` means only {id}. Unfinished jobs with this name: {all}");
        if intent.awaits() {
            return Err(
                Failure::new(Kind::Refused, message).with_hint("give the id of each job that you want to wait for")
            );
        }
        note(&format!("warning: {message}"));
    }
    Ok(())
}

/// Refuses the beginning of an id that is also the name of a job.
async fn refuse_if_name(client: &Client, id: &str, name: &str) -> Result<(), Failure> {
    let job = client.job(id).await?;
    let candidates = candidates_of(client, name, Intent::Remove, Some(&job)).await?;
    let Some(Pick { target, .. }) = pick(candidates, &user(), false) else { return Ok(()) };
    let job = job.short_id();
    Err(needs_id(format!("`{name}` is the name of job {}, and begins the id of job {job}", shown(&target))))
}

fn needs_id(doubt: String) -> Failure {
    Failure::new(Kind::Refused, doubt).with_hint("nothing was removed; use the id, with 12 digits")
}

fn shown(target: &Target) -> String {
    match target {
        Target::Group(id) => id.clone(),
        Target::Job(id) | Target::Array(id) | Target::Schedule(id) | Target::Flow(id) => short_id(id),
    }
}

/// Refuses a name if the `missing` nodes may have further jobs with it. `found` are the ids of the others.
async fn check_complete(client: &Client, missing: &[NodeId], found: BTreeSet<String>) -> Result<(), Failure> {
    if missing.is_empty() {
        return Ok(());
    }
    let members = members(client).await.unwrap_or_default();
    let name_of = |node: &NodeId| match members.iter().find(|member| member.id == *node) {
        Some(member) => printable(&member.name).into_owned(),
        None => node.to_string(),
    };
    let names: Vec<String> = missing.iter().map(name_of).collect();
    let message = format!("no node answered for the jobs of {}, which may have this name too", names.join(", "));
    let ids = listed(found.iter().cloned(), found.len());
    let in_reach = ids.map(|ids| format!(" The jobs in reach may be older ones: {ids}.")).unwrap_or_default();
    let hint = format!(
        "wait until these nodes are back, or use the whole id that the submit has printed.{in_reach} If a node will \
         not return, run `flockwork forget {}`",
        names[0]
    );
    Err(Failure::new(Kind::Unreachable, message).with_hint(hint))
}

/// Returns how many arrays the group of this one should have, unless the user has chosen its key.
pub fn planned_arrays(array: &JobView) -> Option<usize> {
    group::planned_arrays(array.spec.key.as_ref()?.rsplit_once('/')?.0)
}

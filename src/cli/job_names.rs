//! Finds the jobs that an argument stands for: an id or its beginning, a group, a name, or `last`. `.N` selects a task of each.

use std::collections::{BTreeMap, BTreeSet};

use crate::submit::long_lists::planned_arrays;
use flockwork_model::array::group::{first_number, is_group_id};
use flockwork_model::file::listed;
use flockwork_model::id::{JobIdPrefix, ObjectId};

use crate::client::answers::{Job, ListedJob};
use crate::client::jobs::{for_each_job, note_missing_jobs, read_job};
use crate::client::{Client, Request};
use crate::cluster::debug::cluster::split_reason;
use crate::jobs::with_spinner;
use crate::output::error::{Failure, Kind};
use crate::output::render::{note, short_id};
use crate::session::Session;
use crate::settings::state::ListPart;

/// Commands print ids with so many digits. Such a text is never a name, which saves a request for each id of a script.
const PRINTED_DIGITS: [usize; 2] = [12, 32];

/// What a command does with the jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Intent {
    Read,
    /// A name must leave no doubt.
    Change,
}

/// The meaning of an argument.
#[derive(Debug)]
pub(crate) enum Named {
    /// A job, as a part of a request path.
    Job(String),
    /// The arrays of a long list, in their order. There is at least one.
    Group(Vec<ListPart>),
}

impl Named {
    pub(crate) fn ids(&self) -> Vec<String> {
        match self {
            Self::Job(id) => vec![id.clone()],
            Self::Group(parts) => parts.iter().map(|part| part.id.to_string()).collect(),
        }
    }

    /// Returns the job, or the last array of a group.
    pub(crate) fn single(&self, text: &str) -> String {
        let mut ids = self.ids();
        if ids.len() > 1 {
            let all: Vec<String> = ids.iter().map(|id| short_id(id)).collect();
            note(&format!("warning: `{text}` is only the last array of its list here: {}", all.join(" ")));
        }
        ids.pop().unwrap_or_default()
    }

    /// Returns the jobs that have all results. The retry of a group lacks the arrays that had succeeded, so they are added.
    pub(crate) async fn with_all_rows(&self, client: &Client) -> Result<Vec<String>, Failure> {
        let (Self::Group(_), mut level) = (self, self.ids()) else { return Ok(self.ids()) };
        // The newest retry of each array of `level`.
        let mut newest = level.clone();
        loop {
            let mut retries = BTreeMap::new();
            for (array, retry) in level.iter().zip(&newest) {
                let Some(old) = read_job(client, array).await?.retry_of else { return Ok(newest) };
                retries.insert(old, retry.clone());
            }
            let Some(old) = retries.keys().next() else { return Ok(newest) };
            let group = match read_job(client, old).await {
                Err(failure) if failure.kind == Kind::NotFound => None,
                old => old?.group,
            };
            let Some(earlier) = find_group(client, &group.unwrap_or_default()).await? else { return Ok(newest) };
            level = earlier.ids();
            newest = level.iter().map(|old| retries.remove(old).unwrap_or_else(|| old.clone())).collect();
            if !retries.is_empty() {
                return Ok(newest.into_iter().chain(retries.into_values()).collect());
            }
        }
    }

    fn task(self, number: u32) -> Self {
        let array = match self {
            Self::Job(id) => id,
            Self::Group(parts) => {
                parts.iter().rfind(|part| part.first_task <= number).unwrap_or(&parts[0]).id.to_string()
            }
        };
        Self::Job(format!("{array}.{number}"))
    }
}

impl Session {
    /// Returns what `text` stands for. An id wins over a name.
    pub(crate) async fn find(&self, client: &Client, text: &str, intent: Intent) -> Result<Named, Failure> {
        let task = text.rsplit_once('.').and_then(|(whole, number)| Some((whole, number.parse::<u32>().ok()?)));
        let whole = task.map_or(text, |(whole, _)| whole);
        let with_task = |named| task.into_iter().fold(named, |named: Named, (_, number)| named.task(number));
        if whole == "last" {
            let id = self.state.last()?;
            return Ok(with_task(
                self.state.list_ending_with(id).map_or_else(|| Named::Job(id.to_string()), Named::Group),
            ));
        }
        let (prefix, id) = (text.parse::<JobIdPrefix>(), text.to_ascii_lowercase());
        if prefix.is_ok() && (PRINTED_DIGITS.contains(&whole.len()) || is_known(client, &id).await?) {
            return Ok(Named::Job(id));
        }
        if let Some(group) = find_group(client, whole).await? {
            return Ok(with_task(group));
        }
        if let Some(named) = find_name(client, text, intent).await? {
            return Ok(named);
        }
        if task.is_some()
            && let Some(named) = find_name(client, whole, intent).await?
        {
            return Ok(with_task(named));
        }
        let failure = match prefix {
            // The command reports that there is no such job.
            Ok(_) => return Ok(Named::Job(id)),
            Err(_) if is_group_id(whole) => Failure::new(Kind::NotFound, format!("there is no group {whole}")),
            Err(error) => Failure::usage(format!("{error}, and no job of yours has this name")),
        };
        Err(failure.with_hint(hint_for_unknown_name(client).await))
    }

    /// Returns the jobs for which these arguments stand, as parts of request paths.
    pub(crate) async fn find_all(
        &self,
        client: &Client,
        texts: &[String],
        intent: Intent,
    ) -> Result<Vec<String>, Failure> {
        let mut ids = Vec::with_capacity(texts.len());
        for text in texts {
            ids.extend(self.find(client, text, intent).await?.ids());
        }
        Ok(ids)
    }

    /// Returns one job as a part of a request path.
    pub(crate) async fn find_one(&self, client: &Client, text: &str, intent: Intent) -> Result<String, Failure> {
        Ok(self.find(client, text, intent).await?.single(text))
    }
}

/// Returns the full id for the beginning of one, or for a task.
pub(crate) async fn full_id(client: &Client, id: &str) -> Result<String, Failure> {
    if id.parse::<ObjectId>().is_ok() { Ok(id.to_owned()) } else { Ok(read_job(client, id).await?.id) }
}

async fn hint_for_unknown_name(client: &Client) -> String {
    match split_reason(client).await {
        Some(reason) => format!("the other side of a split may have the job; {reason}"),
        None => "`flockwork ps` lists the jobs; `last` is the newest from here".to_owned(),
    }
}

async fn is_known(client: &Client, id: &str) -> Result<bool, Failure> {
    match read_job(client, id).await {
        Err(failure) if failure.kind == Kind::Unreachable => Err(failure),
        answer => Ok(!answer.is_err_and(|failure| failure.kind == Kind::NotFound)),
    }
}

async fn find_group(client: &Client, id: &str) -> Result<Option<Named>, Failure> {
    if !is_group_id(id) {
        return Ok(None);
    }
    let (mut parts, mut planned) = (Vec::new(), 0);
    let listing = for_each_job(client, Request::get("/v1/jobs").query("group", id), |array: Job| {
        planned = planned_arrays(&array).unwrap_or_default();
        parts.extend(part_of(&array));
    });
    let missing =
        with_spinner("finding the arrays", listing).await.map_err(|failure| failure.if_node_lacks(&["group"]))?;
    check_complete(&missing)?;
    if parts.len() < planned {
        note(&format!(
            "warning: {id} has only {} of its {planned} arrays: the others were not submitted, or have expired",
            parts.len()
        ));
    }
    parts.sort_by_key(|part| part.first_task);
    Ok((!parts.is_empty()).then_some(Named::Group(parts)))
}

fn part_of(array: &Job) -> Option<ListPart> {
    let first_task = array.spec["array"]["range"].as_str().and_then(first_number).unwrap_or(1);
    Some(ListPart { id: array.id.parse().ok()?, first_task })
}

/// Finds the user's newest job of this name.
async fn find_name(client: &Client, name: &str, intent: Intent) -> Result<Option<Named>, Failure> {
    let list =
        Request::get("/v1/jobs").query("name", name).query("exact", true).query("mine", true).query("fields", "row");
    let (mut newest, mut unfinished) = (None, BTreeSet::new());
    let listing = for_each_job(client, list, |job: ListedJob| {
        let id = job.group.unwrap_or(job.id);
        unfinished.extend((!job.state.is_terminal()).then(|| id.clone()));
        newest.get_or_insert(id);
    });
    let missing = with_spinner("finding the job", listing).await?;
    if newest.is_none() {
        // A flow has its name only in those of its steps.
        let prefix = format!("{name}/");
        let steps = Request::get("/v1/jobs").query("name", format!("{prefix}*")).query("mine", true);
        for_each_job(client, steps, |step: Job| {
            let flow = step.flow.filter(|_| step.name.is_some_and(|name| name.starts_with(&prefix)));
            unfinished.extend(flow.clone().filter(|_| !step.state.is_terminal()));
            newest = newest.take().or(flow);
        })
        .await?;
    }
    if intent == Intent::Change {
        check_complete(&missing)?;
        let shown = unfinished.iter().map(|id| if is_group_id(id) { id.clone() } else { short_id(id) });
        let shown = listed(shown, unfinished.len()).unwrap_or_default();
        if unfinished.len() > 1 {
            let message = format!("{} unfinished jobs have the name `{name}`: {shown}", unfinished.len());
            return Err(
                Failure::new(Kind::Refused, message).with_hint("use an id; `flockwork cancel --name` selects all")
            );
        }
        if unfinished.first().is_some_and(|id| Some(id) != newest.as_ref()) {
            note(&format!(
                "warning: the newest job of this name has ended; the older {shown} has not, and is left alone"
            ));
        }
    }
    note_missing_jobs(&missing);
    match newest {
        Some(id) if is_group_id(&id) => find_group(client, &id).await,
        id => Ok(id.map(Named::Job)),
    }
}

fn check_complete(missing: &[String]) -> Result<(), Failure> {
    if missing.is_empty() {
        return Ok(());
    }
    let message = format!("no node answered for the jobs of {}", missing.join(", "));
    Err(Failure::new(Kind::Unreachable, message).with_hint("wait until these nodes are back, or use the id of a job"))
}

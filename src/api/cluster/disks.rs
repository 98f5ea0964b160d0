//! Shows the disks of the nodes, and whose jobs fill them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::extract::State;

use crate::app::App;
use crate::http::errors::ApiError;
use crate::http::input::NoQuery;
use crate::http::json::Json;
use crate::jobs::keeping::kept_until;
use flockwork_model::file::{FileContent, FileRef};
use flockwork_model::id::ObjectId;
use flockwork_model::job::Job;
use flockwork_model::member::Member;
use flockwork_model::part_time::full_time_members;
use flockwork_model::request::JobFilter;
use flockwork_model::stored::{Disk, room_in};
use flockwork_views::{DiskView, JobSpaceView, NodeSpaceView, SpaceView, UserSpaceView};

const MAX_LISTED_JOBS: usize = 20;

pub(crate) fn disk_view(member: &Member) -> Option<DiskView> {
    let disk = Disk::of(member)?;
    Some(DiskView {
        size_bytes: disk.size,
        free_bytes: disk.free,
        stored_bytes: disk.stored,
        cached_bytes: disk.cached,
        warning: warning(member),
    })
}

pub(crate) fn warning(member: &Member) -> Option<String> {
    Disk::of(member).filter(|_| member.is_live())?.warning(&member.info.name)
}

/// The sizes of the inputs of jobs, and of all else that they keep, by their hashes.
type Stored = [BTreeMap<ObjectId, u64>; 2];

pub(crate) fn stored_by(job: &Job) -> Stored {
    let (mut stored, specs) = (Stored::default(), job.spec().steps.iter().map(|step| &step.spec).chain([job.spec()]));
    let inputs: BTreeSet<&FileRef> = specs.flat_map(|spec| spec.files_in.values()).collect();
    let checkpoint = job.checkpoint().and_then(|it| it.stored).filter(|_| !job.is_removed()).map(|it| it.content);
    let blobs = job.blobs().into_iter().map(|blob| FileContent::Piece(blob).reference());
    // The large checkpoint of a job that has succeeded stays for a day.
    let is_recent =
        job.ended_at().is_none_or(|end| flockwork_io::clock::wall().since(end) < Duration::from_secs(24 * 3_600));
    for file in job.files().chain(blobs).chain(checkpoint.filter(|_| is_recent)) {
        stored[usize::from(!inputs.contains(&file))].insert(file.id, file.size);
    }
    stored
}

fn user_space(user: Option<String>, stored: Stored) -> UserSpaceView {
    let [input_bytes, left_bytes] = stored.map(|files| files.into_values().fold(0, u64::saturating_add));
    UserSpaceView { user, input_bytes, left_bytes }
}

/// Show the use of the disks
///
/// The node reads all jobs and tasks for this, which takes a few seconds for a hundred thousand.
#[utoipa::path(get, path = "/v1/disks", tag = "files", operation_id = "get_disks", security(("token" = ["read"])),
    responses((status = 200, body = SpaceView)))]
pub(crate) async fn usage(State(app): State<App>, _: NoQuery) -> Result<Json<SpaceView>, ApiError> {
    let (mut found, retention) = (Vec::new(), app.handle().retention());
    let mut unstored = Vec::new();
    let mut visit = |job: &Job| {
        if unstored.len() < MAX_LISTED_JOBS && !job.is_removed() && job.attempt_with_unstored_files().is_some() {
            unstored.push(job.shown_id());
        }
        stored_by(job)
    };
    let mut uncollected = BTreeSet::new();
    let note = |job: &Job| {
        if job.is_uncollected() {
            uncollected.insert(job.id);
        }
        let (space, title) = (user_space(job.spec().submitted_by.clone(), Stored::default()), job.spec().title());
        found.push((
            JobSpaceView {
                id: job.id,
                title,
                space,
                kept_until: kept_until(job, retention),
                uncollected: job.has_outputs(),
            },
            visit(job),
            job.has_tasks(),
            // A step has the files, but its flow has the mark.
            job.submission.flow.unwrap_or(job.id),
        ));
    };
    let mut is_complete = app.for_each_job(JobFilter::default(), note).await?;
    let (mut jobs, mut users) = (Vec::new(), BTreeMap::<_, Stored>::new());
    let add = |all: &mut Stored, own: Stored| all.iter_mut().zip(own).for_each(|(all, own)| all.extend(own));
    for (mut job, mut stored, has_tasks, whole) in found {
        job.uncollected &= uncollected.contains(&whole);
        if has_tasks {
            let filter = JobFilter { array: Some(job.id), ..JobFilter::default() };
            is_complete &= app.for_each_job(filter, |task| add(&mut stored, visit(task))).await.unwrap_or(false);
        }
        add(users.entry(job.space.user.clone()).or_default(), stored.clone());
        jobs.push(JobSpaceView { space: user_space(job.space.user, stored), ..job });
    }
    jobs.retain(|job| job.space.bytes() > 0);
    jobs.sort_by_key(|job| Reverse(job.space.bytes()));
    jobs.truncate(MAX_LISTED_JOBS);
    let named: BTreeMap<&ObjectId, &u64> = users.values().flatten().flatten().collect();
    let (job_bytes, leased_bytes) = split_stored(&app, named.into_values().copied().fold(0, u64::saturating_add));
    let mut users: Vec<_> = users.into_iter().map(|(user, stored)| user_space(user, stored)).collect();
    users.sort_by_key(|user| Reverse(user.bytes()));
    let node = |it: &Member| NodeSpaceView { name: it.info.name.clone(), is_live: it.is_live(), disk: disk_view(it) };
    let mut nodes: Vec<_> = app.handle().snapshot().view.values().map(node).collect();
    nodes.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(Json(SpaceView { nodes, users, jobs, job_bytes, leased_bytes, unstored, is_complete }))
}

/// Splits the bytes that the live nodes store into the copies of `named_bytes`, and the rest.
fn split_stored(app: &App, named_bytes: u64) -> (u64, u64) {
    let snapshot = app.handle().snapshot();
    let disks = snapshot.view.values().filter(|member| member.is_live()).filter_map(Disk::of);
    let stored = disks.map(|disk| disk.stored).fold(0, u64::saturating_add);
    let holders = full_time_members(&snapshot.view).filter(|member| member.is_live()).count() as u64;
    let copies = app.handle().config().map_or(1, |config| holders.min(config.cluster.replicas.into()));
    let of_jobs = named_bytes.saturating_mul(copies).min(stored);
    (of_jobs, stored - of_jobs)
}

pub(crate) fn room(app: &App) -> Option<u64> {
    room_in(&app.handle().snapshot().view, app.handle().config()?.cluster.replicas as usize)
}

/// The names of the members without which no shared file is freed.
pub(crate) fn absent_nodes(app: &App) -> Vec<String> {
    flockwork_model::stored::absent_holders(&app.handle().snapshot().view)
        .map(|member| member.info.name.clone())
        .collect()
}

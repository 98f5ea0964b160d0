//! `flockwork df` shows what fills the disks, and `flockwork rm` frees the space of ended jobs.

use std::time::Duration;

use clap::Args;
use flockwork_client::http::Client;
use flockwork_client::jobs::names::Intent;
use flockwork_client::jobs::work::Works;
use flockwork_client::output::bars::with_spinner;
use flockwork_client::output::error::{Failure, Kind, Outcome, exit};
use flockwork_client::output::question;
use flockwork_client::output::render::{OutputForm, local_date_and_time, note, printable};
use flockwork_client::session::Session;
use flockwork_model::file::listed;
use flockwork_model::resources::Memory;
use flockwork_model::work::Reach;
use flockwork_views::{JobSpaceView, JobView, NodeSpaceView, RemovalView, SpaceView, UserSpaceView, short_id};

/// Both requests read all tasks of their jobs.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug, Args)]
pub(crate) struct RmArgs {
    /// Ended jobs, tasks, arrays or flows
    #[arg(value_name = "ID", required = true)]
    jobs: Vec<String>,
}

fn cells(space: &UserSpaceView) -> Vec<String> {
    vec![printable(space.user.as_deref().unwrap_or("-")).into_owned(), size(space.input_bytes), size(space.left_bytes)]
}

fn size(bytes: u64) -> String {
    Memory { bytes }.rounded()
}

pub(crate) async fn df(session: &Session) -> Outcome {
    let answer = with_spinner("reading all jobs", session.client()?.disks().within(ANSWER_TIMEOUT).raw()).await?;
    let (SpaceView { nodes, users, jobs, job_bytes, leased_bytes, unstored, is_complete }, printer) =
        (answer.read()?, session.printer);
    match printer.form {
        OutputForm::Json | OutputForm::Jsonl => printer.json(&answer.body)?,
        OutputForm::Id => jobs.iter().try_for_each(|job| printer.line(&job.id.to_string()))?,
        OutputForm::Table | OutputForm::Wide => {
            let node_row = |NodeSpaceView { name, is_live, disk }: &NodeSpaceView| {
                let sizes =
                    disk.as_ref().map(|it| [it.stored_bytes, it.cached_bytes, it.free_bytes, it.size_bytes].map(size));
                let name = format!("{}{}", printable(name), if *is_live { "" } else { " (away)" });
                [name].into_iter().chain(sizes.unwrap_or(["-"; 4].map(str::to_owned))).collect()
            };
            let job_row = |job: &JobSpaceView| {
                let until = job.kept_until.map_or("-".to_owned(), local_date_and_time);
                let unread = if job.uncollected { "yes" } else { "-" }.to_owned();
                [vec![short_id(job.id)], cells(&job.space), vec![unread, until, printable(&job.title).into_owned()]]
                    .concat()
            };
            let tables = [
                printer.format_table(
                    &["NODE", "STORED", "CACHED", "FREE", "SIZE"],
                    &["NODE"],
                    nodes.iter().map(node_row).collect(),
                ),
                printer.format_table(&["USER", "INPUTS", "OUTPUTS"], &["USER"], users.iter().map(cells).collect()),
                printer.format_table(
                    &["JOB", "USER", "INPUTS", "OUTPUTS", "UNREAD", "KEPT UNTIL", "NAME"],
                    &["NAME"],
                    jobs.iter().map(job_row).collect(),
                ),
            ];
            printer.line(&tables[..if jobs.is_empty() { 1 } else { 3 }].join("\n\n"))?;
            let rows =
                [("jobs", job_bytes, "by rm, or a day after they expire"), ("leases", leased_bytes, "within a day")];
            let rows = rows.map(|(owner, bytes, when)| vec![owner.to_owned(), size(bytes), when.to_owned()]);
            printer.line("")?;
            printer.table(&["HELD BY", "STORED", "FREED"], &["FREED"], rows.into())?;
            if let Some(ids) = listed(unstored.iter().cloned(), unstored.len()) {
                note(&format!("files that could not be stored take further space, until `flockwork rm` of: {ids}"));
            }
            nodes
                .iter()
                .filter_map(|node| node.disk.as_ref()?.warning.as_ref())
                .for_each(|text| note(&format!("warning: {text}")));
        }
    }
    if !is_complete {
        note("warning: some jobs are missing, because nodes have not answered");
    }
    Ok(exit::SUCCESS)
}

pub(crate) async fn rm(session: &Session, args: &RmArgs) -> Outcome {
    let (client, printer, mut answers, mut absent) = (session.client()?, session.printer, Vec::new(), Vec::new());
    let names = session.find_all(&client, &args.jobs, Intent::Remove).await?;
    // A mistyped id must delete nothing.
    let (mut works, mut remarks) = (Works::new(&client), Vec::new());
    let mut unread = Vec::new();
    for name in &names {
        let job = client.job(name).await?;
        remarks.push(remark_on_removal(&mut works, &job).await);
        if question::can_ask() && job.state.is_terminal() && is_unread(&client, job).await? {
            unread.push(name.as_str());
        }
    }
    if !unread.is_empty()
        && !question::confirm(&format!("Nobody has fetched the results of {}. Delete them?", unread.join(", ")))?
    {
        return Err(Failure::new(Kind::Failed, "nothing was removed"));
    }
    for (name, remark) in names.iter().zip(remarks) {
        let answer = with_spinner("removing", client.remove_files(name).within(ANSWER_TIMEOUT).raw()).await;
        if answer.is_err() && Some(name) != names.last() {
            note(&format!("the jobs after {name} were not removed"));
        }
        let answer = answer?;
        note(&remark);
        let RemovalView { id, input_bytes, left_bytes, waits_for } = answer.read()?;
        match printer.form {
            OutputForm::Json => answers.push(answer.body),
            OutputForm::Jsonl => printer.json(&answer.body)?,
            OutputForm::Id => printer.line(&id.to_string())?,
            OutputForm::Table | OutputForm::Wide => {
                let inputs = (input_bytes > 0)
                    .then(|| format!("; its {} of inputs go too, unless other jobs use them", size(input_bytes)));
                let shown = if name.contains('.') { name.clone() } else { short_id(id) };
                printer.message(&format!(
                    "{shown}: removed {} of outputs{}",
                    size(left_bytes),
                    inputs.unwrap_or_default()
                ))?;
            }
        }
        absent = waits_for;
    }
    if printer.form == OutputForm::Json {
        printer.json(&answers.into())?;
    }
    match listed(absent.iter().cloned(), absent.len()) {
        Some(names) => {
            note(&format!("the space becomes free after a day, or when these nodes are back or forgotten: {names}"));
        }
        None => note("the space becomes free within a minute, except for files that other jobs use"),
    }
    Ok(exit::SUCCESS)
}

/// A task or a step has no mark of its own, so its array or flow decides.
async fn is_unread(client: &Client, mut job: JobView) -> Result<bool, Failure> {
    while let Some(whole) = job.array.or(job.flow) {
        job = client.job(whole).await?;
    }
    Ok(job.uncollected)
}

/// Returns a sentence with the name and the user of a job, and with a retry that may need its files.
async fn remark_on_removal(works: &mut Works<'_>, job: &JobView) -> String {
    let user = job.spec.submitted_by.as_ref().or(job.spec.submitter_os_user.as_ref());
    let of_user = user.map(|user| format!(" of {user}")).unwrap_or_default();
    let mut remark = format!("{} is `{}`{of_user}", job.short_id(), job.spec.title());
    if job.is_array()
        && job.tasks.is_some_and(|tasks| (1..tasks.total()).contains(&tasks.succeeded))
        && let Ok(work) = works.members(job, Reach::Retries).await
        && let Some(retry) = work.newer_retry(job.id).filter(|retry| !retry.is_removed)
    {
        let retry = short_id(retry.id);
        remark = format!("warning: {remark}; its retry {retry} has only the files of the tasks that ran again");
    }
    printable(&remark).into_owned()
}

//! `flockwork queue` lists the queues, and sets how many of their jobs run at once.
//!
//! A limit for all jobs of a queue is stored like a job that never runs, and so is a pause. A pause has the higher priority,
//! so the limit stays below it, and counts again when the pause is cancelled.
//!
//! Each command first reads the queue, so repeating it has no further effect.

use clap::Subcommand;
use flockwork_client::http::{Client, random_key};
use flockwork_client::output::error::{Failure, Kind, Outcome, exit};
use flockwork_client::output::render::{OutputForm, note, now, span};
use flockwork_client::session::Session;
use flockwork_client::spec_check::check;
use flockwork_model::id::ObjectId;
use flockwork_model::queue::{self, Rate};
use flockwork_model::spec::Spec;
use flockwork_run::submit::replace::Replaced;
use flockwork_views::{QueueView, QueuesView};

/// The priority of a pause. Limits have 0, and so have the pauses of version 0.2.0.
const PAUSE_PRIORITY: i32 = 1;

/// `flockwork queue`.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum QueueCommand {
    /// List the queues with jobs that run or wait
    #[command(visible_alias = "list", after_help = crate::help::QUEUE)]
    Ls,
    /// Set how many jobs of a queue run at once, whatever the jobs say
    #[command(after_help = crate::help::QUEUE)]
    Set {
        /// Name of the queue
        queue: String,
        /// How many of its jobs may run at once [default with --rate: the limit that is set, or else any number]
        #[arg(long, value_name = "N", required_unless_present = "rate")]
        limit: Option<u32>,
        /// How many of its jobs may start within a time, such as 10/1m
        #[arg(long, value_name = "N/TIME")]
        rate: Option<Rate>,
        /// Change the limit only if this job still sets it. `queue ls -o json` names the job in `set_by`
        #[arg(long, value_name = "ID")]
        replace: Option<String>,
    },
    /// Start no more jobs of a queue; running ones continue
    #[command(after_help = crate::help::QUEUE)]
    Pause {
        /// Name of the queue
        queue: String,
    },
    /// Remove the limit and the rate of `set`
    #[command(after_help = crate::help::QUEUE)]
    Unset {
        /// Name of the queue
        queue: String,
    },
    /// Start the jobs of a paused queue again
    #[command(after_help = crate::help::QUEUE)]
    Resume {
        /// Name of the queue
        queue: String,
    },
}

pub(crate) async fn queue(session: &Session, command: &QueueCommand) -> Outcome {
    let client = session.client()?;
    match command {
        QueueCommand::Ls => return list(session, &client).await,
        QueueCommand::Set { queue, limit: Some(0), .. } => {
            let hint = format!("`flockwork queue pause {queue}` stops it");
            return Err(Failure::usage("the limit must be 1 or more").with_hint(hint));
        }
        QueueCommand::Set { queue, limit, rate, replace } => {
            let replaced = match replace {
                Some(id) => Some(Replaced::find(session, id).await?),
                None => None,
            };
            set(&client, queue, *limit, *rate, replaced).await?;
        }
        QueueCommand::Pause { queue } => {
            if setting_of(&client, queue).await?.is_none_or(|setting| !setting.is_pause()) {
                submit_setting(&client, queue, 0, None, None).await?;
            }
        }
        QueueCommand::Resume { queue } => {
            if !cancel_settings(&client, queue, Setting::is_pause, "flockwork queue resume").await? {
                note(&format!("queue {queue} is not paused; `flockwork queue unset {queue}` removes a limit"));
            }
        }
        QueueCommand::Unset { queue } => {
            if setting_of(&client, queue).await?.is_some_and(|setting| setting.is_pause()) {
                return Err(Failure::new(Kind::Refused, format!("queue {queue} is paused"))
                    .with_hint(format!("`flockwork queue resume {queue}` first")));
            }
            if !cancel_settings(&client, queue, |setting| !setting.is_pause(), "flockwork queue unset").await? {
                note(&format!("queue {queue} has no set limit"));
            }
        }
    }
    Ok(exit::SUCCESS)
}

/// The limit or pause that counts for a queue.
#[derive(Debug)]
struct Setting {
    /// The id of its record.
    id: ObjectId,
    limit: u32,
    rate: Option<Rate>,
}

impl Setting {
    fn is_pause(&self) -> bool {
        self.limit == 0
    }
}

async fn setting_of(client: &Client, queue: &str) -> Result<Option<Setting>, Failure> {
    let QueuesView { queues } = client.queues().await?;
    let queue = queues.into_iter().find(|other| other.name == queue);
    Ok(queue.and_then(|QueueView { set_by, limit, rate, .. }| Some(Setting { id: set_by?, limit, rate })))
}

async fn set(
    client: &Client,
    queue: &str,
    limit: Option<u32>,
    rate: Option<Rate>,
    replaced: Option<Replaced>,
) -> Result<(), Failure> {
    let previous = setting_of(client, queue).await?;
    let is_first_rate = limit.is_none() && previous.is_none();
    let limit = match (limit, &previous) {
        (Some(limit), _) => limit,
        (None, Some(setting)) if setting.is_pause() => {
            return Err(Failure::new(Kind::Refused, format!("queue {queue} is paused, so its limit is not known"))
                .with_hint(format!("add --limit N, or `flockwork queue resume {queue}` first")));
        }
        (None, Some(setting)) => setting.limit,
        (None, None) => queue::MAX_LIMIT,
    };
    if replaced.is_none() && previous.as_ref().is_some_and(|setting| (setting.limit, setting.rate) == (limit, rate)) {
        return Ok(());
    }
    let pause = previous.as_ref().filter(|setting| setting.is_pause());
    if let Some(pause) = pause {
        let record = client.job(pause.id).await?;
        if record.spec.priority != PAUSE_PRIORITY {
            submit_setting(client, queue, 0, None, None).await?;
        }
    }
    let submitted = submit_setting(client, queue, limit, rate, replaced.as_ref().map(Replaced::key)).await;
    match (submitted, &replaced) {
        (Err(refused), Some(replaced)) => return Err(replaced.explain(client, Some(queue), refused).await),
        (submitted, _) => submitted?,
    };
    if is_first_rate {
        note(&format!("only the rate limits queue {queue} now, whatever its jobs say: --limit N adds a limit"));
    }
    if pause.is_some() {
        // So `set_by` changes for the next `--replace`.
        submit_setting(client, queue, 0, None, None).await?;
        note(&format!("queue {queue} stays paused: the limit counts after `flockwork queue resume {queue}`"));
    }
    if let Some(previous) = previous {
        client.cancel(previous.id, Some("a new limit was set")).await?;
        if let Some(dropped) = previous.rate.filter(|_| rate.is_none()) {
            note(&format!("queue {queue} no longer has the rate {dropped}: --rate sets one"));
        }
    }
    Ok(())
}

/// Cancels the setting that counts, and those below it, as long as `is_meant` accepts them. Returns whether there was one.
async fn cancel_settings(
    client: &Client,
    queue: &str,
    is_meant: impl Fn(&Setting) -> bool,
    reason: &str,
) -> Result<bool, Failure> {
    let mut last = None;
    while let Some(setting) = setting_of(client, queue).await?.filter(&is_meant) {
        // A replica that is out of date can name a cancelled setting again.
        if last.as_ref() == Some(&setting.id) {
            break;
        }
        client.cancel(setting.id, Some(reason)).await?;
        last = Some(setting.id);
    }
    Ok(last.is_some())
}

/// Stores a limit, or a pause for the limit 0. Only one record can have the idempotency key `key`.
async fn submit_setting(
    client: &Client,
    name: &str,
    limit: u32,
    rate: Option<Rate>,
    key: Option<String>,
) -> Result<(), Failure> {
    let starts = rate.map(|rate| format!(", {rate}")).unwrap_or_default();
    let (title, priority) = match limit {
        0 => (format!("queue {name}: paused"), PAUSE_PRIORITY),
        _ => (format!("queue {name}: {limit} at once{starts}"), 0),
    };
    let queue = Some(queue::Queue { name: name.to_owned(), limit, for_all: true, rate });
    let spec = Spec { command: vec!["true".to_owned()], name: Some(title), queue, priority, ..Spec::default() };
    check(&spec)?;
    client.submit(&spec).with_key(&key.unwrap_or_else(random_key)).await?;
    Ok(())
}

async fn list(session: &Session, client: &Client) -> Outcome {
    let answer = client.queues().raw().await?;
    let QueuesView { queues } = answer.read()?;
    let printer = session.printer;
    match printer.form {
        OutputForm::Json | OutputForm::Jsonl => printer.json(&answer.body)?,
        OutputForm::Id => {
            for queue in queues {
                printer.line(&queue.name)?;
            }
        }
        OutputForm::Table | OutputForm::Wide => {
            let row = |queue: QueueView| {
                let rate = queue.rate.map(|rate| format!(", {rate}")).unwrap_or_default();
                let limit = if queue.limit == 0 { "paused".to_owned() } else { format!("{}{rate}", queue.limit) };
                let oldest = queue.oldest_waiting_since.map(|since| span(now().since(since))).unwrap_or_default();
                vec![queue.name, queue.running.to_string(), limit, queue.waiting.to_string(), oldest]
            };
            let header = ["NAME", "RUNNING", "LIMIT", "WAITING", "OLDEST"];
            printer.table(&header, &["NAME"], queues.into_iter().map(row).collect())?;
        }
    }
    Ok(exit::SUCCESS)
}

//! `flockwork export` saves the unfinished work of a cluster in a file, and `flockwork import` brings it into a cluster.

pub(crate) mod export;
pub(crate) mod import;
mod order;

use flockwork_client::output::error::{Outcome, exit};
use flockwork_client::output::render::note;
use flockwork_client::session::Session;
use flockwork_model::job::Job;
use flockwork_model::kind::Kind;
use serde::Serialize;

pub(crate) use self::export::ExportArgs;
pub(crate) use self::import::ImportArgs;

pub(crate) async fn export(session: &Session, args: &ExportArgs) -> Outcome {
    until_ctrl_c(export::export(session, args), "no file was written").await
}

pub(crate) async fn import(session: &Session, args: &ImportArgs) -> Outcome {
    until_ctrl_c(import::import(session, args), import::INCOMPLETE).await
}

/// Ctrl-C drops the command, which removes its temporary file. `result` tells the user which state remains.
async fn until_ctrl_c(command: impl Future<Output = Outcome>, result: &str) -> Outcome {
    tokio::select! {
        // The check of a file blocks this thread. Until its end, no handler is installed, and Ctrl-C ends the program.
        biased;
        outcome = command => outcome,
        _ = tokio::signal::ctrl_c() => {
            note(&format!("Ctrl-C: {result}"));
            Ok(exit::CANCELLED)
        }
    }
}

/// The heading under which the summary counts a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Heading {
    Job,
    Schedule,
    QueueSetting,
    /// A job or task that has ended, and that unfinished work needs.
    Ended,
    /// An unfinished task or run, which is a part of its array or schedule. Also a flow, for which its steps stand.
    Uncounted,
}

impl Heading {
    fn of(record: &Job) -> Self {
        match record.kind() {
            _ if record.state().is_terminal() => Self::Ended,
            _ if record.submission.task_of.is_some() => Self::Uncounted,
            Kind::Flow => Self::Uncounted,
            Kind::Schedule => Self::Schedule,
            Kind::QueueSetting => Self::QueueSetting,
            Kind::Job | Kind::Array | Kind::File => Self::Job,
        }
    }
}

/// The number of records under each heading.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
struct Counts {
    jobs: u64,
    schedules: u64,
    queue_settings: u64,
    ended_jobs: u64,
}

impl Counts {
    fn add(&mut self, heading: Heading) {
        match heading {
            Heading::Job => self.jobs += 1,
            Heading::Schedule => self.schedules += 1,
            Heading::QueueSetting => self.queue_settings += 1,
            Heading::Ended => self.ended_jobs += 1,
            Heading::Uncounted => {}
        }
    }

    /// The counts as text, such as `2 unfinished jobs, 1 schedule`.
    fn text(self) -> String {
        let counts = [
            (self.jobs, "unfinished job"),
            (self.schedules, "schedule"),
            (self.queue_settings, "queue setting"),
            (self.ended_jobs, "ended job"),
        ];
        let named = counts.into_iter().filter(|(count, _)| *count > 0);
        let named: Vec<String> =
            named.map(|(count, noun)| format!("{count} {noun}{}", if count == 1 { "" } else { "s" })).collect();
        if named.is_empty() { "nothing".to_owned() } else { named.join(", ") }
    }
}

//! `flockwork services` lists the network services that running jobs offer.

use clap::Args;
use flockwork_model::service::parse_name;
use futures_util::stream::{self, StreamExt};
use serde::Deserialize;
use serde_json::Value;

use crate::client::task_names::task_with_id;
use crate::client::{Client, Request};
use crate::output::error::{Failure, Kind, Outcome, exit};
use crate::output::render::{OutputForm, Printer, Tone, note, printable, short_id};
use crate::session::Session;

/// How many jobs are read at once, for the names of tasks.
const MAX_CONCURRENT_REQUESTS: usize = 8;

/// `flockwork services`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ServicesArgs {
    /// Name of a service [default: all]
    #[arg(value_parser = parse_name)]
    name: Option<String>,
    /// Print the list again after each change, until Ctrl-C
    #[arg(short, long, requires = "name")]
    watch: bool,
}

#[derive(Debug, Deserialize)]
struct Services {
    services: Vec<Service>,
}

#[derive(Debug, Deserialize)]
struct Service {
    name: String,
    address: String,
    #[serde(default)]
    node: String,
    #[serde(default)]
    job: String,
    #[serde(default)]
    healthy: bool,
}

pub(crate) async fn services(session: &Session, args: &ServicesArgs) -> Outcome {
    let path = args.name.iter().fold("/v1/services".to_owned(), |path, name| format!("{path}/{name}"));
    if args.watch {
        return watch(session.printer, &session.client()?.persistent(), &path).await;
    }
    let client = session.client()?;
    print(session.printer, &client, &client.ask(&Request::get(path)).await?.body).await?;
    Ok(exit::SUCCESS)
}

/// Prints the list after each change. If the node fails, the next one is asked.
async fn watch(printer: Printer, client: &Client, path: &str) -> Outcome {
    let mut printed = Value::Null;
    loop {
        let mut stream = client.open(&Request::get(path).query("follow", true)).await?;
        let error = loop {
            let services: Value = match stream.next_line().await {
                Ok(Some(line)) => serde_json::from_slice(&line)?,
                Ok(None) => break "the node stopped".to_owned(),
                Err(error) => break error,
            };
            if services != printed {
                print(printer, client, &services).await?;
                printed = services;
            }
        };
        note(&stream.give_up(&error));
    }
}

async fn print(printer: Printer, client: &Client, body: &Value) -> Result<(), Failure> {
    let unexpected = |error| Failure::new(Kind::Internal, format!("unexpected answer from the node: {error}"));
    let Services { services } = Services::deserialize(body).map_err(unexpected)?;
    match printer.form {
        OutputForm::Json | OutputForm::Jsonl => printer.json(body)?,
        // Clients need the addresses of services that work.
        OutputForm::Id => {
            for service in services.iter().filter(|service| service.healthy) {
                printer.line(&printable(&service.address))?;
            }
        }
        OutputForm::Table | OutputForm::Wide => {
            let reading = stream::iter(&services).map(async |service| {
                task_with_id(client, &service.job).await.map_or_else(|| short_id(&service.job), |task| task.short_id())
            });
            let jobs: Vec<String> = reading.buffered(MAX_CONCURRENT_REQUESTS).collect().await;
            let rows = services.into_iter().zip(jobs).map(|(service, job)| {
                let healthy =
                    if service.healthy { printer.paint("yes", Tone::Good) } else { printer.paint("no", Tone::Bad) };
                let name = printable(&service.name).into_owned();
                vec![name, service.address, printable(&service.node).into_owned(), job, healthy]
            });
            printer.table(&["NAME", "ADDRESS", "NODE", "JOB", "HEALTHY"], &[], rows.collect())?;
        }
    }
    Ok(())
}

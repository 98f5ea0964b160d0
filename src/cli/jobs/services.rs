//! `flockwork services` lists the network services that running jobs offer.

use clap::Args;
use flockwork_client::http::Client;
use flockwork_client::http::call::read_item;
use flockwork_client::jobs::task_names::task_with_id;
use flockwork_client::output::error::{Failure, Outcome, exit};
use flockwork_client::output::render::{OutputForm, Printer, Tone, note, printable};
use flockwork_client::session::Session;
use flockwork_model::service::parse_name;
use flockwork_views::{ServicesView, short_id};
use futures_util::stream::{self, StreamExt};
use serde_json::Value;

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

pub(crate) async fn services(session: &Session, args: &ServicesArgs) -> Outcome {
    let name = args.name.as_deref();
    if args.watch {
        return watch(session.printer, &session.client()?.persistent(), name).await;
    }
    let client = session.client()?;
    print(session.printer, &client, &client.services(name).raw().await?.body).await?;
    Ok(exit::SUCCESS)
}

/// Prints the list after each change. If the node fails, the next one is asked.
async fn watch(printer: Printer, client: &Client, name: Option<&str>) -> Outcome {
    let mut printed = Value::Null;
    loop {
        let mut stream = client.follow_services(name).open().await?;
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
    let ServicesView { services } = read_item(body)?;
    match printer.form {
        OutputForm::Json | OutputForm::Jsonl => printer.json(body)?,
        // Clients need the addresses of services that work.
        OutputForm::Id => {
            for service in services.iter().filter(|service| service.healthy) {
                printer.line(&service.address.to_string())?;
            }
        }
        OutputForm::Table | OutputForm::Wide => {
            let reading = stream::iter(&services).map(async |service| {
                task_with_id(client, service.job).await.map_or_else(|| short_id(service.job), |task| task.short_id())
            });
            let jobs: Vec<String> = reading.buffered(MAX_CONCURRENT_REQUESTS).collect().await;
            let rows = services.into_iter().zip(jobs).map(|(service, job)| {
                let healthy =
                    if service.healthy { printer.paint("yes", Tone::Good) } else { printer.paint("no", Tone::Bad) };
                let name = printable(&service.name).into_owned();
                vec![name, service.address.to_string(), printable(&service.node).into_owned(), job, healthy]
            });
            printer.table(&["NAME", "ADDRESS", "NODE", "JOB", "HEALTHY"], &[], rows.collect())?;
        }
    }
    Ok(())
}

//! `flockwork events` prints changes of jobs and nodes as they happen.

use flockwork_model::job::JobState;
use serde::Deserialize;
use serde_json::Value;

use crate::client::Request;
use crate::client::answers::short_id_of;
use crate::output::error::{Failure, Outcome};
use crate::output::render::{OutputForm, Printer, Tone, local_time, note, now, printable, shortened};
use crate::session::Session;

/// An event of the cluster. Each kind has only some of the fields.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Event {
    kind: String,
    at: Option<flockwork_model::time::Timestamp>,
    id: String,
    array: Option<String>,
    number: Option<u32>,
    title: String,
    name: String,
    state: String,
    attempt: Option<u32>,
    node_name: Option<String>,
    reason: String,
    certain: bool,
}

pub(crate) async fn events(session: &Session) -> Outcome {
    let client = session.client()?.persistent();
    loop {
        let mut stream = client.open(&Request::get("/v1/events").accept("text/event-stream")).await?;
        let lost = loop {
            match stream.next_line().await {
                Ok(Some(line)) if line.starts_with(b"event: lagged") => {
                    note("some events are missing here, because there were too many");
                }
                Ok(Some(line)) => {
                    if let Some(data) = line.strip_prefix(b"data: ") {
                        print(session.printer, &serde_json::from_slice(data)?)?;
                    }
                }
                Ok(None) => break "the node stopped".to_owned(),
                Err(why) => break why,
            }
        };
        note(&stream.give_up(&lost));
    }
}

fn print(printer: Printer, raw: &Value) -> Result<(), Failure> {
    let event = Event::deserialize(raw)?;
    // The data of `lagged` is no event.
    if event.kind.is_empty() {
        return Ok(());
    }
    match printer.form {
        OutputForm::Json | OutputForm::Jsonl => printer.json(raw)?,
        OutputForm::Id => printer.line(if event.id.is_empty() { &event.name } else { &event.id })?,
        OutputForm::Table | OutputForm::Wide => printer.line(&format_event(printer, &event))?,
    }
    Ok(())
}

fn format_event(printer: Printer, event: &Event) -> String {
    let subject = if event.id.is_empty() {
        printable(&event.name).into_owned()
    } else {
        short_id_of(&event.id, event.array.as_deref(), event.number)
    };
    let (state, tone) = match event.kind.as_str() {
        "job" => (event.state.as_str(), state_tone(&event.state)),
        "member" => (event.state.as_str(), Tone::of_node(&event.state)),
        "overlap" if event.certain => ("ran twice", Tone::Bad),
        "overlap" => ("may have run twice", Tone::Busy),
        other => (other, Tone::Bad),
    };
    let place = match (event.attempt, &event.node_name) {
        (Some(attempt), Some(node)) => format!("attempt {attempt} on {}", printable(node)),
        _ => String::new(),
    };
    let details = [place, shortened(&event.title, 48), printable(&event.reason).into_owned()];
    let details: Vec<&str> = details.iter().map(String::as_str).filter(|text| !text.is_empty()).collect();
    let time = printer.paint(&local_time(event.at.unwrap_or_else(now)), Tone::Faint);
    format!("{time}  {subject:<12}  {}  {}", printer.paint(&format!("{state:<9}"), tone), details.join("  "))
        .trim_end()
        .to_owned()
}

fn state_tone(state: &str) -> Tone {
    JobState::deserialize(&Value::from(state)).map_or(Tone::Plain, Tone::of_job)
}

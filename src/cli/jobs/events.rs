//! `flockwork events` prints changes of jobs and nodes as they happen.

use std::io::IsTerminal;

use flockwork_client::http::call::read_answer;
use flockwork_client::http::events::Event;
use flockwork_client::output::error::{Failure, Outcome};
use flockwork_client::output::render::{OutputForm, Printer, Tone, local_time, note, printable, shortened};
use flockwork_client::session::Session;
use flockwork_model::time::Timestamp;
use flockwork_views::{EventView, Word, short_id, short_id_of};
use serde_json::Value;

pub(crate) async fn events(session: &Session) -> Outcome {
    let client = session.client()?.persistent();
    if std::io::stderr().is_terminal() {
        note("showing new events until Ctrl-C");
    }
    loop {
        let mut stream = client.events().await?;
        let lost = loop {
            match stream.next_event().await {
                Ok(Event::Gap) => note("some events are missing here, because there were too many"),
                Ok(Event::Data(data)) => print(session.printer, &data)?,
                Err(why) => break why,
            }
        };
        note(&stream.give_up(&lost));
    }
}

fn print(printer: Printer, data: &[u8]) -> Result<(), Failure> {
    let raw: Value = read_answer(data)?;
    // The data that follows a gap has no kind.
    let Some(kind) = raw.get("kind").and_then(Value::as_str) else { return Ok(()) };
    match (printer.form, read_answer::<EventView>(data)) {
        (OutputForm::Json | OutputForm::Jsonl, _) => printer.json(&raw)?,
        (OutputForm::Id, Ok(event)) => printer.line(&id_of(event))?,
        (OutputForm::Table | OutputForm::Wide, Ok(event)) => printer.message(&format_event(printer, event))?,
        (_, Err(_)) => note(&format!("an event `{}` is from a newer version: `-o json` shows it", printable(kind))),
    }
    Ok(())
}

/// Returns the id of the job, or the name of the node.
fn id_of(event: EventView) -> String {
    match event {
        EventView::Job { id, .. } | EventView::Overlap { id, .. } | EventView::Rejected { id, .. } => id.to_string(),
        EventView::Member { name, .. } | EventView::Forgotten { name, .. } => name,
    }
}

fn format_event(printer: Printer, event: EventView) -> String {
    let line = |at: Timestamp, subject: &str, state: &str, tone: Tone, details: &[&str]| {
        let details: Vec<_> = details.iter().filter(|text| !text.is_empty()).map(|text| printable(text)).collect();
        let (time, state) = (printer.paint(&local_time(at), Tone::Faint), printer.paint(&format!("{state:<9}"), tone));
        format!("{time}  {:<12}  {state}  {}", printable(subject), details.join("  ")).trim_end().to_owned()
    };
    match event {
        EventView::Job { at, id, array, number, title, state, attempt, node_name, reason, .. } => {
            let place = attempt.zip(node_name).map(|(attempt, node)| format!("attempt {attempt} on {node}"));
            let details = [place.as_deref().unwrap_or_default(), &shortened(&title, 48), &reason];
            line(at, &short_id_of(id, array, number), state.as_str(), Tone::of_job(state), &details)
        }
        EventView::Member { at, name, state, reason, .. } => {
            let state = Word::Known(state).to_string();
            line(at, &name, &state, Tone::of_node(&state), &[&reason])
        }
        EventView::Overlap { at, id, array, number, title, certain, .. } => {
            let (state, tone) = if certain { ("ran twice", Tone::Bad) } else { ("may have run twice", Tone::Busy) };
            line(at, &short_id_of(id, array, number), state, tone, &[&shortened(&title, 48)])
        }
        EventView::Forgotten { at, name, .. } => line(at, &name, "forgotten", Tone::Bad, &[]),
        EventView::Rejected { at, id, reason, .. } => line(at, &short_id(id), "rejected", Tone::Bad, &[&reason]),
    }
}

//! `flockwork config show` prints every setting with its source.

use flockwork_client::output::error::{Failure, Outcome, exit};
use flockwork_client::output::render::{OutputForm, Tone, printable};
use flockwork_client::session::Session;
use flockwork_client::settings::config::{Setting, Source, Sources};
use serde_json::{Map, Value, json};

use super::options::NodePlan;

pub fn show(session: &Session, output: &Setting<OutputForm>, plan: &NodePlan, sources: &Sources<'_>) -> Outcome {
    let addresses = &session.addresses;
    let of_file = |name, value: &Option<String>| {
        (name, value.clone().map(Value::from), if value.is_some() { Source::File } else { Source::Default })
    };
    let client = [
        ("addr", serde_json::to_value(&addresses.value).ok(), addresses.source.clone()),
        ("output", serde_json::to_value(output.value).ok(), output.source.clone()),
        of_file("on_failure", &sources.file.on_failure),
        of_file("on_end", &sources.file.on_end),
        ("node_software", Some(session.node_software.value.into()), session.node_software.source.clone()),
    ];
    let node = plan.entries();
    match session.printer.form {
        OutputForm::Table | OutputForm::Wide => table(session, &client, &node, sources)?,
        OutputForm::Json | OutputForm::Jsonl => {
            let object = |entries: &[Entry]| -> Value {
                let pair = |(name, value, source): &Entry| {
                    ((*name).to_owned(), json!({"value": value, "source": source.to_string()}))
                };
                Value::Object(entries.iter().map(pair).collect::<Map<_, _>>())
            };
            let mut all = object(&client);
            all["file"] = json!(sources.path);
            all["node"] = object(&node);
            session.printer.json(&all)?;
        }
        OutputForm::Id => {
            for (name, _, _) in &client {
                session.printer.line(name)?;
            }
            for (name, _, _) in &node {
                session.printer.line(&format!("node.{name}"))?;
            }
        }
    }
    Ok(exit::SUCCESS)
}

type Entry = (&'static str, Option<Value>, Source);

/// Prints the settings as TOML, so that the output can be used as a settings file.
fn table(session: &Session, client: &[Entry], node: &[Entry], sources: &Sources<'_>) -> Result<(), Failure> {
    let printer = session.printer;
    let file = match &sources.path {
        Some(path) => format!("# settings file: {}", printable(&path.display().to_string())),
        None => "# settings file: none".to_owned(),
    };
    let line = |(name, value, source): &Entry| {
        let written = match value {
            Some(value) => format!("{name} = {}", inline(value)),
            None => format!("# {name} is not set"),
        };
        format!("{written:<46}  {}", printer.paint(&format!("# {source}"), Tone::Faint))
    };
    let mut lines = vec![printer.paint(&file, Tone::Faint)];
    lines.extend(client.iter().map(line));
    lines.push("\n[node]".to_owned());
    lines.extend(node.iter().map(line));
    Ok(printer.line(&lines.join("\n"))?)
}

/// Returns a value as TOML on one line. Only objects differ from JSON.
fn inline(value: &Value) -> String {
    match value.as_object() {
        Some(fields) => {
            let pairs: Vec<String> = fields.iter().map(|(name, value)| format!("{} = {value}", json!(name))).collect();
            format!("{{ {} }}", pairs.join(", "))
        }
        None => value.to_string(),
    }
}

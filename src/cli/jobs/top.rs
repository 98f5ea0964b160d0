//! `flockwork top` shows the nodes, and the running jobs with their use of processors, memory and GPUs.

use std::io::IsTerminal;
use std::time::Duration;

use clap::Args;
use console::Term;
use flockwork_client::cluster::members;
use flockwork_client::http::Client;
use flockwork_client::http::call::RawAnswer;
use flockwork_client::lists::fill_screen;
use flockwork_client::output::error::{Failure, Outcome, exit};
use flockwork_client::output::render::{OutputForm, Printer, Tone, printable, span};
use flockwork_client::session::Session;
use flockwork_model::resources::Memory;
use flockwork_views::{JobView, NodeView, RunningView, TopView, UnansweredNodeView, short_id_of};

const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// `flockwork top`.
#[derive(Debug, Clone, Args)]
pub(crate) struct TopArgs {
    /// Show only the node with this id or name
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Print the figures once, also on a terminal
    #[arg(long)]
    once: bool,
}

/// Returns the sums over the GPUs, such as `87% 29.8GiB`. `None` if there are no figures.
fn gpu_text(attempt: &RunningView) -> Option<String> {
    let busy = attempt.gpus.iter().filter_map(|gpu| gpu.busy).reduce(|sum, busy| sum + busy)?;
    let memory = attempt.gpus.iter().filter_map(|gpu| gpu.memory_bytes).reduce(u64::saturating_add);
    Some(std::iter::once(percent(busy)).chain(memory.map(size)).collect::<Vec<_>>().join(" "))
}

fn percent(part: f64) -> String {
    format!("{:.0}%", part * 100.0)
}

fn size(bytes: u64) -> String {
    let mib = bytes as f64 / 1_048_576.0;
    if mib < 1_000.0 { format!("{mib:.0}MiB") } else { format!("{:.1}GiB", mib / 1_024.0) }
}

pub(crate) async fn top(session: &Session, args: &TopArgs) -> Outcome {
    let (client, form) = (session.client()?.persistent(), session.printer.form);
    let refreshes = session.printer.is_for_people() && std::io::stdout().is_terminal() && !args.once;
    let mut answer = ask(&client, args.node.as_deref()).await?;
    match form {
        OutputForm::Json | OutputForm::Jsonl => session.printer.json(&answer.body)?,
        OutputForm::Id => {
            answer.read()?.attempts.iter().try_for_each(|attempt| session.printer.line(&attempt.id.to_string()))?;
        }
        OutputForm::Table | OutputForm::Wide if !refreshes => {
            let nodes = chosen_nodes(&client, args).await?;
            session.printer.line(&format_top(session.printer, &answer.read()?, &nodes, usize::MAX))?;
        }
        OutputForm::Table | OutputForm::Wide => {
            Term::stdout().clear_screen()?;
            loop {
                let nodes = chosen_nodes(&client, args).await?;
                // The terminal may have another size than before.
                let (printer, height) = (Printer::new(form), usize::from(Term::stdout().size().0));
                fill_screen(printer, &format_top(printer, &answer.read()?, &nodes, (height / 4).max(1)))?;
                tokio::time::sleep(REFRESH_INTERVAL).await;
                answer = ask(&client, args.node.as_deref()).await?;
            }
        }
    }
    Ok(exit::SUCCESS)
}

async fn ask(client: &Client, node: Option<&str>) -> Result<RawAnswer<TopView>, Failure> {
    client.top(None, node).raw().await
}

/// Returns the nodes that have not left, the busiest first.
async fn chosen_nodes(client: &Client, args: &TopArgs) -> Result<Vec<NodeView>, Failure> {
    let mut nodes = members(client).await?;
    let is_chosen =
        |node: &NodeView| args.node.as_ref().is_none_or(|it| *it == node.name || *it == node.id.to_string());
    nodes.retain(|node| !node.has_left() && is_chosen(node));
    nodes.sort_by(|one, other| other.slots.used.cmp(&one.slots.used).then_with(|| one.name.cmp(&other.name)));
    Ok(nodes)
}

fn format_top(printer: Printer, top: &TopView, nodes: &[NodeView], max_nodes: usize) -> String {
    let mut parts = vec![format_nodes(printer, &nodes[..nodes.len().min(max_nodes)])];
    if nodes.len() > max_nodes {
        parts.push(format!("and {} more", nodes.len() - max_nodes));
    }
    for UnansweredNodeView { node, reason } in top.missing.iter().take(max_nodes) {
        let text = format!("the jobs of {} are not shown: {}", printable(&node.name), printable(reason));
        parts.push(printer.paint(&printer.wrapped(&text), Tone::Bad));
    }
    if top.missing.len() > max_nodes {
        parts.push(printer.paint(&format!("nor those of {} more", top.missing.len() - max_nodes), Tone::Bad));
    }
    parts.push(format!("\nrunning jobs: {}", top.attempts.len().saturating_add(top.omitted)));
    if !top.attempts.is_empty() {
        parts.push(format_attempts(printer, &top.attempts));
    }
    if top.omitted > 0 {
        parts.push(format!("and {} more", top.omitted));
    }
    parts.join("\n")
}

fn format_nodes(printer: Printer, nodes: &[NodeView]) -> String {
    let row = |node: &NodeView| {
        let mut row = vec![printable(&node.name).into_owned(), printer.paint(&node.state, Tone::of_node(&node.state))];
        let (cpus, Memory { bytes }) = (node.capacity.cpus, node.capacity.memory);
        let figures = [
            format!("{}/{}", node.slots.used, node.slots.total),
            format!("{} of {cpus}", percent(node.load.cpu)),
            format!("{} of {}", size(node.load.memory_available_bytes.min(bytes)), size(bytes)),
        ];
        row.extend(figures.map(|figure| if node.is_live() { figure } else { "-".to_owned() }));
        row
    };
    printer.format_table(&["NODE", "STATE", "SLOTS", "CPU", "FREE-MEMORY"], &["NODE"], nodes.iter().map(row).collect())
}

fn format_attempts(printer: Printer, attempts: &[RunningView]) -> String {
    let (has_gpus, is_wide) = (attempts.iter().any(|it| !it.gpus.is_empty()), printer.form == OutputForm::Wide);
    let known = |figure: Option<String>| figure.unwrap_or_else(|| "-".to_owned());
    let row = |attempt: &RunningView| {
        let mut row =
            vec![short_id_of(attempt.id, attempt.array, attempt.number), printable(&attempt.node.name).into_owned()];
        row.extend([known(attempt.cpus.map(percent)), known(attempt.memory_bytes.map(size))]);
        row.extend(has_gpus.then(|| known(gpu_text(attempt))));
        row.push(span(Duration::try_from_secs_f64(attempt.running_seconds).unwrap_or_default()));
        row.extend(is_wide.then(|| known(attempt.submitted_by.as_deref().map(|name| printable(name).into_owned()))));
        row.push(printable(&attempt.title).into_owned());
        row
    };
    let mut header = vec!["ID", "NODE", "CPU", "MEMORY"];
    header.extend(has_gpus.then_some("GPU"));
    header.push("TIME");
    header.extend(is_wide.then_some("PERSON"));
    header.push("JOB");
    printer.format_table(&header, &["NODE", "JOB"], attempts.iter().map(row).collect())
}

/// Returns a line for each running attempt of `job` that says what it uses now. There is none if its node does not tell.
pub(super) async fn present_use(client: &Client, job: &JobView) -> Vec<String> {
    let mut lines = Vec::new();
    for attempt in job.attempts.iter().filter(|attempt| attempt.phase.is_live()) {
        let Ok(top) = client.top(Some(job.id), Some(&attempt.node.to_string())).await else { continue };
        for running in top.attempts.iter().filter(|it| (it.attempt, &it.node.node) == (attempt.number, &attempt.node)) {
            let Some((cpus, memory)) = running.cpus.zip(running.memory_bytes) else { continue };
            let gpus = gpu_text(running).map(|text| format!(", GPU {text}")).unwrap_or_default();
            lines.push(format!("{cpus:.1} processors, {} of memory{gpus} by attempt {}", size(memory), attempt.number));
        }
    }
    lines
}

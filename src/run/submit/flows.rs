//! `flockwork submit -f FLOW.toml` sends a flow as one job, or as a schedule whose runs are flows.
//!
//! A spec has at most 1 MiB. The command submits the steps of a larger flow itself, in an order in which each job exists
//! before another one names it.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::path::Path;
use std::time::SystemTime;

use flockwork_client::http::{Client, random_key};
use flockwork_client::jobs::facts::exit_code_for_shell;
use flockwork_client::jobs::report::{describe_reuse, report_many, show_notes_of_steps};
use flockwork_client::jobs::watcher::{Watcher, wait_once};
use flockwork_client::output::bars::with_spinner;
use flockwork_client::output::error::{Failure, Kind, Outcome, exit};
use flockwork_client::output::render::{note, printable};
use flockwork_client::session::Session;
use flockwork_client::settings::hooks::hooks_of;
use flockwork_client::settings::text;
use flockwork_client::signals::sigterm::OnSigterm;
use flockwork_client::{json, spec_check};
use flockwork_model::flow::{Step, fits_one_flow};
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::spec::{MAX_SPEC_BYTES, Spec};
use flockwork_views::short_id;
use flockwork_workspace::input_files::leases::{are_whole, with_short_lease};
use serde_json::Value;

use super::args::SubmitArgs;
use super::file_defaults::FileDefaults;
use super::flow_file::Flow;
use super::lines::with_names_of_columns;
use super::send::{remember_last, submit_all, submit_one};
use super::submission::{Accepted, Form};

/// How often the command submits a flow whose steps are not stored yet. Each answer waits for them for a while.
const MAX_SUBMITS: usize = 4;

/// Returns the spec of the flow as a whole, and stores its local files. A dry run only computes their ids.
pub(super) async fn read(session: &Session, args: &SubmitArgs, file: &str, text: &str) -> Result<Spec, Failure> {
    // The hooks apply to the flow as a whole.
    let mut options = Spec { on_failure: None, on_end: None, ..args.spec()? };
    let frame = take_frame(args, &mut options)?;
    let defaults = FileDefaults::new(options, args.tasks_per_job)?;
    let mut client = (!args.dry_run).then(|| session.client().map(with_short_lease)).transpose()?;
    if frame.schedule.is_none() {
        client = client.map(Client::persistent);
    }
    // A pipe, such as that of `<(...)`, has no directory of its own.
    let directory = Path::new(file).parent().filter(|_| Path::new(file).is_file()).unwrap_or(Path::new(""));
    let read_once = async || {
        let mut flow = Flow::read(text::name_of(file), text, directory, &defaults).map_err(with_names_of_columns)?;
        flow.hooks = args.options.hooks.or(&flow.hooks);
        let stored = flow.store_inputs(client.as_ref(), directory, &args.options).await;
        let mut steps = stored.map_err(with_names_of_columns)?;
        Box::pin(args.options.add_software(session, args.dry_run, steps.iter_mut().map(|step| &mut step.spec))).await?;
        let name = args.options.name.clone().or(flow.name);
        Ok::<_, Failure>(flow.hooks.or(&session.hooks).set_in(Spec { name, steps, ..frame.clone() }))
    };
    let since = SystemTime::now();
    let flow = read_once().await?;
    let files = flow.steps.iter().flat_map(|step| step.spec.files_in.values().copied()).collect();
    if are_whole(client.as_ref(), files, since).await? { Ok(flow) } else { read_once().await }
}

/// Returns the fields of the flow as a whole, and takes those from `options` that do not apply to its steps.
fn take_frame(args: &SubmitArgs, options: &mut Spec) -> Result<Spec, Failure> {
    let Spec { ttl, durability, .. } = *options;
    let frame = Spec { ttl, durability, schedule: options.schedule.take(), ..Spec::default() };
    if frame.schedule.is_none() {
        if args.replace.is_some() {
            return Err(Failure::usage("--replace can be used with a flow only together with --cron or --every"));
        }
        // `--key` applies to each step. So a repeated submit is a new flow, which finds the steps of the first one.
        return Ok(Spec { key: Some(random_key()), ..frame });
    }
    if options.hold {
        return Err(Failure::usage("--hold is not allowed with a schedule")
            .with_hint("submit the schedule, and then `flockwork pause last`"));
    }
    if !options.files_from.is_empty() {
        return Err(Failure::usage("--files-from is not allowed with a schedule, because the other job expires"));
    }
    Ok(Spec { key: options.key.take(), after: std::mem::take(&mut options.after), ..frame })
}

/// Refuses a flow that the cluster would refuse in whole or in part, and chooses how it is sent.
pub(super) async fn check(session: &Session, args: &SubmitArgs, file: &str, flow: &Spec) -> Result<Form, Failure> {
    if flow.schedule.is_some() {
        if obstacle(flow).is_some() {
            let message = format!("{}: a scheduled flow has 1 to 2,000 steps, and at most 1 MiB", text::name_of(file));
            return Err(Failure::usage(message).with_hint("give long lists to a step as a file, with files_in"));
        }
        return spec_check::check(flow).map(|()| Form::Jobs);
    }
    if args.dry_run {
        return Ok(Form::Flow);
    }
    check_sizes(&flow.steps)?;
    check_secrets(&session.client()?.persistent(), &flow.steps).await?;
    let Some(obstacle) = obstacle(flow) else { return spec_check::check(flow).map(|()| Form::Flow) };
    if let Some(field) = hooks_of(flow).map(|(trigger, _)| trigger.field()).next() {
        let message = format!("{field} needs a flow with an id, and this one gets none, because {obstacle}");
        let hint = format!("--{} '' submits the flow without it", field.replace('_', "-"));
        return Err(Failure::usage(message).with_hint(hint));
    }
    note(&format!("the flow gets no id, and its steps are submitted one by one, because {obstacle}"));
    Ok(Form::Steps)
}

/// Returns the reason why a flow cannot be one job.
fn obstacle(flow: &Spec) -> Option<&'static str> {
    if flow.steps.is_empty() {
        return Some("it has no steps");
    }
    // The names of the steps count too, in `after` and `files_from`.
    let fits =
        fits_one_flow(flow.steps.iter().map(|step| &step.spec)) && json::size_of(flow) < MAX_SPEC_BYTES - (1 << 10);
    (!fits).then_some("it has more than 2,000 steps or 1 MiB")
}

/// Checks that no step is too large for a node, which would refuse it only after the earlier steps have started.
fn check_sizes(steps: &[Step]) -> Result<(), Failure> {
    let ids = steps.iter().map(|step| (&*step.name, ObjectId(u128::MAX))).collect();
    for step in steps {
        let mut spec = step.spec_after(&ids);
        spec.key.get_or_insert_with(random_key);
        let bytes = json::size_of(&spec);
        if bytes <= MAX_SPEC_BYTES {
            continue;
        }
        let (subject, hint) = match spec.array.map_or(0, |array| array.lines.len()) {
            0 => ("it".to_owned(), "send large input as a file, with files_in"),
            rows => (
                format!("with its {rows} rows, it"),
                "remove unused columns, move a common prefix into `run`, or divide the rows among several steps",
            ),
        };
        let (size, limit) = (bytes.div_ceil(1 << 10), MAX_SPEC_BYTES >> 10);
        let why = format!("{subject} has {size} KiB, and a step may have {limit} KiB");
        return Err(of_step(step, Failure::new(Kind::Refused, why).with_hint(hint)));
    }
    Ok(())
}

/// Checks that the secrets of all steps exist.
async fn check_secrets(client: &Client, steps: &[Step]) -> Result<(), Failure> {
    if steps.iter().all(|step| step.spec.secrets.is_empty()) {
        return Ok(());
    }
    let known = client.secrets().await?.secrets;
    for step in steps {
        if let Some(name) = step.spec.secrets.iter().find(|name| !known.iter().any(|secret| secret.name == **name)) {
            let hint = format!("an administrator can run `flockwork secret set {name}`");
            return Err(of_step(
                step,
                Failure::new(Kind::Refused, format!("there is no secret {name}")).with_hint(hint),
            ));
        }
    }
    Ok(())
}

fn of_step(step: &Step, refusal: Failure) -> Failure {
    Failure { message: format!("step {} was refused, and no step runs: {refusal}", step.name), ..refusal }
}

/// Names the hooks of the flow, and returns the specs of its steps for `--dry-run`. They name other steps instead of ids.
pub(super) fn preview(flow: &Spec) -> Result<Vec<Value>, Failure> {
    for (trigger, command) in hooks_of(flow) {
        note(&format!("the flow as a whole has {}: {}", trigger.field(), printable(command)));
    }
    let mut specs = Vec::new();
    for Step { spec, after, files_from, .. } in &flow.steps {
        let mut shown = serde_json::to_value(spec)?;
        if !after.is_empty() {
            shown["after"] = spec.after.iter().map(ToString::to_string).chain(after.clone()).collect();
        }
        for (path, step) in files_from {
            shown["files_from"][path] = step.as_str().into();
        }
        specs.push(shown);
    }
    Ok(specs)
}

/// Submits a flow, and prints the id and the name of each step.
pub(super) async fn send(
    session: &Session,
    client: &Client,
    args: &SubmitArgs,
    flow: &mut Spec,
    form: Form,
) -> Result<Accepted, Failure> {
    let accepted = if form == Form::Steps {
        submit_in_layers(session, client, &flow.steps).await?
    } else {
        submit_whole(session, client, flow).await?
    };
    let is_for_people = session.printer.is_for_people() && std::io::stdout().is_terminal();
    for (Step { name, .. }, id) in flow.steps.iter().zip(&accepted.ids) {
        if session.json_array.is_some() {
            session.print_result(&serde_json::json!({"id": id, "step": name, "flow": accepted.flow}))?;
            continue;
        }
        session.printer.line(&if is_for_people { format!("{id}  {}", printable(name)) } else { id.to_string() })?;
    }
    if let Some(id) = accepted.flow.map(short_id).filter(|_| session.printer.is_for_people()) {
        let hint = if args.options.hold {
            format!(", and it is paused: `flockwork resume {id}` lets it run")
        } else if args.wait {
            String::new()
        } else {
            format!(": `flockwork wait {id}` waits for it")
        };
        note(&format!("the flow is {id}{hint}"));
    }
    Ok(accepted)
}

/// Submits the flow as one job.
async fn submit_whole(session: &Session, client: &Client, spec: &mut Spec) -> Result<Accepted, Failure> {
    let mut submits = 0;
    let (flow, code) = loop {
        let job = submit_one(session, client, spec).await?;
        let id = job.view.id;
        let flow = client.job(id).patient().await.map_err(|failure| failure.while_waiting_for(&[id]))?;
        submits += 1;
        if flow.state != JobState::Pending || submits == MAX_SUBMITS {
            job.warn_of_few_copies();
            break (flow, job.exit_code());
        }
    };
    if flow.state == JobState::Pending {
        let message = format!("flow {} is stored, but no node has answered for some of its steps", flow.short_id());
        let hint = format!("it starts when they answer: `flockwork wait {}` waits for its end", flow.short_id());
        return Err(Failure::new(Kind::Unreachable, message).with_hint(hint));
    }
    if flow.started_at.is_none() {
        return Err(Failure::new(Kind::Refused, flow.reason));
    }
    if let Some(step) = flow.steps.last() {
        remember_last(session, step.id);
    }
    Ok(Accepted { ids: flow.steps.iter().map(|step| step.id).collect(), flow: Some(flow.id), code })
}

/// Submits each step as a job. If a step is refused, cancels those before it.
async fn submit_in_layers(session: &Session, client: &Client, steps: &[Step]) -> Result<Accepted, Failure> {
    let mut ids: BTreeMap<&str, ObjectId> = BTreeMap::new();
    let mut rest = steps;
    while !rest.is_empty() {
        // All steps whose predecessors are known form one request.
        let is_ready = |step: &&Step| step.awaited().all(|(name, _)| ids.contains_key(name));
        let (ready, later) = rest.split_at(rest.iter().take_while(is_ready).count());
        let mut specs: Vec<Spec> = ready.iter().map(|step| step.spec_after(&ids)).collect();
        let mut refusal = None;
        for (step, answer) in ready.iter().zip(submit_all(session, client, &mut specs, &|_| Ok(())).await?) {
            match answer {
                Ok(job) => drop(ids.insert(&step.name, job.view.id)),
                Err(failure) => refusal = Some(of_step(step, failure)),
            }
        }
        if let Some(refusal) = refusal {
            let submitted: Vec<String> = ids.values().map(ToString::to_string).collect();
            client.cancel_many(&submitted, Some("another step was refused"), false).await?;
            return Err(refusal);
        }
        rest = later;
    }
    Ok(Accepted { ids: steps.iter().filter_map(|step| ids.remove(&*step.name)).collect(), ..Accepted::default() })
}

/// Waits until a submitted flow has ended, and reports how.
pub(super) async fn wait(client: &Client, spec: &Spec, Accepted { ids, flow, code }: Accepted) -> Outcome {
    OnSigterm::Continue.watch(if flow.is_some() { flow.as_slice() } else { &ids });
    let watcher = Watcher::for_jobs(client, ids.len()).await;
    let of_steps = report_many(watcher, flow.map(short_id), &ids, ids.len(), code).await;
    let of_steps = of_steps.map_err(|failure| failure.while_waiting_for(flow.as_slice()))?;
    if spec.steps.iter().any(|step| step.spec.cache)
        && let Some(reuse) = with_spinner("counting reused tasks", describe_reuse(client, &ids)).await
    {
        note(&reuse);
    }
    let Some(id) = flow else {
        let of_notes = with_spinner("reading the notes of the steps", show_notes_of_steps(client, &ids)).await?;
        return Ok(exit::combined(of_steps, of_notes));
    };
    // Only the flow knows why a step was skipped that also waits for a job outside of it.
    let (flow, _) = wait_once(client, id, None).await.map_err(|failure| failure.while_waiting_for(&[id]))?;
    Ok(if flow.state == JobState::Succeeded { exit::combined(code, exit_code_for_shell(&flow)) } else { exit::FAILED })
}

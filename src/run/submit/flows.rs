//! `flockwork submit -f FLOW.toml` sends a flow as one job, or as a schedule whose runs are flows.
//!
//! A spec has at most 1 MiB. The command submits the steps of a larger flow itself.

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
use flockwork_client::settings::text;
use flockwork_client::signals::sigterm::OnSigterm;
use flockwork_client::spec_check::check;
use flockwork_model::flow::fits_one_flow;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::spec::Spec;
use flockwork_views::short_id;
use flockwork_workspace::input_files::hook_scripts;
use flockwork_workspace::input_files::leases::{are_whole, with_short_lease};
use serde_json::Value;

use super::args::{SubmitArgs, file_defaults, schedule, with_limits};
use super::file_defaults::FileDefaults;
use super::flow_file::Flow;
use super::lines::with_names_of_columns;
use super::replace::Replaced;
use super::send::{dry_run, submit_all};

/// How often the command submits a flow whose steps are not stored yet. Each answer waits for them for a while.
const MAX_SUBMITS: usize = 4;

/// Reads a flow, and stores its local files. Without a client, only computes their ids.
async fn read(
    session: &Session,
    client: Option<&Client>,
    args: &SubmitArgs,
    (file, text): (&str, &str),
    defaults: FileDefaults,
) -> Result<Flow, Failure> {
    let (name, defaults) = (text::name_of(file), defaults.for_steps());
    // A pipe, such as that of `<(...)`, has no directory of its own.
    let directory = Path::new(file).parent().filter(|_| Path::new(file).is_file()).unwrap_or(Path::new(""));
    let read_once = async || {
        let mut flow = Flow::read(name, text, directory, &defaults).map_err(with_names_of_columns)?;
        flow.hooks = args.options.hooks.or(&flow.hooks);
        defaults.check_effect(name, &flow.specs())?;
        flow.store_inputs(client, directory, &args.options).await.map_err(with_names_of_columns)?;
        Box::pin(args.options.add_software(session, client.is_none(), flow.specs_mut())).await?;
        Ok::<_, Failure>(flow)
    };
    let since = SystemTime::now();
    let flow = read_once().await?;
    let files = flow.steps()?.into_iter().flat_map(|step| step.spec.files_in.into_values()).collect();
    if are_whole(client, files, since).await? { Ok(flow) } else { read_once().await }
}

/// Returns the spec of the flow as a whole. `options` is the spec that the options describe.
fn whole(session: &Session, flow: &Flow, options: &Spec) -> Result<Spec, Failure> {
    let name = options.name.clone().or_else(|| flow.name.clone());
    let hooks = flow.hooks.or(&session.hooks).set_in(Spec::default());
    Ok(Spec { name, ttl: options.ttl, durability: options.durability, steps: flow.steps()?, ..hooks })
}

fn fits(spec: &Spec) -> bool {
    // The names of the steps count too, in `after` and `files_from`.
    fits_one_flow(spec.steps.iter().map(|step| &step.spec))
        && serde_json::to_vec(spec).is_ok_and(|text| text.len() < flockwork_model::spec::MAX_SPEC_BYTES - (1 << 10))
}

/// Returns the spec of a schedule that runs the flow. `--key` and `--after` apply to the schedule, and not to its steps.
pub(super) async fn schedule_of(
    session: &Session,
    args: &SubmitArgs,
    (file, text): (&str, &str),
    replaced: Option<&mut Replaced>,
) -> Result<Value, Failure> {
    let mut options = with_limits(args, args.options.spec(Vec::new())?);
    if options.hold {
        return Err(Failure::usage("--hold is not allowed with a schedule")
            .with_hint("submit the schedule, and then `flockwork pause last`"));
    }
    if !options.files_from.is_empty() {
        return Err(Failure::usage("--files-from is not allowed with a schedule, because the other job expires"));
    }
    let (key, after) = (options.key.take(), std::mem::take(&mut options.after));
    let client = (!args.dry_run).then(|| session.client().map(with_short_lease)).transpose()?;
    let flow =
        read(session, client.as_ref(), args, (file, text), FileDefaults::new(&options, args.tasks_per_job)?).await?;
    let mut spec = Spec { key, after, schedule: schedule(args).map(Box::new), ..whole(session, &flow, &options)? };
    if spec.steps.is_empty() || !fits(&spec) {
        let message = format!("{}: a scheduled flow has 1 to 2,000 steps, and at most 1 MiB", text::name_of(file));
        return Err(Failure::usage(message).with_hint("give long lists to a step as a file, with files_in"));
    }
    if let Some(old) = replaced {
        old.prepare(&mut spec);
    }
    check(&spec)?;
    Ok(serde_json::to_value(&spec)?)
}

/// Submits a flow, and prints the id and the name of each step.
pub(super) async fn submit(session: &Session, args: &SubmitArgs, file: &str, text: &str) -> Outcome {
    if args.replace.is_some() {
        return Err(Failure::usage("--replace can be used with a flow only together with --cron or --every"));
    }
    let defaults = file_defaults(args)?;
    if args.dry_run {
        let flow = read(session, None, args, (file, text), defaults).await?;
        for (field, command) in flow.hooks.or(&session.hooks).fields() {
            note(&format!("the flow as a whole has {field}: {}", printable(command)));
        }
        return dry_run(session, &flow.specs());
    }
    let client = with_short_lease(session.client()?.persistent());
    let flow = read(session, Some(&client), args, (file, text), defaults).await?;
    flow.check_sizes()?;
    flow.check_secrets(&client).await?;
    // `--key` applies to each step. So a repeated submit is a new flow, which finds the steps of the first one.
    let spec = Spec { key: Some(random_key()), ..whole(session, &flow, &args.options.spec(Vec::new())?)? };
    let obstacle = if spec.steps.is_empty() {
        Some("it has no steps")
    } else {
        (!fits(&spec)).then_some("it has more than 2,000 steps or 1 MiB")
    };
    let (id, steps, code) = match obstacle {
        None => submit_whole(session, &client, &spec, file).await?,
        Some(obstacle) => {
            if let Some((field, _)) = flow.hooks.or(&session.hooks).fields().next() {
                let message = format!("{field} needs a flow with an id, and this one gets none, because {obstacle}");
                let hint = format!("--{} '' submits the flow without it", field.replace('_', "-"));
                return Err(Failure::usage(message).with_hint(hint));
            }
            note(&format!("the flow gets no id, and its steps are submitted one by one, because {obstacle}"));
            (None, flow.submit_in_layers(session, &client).await?, exit::SUCCESS)
        }
    };
    let is_for_people = session.printer.is_for_people() && std::io::stdout().is_terminal();
    for (name, step) in &steps {
        if session.json_array.is_some() {
            session.print_result(&serde_json::json!({"id": step, "step": name, "flow": id}))?;
            continue;
        }
        session.printer.line(&if is_for_people { format!("{step}  {}", printable(name)) } else { step.to_string() })?;
    }
    if let Some(id) = id.filter(|_| session.printer.is_for_people()) {
        let id = short_id(id);
        let hint = if args.options.hold {
            format!(", and it is paused: `flockwork resume {id}` lets it run")
        } else if args.wait {
            String::new()
        } else {
            format!(": `flockwork wait {id}` waits for it")
        };
        note(&format!("the flow is {id}{hint}"));
    }
    if !args.wait {
        return Ok(code);
    }
    let ids: Vec<ObjectId> = steps.into_iter().map(|(_, id)| id).collect();
    OnSigterm::Continue.watch(if id.is_some() { id.as_slice() } else { ids.as_slice() });
    let watcher = Watcher::for_jobs(&client, ids.len()).await;
    let of_steps = report_many(watcher, id.map(short_id), &ids, ids.len(), code).await;
    let of_steps = of_steps.map_err(|failure| failure.while_waiting_for(id.as_slice()))?;
    if spec.steps.iter().any(|step| step.spec.cache)
        && let Some(reuse) = with_spinner("counting reused tasks", describe_reuse(&client, &ids)).await
    {
        note(&reuse);
    }
    let Some(id) = id else {
        let of_notes = with_spinner("reading the notes of the steps", show_notes_of_steps(&client, &ids)).await?;
        return Ok(exit::combined(of_steps, of_notes));
    };
    // Only the flow knows why a step was skipped that also waits for a job outside of it.
    let (flow, _) = wait_once(&client, id, None).await.map_err(|failure| failure.while_waiting_for(&[id]))?;
    Ok(if flow.state == JobState::Succeeded { exit::combined(code, exit_code_for_shell(&flow)) } else { exit::FAILED })
}

/// Submits the flow as one job. Returns its id, the name and the id of each step, and the exit code.
async fn submit_whole(
    session: &Session,
    client: &Client,
    spec: &Spec,
    file: &str,
) -> Result<(Option<ObjectId>, Vec<(String, ObjectId)>, u8), Failure> {
    check(spec)?;
    let mut specs = vec![serde_json::to_value(spec)?];
    hook_scripts::add_to(&mut specs, Some(file))?;
    let mut submits = 0;
    let (flow, code) = loop {
        let outcomes = submit_all(session, client, specs.clone(), &|_| Ok(())).await?;
        let [outcome] = outcomes.as_slice() else {
            return Err(Failure::internal("the node did not answer with exactly one job"));
        };
        let id = outcome.id()?;
        let flow = client.job(id).patient().await.map_err(|failure| failure.while_waiting_for(&[id]))?;
        submits += 1;
        if flow.state != JobState::Pending || submits == MAX_SUBMITS {
            outcome.warn_of_few_copies();
            break (flow, if outcome.is_below_durability { exit::LESS_DURABLE } else { exit::SUCCESS });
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
    if let Some(Err(error)) = flow.steps.last().map(|step| session.state.remember_last(step.id)) {
        note(&format!("cannot save the job's id for `last`: {error}"));
    }
    Ok((Some(flow.id), flow.steps.into_iter().map(|step| (step.name, step.id)).collect(), code))
}

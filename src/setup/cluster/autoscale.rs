//! `flockwork autoscale` shows how many nodes the jobs need, and lets a program set the number of machines.
//!
//! - The nodes compute the number. This command is an ordinary client: if it is killed and started again, it continues
//!   from the same answer.
//! - The program (`--hook`) gets an absolute number of nodes. So it does no harm to call it twice.
//! - A node is removed only after it has drained. An interrupted removal is continued by the next start.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use flockwork_client::cluster::members;
use flockwork_client::http::Client;
use flockwork_client::output::error::{Failure, Kind, Outcome, exit};
use flockwork_client::output::render::{OutputForm, note, printable};
use flockwork_client::session::Session;
use flockwork_client::signals::interrupts::Interrupts;
use flockwork_model::id::NodeId;
use flockwork_model::time::duration;
use flockwork_views::{AutoscaleView, NodeView};
use tokio::process::Command;
use tokio::time::Instant;

use super::nodes::client_for_drain;

/// How often the nodes are asked.
pub(crate) const INTERVAL: Duration = Duration::from_secs(1);

/// How long nodes must be missing before new ones are started. A higher value starts fewer nodes for short jobs. A lower
/// value lets jobs wait for less time.
pub(crate) const GROWTH_DELAY: Duration = Duration::from_secs(10);

/// The longest time that the hook may take.
const HOOK_TIMEOUT: Duration = Duration::from_secs(600);

/// After this time, the hook is called again with the same arguments, if the number of nodes has not changed yet. After
/// errors, the time begins with [`INTERVAL`] and doubles each time.
const REPEAT_DELAY: Duration = Duration::from_secs(60);

/// `flockwork autoscale`.
#[derive(Debug, Clone, Args)]
pub struct AutoscaleArgs {
    /// Program that sets the number of machines. It is called with the number, and with the name of a node that it must
    /// stop
    #[arg(long, value_name = "PROGRAM", requires = "max")]
    hook: Option<PathBuf>,
    /// Lowest number of nodes [default: 1]
    #[arg(long, value_name = "N", requires = "hook", value_parser = clap::value_parser!(u32).range(1..))]
    min: Option<u32>,
    /// Highest number of nodes
    #[arg(long, value_name = "N", requires = "hook", value_parser = clap::value_parser!(u32).range(1..))]
    max: Option<u32>,
    /// How long a node must be idle until it can be removed
    #[arg(long, value_name = "TIME", value_parser = duration::parse, default_value = "10m")]
    idle: Duration,
}

/// Returns the node to remove next: one that is already draining, or the first removable one if `has_surplus`.
pub(crate) fn next_removal<'a>(
    plan: &AutoscaleView,
    nodes: &'a [NodeView],
    has_surplus: bool,
    may_be_removed: impl Fn(&NodeView) -> bool,
) -> Option<&'a NodeView> {
    let removable = plan.removable.iter().filter_map(|name| {
        nodes.iter().find(|node| node.is_live() && node.name == *name).filter(|node| may_be_removed(node))
    });
    removable.into_iter().find(|node| has_surplus || node.state == "draining")
}

/// The next change to the number of nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ScalingStep {
    Nothing,
    /// Start nodes until this number is reached.
    GrowTo(usize),
    /// Remove a node that is idle.
    Shrink,
}

/// Decides when nodes are started and removed.
#[derive(Debug)]
pub(crate) struct ScalingRule {
    min: usize,
    max: usize,
    /// Since when there have been too few nodes.
    lacking_since: Option<Instant>,
}

impl ScalingRule {
    /// Creates the rule for a number of nodes from `min` to `max`.
    pub(crate) fn new(min: u32, max: u32) -> Result<Self, Failure> {
        if min > max {
            return Err(Failure::usage(format!("the lowest number of nodes ({min}) is above --max {max}")));
        }
        Ok(Self { min: min as usize, max: max as usize, lacking_since: None })
    }

    pub(crate) fn next_step(&mut self, now: Instant, plan: &AutoscaleView) -> ScalingStep {
        if !plan.has_majority {
            self.lacking_since = None;
            return ScalingStep::Nothing;
        }
        let target = plan.needed.clamp(self.min, self.max);
        if target <= plan.nodes + plan.joining {
            self.lacking_since = None;
            return if target < plan.nodes { ScalingStep::Shrink } else { ScalingStep::Nothing };
        }
        if now - *self.lacking_since.get_or_insert(now) < GROWTH_DELAY {
            return ScalingStep::Nothing;
        }
        // The new nodes get some time to join before more are started.
        self.lacking_since = None;
        ScalingStep::GrowTo(target)
    }
}

/// Drains a node. Returns whether it has drained.
pub(crate) async fn drain(itself: &Client, node: &NodeView) -> Result<bool, Failure> {
    if node.state != "draining" {
        itself.drain(node.id, false).await?;
    }
    Ok(itself.drain_progress(node.id).await?.done)
}

/// Prints an error when it differs from the last one, since the same request is repeated every second.
#[derive(Debug, Default)]
pub(crate) struct LastError(Option<String>);

impl LastError {
    /// Handles the result of one round. Returns its value if there is one.
    pub(crate) fn check<T>(&mut self, result: Result<T, Failure>) -> Option<T> {
        match result {
            Ok(value) => {
                self.0 = None;
                Some(value)
            }
            Err(failure) => {
                if self.0.as_ref() != Some(&failure.message) {
                    note(&format!("{}; trying again", printable(&failure.message)));
                    self.0 = Some(failure.message);
                }
                None
            }
        }
    }
}

pub async fn autoscale(session: &Session, args: &AutoscaleArgs) -> Outcome {
    let (Some(program), Some(max)) = (&args.hook, args.max) else { return show(session, args).await };
    let rule = ScalingRule::new(args.min.unwrap_or(1), max)?;
    let mut provider = HookProvider {
        session,
        client: session.client()?,
        idle: args.idle,
        rule,
        hook: Hook { program, calls: BTreeMap::new() },
        stopped: BTreeMap::new(),
    };
    let mut interrupts = Interrupts::listen()?;
    let mut last_error = LastError::default();
    loop {
        tokio::select! {
            result = provider.act() => drop(last_error.check(result)),
            () = interrupts.next() => return Ok(exit::SUCCESS),
        }
        tokio::select! {
            () = tokio::time::sleep(INTERVAL) => {}
            () = interrupts.next() => return Ok(exit::SUCCESS),
        }
    }
}

async fn show(session: &Session, args: &AutoscaleArgs) -> Outcome {
    let answer = session.client()?.autoscale(args.idle, true, None).await?;
    let plan = answer.read()?;
    let printer = session.printer;
    match printer.form {
        OutputForm::Json | OutputForm::Jsonl => printer.json(&answer.body)?,
        OutputForm::Id => {
            for name in &plan.removable {
                printer.line(&printable(name))?;
            }
        }
        OutputForm::Table | OutputForm::Wide => {
            let joining = if plan.joining > 0 { format!(", and {} joining", plan.joining) } else { String::new() };
            let mut fields = vec![
                ("nodes", format!("{}{joining}", plan.nodes)),
                ("needed", plan.needed.to_string()),
                ("reason", plan.reason),
            ];
            if !plan.removable.is_empty() {
                fields.push(("removable", plan.removable.join(", ")));
            }
            for (name, value) in fields {
                printer.line(&printer.format_field(name, 9, &printable(&value)))?;
            }
        }
    }
    Ok(exit::SUCCESS)
}

/// Lets a program start and stop machines.
struct HookProvider<'a> {
    session: &'a Session,
    client: Client,
    idle: Duration,
    rule: ScalingRule,
    hook: Hook<'a>,
    /// The nodes whose machines the hook has stopped, by id.
    stopped: BTreeMap<NodeId, Instant>,
}

impl HookProvider<'_> {
    async fn act(&mut self) -> Result<(), Failure> {
        let plan = self.client.autoscale(self.idle, true, Some(self.rule.min)).await?.read()?;
        let step = self.rule.next_step(Instant::now(), &plan);
        if let ScalingStep::GrowTo(target) = step {
            return self.hook.call(&[target.to_string()], &plan.reason).await.map(drop);
        }
        if plan.removable.is_empty() && self.stopped.is_empty() {
            return Ok(());
        }
        let nodes = members(&self.client).await?;
        self.forget_stopped(&nodes).await?;
        let is_new = |node: &NodeView| !self.stopped.contains_key(&node.id);
        let Some(node) = next_removal(&plan, &nodes, step == ScalingStep::Shrink, is_new) else { return Ok(()) };
        if !drain(&client_for_drain(self.session, node)?, node).await? {
            return Ok(());
        }
        // This node no longer counts as soon as it drains, but `plan` may be older.
        let left = plan.nodes + plan.joining - usize::from(node.state != "draining");
        if self.hook.call(&[left.to_string(), node.name.clone()], "it has been idle, and has drained").await? {
            self.stopped.insert(node.id, Instant::now());
        }
        Ok(())
    }

    /// Lets the cluster forget nodes whose machines were switched off without a shutdown. They would count as missing.
    async fn forget_stopped(&mut self, nodes: &[NodeView]) -> Result<(), Failure> {
        // The hook is called again for a node that still runs after some time.
        self.stopped.retain(|id, at| {
            at.elapsed() < REPEAT_DELAY
                || nodes.iter().any(|node| node.id == *id && matches!(node.state.as_str(), "suspect" | "down"))
        });
        for node in nodes.iter().filter(|node| node.state == "down" && self.stopped.contains_key(&node.id)) {
            self.client.forget(node.id).await?;
        }
        Ok(())
    }
}

/// The program that sets the number of machines.
struct Hook<'a> {
    program: &'a Path,
    /// The last call with each kind of arguments: the name of a node, or none.
    calls: BTreeMap<Option<String>, HookCall>,
}

struct HookCall {
    arguments: Vec<String>,
    next_at: Instant,
    /// The delay after the next failure.
    retry_delay: Duration,
}

impl Hook<'_> {
    /// Calls the program, unless it was called with the same arguments a short time ago. Returns whether it was called.
    async fn call(&mut self, arguments: &[String], reason: &str) -> Result<bool, Failure> {
        let node = arguments.get(1).cloned();
        let last = self.calls.get(&node);
        if last.is_some_and(|last| last.arguments == arguments && Instant::now() < last.next_at) {
            return Ok(false);
        }
        let retry_delay = last.map_or(INTERVAL, |last| last.retry_delay);
        let shown = format!("{} {}", self.program.display(), arguments.join(" "));
        note(&printable(&format!("calling {shown}: {reason}")));
        let result = run(self.program, arguments).await;
        let (delay, retry_delay) = match result {
            Ok(()) => (REPEAT_DELAY, INTERVAL),
            Err(_) => (retry_delay, (retry_delay * 2).min(REPEAT_DELAY)),
        };
        let call = HookCall { arguments: arguments.to_vec(), next_at: Instant::now() + delay, retry_delay };
        self.calls.insert(node, call);
        result.map(|()| true).map_err(|why| Failure::new(Kind::Failed, format!("{shown}: {why}")))
    }
}

async fn run(program: &Path, arguments: &[String]) -> Result<(), String> {
    let status = Command::new(program).args(arguments).kill_on_drop(true).status();
    match tokio::time::timeout(HOOK_TIMEOUT, status).await {
        Ok(Ok(status)) if status.success() => Ok(()),
        Ok(Ok(status)) => Err(status.to_string()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("it took longer than {}", duration::format(HOOK_TIMEOUT))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(nodes: usize, joining: usize, needed: usize) -> AutoscaleView {
        AutoscaleView { nodes, joining, needed, has_majority: true, reason: String::new(), removable: Vec::new() }
    }

    #[test]
    fn nodes_are_started_only_when_they_have_been_missing_for_some_time() {
        let mut rule = ScalingRule::new(1, 4).unwrap();
        let now = Instant::now();
        assert_eq!(rule.next_step(now, &plan(1, 0, 9)), ScalingStep::Nothing);
        assert_eq!(rule.next_step(now + GROWTH_DELAY, &plan(1, 0, 9)), ScalingStep::GrowTo(4));
        assert_eq!(rule.next_step(now + GROWTH_DELAY, &plan(1, 3, 9)), ScalingStep::Nothing, "they are joining");
        assert_eq!(rule.next_step(now + GROWTH_DELAY, &plan(3, 0, 9)), ScalingStep::Nothing, "the delay begins again");
        assert_eq!(rule.next_step(now, &plan(4, 0, 1)), ScalingStep::Shrink);
        assert_eq!(rule.next_step(now, &plan(1, 0, 1)), ScalingStep::Nothing);
        let cut_off = AutoscaleView { has_majority: false, ..plan(1, 0, 4) };
        assert_eq!(rule.next_step(now, &cut_off), ScalingStep::Nothing);
        assert_eq!(rule.next_step(now + GROWTH_DELAY, &cut_off), ScalingStep::Nothing);
        assert!(ScalingRule::new(5, 4).is_err());
    }
}

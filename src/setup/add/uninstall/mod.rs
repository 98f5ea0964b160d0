//! `flockwork uninstall` undoes `flockwork add`: it drains nodes, stops them, and removes what their hosts have got.
//!
//! - Nothing is removed before all hosts have answered. Otherwise the end of a cluster could look like a drain.
//! - Data are deleted only after a drain, or after the user has given up the whole cluster.
//! - Each step can be repeated, so a second command completes the first.

mod leaving;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use clap::Args;
use flockwork_client::cluster::members;
use flockwork_client::http::Client;
use flockwork_client::output::error::{Failure, Kind, Outcome, exit};
use flockwork_client::output::render::{OutputForm, Printer, Tone, note, printable};
use flockwork_client::session::Session;
use flockwork_io::binary;
use flockwork_model::request::ErrorCause;
use flockwork_views::NodeView;
use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::command::POLL_INTERVAL;
use super::host::Host;
use super::messages::{InstallRequest, Installation, Release, Request};
use super::{ssh, uninstaller, until_ctrl_c};
use crate::stored_login::forget;

/// How long a node may take to find out that a member is gone.
const SUSPICION_TIMEOUT: Duration = Duration::from_mins(1);

/// `flockwork uninstall`.
#[derive(Debug, Clone, Args)]
pub struct UninstallArgs {
    /// Machines as `flockwork add` has named them
    #[arg(value_name = "USER@HOST", required = true, value_parser = ssh::listed_destination)]
    hosts: Vec<String>,
    /// Also delete the data of the nodes
    #[arg(long)]
    purge: bool,
    /// Do not ask if the hosts are the whole cluster
    #[arg(long)]
    yes: bool,
}

struct Target {
    host: Host,
    found: Installation,
    /// Its node, as the cluster sees it.
    member: Option<NodeView>,
    /// Ends the work on this host.
    failure: Option<Failure>,
    notes: Vec<String>,
}

pub async fn uninstall(session: &Session, args: &UninstallArgs) -> Outcome {
    let advice = "repeat the command to finish. A drain goes on until you run `flockwork undrain NODE`";
    until_ctrl_c(uninstall_all(session, args), advice).await
}

async fn uninstall_all(session: &Session, args: &UninstallArgs) -> Outcome {
    let mut targets = inspect_all(session, args).await?;
    let has_started = join_all(targets.iter_mut().map(Target::start_if_stopped)).await.contains(&true);
    // A host can have several names.
    let mut nodes = BTreeSet::new();
    targets.retain(|target| target.found.running_node.clone().is_none_or(|node| nodes.insert(node)));
    let client = session.client()?.persistent();
    if has_started {
        wait_for_true_view(&client, &targets).await;
    }
    let others = find_members(&client, &mut targets).await?;
    let is_whole = others.as_ref().is_some_and(Vec::is_empty);
    let has_last_copy = |target: &Target| target.found.release == Some(Release::ClusterEnded);
    if is_whole {
        leaving::describe_end_of_cluster(&client, args.purge).await?;
        let question = if args.purge { "Remove the cluster, and delete all its data?" } else { "Remove the cluster?" };
        leaving::confirm(question, args.yes).await?;
        for target in targets.iter_mut().filter(|target| target.member.is_some()) {
            target.found.release = Some(Release::ClusterEnded);
        }
    } else {
        if args.purge && targets.iter().any(has_last_copy) {
            note("these hosts have the only copies of the jobs and results of a cluster that was removed");
            leaving::confirm("Delete them?", args.yes).await?;
        }
        if let Some(others) = others.as_ref().filter(|_| !nodes.is_empty()) {
            leaving::check_successor(others)?;
            client.prefer_in_login(others);
            join_all(targets.iter_mut().map(|target| target.drain(session))).await;
        }
    }
    let remaining = others.filter(|_| !is_whole).map(|others| leaving::client_of(session, &others)).transpose()?;
    join_all(targets.iter_mut().map(|target| target.stop(args.purge, remaining.as_ref()))).await;
    // Hosts may share the program. The last of them removes it, when no other runs it.
    let mut results = Vec::new();
    for target in targets {
        results.push(target.finish(session.printer, args.purge).await);
    }
    if session.printer.form == OutputForm::Json {
        session.printer.json(&json!({ "hosts": results }))?;
    }
    if results.iter().any(|result| result["result"] == "failed") {
        return Ok(exit::FAILED);
    }
    if is_whole && session.login.as_ref().is_some_and(|login| !login.is_from_environment) {
        forget(session).await?;
    }
    Ok(exit::SUCCESS)
}

async fn inspect_all(session: &Session, args: &UninstallArgs) -> Result<Vec<Target>, Failure> {
    let inspect = async |host: Result<Host, Failure>| -> Result<Target, Failure> {
        let mut host = host?;
        Ok(Target { found: host.inspect().await?, host, member: None, failure: None, notes: Vec::new() })
    };
    let mut names = Vec::new();
    for name in ssh::without_blanks(&args.hosts)? {
        if !names.contains(&name) {
            names.push(name);
        }
    }
    let inspected = join_all(Host::open_all(session, &names).await?.into_iter().map(inspect)).await;
    let mut targets = Vec::new();
    for (name, result) in names.iter().zip(inspected) {
        match result {
            Ok(target) => targets.push(target),
            Err(Failure { message, hint, .. }) => {
                note(&format!("{name}: {message}{}", hint.map(|hint| format!("; {hint}")).unwrap_or_default()));
            }
        }
    }
    if targets.len() < names.len() {
        return Err(Failure::new(Kind::Failed, "no host was changed, because some hosts did not answer")
            .with_hint("if a machine is gone for good, leave it out, and run `flockwork forget NODE` for its node"));
    }
    Ok(targets)
}

/// A node that has just started takes all members for alive, also those that an earlier command has removed.
async fn wait_for_true_view(client: &Client, targets: &[Target]) {
    let deadline = Instant::now() + SUSPICION_TIMEOUT;
    let is_doubtful = |member: &NodeView| member.is_live() && targets.iter().any(|target| target.had_node(member));
    while Instant::now() < deadline && members(client).await.is_ok_and(|members| members.iter().any(is_doubtful)) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Finds the member of each target, and returns the other members. `None` if no target is known to be a member.
async fn find_members(client: &Client, targets: &mut [Target]) -> Result<Option<Vec<NodeView>>, Failure> {
    let running = targets.iter().find(|target| target.found.running_node.is_some());
    let hint = |target: &Target| format!("log in to its cluster with `flockwork login --ssh {}`", target.host.name);
    // Only an administrator may list the tokens.
    if let Some(target) = running
        && let Err(failure @ Failure { kind: Kind::Refused, .. }) = client.tokens().await
        && failure.cause != Some(ErrorCause::Insecure)
    {
        return Err(
            Failure::new(Kind::Refused, "this machine has no valid login with the role admin").with_hint(hint(target))
        );
    }
    let mut others = match (members(client).await, running) {
        (Ok(members), _) => members,
        (Err(failure), Some(target)) => return Err(failure.with_hint(hint(target))),
        (Err(_), None) => return Ok(None),
    };
    for target in targets.iter_mut() {
        target.member = others.iter().find(|member| target.has_node(member)).cloned();
        if target.member.is_none() && target.found.running_node.is_some() {
            let message = format!("the node on {} is not in the cluster that this machine uses", target.host.name);
            return Err(Failure::new(Kind::Refused, message).with_hint(hint(target)));
        }
    }
    let own = Vec::from_iter(targets.iter().filter_map(|target| Some(target.member.as_ref()?.id)));
    others.retain(|member| !own.contains(&member.id));
    Ok((!own.is_empty()).then_some(others))
}

impl Target {
    /// A stopped node may have the only copy of a job, and cannot hand it off. Returns whether it has started.
    async fn start_if_stopped(&mut self) -> bool {
        if !self.found.has_service || self.found.running_node.is_some() {
            return false;
        }
        let _progress = self.host.show_step("starting the stopped node, which must hand off its data");
        match self.host.install(InstallRequest::default()).await {
            Ok(node) => self.found.running_node = Some(node.node),
            Err(failure) => self.notes.push(format!("the node could not start to hand off its data: {failure}")),
        }
        self.found.running_node.is_some()
    }

    fn has_node(&self, member: &NodeView) -> bool {
        self.found.running_node == Some(member.id.to_string()) || !member.is_live() && self.had_node(member)
    }

    /// Whether the member seems to be the node of this host that no longer runs.
    fn had_node(&self, member: &NodeView) -> bool {
        let Installation { running_node, last_address, host_name, data_dir, .. } = &self.found;
        match last_address {
            _ if running_node.is_some() => false,
            Some(address) => address.to_string() == member.addresses.cluster,
            // An earlier command has deleted the data, and has broken off.
            None => data_dir.is_none() && host_name.as_ref() == Some(&member.name),
        }
    }

    async fn drain(&mut self, session: &Session) {
        let Some(member) = self.member.as_ref().filter(|_| self.found.running_node.is_some()) else { return };
        let _progress = self.host.show_step("draining");
        self.failure = leaving::drain(session, member).await.err();
        self.found.release = self.failure.is_none().then_some(Release::Drained);
    }

    /// `remaining` is a client of the nodes that stay.
    async fn stop(&mut self, purge: bool, remaining: Option<&Client>) {
        if self.failure.is_some() {
            return;
        }
        let _progress = self.found.has_service.then(|| self.host.show_step("stopping the node"));
        let request = Request::Stop { release: self.found.release, purge };
        self.failure = self.host.perform(&request, "cannot stop the node").await.err();
        let Some((member, client)) = self.member.as_ref().zip(remaining).filter(|_| self.failure.is_none()) else {
            return;
        };
        let advice = format!("`flockwork forget {}` on a member removes it from the list", member.name);
        if self.found.release.is_none() && (self.found.data_dir.is_some() || !member.has_left()) {
            self.notes.push(format!("the cluster still waits for the node, which has not drained; {advice}"));
        } else if let Err(failure) = leaving::forget(client, member).await {
            self.notes.push(format!("the cluster still lists the node: {failure}; {advice}"));
        }
    }

    /// Removes the remaining files, and prints the result.
    async fn finish(mut self, printer: Printer, purge: bool) -> Value {
        let Installation { is_installed, release, data_dir, .. } = self.found;
        let is_purged = purge && release.is_some();
        let was_there = is_installed || is_purged && data_dir.is_some();
        if is_purged && data_dir.is_some() && self.failure.is_none() {
            self.notes.push("its data and its key are deleted".to_owned());
        }
        let kept_data = data_dir.filter(|_| !is_purged || self.failure.is_some());
        if self.failure.is_none() {
            let request = Request::Remove { caller: uninstaller::identity(Path::new(binary::RUNNING)) };
            match self.host.perform(&request, "cannot remove the program").await {
                Ok(notes) => self.notes.extend(notes),
                Err(failure) => self.failure = Some(failure),
            }
        }
        if let Some(dir) = kept_data.as_ref().filter(|_| self.failure.is_none()).map(|dir| dir.display()) {
            if purge {
                let failure = Failure::new(Kind::Failed, format!("{dir} stays, because its node has not drained"));
                self.failure =
                    Some(failure.with_hint("add the host again and repeat the command, or delete the directory"));
            } else {
                self.notes
                    .push(format!("its data stay in {dir}, with the node's key to the cluster; --purge deletes them"));
            }
        }
        let (word, tone) = match &self.failure {
            Some(_) => ("failed", Tone::Bad),
            None if was_there => ("removed", Tone::Good),
            None => ("nothing to remove", Tone::Plain),
        };
        let (name, failure) = (&self.host.name, self.failure.as_ref());
        let hint = failure.map(|failure| failure.hint.as_deref().unwrap_or("repeat the command to finish"));
        let result = json!({
            "host": name,
            "result": word.replace(' ', "_"),
            "node": self.member.as_ref().map(|member| member.id),
            "data_dir": kept_data,
            "notes": self.notes,
            "error": failure.map(|failure| &failure.message),
            "hint": hint,
        });
        let reason = failure.map(|failure| format!(": {}", printable(&failure.message))).unwrap_or_default();
        let details = self.notes.iter().cloned().chain(hint.map(|hint| format!("hint: {hint}")));
        // A closed output pipe must not leave the other hosts half done.
        let _ = match printer.form {
            OutputForm::Table | OutputForm::Wide => {
                printer.message(&format!("{name}: {}{reason}", printer.paint(word, tone))).and_then(|()| {
                    details.into_iter().try_for_each(|it| printer.message(&format!("  {}", printable(&it))))
                })
            }
            OutputForm::Json => Ok(()),
            OutputForm::Jsonl => printer.json(&result),
            OutputForm::Id => {
                note(&format!("{name}: {word}{reason}"));
                details.for_each(|detail| note(&format!("{name}: {detail}")));
                result["node"].as_str().map_or(Ok(()), |id| printer.line(id))
            }
        };
        self.host.close().await;
        result
    }
}

//! Runs `flockwork add` on the user's machine: adds several hosts at once, and prints a result for each.
//!
//! - The arguments and the cluster are checked before any host is contacted.
//! - All logins come before the first progress bar, and only one `ssh` at a time may prompt.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use flockwork_client::cluster::members;
use flockwork_client::http::Client;
use flockwork_client::output::error::{Failure, Kind, Outcome, exit};
use flockwork_client::output::render::{OutputForm, Printer, Tone, note, printable, quoted};
use flockwork_client::session::Session;
use flockwork_model::request::ErrorCause;
use flockwork_views::{ClusterSettingsView, InviteView, NodeView};
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use serde_json::{Value, json};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::Instant;

use super::host::Host;
use super::messages::{InstallRequest, Request, RunningNode, ServiceKind};
use super::program::HostFacts;
use super::ssh::{self, Connection, Prompts};
use super::{new_cluster, node_options, program_files, ssh_login, until_ctrl_c};

/// How many connections are open at once. Each takes a process and three file descriptors.
const MAX_CONNECTIONS: usize = 64;
/// By default, `sshd` drops logins at random while more than ten are pending. All of them may pass one jump host.
const MAX_PENDING_LOGINS: usize = 8;
const LOGIN_PAUSES: [Duration; 3] = [Duration::from_millis(500), Duration::from_secs(1), Duration::from_secs(3)];

/// How many hosts are installed at once. Their copies share the network of this machine.
pub(super) const MAX_INSTALLS: usize = 8;
/// How long an invite is valid. Each host gets one that has at least half of this time left.
const INVITE_VALIDITY: Duration = Duration::from_mins(10);
/// How long the cluster may take to see a node that is ready.
const ALIVE_TIMEOUT: Duration = Duration::from_mins(1);
/// How long a node that runs already may take to find the others by itself.
const REJOIN_DELAY: Duration = Duration::from_secs(10);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// `flockwork add`.
#[derive(Debug, Clone, Args)]
pub struct AddArgs {
    /// Machines as `ssh` names them; an alias of ~/.ssh/config works too
    #[arg(value_name = "USER@HOST", required = true, value_parser = ssh::listed_destination)]
    pub(super) hosts: Vec<String>,
    /// Found a cluster on these hosts, and log this machine in. No node runs here
    #[arg(long)]
    new_cluster: bool,
    /// Binary, archive or directory of packages. May be repeated: each host gets the first that fits [default: this program]
    #[arg(long, value_name = "PATH")]
    program: Vec<PathBuf>,
    /// Setting for `ssh -o`, such as IdentityFile=key.pem. May be repeated
    #[arg(long = "ssh-option", value_name = "NAME=VALUE")]
    pub(super) ssh_options: Vec<String>,
    /// Options of `flockwork node` on each host [default: those of the host's last `add`]
    #[arg(last = true, value_name = "NODE_OPTIONS")]
    pub(super) node_options: Vec<String>,
}

impl AddArgs {
    pub(super) fn destinations<'a>(&'a self, hosts: &'a [String]) -> Vec<Destination<'a>> {
        hosts.iter().map(|host| (host.as_str(), self.ssh_options.as_slice())).collect()
    }

    /// Returns the request for one host, without an invite.
    pub(super) fn request_for(&self, host: &str) -> InstallRequest {
        InstallRequest {
            options: self.node_options.clone(),
            command: Some(self.command_for(host)),
            ..InstallRequest::default()
        }
    }

    /// Returns this command for one host, up to the options of the node.
    fn command_for(&self, host: &str) -> String {
        let program = self.program.iter().map(|file| format!("--program={}", file.display()));
        let ssh_options = self.ssh_options.iter().map(|option| format!("--ssh-option={option}"));
        let words: Vec<_> = program.chain(ssh_options).chain([host.to_owned()]).map(|word| quoted(&word)).collect();
        format!("flockwork add {} --", words.join(" "))
    }
}

pub async fn add(session: &Session, args: &AddArgs) -> Outcome {
    let args = AddArgs { hosts: ssh::without_blanks(&args.hosts)?, ..args.clone() };
    until_ctrl_c(add_all(session, &args), "nodes that have started stay; repeat the command to finish").await
}

async fn add_all(session: &Session, args: &AddArgs) -> Outcome {
    if let Some((_, host)) = args.hosts.iter().enumerate().find(|(at, host)| args.hosts[..*at].contains(host)) {
        return Err(Failure::usage(format!("the host {host} is named twice")));
    }
    node_options::check(&args.node_options, args.hosts.len())?;
    if args.new_cluster && args.hosts.len() > MAX_CONNECTIONS {
        return Err(Failure::usage(format!(
            "--new-cluster takes at most {MAX_CONNECTIONS} hosts, not {}",
            args.hosts.len()
        ))
        .with_hint("add the others afterwards, without this option"));
    }
    let programs = program_files::read(&args.program)?;
    session.state.remember_ssh_options(&args.hosts, &args.ssh_options);
    let mut report = Report { printer: session.printer, hosts: &args.hosts, results: BTreeMap::new(), added: 0 };
    if args.new_cluster {
        if let Err(failure) = new_cluster::found(session, args, &programs, &mut report).await {
            report.print_json()?;
            return Err(failure);
        }
        return report.finish();
    }
    let cluster = Cluster::inspect(session.client()?.persistent()).await?;
    let add_host = async |name: &str, login| {
        let mut host = Host::prepare(name, login, &programs).await?;
        let node = cluster.admit(&mut host, args.request_for(name)).await;
        host.close().await;
        if let Ok(node) = &node {
            ssh_login::remember_node(session, (name, &args.ssh_options), node).await;
        }
        node
    };
    for hosts in args.hosts.chunks(MAX_CONNECTIONS) {
        let mut logins: Vec<_> = hosts.iter().zip(log_in(&args.destinations(hosts)).await).collect();
        // Failures are reported at once.
        logins.sort_by_key(|(_, login)| login.is_ok());
        let installs = stream::iter(logins).map(async |(host, login)| (host, add_host(host, login).await));
        let mut installs = installs.buffer_unordered(MAX_INSTALLS);
        while let Some((host, result)) = installs.next().await {
            report.add(host, &result)?;
        }
    }
    report.finish()
}

/// Prints the result of each host when it is known, and a summary at the end.
pub(super) struct Report<'a> {
    printer: Printer,
    hosts: &'a [String],
    results: BTreeMap<String, Value>,
    added: usize,
}

impl Report<'_> {
    pub(super) fn add(&mut self, host: &str, result: &Result<RunningNode, Failure>) -> std::io::Result<()> {
        self.added += usize::from(result.is_ok());
        self.results.insert(host.to_owned(), result_json(host, result));
        // A closed output pipe must not leave the other hosts half done, or hide a failure.
        match print_result(self.printer, host, result) {
            Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => Err(error),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    fn print_json(&self) -> std::io::Result<()> {
        if self.printer.form != OutputForm::Json {
            return Ok(());
        }
        let skipped = Err(Failure::new(Kind::Failed, "the command has ended before this host was added"));
        let result = |host: &String| self.results.get(host).cloned().unwrap_or_else(|| result_json(host, &skipped));
        self.printer.json(&json!({ "hosts": self.hosts.iter().map(result).collect::<Vec<_>>() }))
    }

    fn finish(self) -> Outcome {
        self.print_json()?;
        let failed = self.hosts.len() - self.added;
        if failed > 0 && self.hosts.len() > 1 {
            note(&format!("{failed} of {} hosts failed; it is safe to repeat the command", self.hosts.len()));
        }
        Ok(if failed == 0 { exit::SUCCESS } else { exit::FAILED })
    }
}

/// A host, and the options of `ssh` for it.
pub(super) type Destination<'a> = (&'a str, &'a [String]);

/// Connects to all hosts at once. Hosts that may need an answer of the user follow, one after the other.
pub(super) async fn log_in(hosts: &[Destination<'_>]) -> Vec<Result<(Connection, HostFacts), Failure>> {
    let can_prompt = ssh::can_prompt();
    if let [(host, options)] = hosts {
        note(&format!("connecting to {host}"));
        let prompts = if can_prompt { Prompts::Allowed } else { Prompts::Forbidden };
        return vec![Connection::open(host, options, prompts).await];
    }
    note(&format!("connecting to {} hosts", hosts.len()));
    let turns = Semaphore::new(MAX_PENDING_LOGINS);
    let silent_logins = join_all(hosts.iter().map(async |(host, options)| {
        let _turn = turns.acquire().await;
        if can_prompt && ssh::has_proxy(host, options).await {
            return None;
        }
        let mut pauses = LOGIN_PAUSES.into_iter();
        loop {
            match (Connection::open(host, options, Prompts::Forbidden).await, pauses.next()) {
                (Err(failure), Some(pause)) if ssh::was_dropped(&failure) => tokio::time::sleep(pause).await,
                (Err(failure), _) if can_prompt && ssh::needs_prompt(&failure) => return None,
                (login, _) => return Some(login),
            }
        }
    }))
    .await;
    let mut logins = Vec::new();
    for ((host, options), silent) in hosts.iter().zip(silent_logins) {
        logins.push(if let Some(login) = silent {
            login
        } else {
            note(&format!("connecting to {host}"));
            Connection::open(host, options, Prompts::Allowed).await
        });
    }
    logins
}

pub(super) fn print_result(printer: Printer, host: &str, result: &Result<RunningNode, Failure>) -> std::io::Result<()> {
    let (word, tone, text, details): (_, _, _, Vec<String>) = match result {
        Ok(node) => {
            let service = match node.service {
                ServiceKind::SystemdSystem => "systemd service",
                ServiceKind::SystemdUser => "systemd user service",
                ServiceKind::Detached if node.survives_reboot => "background process and crontab",
                ServiceKind::Detached => "background process",
            };
            let word = if node.was_running { "already runs" } else { "added" };
            let warnings = node.warnings.iter().map(|warning| format!("warning: {warning}"));
            (word, Tone::Good, format!(" as {} ({service})", node.name), warnings.collect())
        }
        Err(failure) => {
            let hint = failure.hint.iter().map(|hint| format!("hint: {hint}"));
            ("failed", Tone::Bad, format!(": {}", failure.message), hint.collect())
        }
    };
    match (printer.form, result) {
        (OutputForm::Table | OutputForm::Wide, _) => {
            printer.message(&format!("{host}: {}{}", printer.paint(word, tone), printable(&text)))?;
            // The terminal breaks these lines, so that a command in them can be copied.
            details.iter().try_for_each(|detail| printer.line(&format!("  {}", printable(detail))))
        }
        (OutputForm::Json, _) => Ok(()),
        (OutputForm::Jsonl, _) => printer.json(&result_json(host, result)),
        (OutputForm::Id, result) => {
            note(&format!("{host}: {word}{text}"));
            details.iter().for_each(|detail| note(&format!("{host}: {detail}")));
            result.as_ref().map_or(Ok(()), |node| printer.line(&printable(&node.node)))
        }
    }
}

pub(super) fn result_json(host: &str, result: &Result<RunningNode, Failure>) -> Value {
    match result {
        Ok(node) => json!({
            "host": host,
            "result": if node.was_running { "already_running" } else { "added" },
            "node": node.node,
            "name": node.name,
            "service": node.service,
            "survives_reboot": node.survives_reboot,
            "warnings": node.warnings,
        }),
        Err(failure) => json!({ "host": host, "result": "failed", "error": failure.message, "hint": failure.hint }),
    }
}

/// The cluster that the hosts join.
pub(super) struct Cluster {
    client: Client,
    /// See [`InstallRequest::cluster_options`].
    options: Vec<String>,
    /// The newest invite, and when it was made. The hosts share it, because each invite stays in the roster.
    invite: Mutex<(Instant, String)>,
}

impl Cluster {
    /// Reads the settings of the cluster, and checks that other machines can join it.
    pub(super) async fn inspect(client: Client) -> Result<Self, Failure> {
        const START: &str =
            "`flockwork node --install --listen ADDRESS:7071`, with an address that the hosts can reach";
        let list = client.membership().await.map_err(|failure| {
            let is_unreachable = failure.kind == Kind::Unreachable;
            if is_unreachable {
                failure.with_hint(format!(
                    "start the first node: {START}. For a cluster without this machine, add --new-cluster"
                ))
            } else {
                failure
            }
        })?;
        let Some(own) = list.members.iter().find(|member| member.id == list.node) else {
            return Err(Failure::internal("the node does not list itself as a member"));
        };
        let invite = new_invite(&client).await?;
        if own.cluster_addr.ip().is_loopback() {
            let message = format!("other machines cannot reach the node, because it listens on {}", own.cluster_addr);
            return Err(Failure::new(Kind::Refused, message)
                .with_hint(format!("stop it (a service: `flockwork node --uninstall`), and start it as {START}")));
        }
        let ClusterSettingsView { name, partitions, replicas, forget_after_seconds } = &own.cluster;
        let options = vec![
            format!("--cluster={name}"),
            format!("--partitions={partitions}"),
            format!("--replicas={replicas}"),
            format!("--forget-after={:.0}ms", forget_after_seconds * 1_000.0),
        ];
        Ok(Self { client, options, invite: Mutex::new((Instant::now(), invite)) })
    }

    /// Starts the node of a host with an invite and the options of the cluster, and waits until it is alive.
    pub(super) async fn admit(&self, host: &mut Host, request: InstallRequest) -> Result<RunningNode, Failure> {
        let _progress = host.show_step("waiting for the node");
        let request = InstallRequest {
            invite: self.invite().await?,
            cluster_options: self.options.clone(),
            set_elsewhere: node_options::parse(&self.options).into_keys().collect(),
            ..request
        };
        let mut node = host.install(request).await?;
        // If all hosts have new addresses, only the new invite leads the node to the others.
        if node.was_running
            && self.wait_until_alive(&node, REJOIN_DELAY).await.is_err()
            && let Err(failure) = host.perform(&Request::Restart, "cannot restart the node").await
        {
            node.warnings.push(format!("the node could not restart with the cluster's addresses: {failure}"));
        }
        if self.wait_until_alive(&node, ALIVE_TIMEOUT).await?.state == "draining" {
            node.warnings.push(format!(
                "the node is draining, so it takes no jobs until you run `flockwork undrain {}`",
                node.name
            ));
        }
        Ok(node)
    }

    async fn invite(&self) -> Result<String, Failure> {
        let mut newest = self.invite.lock().await;
        if newest.0.elapsed() > INVITE_VALIDITY / 2 {
            *newest = (Instant::now(), new_invite(&self.client).await?);
        }
        Ok(newest.1.clone())
    }

    async fn wait_until_alive(&self, node: &RunningNode, limit: Duration) -> Result<NodeView, Failure> {
        let deadline = Instant::now() + limit;
        loop {
            let seen = match members(&self.client).await?.into_iter().find(|member| member.id.to_string() == node.node)
            {
                Some(member) if matches!(member.state.as_str(), "alive" | "draining") => return Ok(member),
                Some(member) => format!("sees it as {}", member.state),
                None => "does not see it".to_owned(),
            };
            if Instant::now() >= deadline {
                let message = format!("the node {} runs there, but the cluster {seen}", node.name);
                return Err(Failure::new(Kind::Failed, message).with_hint(
                    "the node keeps trying to join; `flockwork status` on the host shows what is in the way",
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

async fn new_invite(client: &Client) -> Result<String, Failure> {
    match client.create_invite(Some(INVITE_VALIDITY)).await {
        Ok(InviteView { invite, .. }) => Ok(invite),
        Err(failure) if failure.cause == Some(ErrorCause::Insecure) => Err(failure.with_hint(
            "`flockwork add` needs invites: start the nodes without --insecure, or run \
             `flockwork node --insecure --seed MEMBER:7071` on each new machine",
        )),
        Err(failure) => Err(failure),
    }
}

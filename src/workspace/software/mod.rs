//! Sends the user's environment and tools with a job that gets the current directory, as the field `software`.
//!
//! | step | modules |
//! |---|---|
//! | decide what the command needs | `needs` |
//! | read what is installed, and where it came from | `python`, `conda`, `indexes` |
//! | find the files that the user has changed | `edits` |
//! | write the manifest, or refuse the job | `plan` |
//!
//! If the cluster has the stored directory already, this costs two requests: one for the nodes, and one for the lease.

mod conda;
mod edits;
mod indexes;
mod needs;
mod plan;
mod python;
mod shell;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};

use clap::Args;
use flockwork_client::http::Client;
use flockwork_client::output::error::{Failure, Outcome, exit};
use flockwork_client::output::render::note;
use flockwork_client::session::Session;
use flockwork_model::id::ObjectId;
use flockwork_model::resources::Gpus;
use flockwork_model::spec::software::{EDITS_DIR, MANIFEST_FILE, NETRC_SECRET, TOOLS_DIR};
use flockwork_model::spec::{Driver, Software, Spec};
use flockwork_views::NodeView;
use serde_json::json;

pub use self::indexes::{is_index_variable, without_index_logins};
use self::needs::Needs;
use self::plan::{JobTraits, Plan};
use self::shell::{Shell, is_executable};
use super::input_files::{Bundle, Fact, Ledger, PROJECT};

/// The software of a job, after it was stored.
#[derive(Debug, Clone)]
pub struct SentSoftware {
    software: Software,
    /// The directory of the environment. For tools alone, the current one.
    origin: PathBuf,
    link: Option<String>,
    launcher_words: usize,
    needs_netrc: bool,
}

impl SentSoftware {
    pub fn add_to(&self, spec: &mut Spec) {
        spec.software = Some(Box::new(self.software.clone()));
        spec.command.drain(..self.launcher_words.min(spec.command.len()));
        if self.needs_netrc {
            spec.secrets.insert(NETRC_SECRET.to_owned());
        }
    }

    /// Whether the job finds this relative path in its environment.
    pub fn has(&self, path: &str) -> bool {
        self.link.as_ref().is_some_and(|link| Path::new(path.trim_start_matches("./")).starts_with(link))
    }

    pub fn origin(&self) -> &Path {
        &self.origin
    }
}

/// Stores the software of the jobs of one command. Jobs with equal needs read it once.
#[derive(Debug)]
pub struct SoftwareSender {
    /// `None` for a dry run.
    client: Option<Client>,
    is_off: bool,
    shell: Shell,
    /// The real paths of the environments that the jobs get as files.
    inputs: Vec<PathBuf>,
    nodes: Option<Vec<NodeView>>,
    sent: BTreeMap<(Needs, JobTraits), Option<SentSoftware>>,
}

/// Returns the real paths of the environments to which these local files belong.
pub fn environments_among<'a>(files: impl Iterator<Item = &'a Path>) -> Vec<PathBuf> {
    let prefix_of = |file: &Path| {
        let path = file.to_str()?;
        let prefix = path.strip_suffix("/pyvenv.cfg").or_else(|| path.strip_suffix("/conda-meta/history"))?;
        Path::new(prefix).canonicalize().ok()
    };
    files.filter_map(prefix_of).collect()
}

impl SoftwareSender {
    /// `is_off` is the value of `--node-software`. `inputs` are the [environments](environments_among) that must not travel again.
    pub fn new(session: &Session, is_dry_run: bool, is_off: bool, inputs: Vec<PathBuf>) -> Result<Self, Failure> {
        let client = if is_dry_run { None } else { Some(session.client()?) };
        let is_off = is_off || session.node_software.value;
        Ok(Self { client, is_off, shell: Shell::current(), inputs, nodes: None, sent: BTreeMap::new() })
    }

    /// Stores what the command of a job with the current directory needs.
    pub async fn send_for(&mut self, spec: &Spec) -> Result<Option<SentSoftware>, Failure> {
        if self.is_off || spec.driver != Driver::Process {
            return Ok(None);
        }
        let mut needs = Needs::of_command(&self.shell, &spec.command)?;
        let is_input = |prefix: &mut PathBuf| prefix.canonicalize().is_ok_and(|real| self.inputs.contains(&real));
        let has_link_as_input = |link: &String| spec.files_in.contains_key(&format!("{link}/"));
        if needs.prefix.take_if(is_input).is_some() || needs.link.as_ref().is_some_and(has_link_as_input) {
            return Ok(None);
        }
        let variables = spec.env.keys().chain(&spec.secrets).cloned().collect();
        let job = JobTraits { has_project: true, has_gpus: spec.gpus != Gpus::default(), variables };
        let key = (needs, job);
        if !self.sent.contains_key(&key) {
            let sent = Box::pin(self.send(&key.0, &key.1, !spec.secrets.is_empty())).await?;
            self.sent.insert(key.clone(), sent);
        }
        Ok(self.sent[&key].clone())
    }

    /// Stores the software for a retry, unless the stored directory `old` came from another environment than today's.
    pub async fn send_successor(&mut self, spec: &Spec, old: ObjectId) -> Result<Option<Software>, Failure> {
        let origin = Needs::of_command(&self.shell, &spec.command)?.prefix.unwrap_or_else(|| self.shell.dir.clone());
        if !Ledger::of(&origin).has(&Fact::Sent(old)) {
            return Ok(None);
        }
        Ok(self.send_for(spec).await?.map(|sent| sent.software))
    }

    /// Adds its software to a spec from a file, if it has the current directory and names no software itself.
    pub async fn add_to(&mut self, spec: &mut Spec) -> Result<(), Failure> {
        if spec.files_in.contains_key(PROJECT)
            && spec.software.is_none()
            && let Some(sent) = self.send_for(spec).await?
        {
            sent.add_to(spec);
        }
        Ok(())
    }

    async fn send(
        &mut self,
        needs: &Needs,
        job: &JobTraits,
        has_secrets: bool,
    ) -> Result<Option<SentSoftware>, Failure> {
        if needs.prefix.is_none() && needs.tools.is_empty() {
            return Ok(None);
        }
        if let (Some(client), None) = (&self.client, &self.nodes) {
            self.nodes = Some(client.nodes().await?.nodes.into_iter().filter(NodeView::is_live).collect());
        }
        let mut plan = Plan::new(&self.shell, needs, job)?;
        if !plan.has_environment() && needs.tools.is_empty() {
            return Ok(None);
        }
        // Such nodes run on one machine, as with `flockwork up`. They usually see the user's environment, and build nothing.
        let is_local = |node: &NodeView| node.addresses.cluster.starts_with("127.");
        if let Some(obstacle) = plan.obstacle.take()
            && !self.nodes.as_ref().is_some_and(|nodes| nodes.iter().all(is_local))
        {
            return Err(obstacle);
        }
        let needs_netrc = match (&self.client, &plan.host_with_login) {
            (Some(client), Some(host)) => has_netrc(client, host, has_secrets).await?,
            (None, _) | (_, None) => false,
        };
        let origin = needs.prefix.clone().unwrap_or_else(|| self.shell.dir.clone());
        let software = store(self.client.as_ref(), &plan, &origin).await?;
        let tools: Vec<&str> = needs
            .tools
            .iter()
            .copied()
            .filter(|tool| plan.files.contains_key(&format!("{TOOLS_DIR}/{tool}")))
            .collect();
        let of_tools = (!tools.is_empty()).then(|| format!("the job gets your {}", tools.join(" and ")));
        let is_named = self.sent.values().flatten().any(|earlier| earlier.origin == origin);
        if let Some(description) = plan.description.or(of_tools).filter(|_| !is_named) {
            note(&format!("{description}; --node-software turns this off"));
        }
        Ok(Some(SentSoftware {
            software,
            origin,
            link: needs.link.clone(),
            launcher_words: needs.launcher_words,
            needs_netrc,
        }))
    }
}

/// Whether the cluster has the secret with the passwords of indexes. A job with other secrets may have its password in those.
async fn has_netrc(client: &Client, host: &str, has_secrets: bool) -> Result<bool, Failure> {
    let exists = client.secrets().await?.secrets.iter().any(|secret| secret.name == NETRC_SECRET);
    if exists || has_secrets {
        return Ok(exists);
    }
    Err(Failure::usage(format!("the nodes need your password for the index {host}, which travels only as a secret")).with_hint(format!(
        "run `flockwork secret set {NETRC_SECRET}` once, and type `machine {host} login USER password PASSWORD`; with \
         --node-software, the job uses what the nodes have"
    )))
}

async fn store(client: Option<&Client>, plan: &Plan, origin: &Path) -> Result<Software, Failure> {
    let mut manifest = tempfile::NamedTempFile::new()?;
    manifest.write_all(&serde_json::to_vec(&plan.manifest)?)?;
    // Each set of tools has an index of its own, so that commands with different ones do not make each other read them again.
    let tools: Vec<&str> = plan.files.keys().filter_map(|name| name.strip_prefix("bin/")).collect();
    let mut bundle = Bundle::with_index_for(origin.join(format!("software {}", tools.join(" "))));
    bundle.add_file(MANIFEST_FILE, manifest.path(), false)?;
    for (name, file) in &plan.files {
        let is_edited_program = name.starts_with(EDITS_DIR) && is_executable(file);
        bundle.add_file(name, file, name.starts_with(TOOLS_DIR) || is_edited_program)?;
    }
    for (name, dir) in &plan.projects {
        bundle.add_project(name, dir).map_err(|failure| Failure {
            message: failure.message.replace("--in:", &format!("the editable package in {}:", dir.display())),
            ..failure
        })?;
    }
    let mut files = bundle.store(None).await?;
    if let Some(client) = client {
        let ledger = Ledger::of(origin);
        // After any error, the upload says what is wrong.
        if !ledger.has(&Fact::Sent(files.id)) || client.renew_lease(files.id).await.is_err() {
            files = bundle.store(Some(client)).await?;
            ledger.add([Fact::Sent(files.id)]);
        }
    }
    Ok(Software { arch: plan.has_environment().then(|| plan.manifest.arch.clone()), files })
}

/// `flockwork client-software`.
#[derive(Debug, Clone, Args)]
pub struct ClientSoftwareArgs {
    /// The interpreter whose environment travels [default: the active environment]
    #[arg(long, value_name = "PATH")]
    python: Option<PathBuf>,
    /// The jobs need GPUs
    #[arg(long)]
    gpus: bool,
    /// The jobs do not get the current directory
    #[arg(long)]
    no_project: bool,
    /// Store nothing
    #[arg(long)]
    dry_run: bool,
}

/// Stores an environment for the Python package, and prints the fields of a spec that name it.
pub async fn client_software(session: &Session, args: &ClientSoftwareArgs) -> Outcome {
    let mut sender = SoftwareSender::new(session, args.dry_run, false, Vec::new())?;
    let needs = match &args.python {
        Some(python) => Needs::of_interpreter(&sender.shell, python),
        None => Needs { brings_flockrun: true, ..Needs::of_command(&sender.shell, &["sh".to_owned()])? },
    };
    // The Python package tells its jobs itself where their modules are.
    let variables = ["PYTHONPATH".to_owned()].into();
    let job = JobTraits { has_project: !args.no_project, has_gpus: args.gpus, variables };
    let sent = if sender.is_off { None } else { Box::pin(sender.send(&needs, &job, false)).await? };
    let reason = match &sent {
        Some(_) => None,
        None if sender.is_off => Some("node_software"),
        None => Some("no_environment"),
    };
    let secrets = Vec::from_iter(sent.as_ref().filter(|sent| sent.needs_netrc).map(|_| NETRC_SECRET));
    let answer = json!({"software": sent.map(|sent| sent.software), "secrets": secrets, "reason": reason});
    session.printer.line(&answer.to_string())?;
    Ok(exit::SUCCESS)
}

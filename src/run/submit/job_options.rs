//! Builds a job's spec from the options of `run` and `submit`.
//!
//! The spec is the one that the HTTP interface accepts. `--dry-run` prints exactly what would be sent, so its output
//! can be saved in a file and submitted with `--file`.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use flockwork_client::jobs::names::{Intent, Named, full_id};
use flockwork_client::jobs::work::Works;
use flockwork_client::json;
use flockwork_client::output::error::{Failure, Kind};
use flockwork_client::session::Session;
use flockwork_client::settings::hooks::Hooks;
use flockwork_client::settings::values::{key_value, named_resource};
use flockwork_model::dependency::{Condition, Dependency};
use flockwork_model::file::{plain_path, plain_pattern};
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::queue::Queue;
use flockwork_model::resources::{Cpus, Gpus, Memory};
use flockwork_model::roster::Role;
use flockwork_model::service::{Check, Service, parse_name};
use flockwork_model::spec::{
    Backoff, Driver, Durability, Limit, MAX_SPEC_BYTES, OnPartition, Pull, Spec, Stdin, is_mpi_launcher,
};
use flockwork_model::time::duration;
use flockwork_workspace::input_files;
use flockwork_workspace::input_files::leases::with_short_lease;
use flockwork_workspace::input_files::{InputFile, LocalInputs, Project, ProjectKind, TakenOut, Task};
use flockwork_workspace::software::{SentSoftware, SoftwareSender, environments_among};
use serde::de::DeserializeOwned;

use super::context::SubmitContext;
use super::doubts::job_memory;

/// The options that describe a job.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Job")]
pub(crate) struct JobOptions {
    /// A name for people; it need not be unique
    #[arg(long, value_name = "NAME")]
    pub(crate) name: Option<String>,
    /// Set an environment variable; K alone copies it from this shell. May be repeated
    #[arg(short, long, value_name = "K=V", value_parser = environment_variable)]
    env: Vec<(String, String)>,
    /// Directory to run in; the node must have it [default: the current directory, if the node shares it]
    #[arg(short = 'w', long, value_name = "DIR")]
    pub(crate) cwd: Option<String>,
    /// Start the job in a new directory of its own, and not in the current directory
    #[arg(long, conflicts_with_all = ["cwd", "image"])]
    own_dir: bool,
    /// User to run as, if the node runs as root; isolated gives each attempt a user of its own [default: the user of the
    /// node, or that of the token]
    #[arg(long, value_name = "NAME|UID[:GID]|isolated")]
    user: Option<String>,
    /// Set an environment variable to a secret of the cluster (`flockwork secret`). May be repeated
    #[arg(long = "secret", value_name = "NAME")]
    secrets: Vec<String>,
    /// Let the job use flockwork until it ends: read jobs, or also submit some. A job that runs as the user of the node can
    /// do so in any case
    #[arg(long, value_name = "ROLE", value_parser = one_of::<Role>(&["read", "submit"]))]
    api: Option<Role>,
    /// Permissions that new files do not get, in octal, such as 027 [default: as for the node]
    #[arg(long, value_name = "OCTAL")]
    umask: Option<String>,
    /// Limit for each process: address_space, core_size, file_size (sizes, such as 512MiB), cpu_time (seconds),
    /// open_files, or processes (of its user, in total). May be repeated
    #[arg(long, value_name = "NAME=N", value_parser = limit)]
    limit: Vec<(Limit, u64)>,
    /// File with the job's standard input, at most 1 MiB; - passes this command's standard input [default: a pipe or
    /// file that was given to this command]
    #[arg(long, value_name = "FILE|-")]
    pub(crate) stdin: Option<String>,
    /// Pass this command's standard input to the job, even if it is a terminal or that of a script; at most 1 MiB. With
    /// `run -t`: pass on what you type
    #[arg(short = 'i', conflicts_with = "stdin")]
    pub(super) pass_input: bool,
    /// Send the current directory, and start the job in a copy of it. Leaves out what .gitignore and .flockworkignore
    /// name, and .git, .env and caches. The nodes build a copy of your active environment
    #[arg(long, conflicts_with = "cwd")]
    pub(crate) project: bool,
    /// Run in a copy of the current directory, and bring back the files that the command creates or changes. Also sends
    /// what Git ignores. Moves deleted files to .flockwork-trash, and overwrites no change made here meanwhile
    #[arg(long, conflicts_with = "cwd")]
    pub(crate) sync: bool,
    /// With --sync or --project: use the programs and packages of the nodes, and send neither your environment nor uv or pixi
    #[arg(long)]
    node_software: bool,
    #[arg(skip)]
    software: Option<SentSoftware>,
    #[arg(skip)]
    input_environments: Vec<PathBuf>,
    /// The paths that the options take out of the project, and the files that describe the jobs, such as a table.
    #[arg(skip)]
    pub(super) taken_out: TakenOut,
    /// Send a file or directory to the job, which then starts in a directory of its own. NAME is its path there. With
    /// --arg-file or --array, {} stands for the file or directory of each task. May be repeated
    #[arg(long = "in", value_name = "[NAME=]PATH")]
    inputs: Vec<InputFile>,
    /// Like --in, for large inputs that the job only reads: one copy on each node serves all jobs. May be repeated
    #[arg(long, value_name = "[NAME=]PATH", conflicts_with = "cwd")]
    data: Vec<InputFile>,
    #[arg(skip)]
    pub(super) stored: input_files::Stored,
    /// Send the files that another job left (--out) to this job, in the directory NAME. The job starts after the other one
    /// has succeeded. May be repeated
    #[arg(long, value_name = "NAME=ID", value_parser = key_value)]
    files_from: Vec<(String, String)>,
    #[arg(skip)]
    source_groups: Vec<Vec<ObjectId>>,
    /// The jobs of `--files-from`, by the names of their directories.
    #[arg(skip)]
    sources: Vec<(String, ObjectId)>,
    /// The jobs of `--after` and `--files-from`.
    #[arg(skip)]
    dependencies: Vec<Dependency>,
    /// Keep the files that match this pattern, such as 'plots/*.png'; `flockwork fetch` copies them. May be repeated
    #[arg(long = "out", value_name = "PATTERN")]
    files_out: Vec<String>,
    /// The file or directory in which the program saves its state. The cluster keeps a copy whenever the program has
    /// finished writing it, and the next attempt finds it at the same path. The job starts in a directory of its own
    #[arg(long, value_name = "PATH", conflicts_with = "cwd")]
    checkpoint: Option<String>,
    /// Do not run a job or task if an equal one has succeeded and is still kept, and take its output, files and result
    #[arg(long)]
    pub(crate) cache: bool,
    /// How much of each output outlives the node that ran the job: a size such as 10MiB, or all [default: 1MiB]
    #[arg(long, value_name = "SIZE")]
    keep_output: Option<String>,
    /// Run the command on N nodes at once. Resources are for each node. If it fails on one node, it is stopped on all
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=flockwork_model::round::MAX_RANKS as i64))]
    nodes: Option<u32>,
    /// With --nodes: run the command only on the first node, from which it starts processes on the others [default: only
    /// for mpirun and mpiexec]
    #[arg(long, requires = "nodes")]
    launcher: bool,
    /// Processors to reserve, such as 0.5; also the limit on nodes with the label limits=enforced
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    cpus: Option<Cpus>,
    /// Memory to reserve, such as 512MiB; also the limit on nodes with the label limits=enforced
    #[arg(long, visible_alias = "memory", value_name = "SIZE", allow_negative_numbers = true, value_parser = job_memory)]
    mem: Option<Memory>,
    /// Slots to reserve; `flockwork node --slots` sets how many a node has
    #[arg(long, value_name = "N", default_value_t = 1, allow_negative_numbers = true)]
    slots: u32,
    /// GPUs to reserve: whole ones, or a part of one such as 0.5, which the job then shares with others
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    gpus: Option<Gpus>,
    /// Use only GPUs with at least this memory, such as 24G. Without --gpus, the job gets one
    #[arg(long, value_name = "SIZE", allow_negative_numbers = true, value_parser = job_memory)]
    gpu_mem: Option<Memory>,
    /// Another resource to reserve, such as license=1; `flockwork node --resource` sets what a node has. May be repeated
    #[arg(long = "resource", value_name = "NAME=N", value_parser = named_resource)]
    resources: Vec<(String, u32)>,
    /// Run only on nodes with this label; with K!=V, only on nodes without it. V may be a list, as in node=a,b. May be repeated
    #[arg(long, value_name = "K=V", value_parser = key_value)]
    require: Vec<(String, String)>,
    /// Time limit for each attempt, such as 90 or 1m30s. Then the attempt gets SIGTERM, and SIGKILL if it has not ended
    /// after --stop-grace
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = duration::parse)]
    timeout: Option<Duration>,
    /// Time limit between two reports of an attempt (`flockwork pod heartbeat`, `progress`, `checkpoint` or `result`).
    /// Then the attempt is stopped and counts as failed
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = duration::parse)]
    heartbeat_timeout: Option<Duration>,
    /// Time limit for the wait before the first attempt. Then the job fails
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = duration::parse)]
    queue_timeout: Option<Duration>,
    /// Time limit for the whole job, from submit to end. Then the job fails
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = duration::parse)]
    total_timeout: Option<Duration>,
    /// Keep the job running: start it again after any end but a cancel, also after exit code 0, without a limit.
    /// --backoff sets the pause
    #[arg(long)]
    restart: bool,
    /// How often a failed job is tried again
    #[arg(long, value_name = "N", default_value_t = 0, allow_negative_numbers = true)]
    retries: u32,
    /// Delay before a retry: the first delay, the factor for each further one, and the longest delay. Each delay is
    /// shortened at random by up to 25%, so that jobs that failed together are not retried together
    #[arg(long, value_name = "TIME[,FACTOR,MAX]", allow_hyphen_values = true, value_parser = backoff, default_value = "1s,2,1m")]
    backoff: Backoff,
    /// Exit codes after which the job is not retried, such as 2,64
    #[arg(long, value_name = "CODES", value_delimiter = ',', value_parser = exit_code)]
    no_retry_on: Vec<i32>,
    /// How many attempts may be lost because their node went down
    #[arg(long, value_name = "N", default_value_t = 5, allow_negative_numbers = true)]
    lost_limit: u32,
    /// How long a node may be silent before its attempt counts as lost [default: a tenth of the attempt's unsaved time,
    /// at most 10m]
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = duration::parse)]
    lost_after: Option<Duration>,
    #[command(flatten)]
    pub(super) hooks: Hooks,
    /// Idempotency key: repeated submits with the same key and spec create one job [default: a random key]
    #[arg(long, value_name = "KEY")]
    pub(crate) key: Option<String>,
    /// Delay before the first attempt
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = duration::parse)]
    delay: Option<Duration>,
    /// How long the job is kept after its end: at least 10m, accurate to an hour [default: --retention of the nodes]
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = duration::parse)]
    ttl: Option<Duration>,
    /// Start the job after this one has succeeded; with :failed or :any, after it has failed or ended in any way. If it
    /// ends otherwise, this job is cancelled. May be repeated
    #[arg(long, value_name = "ID[:failed|:any]")]
    after: Vec<String>,
    /// Start the job only while fewer than N jobs of this queue run in the whole cluster. Without N, its jobs run one
    /// after the other
    #[arg(long, value_name = "QUEUE[=N]")]
    queue: Option<Queue>,
    /// List this network service while the job runs, for `flockwork services`. The job listens on the TCP port on all
    /// addresses of its node. May be repeated
    #[arg(long, value_name = "NAME=PORT", value_parser = service)]
    serve: Vec<(String, u16)>,
    /// How the node finds out whether the services are healthy: tcp connects to the port, http:/PATH sends a request
    /// [default: tcp]
    #[arg(long, value_name = "tcp|http:/PATH", requires = "serve")]
    check: Option<Check>,
    /// Start the job earlier: each step counts like one minute of waiting. With the role submit, it orders only your own
    /// jobs
    #[arg(long, value_name = "N", default_value_t = 0, allow_negative_numbers = true)]
    priority: i32,
    /// Do not start the job until `flockwork resume` allows it
    #[arg(long)]
    pub(crate) hold: bool,
    /// Give way to waiting jobs without this option. The job uses no retry for that, and continues from its checkpoint
    #[arg(long)]
    preemptible: bool,
    /// Time between SIGTERM and SIGKILL when the job is stopped, at most 1h [default: 5s]
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = duration::parse)]
    stop_grace: Option<Duration>,
    /// How many replicas must have stored the job before the submit is acknowledged
    #[arg(long, value_name = "HOW", default_value = "majority",
          value_parser = one_of::<Durability>(&["one", "majority", "all"]))]
    durability: Durability,
    /// If a node cannot reach a majority of the nodes: keep running the job, or stop it and wait
    #[arg(long, value_name = "HOW", default_value = "run", value_parser = one_of::<OnPartition>(&["run", "pause"]))]
    on_partition: OnPartition,
    /// Run the job as a process, or as a Docker container [default: process, or container if --image is given]
    #[arg(long, value_name = "DRIVER",
          value_parser = one_of::<Driver>(&["process", "container"]))]
    driver: Option<Driver>,
    /// Container image. The container shares the network of its node
    #[arg(long, value_name = "IMAGE")]
    image: Option<String>,
    /// When to fetch the image: if the node does not have it, before every attempt, or never
    #[arg(long, value_name = "WHEN", default_value = "missing",
          value_parser = one_of::<Pull>(&["missing", "always", "never"]))]
    pull: Pull,
}

/// Finds the jobs for which a new one waits. A part of a long list is refused, because its success would start that job.
async fn find_whole(session: &Session, text: &str, intent: Intent) -> Result<Named, Failure> {
    let client = session.client()?;
    let named = session.find(&client, text, intent).await?;
    match named.missing_arrays() {
        Some(gap) => Err(Failure::new(Kind::Refused, format!("`{text}`: {gap}"))
            .with_hint("submit the list again, or name the ids of its arrays")),
        None => Ok(named),
    }
}

/// Whether an array did not succeed, but gives a reader all files from its retries. The node reports an unknown job.
async fn is_repaired(works: &mut Works<'_>, id: ObjectId) -> Result<bool, Failure> {
    let Ok(job) = works.client.job(id).await else { return Ok(false) };
    Ok(job.is_array() && matches!(job.state, JobState::Failed | JobState::Cancelled) && works.is_repaired(&job).await?)
}

impl JobOptions {
    /// Finds the jobs of `--after` and `--files-from`. Asks a node unless their full ids are given. A job that uses the
    /// files of another one starts after it.
    pub(crate) async fn resolve_dependencies(&mut self, session: &Session) -> Result<(), Failure> {
        for text in &self.after {
            let (job, condition) = text.split_once(':').unwrap_or((text, "ok"));
            let jobs = find_whole(session, job, Intent::Await).await?.ids();
            if jobs.len() > 1 && condition == "failed" {
                return Err(Failure::usage(format!("--after {text}: `{job}` is a list in {} arrays", jobs.len()))
                    .with_hint(format!("name the id of one array, or use {job}:any")));
            }
            for job in jobs {
                let text = format!("{}:{condition}", full_id(&session.client()?, &job).await?);
                self.dependencies.push(text.parse().map_err(|why| Failure::usage(format!("--after {text}: {why}")))?);
            }
        }
        for (name, text) in &self.files_from {
            let client = session.client()?;
            let mut works = Works::new(&client);
            let mut ids = Vec::new();
            for id in find_whole(session, text, Intent::Source).await?.with_all_rows(&mut works).await? {
                ids.push(full_id(&client, &id).await?);
            }
            let name = plain_path(name);
            if self.sources.iter().any(|(other, job)| *other == name && *job != ids[0]) {
                return Err(Failure::usage(format!("--files-from: two jobs have the NAME `{name}`")));
            }
            self.sources.push((name, ids[0]));
            for &job in &ids {
                if !self.dependencies.iter().any(|after| after.job == job) {
                    let is_repaired = is_repaired(&mut works, job).await?;
                    let condition = if is_repaired { Condition::Ended } else { Condition::Succeeded };
                    self.dependencies.push(Dependency { job, condition });
                }
            }
            if ids.len() > 1 {
                self.source_groups.push(ids);
            }
        }
        Ok(())
    }

    /// Refuses `--after` if the job would see this directory without the files of the awaited job.
    pub(super) async fn check_awaited_files(&self, session: &Session) -> Result<(), Failure> {
        let starts_elsewhere =
            self.project || self.own_dir || self.cwd.is_some() || self.image.is_some() || !self.files_from.is_empty();
        let sends_files = self.sync || !self.project && self.inputs.len() + self.data.len() > 0;
        if starts_elsewhere && !sends_files {
            return Ok(());
        }
        let mut awaited: Vec<ObjectId> = self.dependencies.iter().map(|after| after.job).collect();
        // `--files-from` passes the files on within the cluster.
        for source in self.sources.iter().map(|(_, job)| job).chain(self.source_groups.iter().flatten()) {
            awaited.retain(|job| job != source);
        }
        super::awaited_files::check(session, &awaited).await
    }

    /// Whether a value of `--in` or `--data` has `{}` or `{#}`.
    pub(crate) fn has_inputs_for_tasks(&self) -> bool {
        self.inputs.iter().chain(&self.data).any(InputFile::is_for_each_task)
    }

    /// The values in which the placeholders of tasks work.
    pub(super) fn texts_mut(&mut self) -> impl Iterator<Item = &mut String> {
        let single = [&mut self.name, &mut self.cwd, &mut self.user, &mut self.image, &mut self.stdin];
        let pairs = self.env.iter_mut().chain(&mut self.require).flat_map(|(name, value)| [name, value]);
        let check = self.check.iter_mut().filter_map(|check| match check {
            Check::Http(path) => Some(path),
            Check::Tcp => None,
        });
        let sources = self.sources.iter_mut().map(|(name, _)| name);
        let inputs = self.inputs.iter_mut().chain(&mut self.data).map(InputFile::text_mut);
        single
            .into_iter()
            .flatten()
            .chain(pairs)
            .chain(check)
            .chain(sources)
            .chain(inputs)
            .chain(&mut self.files_out)
            .chain(&mut self.checkpoint)
    }

    /// Stores the files of `--in`, `--data` and the `project`, or only computes their ids for a dry run. `tasks` are those
    /// of an array.
    pub(super) async fn store_inputs(
        &mut self,
        session: &Session,
        is_dry_run: bool,
        command: &[String],
        tasks: &[Task],
        project: Option<ProjectKind>,
    ) -> Result<(), Failure> {
        let has_files =
            !self.inputs.is_empty() || !self.data.is_empty() || project.is_some() || self.checkpoint.is_some();
        let scripts = self.hooks.or(&session.hooks).scripts();
        if !has_files && (scripts.is_empty() || !self.own_dir && self.files_from.is_empty()) {
            return Ok(());
        }
        let here = Path::new("");
        let mut inputs = LocalInputs::scan(here, &self.inputs, &self.data, tasks)?;
        self.taken_out.add(inputs.taken_out());
        let mut project = project.map(|kind| Project::scan(kind, &self.taken_out)).transpose()?;
        project.iter_mut().for_each(|project| project.is_cached = self.cache);
        self.input_environments =
            environments_among(inputs.local_paths().chain(project.iter().flat_map(Project::local_paths)));
        // This upload comes first, because it can take longer than the lease of the others.
        if let Some(project) = &mut project {
            let job = Spec { command: command.to_vec(), ..self.needs() };
            self.software = Box::pin(self.software_sender(session, is_dry_run)?.send_for(&job)).await?;
            if let Some(software) = &self.software {
                project.note_sent_environment(software.origin());
            }
        }
        let is_in_environment = |program: &str| self.software.as_ref().is_some_and(|software| software.has(program));
        let program = command.first().map(String::as_str).filter(|program| !is_in_environment(program));
        for program in program.filter(|_| has_files).into_iter().chain(scripts.iter().map(String::as_str)) {
            inputs.add_program(here, program, project.as_ref())?;
        }
        let client = if is_dry_run { None } else { Some(with_short_lease(session.client()?)) };
        self.stored = inputs.store_with(client.as_ref(), project.as_ref()).await?;
        Ok(())
    }

    fn software_sender(&self, session: &Session, is_dry_run: bool) -> Result<SoftwareSender, Failure> {
        SoftwareSender::new(session, is_dry_run, self.node_software, self.input_environments.clone())
    }

    /// Gives the specs or steps of a file their software, if they get the current directory.
    pub(crate) async fn add_software(
        &self,
        session: &Session,
        is_dry_run: bool,
        specs: impl Iterator<Item = &mut Spec>,
    ) -> Result<(), Failure> {
        if self.project || self.sync {
            let mut sender = self.software_sender(session, is_dry_run)?;
            for spec in specs {
                sender.add_to(spec).await?;
            }
        }
        Ok(())
    }

    /// Returns a spec with only the fields on which the software of the job depends.
    fn needs(&self) -> Spec {
        Spec {
            driver: self.driver.unwrap_or(if self.image.is_some() { Driver::Container } else { Driver::Process }),
            env: self.env.iter().cloned().collect(),
            secrets: self.secrets.iter().cloned().collect(),
            gpus: self.gpus.or(self.gpu_mem.map(|_| Gpus { millis: 1_000 })).unwrap_or_default(),
            ..Spec::default()
        }
    }

    /// Returns the file with the job's standard input. `-` is the standard input of this command.
    pub(crate) fn input(&self) -> Option<&str> {
        if self.pass_input { Some("-") } else { self.stdin.as_deref() }
    }

    fn service(&self, name: &str, port: u16) -> Service {
        Service { name: name.to_owned(), port, check: self.check.clone().unwrap_or_default() }
    }

    /// Returns the spec of a job that runs `command`. Call `spec_check::check` before sending it.
    pub(crate) fn spec(&self, command: Vec<String>) -> Result<Spec, Failure> {
        // Docker's option takes a policy, which would become the program here.
        let is_policy = |word: &&String| ["always", "no", "on-failure", "unless-stopped"].contains(&word.as_str());
        if self.restart
            && let Some(policy) = command.first().filter(is_policy)
        {
            let hint = "--restart alone starts the job again after any end, and --retries N only after a failure";
            return Err(Failure::usage(format!("--restart takes no value, such as `{policy}`")).with_hint(hint));
        }
        // The options after such a word would become its arguments.
        let is_directory = |word: &&String| (word.contains('/') || word.starts_with('.')) && Path::new(word).is_dir();
        if (self.project || self.sync)
            && let Some(dir) = command.first().filter(is_directory)
        {
            let option = if self.sync { "--sync" } else { "--project" };
            return Err(Failure::usage(format!("{option} takes no value, such as `{dir}`"))
                .with_hint("it sends the current directory, so change to the one that the job needs"));
        }
        let needs = self.needs();
        let mut context = SubmitContext::read(needs.driver, self.cwd.as_deref(), &needs.env)?;
        let has_own_dir = self.own_dir || self.checkpoint.is_some();
        if has_own_dir || !(self.stored.files_in.is_empty() && self.files_from.is_empty()) && self.cwd.is_none() {
            (context.cwd, context.cwd_optional) = (None, false);
        }
        if self.project || self.sync {
            context = SubmitContext::default();
        }
        let SubmitContext { cwd, cwd_optional, submitter_env } = context;
        let mut spec = Spec {
            nodes: self.nodes,
            launcher: self.launcher || self.nodes.is_some() && is_mpi_launcher(&command),
            command,
            name: self.name.clone(),
            cwd,
            cwd_optional,
            cwd_origin: if cwd_optional { super::current_dir::origin(None) } else { None },
            submitter_env,
            user: self.user.clone(),
            api: self.api,
            umask: self.umask.clone(),
            limits: self.limit.iter().copied().collect(),
            stdin: self.input().map(read_stdin).transpose()?,
            cpus: self.cpus.unwrap_or_default(),
            memory: self.mem.unwrap_or_default(),
            slots: self.slots,
            resources: self.resources.iter().cloned().collect(),
            require: required_labels(&self.require),
            timeout: self.timeout,
            heartbeat_timeout: self.heartbeat_timeout,
            queue_timeout: self.queue_timeout,
            total_timeout: self.total_timeout,
            restart: self.restart,
            retries: self.retries,
            backoff: self.backoff,
            no_retry_on: self.no_retry_on.iter().copied().collect(),
            lost_limit: self.lost_limit,
            lost_after: self.lost_after,
            key: self.key.clone(),
            delay: self.delay,
            ttl: self.ttl,
            priority: self.priority,
            hold: self.hold,
            preemptible: self.preemptible,
            stop_grace: self.stop_grace,
            after: self.dependencies.clone(),
            queue: self.queue.clone(),
            durability: self.durability,
            on_partition: self.on_partition,
            image: self.image.clone(),
            pull: self.pull,
            files_from: self.sources.iter().cloned().collect(),
            files_in: self.stored.files_in.clone(),
            files_out: self.files_out.clone(),
            cache: self.cache,
            data: self.stored.data.clone(),
            keep_output: self.keep_output.clone(),
            serve: self.serve.iter().map(|(name, port)| self.service(name, *port)).collect(),
            gpu_memory: self.gpu_mem,
            source_groups: self.source_groups.clone(),
            sync: self.sync,
            checkpoint: self.checkpoint.clone(),
            ..self.hooks.set_in(needs)
        };
        if let Some(software) = &self.software {
            software.add_to(&mut spec);
        }
        tidy_paths(&mut spec);
        Ok(spec)
    }
}

/// Gives the paths of a job's results the only spelling that a node accepts, such as `model` for `./model/`.
pub(super) fn tidy_paths(spec: &mut Spec) {
    spec.files_out = spec.files_out.iter().map(|pattern| plain_pattern(pattern)).collect();
    spec.checkpoint = spec.checkpoint.as_deref().map(plain_path);
}

/// Reads a value of an enum by its name in a spec. `--help` lists the `names`.
pub(super) fn one_of<T: DeserializeOwned + Clone + Send + Sync + 'static>(
    names: &'static [&'static str],
) -> impl TypedValueParser<Value = T> {
    PossibleValuesParser::new(names).try_map(|name| serde_json::from_value(name.into()))
}

/// Reads `NAME=PORT`.
fn service(text: &str) -> Result<(String, u16), String> {
    let (name, port) = text.split_once('=').ok_or("write NAME=PORT, such as web=8080")?;
    let port = port.parse().ok().filter(|port| *port > 0);
    Ok((parse_name(name)?, port.ok_or("the port must be a number from 1 to 65535")?))
}

/// The values of several `K!=V` with one key add up.
pub fn required_labels(pairs: &[(String, String)]) -> BTreeMap<String, String> {
    let mut labels = BTreeMap::new();
    for (label, value) in pairs {
        let earlier = labels.remove(label).filter(|_| label.ends_with('!'));
        labels.insert(label.clone(), earlier.map_or_else(|| value.clone(), |earlier| format!("{earlier},{value}")));
    }
    labels
}

/// Reads a job's standard input from a file, or from this command's standard input if `from` is `-`.
pub fn read_stdin(from: &str) -> Result<Stdin, Failure> {
    let unreadable = |error: std::io::Error| Failure::usage(format!("cannot read --stdin {from}: {error}"));
    let mut content = Vec::new();
    let limit = MAX_SPEC_BYTES as u64 + 1;
    let read = if from == "-" {
        std::io::stdin().lock().take(limit).read_to_end(&mut content)
    } else {
        std::fs::File::open(from).and_then(|file| file.take(limit).read_to_end(&mut content))
    };
    read.map_err(unreadable)?;
    let length = content.len();
    let input = Stdin(content);
    // Line ends and binary data take more space in the JSON of the spec than in the file.
    if length > MAX_SPEC_BYTES || json::size_of(&input) > MAX_SPEC_BYTES {
        let name = if from == "-" { "standard input" } else { from };
        let more = if length > MAX_SPEC_BYTES { "" } else { ", and line ends and binary data take more space there" };
        let limit = MAX_SPEC_BYTES >> 20;
        let message = format!("{name} is too large: a spec with its input has at most {limit} MiB{more}");
        return Err(Failure::usage(message)
            .with_hint("put the input where every node can read it, and pass its path to the job"));
    }
    Ok(input)
}

fn exit_code(text: &str) -> Result<i32, String> {
    let code = text.trim().parse().ok().filter(|code| (0..=255).contains(code));
    code.ok_or_else(|| format!("`{text}` is not an exit code: write a number from 0 to 255"))
}

/// Reads `LIMIT=N`, where N may be a size.
fn limit(text: &str) -> Result<(Limit, u64), String> {
    let (name, value) = key_value(text)?;
    let known = || Limit::ALL.map(Limit::as_str).join(", ");
    let limit = Limit::ALL.into_iter().find(|limit| limit.as_str() == name.replace('-', "_"));
    let limit = limit.ok_or_else(|| format!("unknown limit `{name}`: write one of {}", known()))?;
    let is_size = matches!(limit, Limit::AddressSpace | Limit::CoreSize | Limit::FileSize);
    let number = match value.parse() {
        Ok(number) => Some(number),
        Err(_) if is_size => value.parse::<Memory>().ok().map(|size| size.bytes),
        Err(_) => None,
    };
    let form = if is_size { "a size, such as 512MiB" } else { "a number" };
    number.map(|number| (limit, number)).ok_or_else(|| format!("`{value}` is not {form}"))
}

/// Reads `K=V`, or `K` for the variable with that name in this environment.
pub(crate) fn environment_variable(text: &str) -> Result<(String, String), String> {
    if text.contains('=') {
        return key_value(text);
    }
    match std::env::var(text) {
        Ok(value) => Ok((text.to_owned(), value)),
        Err(std::env::VarError::NotPresent) => Err(format!("{text} is not set here: write {text}=VALUE")),
        Err(std::env::VarError::NotUnicode(_)) => Err(format!("the value of {text} is not UTF-8")),
    }
}

/// Reads `INITIAL`, `INITIAL,FACTOR` or `INITIAL,FACTOR,MAX`.
fn backoff(text: &str) -> Result<Backoff, String> {
    let mut parts = text.split(',').map(str::trim);
    let mut backoff = Backoff { initial: duration::parse(parts.next().unwrap_or_default())?, ..Backoff::default() };
    if let Some(factor) = parts.next() {
        backoff.factor = factor.parse().map_err(|_| format!("`{factor}` is not a factor, such as 2 or 1.5"))?;
    }
    backoff.max = match parts.next() {
        Some(max) => duration::parse(max)?,
        None => backoff.max.max(backoff.initial),
    };
    if parts.next().is_some() {
        return Err("write INITIAL, or INITIAL,FACTOR,MAX, for instance 1s,2,1m".to_owned());
    }
    Ok(backoff)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_accepts_one_or_three_parts() {
        assert_eq!(backoff("1s,2,1m"), Ok(Backoff::default()));
        let long = backoff("5m").unwrap();
        assert_eq!((long.initial, long.max), (Duration::from_secs(300), Duration::from_secs(300)));
        for wrong in ["", "soon", "1s,x", "1s,2,", "1s,2,1m,4"] {
            assert!(backoff(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn limits_are_numbers_or_sizes() {
        assert_eq!(limit("file_size=1MiB"), Ok((Limit::FileSize, 1 << 20)));
        assert_eq!(limit("open-files=64"), Ok((Limit::OpenFiles, 64)));
        for wrong in ["open_files=1MiB", "processes=", "processes", "memory=1", "cpu_time=-1"] {
            assert!(limit(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn text_without_name_or_value_is_an_error() {
        assert_eq!(key_value("a=b=c"), Ok(("a".into(), "b=c".into())));
        assert!(key_value("=b").is_err());
        assert!(key_value("a").is_err());
        assert!(environment_variable("FLOCKWORK_TEST_SURELY_UNSET").unwrap_err().contains("not set"));
    }
}

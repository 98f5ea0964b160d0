//! `flockwork pod` sends reports from a job to its node, for jobs that are scripts.
//!
//! The node sets the address and the token for reports in the environment of the job. This command reads neither a
//! settings file nor `--addr`. Outside a job, it fails with a usage error.

mod checkpoint;
pub mod inheritance;
mod job_tasks;
pub mod remote;

use std::io::Read;
use std::sync::OnceLock;
use std::time::Duration;

use clap::Subcommand;
use flockwork_client::output::error::{Failure, Kind, Outcome, exit};
use flockwork_client::output::render::note;
use flockwork_client::settings::process::variable;
use flockwork_model::blob::MAX_RESULT_BYTES;
use flockwork_model::file::FileRef;
use flockwork_model::pod::TASKS_ARGUMENT;
use serde::Deserialize;
use serde_json::json;

/// How long the node may take to answer. It answers a checkpoint when enough nodes have stored it, or after a timeout
/// of its own.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(120);

/// `flockwork pod`.
#[derive(Debug, Clone, Subcommand)]
pub enum PodCommand {
    /// Report that the job is alive, for --heartbeat-timeout
    Heartbeat,
    /// Report the progress of the job
    Progress {
        /// Progress from 0 to 1
        #[arg(value_name = "FRACTION", allow_negative_numbers = true, value_parser = fraction)]
        fraction: f64,
        /// Short message to show with the progress
        #[arg(value_name = "MSG", default_value = "")]
        message: String,
    },
    /// Save work for the next attempt, which finds it in $FLOCKWORK_CHECKPOINT_FILE on any node
    Checkpoint {
        /// File or directory to save; - for standard input
        #[arg(value_name = "FILE|-")]
        file: String,
    },
    /// Set the result of the job. The last one counts; a result in $FLOCKWORK_RESULT_FILE at the end replaces it. When
    /// the command returns, other nodes have stored the result too
    Result {
        /// File with the result, up to 64 KiB; - for standard input
        #[arg(value_name = "FILE|-")]
        file: String,
    },
    /// End this attempt and begin the job again, perhaps on another node. This counts as no failure
    Requeue,
    /// Run a shell command on another node of this job, as ssh would. Only rank 0 of a job with --nodes can
    Rsh {
        /// The rank, or the name or the address of its node
        #[arg(value_name = "HOST")]
        host: String,
        /// The command
        #[arg(value_name = "CMD", required = true, trailing_var_arg = true, allow_hyphen_values = true)]
        command: Vec<String>,
    },
    /// Run the tasks of a job that has several; only the node starts this command
    #[command(hide = true, name = TASKS_ARGUMENT)]
    RunTasks,
}

/// The address and the token for reports to the job's node.
#[derive(Debug)]
pub struct PodApi {
    url: String,
    token: String,
    /// Created with the first report.
    client: OnceLock<reqwest::Client>,
}

impl PodApi {
    /// Reads the environment that the node set for this job.
    pub fn of_this_job() -> Result<Self, Failure> {
        match (variable("FLOCKWORK_POD_URL"), variable("FLOCKWORK_POD_TOKEN")) {
            (Some(url), Some(token)) => Ok(Self { url, token, client: OnceLock::new() }),
            _ => Err(Failure::usage(
                "this is not running inside a job: FLOCKWORK_POD_URL and FLOCKWORK_POD_TOKEN are not set",
            )
            .with_hint("only jobs can use it, for instance `flockwork run -- flockwork pod heartbeat`")),
        }
    }

    /// Sends a report to the node, and returns its answer.
    ///
    /// # Errors
    /// The node does not answer, or refuses the report.
    pub async fn send(&self, kind: &str, body: Vec<u8>) -> Result<Answer, Failure> {
        self.answer_to(self.request(kind)?.timeout(ANSWER_TIMEOUT).body(body)).await
    }

    /// Begins a request. It has no time limit, because a checkpoint can have any size.
    fn request(&self, kind: &str) -> Result<reqwest::RequestBuilder, Failure> {
        let client = match self.client.get() {
            Some(client) => client,
            None => {
                // The node is on this machine, so the proxy settings of the environment must not apply. It
                // speaks plain HTTP, so the client loads no certificates, which a small image lacks.
                let client = reqwest::Client::builder().no_proxy().tls_certs_only([]).build();
                let client = client.map_err(unreachable)?;
                self.client.get_or_init(|| client)
            }
        };
        Ok(client.post(format!("{}?kind={kind}", self.url)).bearer_auth(&self.token))
    }

    async fn answer_to(&self, request: reqwest::RequestBuilder) -> Result<Answer, Failure> {
        read_answer(request.send().await.map_err(unreachable)?).await
    }
}

async fn read_answer(response: reqwest::Response) -> Result<Answer, Failure> {
    let status = response.status();
    let text = response.text().await.map_err(unreachable)?;
    let answer: Answer = serde_json::from_str(&text).unwrap_or_default();
    if !status.is_success() {
        let kind = match status.as_u16() {
            503 | 507 => Kind::Unreachable,
            500 => Kind::Internal,
            _ => Kind::Refused,
        };
        let (message, hint) = match answer.error {
            Some(ErrorMessage { message, hint }) => (message, hint),
            None => (format!("the node answered {status}"), None),
        };
        return Err(Failure { hint, ..Failure::new(kind, message) });
    }
    Ok(answer)
}

fn unreachable(error: reqwest::Error) -> Failure {
    Failure::new(Kind::Unreachable, format!("the node that runs this job does not answer: {error}"))
}

/// The time limit of a running job after `flockwork update`.
#[derive(Debug, Deserialize)]
pub struct ChangedTimeLimit {
    /// `None` if the limit was removed.
    pub seconds: Option<u64>,
}

/// The used fields of the node's answer.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Answer {
    pub time_limit: Option<ChangedTimeLimit>,
    /// Whether the OOM killer has ended a process of this attempt.
    lost_process: bool,
    stored: Option<u32>,
    wanted: Option<u32>,
    file: Option<FileRef>,
    error: Option<ErrorMessage>,
}

#[derive(Debug, Deserialize)]
struct ErrorMessage {
    message: String,
    #[serde(default)]
    hint: Option<String>,
}

/// Runs a command of `flockwork pod`.
pub fn pod(command: PodCommand) -> Outcome {
    let api = PodApi::of_this_job()?;
    let (kind, body) = match command {
        PodCommand::Heartbeat => ("heartbeat", Vec::new()),
        PodCommand::Progress { fraction, message } => {
            ("progress", json!({"fraction": fraction, "message": message}).to_string().into_bytes())
        }
        PodCommand::Checkpoint { file } => {
            return runtime()?.block_on(checkpoint::save(&api, &file)).map(|answer| exit_code(&answer));
        }
        PodCommand::Result { file } => ("result", read(&file, MAX_RESULT_BYTES)?),
        PodCommand::Requeue => ("requeue", Vec::new()),
        PodCommand::Rsh { host, command } => {
            let runtime = runtime()?;
            let outcome = runtime.block_on(remote::rsh(&host, &command));
            // A thread may still wait for standard input.
            runtime.shutdown_background();
            return outcome;
        }
        PodCommand::RunTasks => return job_tasks::run(api),
    };
    runtime()?.block_on(post(&api, kind, body))
}

fn runtime() -> Result<tokio::runtime::Runtime, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| Failure::internal(format!("cannot start the runtime: {error}")))
}

/// Ends this attempt and begins the job again.
pub async fn requeue() -> Outcome {
    post(&PodApi::of_this_job()?, "requeue", Vec::new()).await
}

/// Reads a number from 0 to 1.
fn fraction(text: &str) -> Result<f64, String> {
    let fraction = text.parse().ok().filter(|fraction| (0.0..=1.0).contains(fraction));
    fraction.ok_or_else(|| format!("`{text}` is not a fraction: write a number from 0 to 1"))
}

/// Reads a file with at most `limit_bytes` bytes.
fn read(file: &str, limit_bytes: u64) -> Result<Vec<u8>, Failure> {
    let unreadable = |error: std::io::Error| Failure::usage(format!("cannot read {file}: {error}"));
    let mut content = Vec::new();
    let read = if file == "-" {
        std::io::stdin().lock().take(limit_bytes + 1).read_to_end(&mut content)
    } else {
        std::fs::File::open(file).and_then(|file| file.take(limit_bytes + 1).read_to_end(&mut content))
    };
    read.map_err(unreadable)?;
    if content.len() as u64 > limit_bytes {
        return Err(Failure::new(Kind::Refused, format!("{file} is too large: the limit is {limit_bytes} bytes"))
            .with_hint("store large data where every node can read it, and save its path"));
    }
    Ok(content)
}

async fn post(api: &PodApi, kind: &str, body: Vec<u8>) -> Outcome {
    Ok(exit_code(&api.send(kind, body).await?))
}

/// Says if too few nodes have stored a report.
fn exit_code(answer: &Answer) -> u8 {
    if let (Some(stored), Some(wanted)) = (answer.stored, answer.wanted)
        && stored < wanted
    {
        note(&format!("saved on {stored} of {wanted} nodes: the others did not answer in time"));
        return exit::LESS_DURABLE;
    }
    exit::SUCCESS
}

//! Runs a command in another rank of this job, and stands in for it on rank 0.
//!
//! - The command gets the streams, the signals and the variables of this process, which ends with its exit code.
//! - `inheritance` adapts the variables and paths to the other rank.

use super::inheritance::Inheritance;
use flockwork_client::output::error::{Failure, Outcome};
use flockwork_client::signals::caught::CaughtSignals;
use flockwork_io::tunnel::{Message, PROTOCOL, Tunnel};
use reqwest::StatusCode;
use reqwest::header::{CONNECTION, UPGRADE};
use serde_json::json;

use super::{PodApi, unreachable};
use crate::tunnels::remote_process::show_output;

/// `flockwork pod rsh`. As with ssh, a shell reads the words. If the directory is missing, it stays in that of the rank.
pub(super) async fn rsh(host: &str, words: &[String]) -> Outcome {
    run(host, "2>/dev/null", "/bin/sh -c", vec![words.join(" ")]).await
}

/// Runs the program of the node in the present directory of the rank `host`.
pub async fn run_flockwork(host: &str, arguments: Vec<String>) -> Outcome {
    run(host, "|| exit", r#""${FLOCKWORK_PROGRAM:-flockwork}""#, arguments).await
}

/// `after_cd` and `program` are shell code.
async fn run(host: &str, after_cd: &str, program: &str, arguments: Vec<String>) -> Outcome {
    let api = PodApi::of_this_job()?;
    let Inheritance { env, setup, dir, exec } = Inheritance::of_this_process()?;
    let shell =
        ["/bin/sh", "-c", &format!("{setup}cd {dir} {after_cd}\n{exec} {program} \"$@\""), "sh"].map(str::to_owned);
    let command: Vec<String> = shell.into_iter().chain(arguments).collect();
    let body = json!({"host": host, "command": command, "env": env});
    let request = api.request("command")?.header(CONNECTION, "upgrade").header(UPGRADE, PROTOCOL).json(&body);
    let response = request.send().await.map_err(unreachable)?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        super::read_answer(response).await?;
        return Err(Failure::internal("the node has not opened a tunnel"));
    }
    let mut signals = CaughtSignals::new()?;
    let Tunnel { sender, receiver } = Tunnel::over(response.upgrade().await.map_err(unreachable)?);
    let input = async {
        sender.send_all(tokio::io::stdin()).await;
        std::future::pending::<!>().await
    };
    let pass_signals = async {
        loop {
            sender.send(Message::Signal(signals.next().await.as_raw() as u8)).await;
        }
    };
    tokio::select! {
        code = show_output(receiver, false) => code,
        never = input => never,
        never = pass_signals => never,
    }
}

//! Runs a command in another rank of this job, and stands in for it on rank 0.
//!
//! - The command gets the streams, the signals and the variables of this process, which ends with its exit code.
//! - Variables that describe this node stay here. The other rank has its own.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::{Path, PathBuf};

use flockwork_io::tunnel::{Message, PROTOCOL, Tunnel};
use reqwest::StatusCode;
use reqwest::header::{CONNECTION, UPGRADE};
use serde_json::json;

use super::{PodApi, unreachable};
use crate::compat::slurm::{CaughtSignals, DEVICE_VARIABLES};
use crate::output::error::{Failure, Outcome};
use crate::tunnels::remote_process::show_output;

/// Enters the directory in `$0`, which may be relative to that of the job, and runs the other arguments.
const ENTER_AND_RUN: &str = r#"cd "$FLOCKWORK_TMPDIR" && cd "$0" && exec "$@""#;

/// Like [`ENTER_AND_RUN`] for a command line. If the directory is missing, it stays in that of the rank.
const TRY_TO_ENTER_AND_RUN: &str =
    r#"cd "$(cd "$FLOCKWORK_TMPDIR" && cd "$0" 2>/dev/null && pwd || echo .)" && exec /bin/sh -c "$1""#;

/// `flockwork pod rsh`. As with ssh, a shell reads the words.
pub(super) async fn rsh(host: &str, words: &[String]) -> Outcome {
    let shell = ["/bin/sh", "-c", TRY_TO_ENTER_AND_RUN, &working_directory()?, &words.join(" ")];
    run(host, shell.map(str::to_owned).into()).await
}

/// Runs `command` in the present directory of the rank `host`.
pub(crate) async fn run_in_same_directory(host: &str, command: Vec<String>) -> Outcome {
    let shell = ["/bin/sh", "-c", ENTER_AND_RUN, &working_directory()?].map(str::to_owned);
    run(host, shell.into_iter().chain(command).collect()).await
}

/// Returns the present directory. A path in the job's own directory is relative, because each rank has another one.
fn working_directory() -> Result<String, Failure> {
    let here = std::env::current_dir()?;
    let own = std::env::var_os("FLOCKWORK_TMPDIR").and_then(|dir| PathBuf::from(dir).canonicalize().ok());
    let relative = own.and_then(|own| Some(Path::new(".").join(here.strip_prefix(own).ok()?)));
    Ok(relative.unwrap_or(here).to_string_lossy().into_owned())
}

async fn run(host: &str, command: Vec<String>) -> Outcome {
    let api = PodApi::of_this_job()?;
    let variables =
        std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    let body = json!({"host": host, "command": command, "env": portable(variables.collect())});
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
        std::future::pending::<Infallible>().await
    };
    let pass_signals = async {
        loop {
            sender.send(Message::Signal(signals.next().await.as_raw() as u8)).await;
        }
    };
    tokio::select! {
        code = show_output(receiver, false) => code,
        never = input => match never {},
        never = pass_signals => never,
    }
}

/// Removes the variables that are valid only on this node.
fn portable(mut variables: BTreeMap<String, String>) -> BTreeMap<String, String> {
    let own_dirs: Vec<String> =
        ["FLOCKWORK_TMPDIR", "FLOCKWORK_CACHE_DIR"].iter().filter_map(|name| variables.get(*name).cloned()).collect();
    let is_own_path = |value: &str| own_dirs.iter().any(|dir| Path::new(value).starts_with(dir));
    if let Some(path) = variables.get_mut("PATH") {
        *path = path.split(':').filter(|dir| !is_own_path(dir)).collect::<Vec<_>>().join(":");
    }
    let interface = variables.get("FLOCKWORK_INTERFACE").cloned();
    variables.retain(|name, value| {
        !(name.starts_with("FLOCKWORK_") && !name.starts_with("FLOCKWORK_SLURM_")
            || DEVICE_VARIABLES.contains(&name.as_str())
            || ["PET_NODE_RANK", "OMPI_MCA_orte_default_hostfile"].contains(&name.as_str())
            || name == "GLOO_SOCKET_IFNAME" && interface.as_ref() == Some(value)
            || is_own_path(value))
    });
    variables
}

#[cfg(test)]
mod tests {
    use super::*;

    fn passed(variables: &str) -> String {
        let pairs = variables.split(' ').filter_map(|pair| pair.split_once('='));
        let passed = portable(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect());
        passed.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn values_of_the_node_stay_and_those_of_the_user_are_passed() {
        let of_node = "FLOCKWORK_TMPDIR=/w/1 FLOCKWORK_INTERFACE=eth0 CUDA_VISIBLE_DEVICES=3";
        assert_eq!(passed(&format!("{of_node} TMPDIR=/w/1 GLOO_SOCKET_IFNAME=eth0 PATH=/w/1/bin:/bin")), "PATH=/bin");
        assert_eq!(
            passed(&format!("{of_node} TMPDIR=/w/10 GLOO_SOCKET_IFNAME=ib0")),
            "GLOO_SOCKET_IFNAME=ib0 TMPDIR=/w/10"
        );
    }
}

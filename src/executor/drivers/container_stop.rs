//! Asks all processes of a container to end, and keeps the container alive until they have.
//!
//! Docker signals only the first process, and kills all others when that one ends. So the node pauses Docker's init, and a
//! shell in the container signals the rest. An image without a shell has no wrapper script, and gets Docker's signal.

use bollard::errors::Error;
use bollard::exec::StartExecResults;
use bollard::models::ExecConfig;
use bollard::query_parameters::KillContainerOptions;
use futures_util::StreamExt;

use super::docker::{call, error_text};
use flockwork_io::log::debug;

/// Signals all processes except init and itself, and exits when these have ended.
const SCRIPT: &str = r#"
kill -TERM -1; kill -CONT -1
any_left() {
    for dir in /proc/[0-9]*; do
        case ${dir#/proc/} in 1 | $$) continue ;; esac
        read -r stat <"$dir/stat" || continue
        case ${stat##*) } in [ZX]*) ;; *) return 0 ;; esac
    done
    return 1
}
while any_left || any_left; do sleep 0.1 || sleep 1; done 2>/dev/null
"#;

/// Returns when only init is left, or at once if the container has no shell.
pub(super) async fn ask_to_end(client: &bollard::Docker, name: &str) {
    let log = |error: Error| debug!(name, error = %error_text(&error), "cannot ask a container to end");
    send(client, name, "SIGSTOP").await.unwrap_or_else(log);
    run_script(client, name).await.unwrap_or_else(log);
    for signal in ["SIGCONT", "SIGTERM"] {
        send(client, name, signal).await.unwrap_or_else(log);
    }
}

/// Sends a signal to the first process.
pub(super) async fn send(client: &bollard::Docker, name: &str, signal: &str) -> Result<(), Error> {
    call(client.kill_container(name, Some(KillContainerOptions { signal: signal.to_owned() }))).await
}

async fn run_script(client: &bollard::Docker, name: &str) -> Result<(), Error> {
    let cmd = Some(["/bin/sh", "-c", SCRIPT].map(str::to_owned).into());
    let config = ExecConfig { cmd, attach_stdout: Some(true), ..ExecConfig::default() };
    let id = call(client.create_exec(name, config)).await?.id;
    if let StartExecResults::Attached { mut output, input: _input } = call(client.start_exec(&id, None)).await? {
        while let Some(Ok(_)) = output.next().await {}
    }
    Ok(())
}

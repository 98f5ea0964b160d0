//! Connects tunnels to a container through Docker: to a further command, or to the container's own terminal.

use std::path::PathBuf;
use std::time::Duration;

use bollard::container::{AttachContainerResults, LogOutput};
use bollard::errors::Error;
use bollard::exec::{StartExecOptions, StartExecResults};
use bollard::models::ExecConfig;
use bollard::query_parameters::{
    InspectContainerOptions, KillContainerOptions, ResizeContainerTTYOptions, ResizeExecOptions,
};
use futures_util::future::ready;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};
use rustix::process::Pid;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::docker_terminal;
use super::process_io::{ProcessIo, Resize, failure};
use crate::drivers::docker::{call, error_text};
use crate::reaping::pod_marker::{self, PodMarker};
use flockwork_io::tunnel::{MAX_CONTENT_BYTES, Message};
use flockwork_model::tunnel::{Terminal, WindowSize};

/// Docker has no request that waits for a command, so the node asks in this interval after the end of its output.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The container of a running pod.
#[derive(Debug, Clone)]
pub(crate) struct RunningContainer {
    pub(crate) client: bollard::Docker,
    pub(crate) socket: Option<PathBuf>,
    pub(crate) name: String,
    pub(crate) marker: PodMarker,
    /// Cancelled when the pod has ended.
    pub(crate) ended: CancellationToken,
}

impl RunningContainer {
    /// Starts a command. Docker gives it the user, directory, environment and limits of the container.
    pub(super) async fn exec(&self, command: Vec<String>, terminal: Option<Terminal>) -> Result<ProcessIo, String> {
        let refused = |error: Error| format!("Docker cannot start the command: {}", error_text(&error));
        let tty = terminal.is_some();
        let config = ExecConfig {
            cmd: Some(command),
            env: terminal.as_ref().map(|terminal| vec![format!("TERM={}", terminal.name)]),
            tty: Some(tty),
            console_size: terminal.as_ref().map(|Terminal { size, .. }| vec![size.rows.into(), size.columns.into()]),
            attach_stdin: Some(true),
            attach_stdout: Some(true),
            attach_stderr: Some(true),
            ..ExecConfig::default()
        };
        let id = call(self.client.create_exec(&self.name, config)).await.map_err(refused)?.id;
        let options = StartExecOptions { detach: false, tty, output_capacity: Some(MAX_CONTENT_BYTES) };
        let started = if tty {
            let opened =
                call(docker_terminal::open(self.socket.as_deref(), &format!("/exec/{id}/start"), r#"{"Tty": true}"#))
                    .await;
            opened.map(|AttachContainerResults { output, input }| StartExecResults::Attached { output, input })
        } else {
            call(self.client.start_exec(&id, Some(options))).await
        };
        let StartExecResults::Attached { output, input } = started.map_err(refused)? else {
            return Err("Docker has started the command without its streams".to_owned());
        };
        let resize = match terminal {
            Some(terminal) => Some(self.resizer(Some(id.clone()), terminal.size).await),
            None => None,
        };
        let hang_up = Some(self.on_hang_up(self.clone().hang_up_command(id.clone())));
        Ok(ProcessIo {
            input,
            output: messages_of(output),
            resize,
            end: self.clone().end_of(id).boxed(),
            hang_up,
            signals: None,
        })
    }

    /// Returns the streams of the container's own terminal.
    pub(crate) async fn terminal(&self, attached: AttachContainerResults, size: WindowSize) -> ProcessIo {
        let (resize, Self { client, name, .. }) = (self.resizer(None, size).await, self.clone());
        let options = KillContainerOptions { signal: "SIGHUP".to_owned() };
        let hang_up = self.on_hang_up(async move { drop(call(client.kill_container(&name, Some(options))).await) });
        let process = ProcessIo::until(&self.ended, attached.input, messages_of(attached.output), Some(resize));
        ProcessIo { hang_up: Some(hang_up), ..process }
    }

    /// The first process of the container, as Docker's machine numbers it.
    pub(super) async fn first_process(&self) -> Option<Pid> {
        let found = call(self.client.inspect_container(&self.name, None::<InspectContainerOptions>)).await.ok()?;
        Pid::from_raw(found.state?.pid?.try_into().ok()?)
    }

    /// Sets the size of the terminal of a command or of the container, and returns the function for later changes.
    async fn resizer(&self, command: Option<String>, first: WindowSize) -> Resize {
        let container = self.clone();
        let resize = move |size: WindowSize| {
            let (Self { client, name, .. }, command) = (container.clone(), command.clone());
            let (h, w) = (size.rows.into(), size.columns.into());
            let resizing = async move {
                match command {
                    Some(id) => call(client.resize_exec(&id, ResizeExecOptions { h, w })).await,
                    None => call(client.resize_container_tty(&name, ResizeContainerTTYOptions { h, w })).await,
                }
            };
            // A process that has ended needs no size.
            resizing.map(drop).boxed()
        };
        resize(first).await;
        Box::new(resize)
    }

    /// Runs `action` when the guard is dropped, unless the pod has ended.
    fn on_hang_up(&self, action: impl Future<Output = ()> + Send + 'static) -> DropGuard {
        let hung_up = CancellationToken::new();
        tokio::spawn(self.ended.clone().run_until_cancelled_owned(hung_up.clone().cancelled_owned().then(|()| action)));
        hung_up.drop_guard()
    }

    /// Docker cannot send a signal to a command, so the node does that if it has the permission.
    async fn hang_up_command(self, id: String) {
        let running = call(self.client.inspect_exec(&id)).await.ok().filter(|found| found.running == Some(true));
        let Some(process) = running.and_then(|found| Pid::from_raw(found.pid?.try_into().ok()?)) else { return };
        tokio::task::spawn_blocking(move || {
            if pod_marker::has_marker(process, &self.marker) {
                let signal = rustix::process::Signal::HUP;
                let _ = rustix::process::kill_process_group(process, signal)
                    .or_else(|_| rustix::process::kill_process(process, signal));
            }
        });
    }

    async fn end_of(self, id: String) -> Vec<Message> {
        while let Ok(found) = call(self.client.inspect_exec(&id)).await {
            if let Some(code) = found.exit_code.filter(|_| found.running != Some(true)) {
                return vec![Message::Exited(u8::try_from(code).unwrap_or(u8::MAX))];
            }
            tokio::time::sleep(EXIT_POLL_INTERVAL).await;
        }
        failure(137, "the container of the job has ended, or Docker does not answer")
    }
}

fn messages_of(output: BoxStream<'static, Result<LogOutput, Error>>) -> BoxStream<'static, Message> {
    let split = |piece: LogOutput| {
        let wrap = if matches!(piece, LogOutput::StdErr { .. }) { Message::Stderr } else { Message::Data };
        let bytes = piece.into_bytes();
        stream::iter(bytes.chunks(MAX_CONTENT_BYTES).map(|part| wrap(bytes.slice_ref(part))).collect::<Vec<_>>())
    };
    output.scan((), |(), piece| ready(piece.ok())).flat_map(split).boxed()
}

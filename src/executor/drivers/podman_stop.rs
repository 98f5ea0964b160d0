//! Tells the container driver that Podman stops a container.
//!
//! `podman stop` sends no `kill` event, and drops its `stop` event if another process sees the exit first. The only trace
//! is the status `stopping`, which ends with the container. So the node makes that status last:
//!
//! 1. The container's stop signal is SIGSTOP. It pauses only the init process, and so keeps the container from ending.
//! 2. The node sees the status, sends the stop signal of the image, and continues init.
//!
//! If the node is too late, Podman kills the container. So a stop never looks like a success.

use bollard::query_parameters::InspectImageOptions;
use std::path::Path;
use std::time::Duration;

use bollard::errors::Error;
use bollard::models::ContainerCreateBody;

use super::container_state::ContainerState;
use super::container_stop;
use super::docker::{call, error_text};
use flockwork_io::log::debug;

/// A lower value passes the signal on sooner, and costs Podman more time for each running container.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The time between the stop signal and SIGKILL if the job names none, as with Docker.
const DEFAULT_GRACE_SECONDS: i64 = 10;

/// Makes a stop of the new container wait for the node, without shortening the job's grace period.
pub(super) fn hold_stops(body: &mut ContainerCreateBody) {
    let delay = (POLL_INTERVAL * 2).as_secs().cast_signed();
    body.stop_signal = Some("SIGSTOP".to_owned());
    body.stop_timeout = Some(body.stop_timeout.unwrap_or(DEFAULT_GRACE_SECONDS).saturating_add(delay));
}

/// Returns when a stop has begun, or else never.
pub(super) async fn wait_for_stop(socket: Option<&Path>, name: &str) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if ContainerState::in_podman(socket, name).await.is_ok_and(|state| state.is_stopping()) {
            return;
        }
    }
}

/// Lets a held stop reach the job. Runs until it is dropped.
pub(super) async fn release_stop(client: bollard::Docker, name: String, image: String) {
    let of_image = call(client.inspect_image(&image, None::<InspectImageOptions>))
        .await
        .ok()
        .and_then(|image| image.config?.stop_signal);
    let stop_signal = of_image.as_deref().filter(|signal| !signal.is_empty()).unwrap_or("SIGTERM");
    let log = |error: Error| debug!(name, error = %error_text(&error), "cannot pass a stop on to a container");
    container_stop::send(&client, &name, stop_signal).await.unwrap_or_else(log);
    // Podman sets the status before it sends SIGSTOP, so the first SIGCONT can come too early.
    loop {
        container_stop::send(&client, &name, "SIGCONT").await.unwrap_or_else(log);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

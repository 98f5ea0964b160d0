//! Runs a script as root on one directory, through Docker, for a node without root.
//!
//! - The container has an empty image and the programs of this machine. The image of a job may lack a shell, and may come
//!   from a person whose programs must not run as root.
//! - Only the directory is writable, so a link that a job has planted there leads to nothing that can be changed.

use std::path::Path;
use std::time::Duration;

use bollard::errors::Error;
use bollard::models::{ContainerCreateBody, HostConfig, Mount, MountBindOptions, MountType};
use bollard::query_parameters::{CreateImageOptions, InspectImageOptions, WaitContainerOptions};
use bytes::Bytes;
use futures_util::StreamExt;

use super::docker::{call, status_of};
use crate::context::Core;

const IMAGE: &str = "localhost/flockwork-empty:1";
const EMPTY_TAR: &[u8] = &[0; 1_024];
const MOUNT_DIR: &str = "/flockwork";
const PROGRAM_DIRS: [&str; 5] = ["/usr", "/bin", "/lib", "/lib64", "/etc/alternatives"];

/// Enough for millions of files.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(600);

/// Concurrent imports would leave images without a name.
static IMPORT: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// Runs `script` in `dir`, and waits for its end. The caller checks the effect, because Docker may have forgotten the exit code.
pub(super) async fn run(
    core: &Core,
    client: &bollard::Docker,
    dir: &Path,
    script: &str,
    arguments: Vec<String>,
) -> Result<(), Error> {
    call(import_image(client)).await?;
    let body = request(dir, script, arguments);
    let starter = client.clone();
    // Docker removes the container only after a start, so no cancellation may come between the two requests.
    let starting = core.tasks.spawn(async move {
        let id = call(starter.create_container(None, body)).await?.id;
        call(starter.start_container(&id, None)).await?;
        Ok::<String, Error>(id)
    });
    let id = starting.await.unwrap_or(Err(Error::RequestTimeoutError))?;
    let options = WaitContainerOptions { condition: "not-running".to_owned() };
    let mut ends = std::pin::pin!(client.wait_container(&id, Some(options)));
    match tokio::time::timeout(SCRIPT_TIMEOUT, ends.next()).await {
        Ok(Some(Err(Error::DockerContainerWaitError { .. }))) => Ok(()),
        Ok(Some(Err(error))) if status_of(&error) != Some(404) => Err(error),
        Ok(_) => Ok(()),
        Err(_) => {
            core.docker.remove(client, &id).await;
            Err(Error::RequestTimeoutError)
        }
    }
}

async fn import_image(client: &bollard::Docker) -> Result<(), Error> {
    let _turn = IMPORT.lock().await;
    if client.inspect_image(IMAGE, None::<InspectImageOptions>).await.is_ok() {
        return Ok(());
    }
    let options = CreateImageOptions {
        from_src: Some("-".to_owned()),
        repo: Some(IMAGE.to_owned()),
        ..CreateImageOptions::default()
    };
    let files = bollard::body_full(Bytes::from_static(EMPTY_TAR));
    let mut steps = std::pin::pin!(client.create_image(Some(options), Some(files), None));
    while let Some(step) = steps.next().await {
        step?;
    }
    Ok(())
}

fn request(dir: &Path, script: &str, arguments: Vec<String>) -> ContainerCreateBody {
    let programs = PROGRAM_DIRS.into_iter().filter(|path| Path::new(path).exists());
    let mut mounts: Vec<Mount> = programs.map(|path| Mount { read_only: Some(true), ..bind(path, path) }).collect();
    mounts.push(bind(&dir.to_string_lossy(), MOUNT_DIR));
    ContainerCreateBody {
        image: Some(IMAGE.to_owned()),
        cmd: Some([owned(&["/bin/sh", "-c", script, "sh"]), arguments].concat()),
        env: Some(owned(&["PATH=/usr/bin:/bin"])),
        user: Some("0:0".to_owned()),
        working_dir: Some(MOUNT_DIR.to_owned()),
        network_disabled: Some(true),
        host_config: Some(HostConfig {
            mounts: Some(mounts),
            auto_remove: Some(true),
            network_mode: Some("none".to_owned()),
            readonly_rootfs: Some(true),
            readonly_paths: Some(owned(&["/proc"])),
            cap_drop: Some(owned(&["ALL"])),
            cap_add: Some(owned(&["CHOWN", "DAC_OVERRIDE", "FOWNER"])),
            security_opt: Some(owned(&["no-new-privileges"])),
            ..HostConfig::default()
        }),
        ..ContainerCreateBody::default()
    }
}

fn bind(source: &str, target: &str) -> Mount {
    Mount {
        typ: Some(MountType::BIND),
        source: Some(source.to_owned()),
        target: Some(target.to_owned()),
        // Mounts below a read-only one would be writable.
        bind_options: Some(MountBindOptions { non_recursive: Some(true), ..MountBindOptions::default() }),
        ..Mount::default()
    }
}

fn owned(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

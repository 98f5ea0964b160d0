//! Turns the process of a service into `flockwork node`, with the settings that `flockwork add` has stored.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use flockwork_client::output::error::{Failure, Kind};
use flockwork_client::settings::node::JOIN_VARIABLE;
use flockwork_io::private;
use flockwork_model::invite::Invite;

use super::node_options;
use super::service_files::{ServiceFiles, ServiceSettings, cannot_write};
use crate::node::addresses::has_route;
use crate::node::start_hints::SERVICE_VARIABLE;

const NODE_WORDS: [&str; 3] = ["node", "--output", "json"];

/// Replaces this process by the node. Returns only after a failure.
pub(super) fn become_node(files: &ServiceFiles) -> Failure {
    match node_command(files) {
        Ok(mut command) => {
            let error = command.exec();
            Failure::new(Kind::Failed, format!("cannot start {}: {error}", files.program().display()))
        }
        Err(failure) => failure,
    }
}

fn node_command(files: &ServiceFiles) -> Result<Command, Failure> {
    let Some(settings) = files.read_settings()? else {
        return Err(Failure::usage("this machine has no settings for a node").with_hint("add it with `flockwork add`"));
    };
    let path = files.announcement();
    let announcement = private::file_options().write(true).create(true).truncate(true).open(&path);
    let announcement = announcement.map_err(cannot_write(&path))?;
    // After a boot, a service of a user or of cron can start before the network. The node would choose loopback then.
    let members = parse_invite(&settings.invite)?.map(|invite| invite.addresses).unwrap_or_default();
    if !members.is_empty() && !members.iter().any(|member| has_route(member)) {
        let message = format!("this machine has no route to the cluster at {}", members.join(", "));
        return Err(Failure::new(Kind::Unreachable, message));
    }
    let mut command = with_settings(&files.program(), &NODE_WORDS, &settings, files);
    command.stdout(announcement);
    Ok(command)
}

pub(super) fn parse_invite(text: &str) -> Result<Option<Invite>, Failure> {
    (!text.is_empty())
        .then(|| text.parse())
        .transpose()
        .map_err(|error| Failure::usage(format!("the invite of the service: {error}")))
}

/// Returns a call of `program` with the options and the environment of the node.
pub(super) fn with_settings(
    program: &Path,
    subcommand: &[&str],
    settings: &ServiceSettings,
    files: &ServiceFiles,
) -> Command {
    let mut command = Command::new(program);
    command.args(subcommand).args(node_options::with_defaults(&settings.defaults, &settings.options));
    // Only the first start has the variables of a login. The node must be the same one after a reboot.
    for name in std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
        let is_setting = name.starts_with("FLOCKWORK_") && !["FLOCKWORK_LOG", "FLOCKWORK_LOG_FORMAT"].contains(&&*name);
        if is_setting || name.starts_with("SSH_") || name.starts_with("XDG_") && name.ends_with("_HOME") {
            command.env_remove(name);
        }
    }
    command.envs(&settings.variables).env(SERVICE_VARIABLE, "1");
    command.env(JOIN_VARIABLE, &settings.invite).env("PATH", &settings.path).current_dir(&files.home);
    command
}

/// Returns the call of `program` with which the node of this process would start now.
pub fn restart_command(program: &Path) -> Result<Command, Failure> {
    let files = std::env::var_os(SERVICE_VARIABLE).map(|_| ServiceFiles::of_user()).transpose()?;
    let settings = files.as_ref().map(ServiceFiles::read_settings).transpose()?.flatten();
    let mut command = Command::new(program);
    match files.zip(settings) {
        Some((files, settings)) => command = with_settings(program, &NODE_WORDS, &settings, &files),
        None => _ = command.args(std::env::args_os().skip(1)),
    }
    command.arg0(std::env::args_os().next().unwrap_or_default());
    Ok(command)
}

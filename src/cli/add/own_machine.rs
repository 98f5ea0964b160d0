//! `flockwork node --install` gives this machine the service that `flockwork add` gives to others.

use std::path::{Path, PathBuf};

use clap::ArgMatches;

use super::command::{print_result, result_json};
use super::installer;
use super::messages::InstallRequest;
use crate::node::options::NodePlan;
use crate::output::error::{Outcome, exit};
use crate::output::render::{OutputForm, note};
use crate::session::Session;
use crate::settings::config::Source;

const HOST: &str = "this machine";

pub(crate) fn install(session: &Session, plan: &NodePlan, matches: &ArgMatches) -> Outcome {
    let mut options = plan.option_words();
    // The service has another working directory, and none of this shell's variables.
    let absolute =
        |option: &str, path: &Path| std::path::absolute(path).map(|path| format!("--{option}={}", path.display()));
    if plan.settings.data_dir.source != Source::Default || std::env::var_os("XDG_DATA_HOME").is_some() {
        options.push(absolute("data-dir", &plan.settings.data_dir.value)?);
    }
    options.extend(matches.get_one::<PathBuf>("config").map(|file| absolute("config", file)).transpose()?);
    options.extend(plan.settings.insecure.value.then(|| "--insecure".to_owned()));
    let invite = plan.join.as_ref().map(ToString::to_string).unwrap_or_default();
    note("installing the service, and waiting for the node");
    let node = Ok(installer::start_node(InstallRequest { invite, cluster_options: Vec::new(), options })?);
    if session.printer.form == OutputForm::Json {
        session.printer.json(&result_json(HOST, &node))?;
    }
    print_result(session.printer, HOST, &node)?;
    Ok(exit::SUCCESS)
}

pub(crate) fn uninstall(session: &Session) -> Outcome {
    installer::remove_service()?;
    if session.printer.is_for_people() {
        session.printer.message("the node has stopped, and will not start again; its data directory stays")?;
    }
    Ok(exit::SUCCESS)
}

//! `flockwork node --install` gives this machine the service that `flockwork add` gives to others.

use std::path::{Path, PathBuf};

use clap::ArgMatches;
use flockwork_client::output::error::{Outcome, exit};
use flockwork_client::output::render::{OutputForm, note};
use flockwork_client::session::Session;
use flockwork_client::settings::config::Source;

use super::command::{print_result, result_json};
use super::installer;
use super::messages::InstallRequest;
use super::service_files::ServiceFiles;
use crate::node::options::NodePlan;

const HOST: &str = "this machine";

pub fn install(session: &Session, plan: &NodePlan, matches: &ArgMatches) -> Outcome {
    let (data_dir, insecure) = (&plan.settings.data_dir, &plan.settings.insecure);
    let config = matches.get_one::<PathBuf>("config");
    let names_dir = data_dir.source != Source::Default && (data_dir.source != Source::File || config.is_some());
    let is_first = ServiceFiles::of_user()?.read_settings()?.is_none();
    // Otherwise the service keeps its directory, and the plan may have read the options of another node.
    let chooses_dir = is_first || names_dir;
    let mut options = if chooses_dir { plan.remembered.words() } else { plan.remembered.given_words() };
    if is_first {
        plan.remembered.report();
    } else if matches.get_flag("reset_options") {
        options.push("--reset-options".to_owned());
    }
    // The service has another working directory, and none of this shell's variables.
    let absolute =
        |option: &str, path: &Path| std::path::absolute(path).map(|path| format!("--{option}={}", path.display()));
    if chooses_dir && (data_dir.source != Source::Default || std::env::var_os("XDG_DATA_HOME").is_some()) {
        options.push(absolute("data-dir", &data_dir.value)?);
    }
    options.extend(config.map(|file| absolute("config", file)).transpose()?);
    options.extend(insecure.value.then(|| "--insecure".to_owned()));
    let request = InstallRequest {
        invite: plan.join.as_ref().map(ToString::to_string).unwrap_or_default(),
        cluster_options: Vec::new(),
        options,
        set_elsewhere: config.map(|_| plan.remembered.replaced.clone()).unwrap_or_default(),
        command: None,
        new_cluster: None,
    };
    note("installing the service, and waiting for the node");
    let node = Ok(installer::start_node(request)?);
    if session.printer.form == OutputForm::Json {
        session.printer.json(&result_json(HOST, &node))?;
    }
    print_result(session.printer, HOST, &node)?;
    Ok(exit::SUCCESS)
}

pub fn uninstall(session: &Session) -> Outcome {
    installer::remove_service()?;
    if session.printer.is_for_people() {
        session.printer.message("the node has stopped, and will not start again; its data directory stays")?;
    }
    Ok(exit::SUCCESS)
}

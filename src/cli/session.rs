//! A session holds the settings that all commands share: addresses, token, output format and saved state.

use std::io;

use clap::ArgMatches;
use flockwork_model::id::{JobIdPrefix, ObjectId};
use serde_json::Value;

use super::client::{Client, Request, answers};
use super::output::error::Failure;
use super::output::json_array::JsonArray;
use super::output::render;
use super::output::render::{OutputForm, Printer};
use super::settings::config::{Setting, Source};
use super::settings::login::Login;
use super::settings::state::StateFolder;
use super::submit::hooks::Hooks;

/// The settings that all commands share.
#[derive(Debug)]
pub struct Session {
    pub(crate) addresses: Setting<Vec<String>>,
    /// The hooks of the settings file.
    pub(crate) hooks: Hooks,
    pub(crate) login: Option<Login>,
    pub printer: Printer,
    /// The results so far, if they are printed as one array.
    pub(crate) json_array: Option<JsonArray>,
    pub state: StateFolder,
}

impl Session {
    /// Returns a client of the nodes in `addresses`.
    pub(crate) fn client(&self) -> Result<Client, Failure> {
        let client = self.client_of(&self.addresses.value)?;
        let stored =
            self.login.as_ref().filter(|login| !login.is_from_environment && self.addresses.source == Source::Login);
        Ok(match stored {
            Some(login) => client.renewing(login.token.clone(), self.state.clone()),
            None => client,
        })
    }

    /// Returns a client of the nodes at these addresses. It checks who listens there, unless the user has named an address.
    pub(crate) fn client_of(&self, addresses: &[String]) -> Result<Client, Failure> {
        let client = Client::new(addresses, self.login.as_ref())?;
        let is_guessed = matches!(self.addresses.source, Source::Default | Source::LocalCluster);
        Ok(if is_guessed { client.with_guessed_addresses() } else { client })
    }

    /// Returns the job that `text` names as a part of a request path: an id or the beginning of one, and for a task of
    /// an array a point and its number. `last` is replaced by the id of the job that this user submitted last.
    pub(crate) fn name_in_path(&self, text: &str) -> Result<String, Failure> {
        if let Some(task) = text.strip_prefix("last").filter(|task| task.is_empty() || task.starts_with('.')) {
            let parts = self.state.last_parts()?;
            if task.is_empty() && parts.len() > 1 {
                let ids: Vec<String> = parts.iter().map(|part| render::short_id(&part.id.to_string())).collect();
                render::note(&format!("warning: `last` is only the last array of its list here: {}", ids.join(" ")));
            }
            let number = task.strip_prefix('.').and_then(|number| number.parse().ok()).unwrap_or(u32::MAX);
            let part = parts.iter().rfind(|part| part.first_task <= number).unwrap_or(&parts[0]);
            return Ok(format!("{}{task}", part.id));
        }
        let _: JobIdPrefix = text.parse().map_err(|error: flockwork_model::id::ParseIdError| {
            Failure::usage(error.to_string()).with_hint("`flockwork ps` lists the jobs; `last` is the newest from here")
        })?;
        Ok(text.to_ascii_lowercase())
    }

    /// Returns these names of jobs. If the newest submit was a list in several arrays, all of them replace `last`.
    pub(crate) fn with_whole_list(&self, names: &[String]) -> Result<Vec<String>, Failure> {
        let mut all = Vec::with_capacity(names.len());
        for name in names {
            match name.as_str() {
                "last" => all.extend(self.state.last_parts()?.iter().map(|part| part.id.to_string())),
                _ => all.push(name.clone()),
            }
        }
        Ok(all)
    }

    /// Returns the full id of the job that `text` names. Asks a node if `text` is only the beginning of an id.
    pub(crate) async fn resolve(&self, client: &Client, text: &str) -> Result<String, Failure> {
        let name = self.name_in_path(text)?;
        if name.parse::<ObjectId>().is_ok() {
            return Ok(name);
        }
        let job: answers::Job = client.read(&Request::get(format!("/v1/jobs/{name}"))).await?;
        Ok(job.id)
    }

    /// Collects the results from now on, if the command has got `--json-array`.
    pub(crate) fn begin_json_array(&mut self, matches: &ArgMatches) {
        if matches!(matches.try_get_one::<bool>("json_array"), Ok(Some(true))) {
            (self.json_array, self.printer) = (Some(JsonArray::default()), Printer::new(OutputForm::Json));
        }
    }

    /// Prints one of several results as JSON, or adds it to the array.
    pub(crate) fn print_result(&self, result: &Value) -> io::Result<()> {
        let Some(results) = &self.json_array else { return self.printer.json(result) };
        results.push(result.clone());
        Ok(())
    }

    /// Prints the collected results, if the command has got `--json-array`.
    pub(crate) fn end_json_array(&self) -> io::Result<()> {
        let Some(results) = &self.json_array else { return Ok(()) };
        self.printer.json(&results.take())
    }
}

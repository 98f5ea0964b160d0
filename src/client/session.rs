//! A session holds the settings that all commands share: addresses, token, output format and saved state.

use std::io;
use std::sync::Arc;

use clap::ArgMatches;
use parking_lot::Mutex;
use serde_json::Value;

use super::output::error::Failure;
use super::output::json_array::JsonArray;
use super::output::render::{OutputForm, Printer};
use super::settings::config::{Setting, Source};
use super::settings::login::Login;
use super::settings::state::StateFolder;
use crate::http::Client;
use crate::http::connections::Connections;
use crate::http::seen::Seen;
use crate::settings::hooks::Hooks;

/// The settings that all commands share.
#[derive(Debug)]
pub struct Session {
    pub addresses: Setting<Vec<String>>,
    /// The hooks of the settings file.
    pub hooks: Hooks,
    pub login: Option<Login>,
    /// Whether jobs use the software of the nodes, even without `--node-software`.
    pub node_software: Setting<bool>,
    pub printer: Printer,
    /// The results so far, if they are printed as one array.
    pub json_array: Option<JsonArray>,
    pub state: StateFolder,
    pub seen: Arc<Mutex<Seen>>,
    pub connections: Connections,
}

impl Session {
    /// Returns a client of the nodes in `addresses`.
    pub fn client(&self) -> Result<Client, Failure> {
        let client = self.client_of(&self.addresses.value)?.sharing(&self.seen);
        let client = self.connections.share_with(client, self.login.as_ref());
        let stored =
            self.login.as_ref().filter(|login| !login.is_from_environment && self.addresses.source == Source::Login);
        Ok(match stored {
            Some(login) => client.renewing(login.token.clone(), self.state.clone()),
            None => client,
        })
    }

    /// Returns a client of the nodes at these addresses. It checks who listens there, unless the user has named an address.
    pub fn client_of(&self, addresses: &[String]) -> Result<Client, Failure> {
        let client = Client::new(addresses, self.login.as_ref())?;
        let is_guessed = matches!(self.addresses.source, Source::Default | Source::LocalCluster);
        Ok(if is_guessed { client.with_guessed_addresses() } else { client })
    }

    /// Collects the results from now on, if the command has got `--json-array`.
    pub fn begin_json_array(&mut self, matches: &ArgMatches) {
        if matches!(matches.try_get_one::<bool>("json_array"), Ok(Some(true))) {
            (self.json_array, self.printer) = (Some(JsonArray::default()), Printer::new(OutputForm::Json));
        }
    }

    /// Prints one of several results as JSON, or adds it to the array.
    pub fn print_result(&self, result: &Value) -> io::Result<()> {
        let Some(results) = &self.json_array else { return self.printer.json(result) };
        results.push(result.clone());
        Ok(())
    }

    /// Prints the collected results, if the command has got `--json-array`.
    pub fn end_json_array(&self) -> io::Result<()> {
        let Some(results) = &self.json_array else { return Ok(()) };
        self.printer.json(&results.take())
    }
}

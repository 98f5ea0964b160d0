//! Copies the program to one host of `flockwork add`, and sends requests to its installer.

use std::io::IsTerminal;

use flockwork_client::output::error::{Failure, Kind};
use flockwork_client::output::render::{add_bar, note};
use flockwork_client::session::Session;
use flockwork_client::settings::os_user;
use flockwork_model::invite::Token;
use futures_util::{StreamExt, stream};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

use super::command::{MAX_INSTALLS, POLL_INTERVAL, log_in};
use super::messages::{InstallAnswer, InstallRequest, Installation, Request, RunningNode, Survey};
use super::program::{HostFacts, Program};
use super::program_files;
use super::ssh::Connection;

/// A host whose installer waits for requests.
pub(super) struct Host {
    pub(super) name: String,
    connection: Connection,
}

impl Host {
    pub(super) async fn prepare(
        name: &str,
        login: Result<(Connection, HostFacts), Failure>,
        programs: &[Program],
    ) -> Result<Self, Failure> {
        let (mut connection, facts) = login?;
        let program = facts.choose(programs)?;
        if program.is_installed_on(&facts) {
            connection.provide(None, &facts, &ProgressBar::hidden()).await?;
        } else {
            let what = if programs.len() > 1 { &program.source } else { "the program" };
            let bar = show_step(name, &format!("copying {what}"), "{bytes}/{total_bytes}");
            connection.provide(Some(program), &facts, &bar).await?;
        }
        Ok(Self { name: name.to_owned(), connection })
    }

    /// Connects to hosts that may have flockwork already. One on which this program cannot run uses its own.
    pub(super) async fn open_all(session: &Session, names: &[String]) -> Result<Vec<Result<Self, Failure>>, Failure> {
        let (programs, options) = (program_files::read(&[])?, session.state.ssh_options());
        let options_of = |name: &String| options.get(name).map(Vec::as_slice).unwrap_or_default();
        let logins = log_in(&Vec::from_iter(names.iter().map(|name| (name.as_str(), options_of(name))))).await;
        let hosts = stream::iter(names.iter().zip(logins)).map(async |(name, login)| match login {
            Ok((mut connection, facts)) if facts.has_program() && facts.choose(&programs).is_err() => {
                connection.provide(None, &facts, &ProgressBar::hidden()).await?;
                Ok(Self { name: name.clone(), connection })
            }
            login => Self::prepare(name, login, &programs).await,
        });
        Ok(hosts.buffered(MAX_INSTALLS).collect().await)
    }

    /// Shows the step and its time until the result is dropped.
    pub(super) fn show_step(&self, step: &str) -> ProgressBar {
        show_step(&self.name, step, "{elapsed}")
    }

    pub(super) async fn survey(&mut self, options: &[String]) -> Result<Survey, Failure> {
        let answer =
            self.connection.ask(&Request::Survey { options: options.to_vec() }, "cannot inspect the host").await?;
        if let InstallAnswer::Survey(survey) = answer { Ok(survey) } else { Err(failure_in(answer)) }
    }

    pub(super) async fn install(&mut self, request: InstallRequest) -> Result<RunningNode, Failure> {
        let answer = self.connection.ask(&Request::Install(request), "cannot start the node").await?;
        if let InstallAnswer::Running(node) = answer { Ok(node) } else { Err(failure_in(answer)) }
    }

    pub(super) async fn inspect(&mut self) -> Result<Installation, Failure> {
        let answer = self.connection.ask(&Request::Inspect, "cannot inspect the host").await?;
        if let InstallAnswer::Installation(found) = answer { Ok(found) } else { Err(failure_in(answer)) }
    }

    /// Returns the host's sentences for the user. `step` begins the text of a failure of the connection.
    pub(super) async fn perform(&mut self, request: &Request, step: &str) -> Result<Vec<String>, Failure> {
        let answer = self.connection.ask(request, step).await?;
        if let InstallAnswer::Done(notes) = answer { Ok(notes) } else { Err(failure_in(answer)) }
    }

    /// The token has the name of this machine's user.
    pub(super) async fn admin_token(&mut self) -> Result<Token, Failure> {
        let name = os_user::user().replace(|c: char| !c.is_ascii_graphic() || c == '/', "_");
        let answer = self.connection.ask(&Request::Token { name }, "cannot create a token").await?;
        let InstallAnswer::Token(text) = answer else { return Err(failure_in(answer)) };
        text.parse().map_err(|error| Failure::internal(format!("the answer of the host: {error}")))
    }

    pub(super) async fn close(self) {
        self.connection.close().await;
    }
}

fn failure_in(answer: InstallAnswer) -> Failure {
    let InstallAnswer::Failed { message, hint } = answer else {
        return Failure::internal("the host has answered another request");
    };
    Failure { hint, ..Failure::new(Kind::Failed, message) }
}

fn show_step(host: &str, step: &str, details: &str) -> ProgressBar {
    let bar = add_bar(ProgressBar::new(0).with_finish(ProgressFinish::AndClear));
    let style = ProgressStyle::with_template(&format!("{{spinner}} {{msg}} {details}"));
    bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_spinner()));
    bar.set_message(format!("{host}: {step}"));
    bar.enable_steady_tick(POLL_INTERVAL);
    if !std::io::stderr().is_terminal() {
        note(&format!("{host}: {step}"));
    }
    bar
}

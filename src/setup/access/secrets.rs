//! `flockwork secret` sets, lists and removes values that jobs get as environment variables.

use std::io::IsTerminal;

use clap::Subcommand;
use flockwork_client::output::error::{Failure, Outcome, exit};
use flockwork_client::output::render::{OutputForm, note, printable};
use flockwork_client::session::Session;
use flockwork_client::settings::text;
use flockwork_views::{SecretView, SecretsView};

pub const SECRET_HELP: &str = "\
Examples:
  flockwork secret set DB_PASSWORD < password.txt
  flockwork run --secret DB_PASSWORD -- ./migrate
  flockwork secret ls
  flockwork secret rm DB_PASSWORD

In a terminal, `set` asks for the value and does not show it. All nodes store the secrets, encrypted. No command prints a value, but everyone who may submit jobs can print it in a job. Running jobs keep the old value.";

/// `flockwork secret`.
#[derive(Debug, Clone, Subcommand)]
pub enum SecretCommand {
    /// Set a secret to the text on standard input, without the line end after it
    #[command(after_help = SECRET_HELP)]
    Set {
        /// Name of the secret, and of the environment variable that jobs get
        name: String,
    },
    /// List the names of all secrets
    #[command(visible_alias = "list", after_help = SECRET_HELP)]
    Ls,
    /// Remove a secret
    #[command(visible_alias = "remove", after_help = SECRET_HELP)]
    Rm {
        /// Name of the secret
        name: String,
    },
}

pub async fn secret(session: &Session, command: &SecretCommand) -> Outcome {
    let (client, printer) = (session.client()?, session.printer);
    match command {
        SecretCommand::Set { name } => {
            client.set_secret(name, &read_value(name)?).await?;
            note(&format!("{} is set; jobs get it with --secret {0}", printable(name)));
        }
        SecretCommand::Ls => {
            let answer = client.secrets().raw().await?;
            let SecretsView { secrets } = answer.read()?;
            match printer.form {
                OutputForm::Json | OutputForm::Jsonl => printer.json(&answer.body)?,
                OutputForm::Id => secrets.iter().try_for_each(|secret| printer.line(&secret.name))?,
                OutputForm::Table | OutputForm::Wide => {
                    let row = |secret: SecretView| vec![secret.name, secret.set_at.to_string()];
                    printer.table(&["NAME", "SET"], &["NAME"], secrets.into_iter().map(row).collect())?;
                }
            }
        }
        SecretCommand::Rm { name } => {
            client.remove_secret(name).await?;
            note(&format!("{} is removed", printable(name)));
        }
    }
    Ok(exit::SUCCESS)
}

/// Reads the value of a secret: a line from the terminal, which does not show it, or all of standard input.
fn read_value(name: &str) -> Result<String, Failure> {
    let unreadable = |error| Failure::usage(format!("cannot read the value of {name}: {error}"));
    if std::io::stdin().is_terminal() {
        let terminal = console::Term::stderr();
        terminal.write_str(&format!("value of {}: ", printable(name))).map_err(unreadable)?;
        return terminal.read_secure_line().map_err(unreadable);
    }
    let mut value = text::read("-", text::SMALL)?.exact_text()?;
    if let Some(line) = value.strip_suffix('\n') {
        value.truncate(line.strip_suffix('\r').unwrap_or(line).len());
    }
    if value.is_empty() {
        return Err(Failure::usage(format!("the value of {name} is empty: write it to standard input")));
    }
    Ok(value)
}

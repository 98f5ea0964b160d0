//! Commands for people who use a cluster from another machine: `login`, `logout`, `token` and `curl-config`.
//!
//! - The token comes from FLOCKWORK_TOKEN, or from the file that `login` has written.
//! - The token is sent only over HTTPS, and only to nodes of the cluster that it names. So another program on the port
//!   of a stopped node never gets it.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use clap::{Args, Subcommand};
use flockwork_io::https::key_hash;
use flockwork_io::routes::main_ip;
use flockwork_model::invite::Token;
use flockwork_model::roster::Role;
use flockwork_model::time::duration;
use flockwork_views::{TokenView, TokensView};
use serde_json::json;

use crate::add::{ssh, ssh_login};
use crate::client::Client;
use crate::client::job_list::JOBS_PATH;
use crate::client::known_nodes::is_loopback;
use crate::client::shared_ssh::SharedSsh;
use crate::cluster::nodes::members;
use crate::output::error::{Failure, Kind, Outcome, exit};
use crate::output::question;
use crate::output::render::{OutputForm, note, printable};
use crate::session::Session;
use crate::settings::config::{Setting, Source};
use crate::settings::login::{Login, TOKEN_VARIABLE};
use crate::settings::ssh_hosts::SshHosts;

/// How long a command waits for a node that revokes the token of this machine.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(10);

/// `flockwork login`.
#[derive(Debug, Clone, Args)]
pub(crate) struct LoginArgs {
    /// The text that `flockwork token create` has printed [default: read from standard input]
    token: Option<String>,
    /// Get a token over SSH from a machine on which your user runs a node
    #[arg(long, value_name = "USER@HOST", conflicts_with = "token", value_parser = ssh::destination)]
    ssh: Option<String>,
}

pub(crate) async fn login(session: &Session, args: &LoginArgs) -> Outcome {
    let parse = |text: &str| text.parse::<Token>().map_err(|error| Failure::usage(format!("{error}")));
    let mut token = match (&args.ssh, &args.token) {
        (Some(host), _) => Box::pin(ssh_login::token_of(session, host)).await?,
        (None, Some(text)) if text != "-" => parse(text)?,
        (None, _) => parse(&crate::settings::text::read("-", crate::settings::text::SMALL)?.text()?)?,
    };
    if token.addresses.is_empty() {
        token.addresses.clone_from(&session.addresses.value);
    }
    client_with(&token)?.summary().raw().await?;
    if let Some(other) = session.state.login().filter(|stored| stored.cluster != token.cluster)
        && let Err(refusal) = ask_to_replace(&other).await
    {
        if args.ssh.is_some() {
            revoke(&token).await;
        }
        return Err(refusal);
    }
    store(session, &token, args.ssh.is_some()).await?;
    announce(session, &token);
    Ok(exit::SUCCESS)
}

/// Returns a client of the nodes that a token names, whatever login and addresses this machine has.
pub(crate) fn client_with(token: &Token) -> Result<Client, Failure> {
    Client::new(&token.addresses, Some(&Login { token: token.clone(), is_from_environment: true }))
}

/// Fails unless the user agrees to lose the login of another cluster, which may be their only token for it.
pub(crate) async fn ask_to_replace(other: &Token) -> Result<(), Failure> {
    let state = format!(
        "this machine is logged in to another cluster, {} at {}",
        other.cluster.short(),
        other.addresses.join(", ")
    );
    if !question::can_ask() {
        return Err(Failure::usage(state).with_hint("to give up that login, run `flockwork logout` first"));
    }
    note(&state);
    // Ctrl-C must end the command while it waits for the answer.
    match tokio::task::spawn_blocking(|| question::confirm("Replace that login?")).await {
        Ok(Ok(true)) => Ok(()),
        Ok(_) | Err(_) => Err(Failure::new(Kind::Failed, "your login is unchanged, and so are the hosts")),
    }
}

/// Stores a login. `is_own` says that a new token was made for this machine, so that it ends with its login.
pub(crate) async fn store(session: &Session, token: &Token, is_own: bool) -> Result<(), Failure> {
    let failed = |error| Failure::internal(format!("cannot store the token: {error}"));
    let is_new = session.state.login().is_none_or(|stored| stored.id() != token.id());
    let replaced = session.state.own_login();
    session.state.write_login(token).map_err(failed)?;
    if is_new && is_own {
        session.state.mark_login_as_own(token).map_err(failed)?;
    }
    if is_new && let Some(replaced) = replaced {
        revoke(&replaced).await;
    }
    Ok(())
}

/// Ends a token that was made for this machine. A failure stops no command, because the cluster may be gone.
async fn revoke(token: &Token) {
    let request = async { client_with(token)?.revoke_own_token().await };
    let reason = match tokio::time::timeout(REVOKE_TIMEOUT, request).await {
        Ok(Ok(_)) => return note(&format!("revoked the token of this machine for cluster {}", token.cluster.short())),
        Ok(Err(failure)) => failure.message,
        Err(_) => "no node has answered".to_owned(),
    };
    note(&format!("the token of this machine for cluster {} was not revoked: {reason}", token.cluster.short()));
    note("on a node of that cluster, `flockwork token revoke NAME` ends all tokens with its name");
}

/// Tells the user of a new login, and of the settings that override it.
pub(crate) fn announce(session: &Session, token: &Token) {
    note(&format!(
        "logged in to cluster {}; all commands now use {}",
        token.cluster.short(),
        token.addresses.join(", ")
    ));
    if std::env::var_os(TOKEN_VARIABLE).is_some() {
        note(&format!("{TOKEN_VARIABLE} is set, and has precedence"));
    }
    let Setting { value, source } = &session.addresses;
    if matches!(source, Source::Environment | Source::File) && *value != token.addresses {
        let setting = if *source == Source::File { "`addr` in the settings file" } else { "FLOCKWORK_ADDR" };
        note(&format!("{setting} names {}, and has precedence", value.join(", ")));
    }
}

/// A token that the user has passed to `login` stays valid, because other machines may use it too.
pub(crate) async fn logout(session: &Session) -> Outcome {
    if let Some(token) = session.state.own_login() {
        revoke(&token).await;
    }
    forget(session).await
}

/// Removes the login from this machine.
pub(crate) async fn forget(session: &Session) -> Outcome {
    if let Some(token) = session.state.login() {
        for (_, host) in SshHosts::read(token.cluster).hosts {
            if let Ok(shared) = SharedSsh::to(&host) {
                shared.close().await;
            }
        }
        // A login with a token alone has no hosts.
        let _ = SshHosts::remove(token.cluster);
    }
    let removed = session.state.remove_login();
    removed.map_err(|error| Failure::internal(format!("cannot remove the token: {error}")))?;
    note("logged out");
    Ok(exit::SUCCESS)
}

/// `flockwork token`.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum TokenCommand {
    /// Let a person or program use the cluster from another machine
    #[command(after_help = crate::help::TOKEN)]
    Create {
        /// Name of the person or program
        name: String,
        /// Role of the person or program: read, submit or admin [default: submit, if all nodes run as root]
        #[arg(long, value_name = "ROLE")]
        role: Option<Role>,
        /// How long the token is valid [default: 90days]
        #[arg(long = "for", value_name = "TIME", value_parser = duration::parse)]
        valid_for: Option<Duration>,
        /// OS user of the jobs, if their nodes run as root [default: each attempt has a user of its own]
        #[arg(long, value_name = "NAME|UID[:GID]")]
        os_user: Option<String>,
    },
    /// List the tokens that are not revoked
    #[command(visible_alias = "list", after_help = crate::help::TOKEN)]
    Ls,
    /// Make a token invalid on all nodes, and cancel its jobs
    #[command(after_help = crate::help::TOKEN)]
    Revoke {
        /// Name of the token
        name: String,
        /// Let the jobs and schedules of the token continue
        #[arg(long)]
        keep_jobs: bool,
    },
}

pub(crate) async fn token(session: &Session, command: &TokenCommand) -> Outcome {
    let (client, printer) = (session.client()?, session.printer);
    match command {
        TokenCommand::Create { name, role, valid_for, os_user } => {
            let answer = client.create_token(name, *role, *valid_for, os_user.as_deref()).raw().await?;
            let created = answer.read()?;
            let role = &created.permission.role;
            if *role == Role::Submit && !created.is_isolated {
                note(&format!(
                    "a node does not run as root, so a job of {} there has the account of the node's owner, and can \
                     control the cluster",
                    printable(name)
                ));
            }
            match printer.form {
                OutputForm::Json | OutputForm::Jsonl => printer.json(&answer.body)?,
                OutputForm::Id => printer.line(&created.login)?,
                OutputForm::Table | OutputForm::Wide => {
                    note(&format!(
                        "{} has the role {role} until {}. This is shown only once:",
                        printable(name),
                        created.permission.ends_at
                    ));
                    // Other users of a machine can see the arguments of a program, but not those of the shell's `echo`.
                    printer.line(&format!("echo {} | flockwork login", created.login))?;
                }
            }
            explain_loopback(created.login.split_once('@').map_or("", |(_, addresses)| addresses));
        }
        TokenCommand::Ls => {
            let answer = client.tokens().raw().await?;
            let TokensView { tokens } = answer.read()?;
            match printer.form {
                OutputForm::Json | OutputForm::Jsonl => printer.json(&answer.body)?,
                OutputForm::Id => tokens.iter().try_for_each(|token| printer.line(&token.name))?,
                OutputForm::Table | OutputForm::Wide => {
                    let row = |token: TokenView| vec![token.name, token.role.to_string(), token.ends_at.to_string()];
                    printer.table(&["NAME", "ROLE", "ENDS"], &["NAME"], tokens.into_iter().map(row).collect())?;
                }
            }
        }
        TokenCommand::Revoke { name, keep_jobs } => {
            let TokensView { tokens } = client.tokens().await?;
            let has_role = |role: Role| tokens.iter().any(|token| token.name == *name && token.role == role);
            client.revoke_token(name, *keep_jobs).await?;
            note(&format!("the token of {} is not valid any more", printable(name)));
            // A token that was revoked earlier is not in the list. The node accepts its name only to cancel its jobs.
            let was_revoked = tokens.iter().all(|token| token.name != *name);
            if (has_role(Role::Submit) || was_revoked) && !keep_jobs {
                note("the nodes cancel its unfinished jobs and schedules");
            }
            if has_role(Role::Admin) {
                note("jobs that were submitted with the role admin continue");
            }
        }
    }
    Ok(exit::SUCCESS)
}

/// Says how other machines reach a node that a new token names by a loopback address.
fn explain_loopback(addresses: &str) {
    let mut parsed = addresses.split(',').filter_map(|address| address.parse::<SocketAddr>().ok());
    let Some(local) = parsed.find(|address| address.ip().is_loopback()) else { return };
    let port = local.port();
    let open = main_ip().map_or_else(|| format!("ADDRESS:{port}"), |ip| SocketAddr::new(ip, port).to_string());
    let host = main_ip().map_or_else(|| "HOST".to_owned(), |ip| ip.to_string());
    let others = if addresses.split(',').all(is_loopback) { "" } else { ", but the token names other nodes too" };
    note(&format!("warning: other machines cannot reach this node at {local}{others}. To reach it from elsewhere:"));
    note(&format!(
        "  start it with `--http {open}` (a service: `flockwork node --install --http {open}`), and create the token again"
    ));
    note(&format!("  or, for yourself, log in through SSH on the other machine: flockwork login --ssh {host}"));
}

pub(crate) async fn curl_config(session: &Session) -> Outcome {
    let Some(login) = &session.login else {
        return Err(Failure::usage("there is no token for curl").with_hint(format!(
            "an administrator makes one with `flockwork token create NAME`; \
             log in with `flockwork login TOKEN`; on the machine of a node, its OS user needs neither: \
             curl http://127.0.0.1:7070{JOBS_PATH}"
        )));
    };
    let certificates = certificates(session, login).await?;
    let hashes = certificates.iter().map(|certificate| key_hash(certificate));
    let hashes: Result<BTreeSet<_>, _> = hashes.collect();
    let hashes = hashes.map_err(|error| Failure::internal(format!("a certificate is invalid: {error}")))?;
    let keys: Vec<String> =
        hashes.iter().map(|hash| format!("sha256//{}", data_encoding::BASE64.encode(hash))).collect();
    keep_output_private();
    session.printer.message(&format!(
        "# Use: curl -K THIS_FILE https://{}{JOBS_PATH}\n\
         # `insecure` only means that no certificate authority is asked. curl accepts the keys below, and no others.\n\
         insecure\n\
         proto = \"=https\"\n\
         pinnedpubkey = \"{}\"\n\
         header = \"Authorization: Bearer {}\"",
        session.addresses.value.first().map_or("HOST:PORT", |address| address.trim_start_matches("https://")),
        keys.join(";"),
        login.token.to_header(),
    ))?;
    Ok(exit::SUCCESS)
}

/// Returns the certificates of all nodes that answer directly, over HTTPS.
async fn certificates(session: &Session, login: &Login) -> Result<Vec<Vec<u8>>, Failure> {
    let nodes = members(&session.client()?).await?;
    // A loopback address is that of this machine only if the whole cluster is here.
    let is_here = session.addresses.value.iter().all(|address| is_loopback(address.trim_start_matches("https://")));
    let others = nodes.iter().filter(|node| node.is_live()).map(|node| node.addresses.http.clone());
    let addresses: BTreeSet<String> = others.filter(|address| is_here || !is_loopback(address)).collect();
    let mut certificates = Vec::new();
    for address in addresses {
        let address = format!("https://{address}");
        match Client::new(std::slice::from_ref(&address), Some(login))?.certificate().await {
            Ok(certificate) => certificates.push(certificate),
            Err(why) => note(&format!("left out {}: {why}", printable(&address))),
        }
    }
    if certificates.is_empty() {
        return Err(Failure::new(Kind::Unreachable, "no node has answered over https")
            .with_hint("curl needs a direct connection to a node"));
    }
    Ok(certificates)
}

/// Prints how a client in another language reaches the same nodes as this command line: their addresses, or else one address
/// with the Unix socket that leads there through SSH.
pub(crate) async fn client_config(session: &Session) -> Outcome {
    let client = session.client()?;
    if client.knows_ssh_hosts() {
        client.nodes().await?;
    }
    let config = match client.ssh_socket() {
        Some((address, socket)) => json!({"addresses": [address], "socket": socket}),
        None => json!({"addresses": client.bases()}),
    };
    session.printer.line(&config.to_string())?;
    Ok(exit::SUCCESS)
}

/// If standard output is a file, no other user may read it, because it gets a token.
fn keep_output_private() {
    let stdout = std::io::stdout();
    let is_file = rustix::fs::fstat(&stdout)
        .is_ok_and(|file| rustix::fs::FileType::from_raw_mode(file.st_mode) == rustix::fs::FileType::RegularFile);
    if is_file && let Err(error) = rustix::fs::fchmod(&stdout, rustix::fs::Mode::RUSR | rustix::fs::Mode::WUSR) {
        note(&format!("other users may be able to read the file: {error}"));
    }
}

//! Commands for people who use a cluster from another machine: `login`, `logout`, `token` and `curl-config`.
//!
//! - The token comes from FLOCKWORK_TOKEN, or from the file that `login` has written.
//! - The token is sent only over HTTPS, and only to nodes of the cluster that it names. So another program on the port
//!   of a stopped node never gets it.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use clap::{Args, Subcommand};
use flockwork_client::cluster::members;
use flockwork_client::http::Client;
use flockwork_client::http::job_list::JOBS_PATH;
use flockwork_client::http::known_nodes::is_loopback;
use flockwork_client::output::error::{Failure, Kind, Outcome, exit};
use flockwork_client::output::render::{OutputForm, note, printable};
use flockwork_client::session::Session;
use flockwork_client::settings::login::Login;
use flockwork_client::settings::text;
use flockwork_io::https::key_hash;
use flockwork_io::routes::main_ip;
use flockwork_model::invite::Token;
use flockwork_model::roster::Role;
use flockwork_model::time::duration;
use flockwork_views::{TokenView, TokensView};
use serde_json::json;

use crate::add::{ssh, ssh_login};
use crate::stored_login::{announce, ask_to_replace, client_with, forget, revoke, store};

pub const TOKEN_HELP: &str = "\
Examples:
  flockwork token create alice --role submit
  flockwork token create grafana --role read --for 365days
  flockwork token ls
  flockwork token revoke alice              # also cancels her jobs

Roles: `read` sees jobs, nodes and outputs, except the outputs of jobs with a secret. `submit` can also submit jobs, and change its own. `admin` can do everything. On the machine of a node, the OS user who started it needs no token.

On nodes that run as root, jobs of a token with the role `submit` run as an OS user of their own, or as --os-user. On other nodes, all jobs run as the user of the node. Such a job can control the cluster, so `token create` then needs --role.";

/// `flockwork login`.
#[derive(Debug, Clone, Args)]
pub struct LoginArgs {
    /// The text that `flockwork token create` has printed [default: read from standard input]
    token: Option<String>,
    /// Get a token over SSH from a machine on which your user runs a node
    #[arg(long, value_name = "USER@HOST", conflicts_with = "token", value_parser = ssh::destination)]
    ssh: Option<String>,
}

pub async fn login(session: &Session, args: &LoginArgs) -> Outcome {
    let parse = |text: &str| text.parse::<Token>().map_err(|error| Failure::usage(format!("{error}")));
    let mut token = match (&args.ssh, &args.token) {
        (Some(host), _) => Box::pin(ssh_login::token_of(session, host)).await?,
        (None, Some(text)) if text != "-" => parse(text)?,
        (None, _) => parse(&text::read("-", text::SMALL)?.text()?)?,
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

/// A token that the user has passed to `login` stays valid, because other machines may use it too.
pub async fn logout(session: &Session) -> Outcome {
    if let Some(token) = session.state.own_login() {
        revoke(&token).await;
    }
    forget(session).await
}

/// `flockwork token`.
#[derive(Debug, Clone, Subcommand)]
pub enum TokenCommand {
    /// Let a person or program use the cluster from another machine
    #[command(after_help = TOKEN_HELP)]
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
    #[command(visible_alias = "list", after_help = TOKEN_HELP)]
    Ls,
    /// Make a token invalid on all nodes, and cancel its jobs
    #[command(after_help = TOKEN_HELP)]
    Revoke {
        /// Name of the token
        name: String,
        /// Let the jobs and schedules of the token continue
        #[arg(long)]
        keep_jobs: bool,
    },
}

pub async fn token(session: &Session, command: &TokenCommand) -> Outcome {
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

pub async fn curl_config(session: &Session) -> Outcome {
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
pub async fn client_config(session: &Session) -> Outcome {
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

//! Stores and removes the login of this machine, for `login`, `logout`, `add` and `uninstall`.

use std::time::Duration;

use flockwork_client::http::Client;
use flockwork_client::http::shared_ssh::SharedSsh;
use flockwork_client::output::error::{Failure, Kind, Outcome, exit};
use flockwork_client::output::question;
use flockwork_client::output::render::note;
use flockwork_client::session::Session;
use flockwork_client::settings::config::{Setting, Source};
use flockwork_client::settings::login::{Login, TOKEN_VARIABLE};
use flockwork_client::settings::ssh_hosts::SshHosts;
use flockwork_model::invite::Token;

/// How long a command waits for a node that revokes the token of this machine.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(10);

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
pub(crate) async fn revoke(token: &Token) {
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

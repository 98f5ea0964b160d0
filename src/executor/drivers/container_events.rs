//! Tells the container driver that Docker stops a container on its own, as before a restart of the daemon.
//!
//! The exit code does not show this, because a program may save its work and exit with 0. Neither does a refused
//! connection: systemd keeps the socket open, and the next daemon answers.

use std::collections::HashMap;

use bollard::query_parameters::EventsOptions;
use futures_util::StreamExt;

/// The numbers of SIGTERM, SIGINT and SIGQUIT. An image can choose any other signal too, but `docker kill` may send that
/// one to a job that continues. Only the events after the exit tell these cases apart.
const STOP_SIGNALS: [&str; 3] = ["15", "2", "3"];

/// Returns `true` when Docker asks the container to end, and `false` when the container or its events end without that.
/// After `docker kill` no event settles the question, so the caller limits the wait.
pub(super) async fn is_asked_to_end(client: &bollard::Docker, name: &str) -> bool {
    let filters = HashMap::from([("container".to_owned(), vec![name.to_owned()])]);
    // Includes the past, because the container runs already.
    let options = EventsOptions { since: Some("1".to_owned()), until: None, filters: Some(filters) };
    let mut events = std::pin::pin!(client.events(Some(options)));
    let mut was_signalled = false;
    let mut has_died = false;
    while let Some(Ok(event)) = events.next().await {
        let signal = event.actor.and_then(|actor| actor.attributes?.remove("signal")).unwrap_or_default();
        match event.action.as_deref() {
            Some("stop") => return true,
            Some("kill") if STOP_SIGNALS.contains(&signal.as_str()) => return true,
            Some("kill") => was_signalled = true,
            Some("die" | "died") if was_signalled => has_died = true,
            Some("die" | "died" | "destroy") => return false,
            _ => {}
        }
    }
    // A daemon that shuts down may exit before it has sent `stop`.
    has_died
}

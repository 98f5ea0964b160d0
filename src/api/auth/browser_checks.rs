//! Keeps web pages from using the rights of the person whose browser shows them.
//!
//! A submit runs a command on a machine, and the users of that machine also have web browsers. A page can set neither
//! `Host` nor `Origin`, and a form cannot send JSON. Therefore:
//!
//! - `Host` must be an IP address, `localhost` or a configured name. Otherwise the page may have made its own domain
//!   name point to this node ("DNS rebinding"). Requests with a token can use any name, because browsers send a token
//!   only to the name for which the user has typed it. Strangers get no data under any name.
//! - `Origin`, if there is one, must be the host of the request. `Sec-Fetch-Site` must not be `cross-site`.
//! - `Content-Type` must say that a body is JSON.
//!
//! While a node is stopped, the job of another person can take its port and answer the browser. The job can leave an open
//! page, a cached page or a service worker, which has the same origin as the console. Therefore:
//!
//! - If the cluster ever had a token with the role `submit`, a browser without a token must use the
//!   [`ConsoleName`](super::console_name::ConsoleName).
//! - The node asks a browser for a token only over HTTPS, or behind a proxy. The browser would repeat the token to the job.

use std::net::IpAddr;

use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};

use super::access::{connection_of, single_header};
use super::requester::Requester;
use crate::app::App;
use crate::config::ApiConfig;
use crate::http::errors::ApiError;
use crate::http::input;
use crate::jobs::files;

/// Checks that no foreign web page has sent the request. Returns a redirect if a browser must open the console under
/// another name.
pub(crate) fn check(app: &App, caller: &Requester, request: &Request) -> Result<Option<Response>, ApiError> {
    let host = requested_host(request)?;
    check_origin(request, &host)?;
    if matches!(caller, Requester::Trusted) {
        if needs_console_name(app, request, &host) {
            return lead_to_console_name(app, request, &host).map(Some);
        }
        check_host(app, &host)?;
    }
    // Web pages of other sites can send only types that are not accepted here.
    if request.method() == Method::POST
        && [files::UPLOAD_PATH, crate::jobs::backup::IMPORT_PATH].contains(&request.uri().path())
    {
        files::check_type(request.headers())?;
    } else if request.method() == Method::POST {
        input::format_of(request.headers())?;
    }
    Ok(None)
}

/// Returns the answer to a refused request. If the request lacks a token, a browser asks its user for one where that is safe.
pub(super) fn refusal(request: &Request, error: ApiError) -> Response {
    let is_direct = requested_host(request).is_ok_and(|host| host_of(&host).is_some_and(is_of_machine));
    if error.status != StatusCode::UNAUTHORIZED || !is_direct || connection_of(request).is_encrypted {
        return error.into_response();
    }
    let error = if is_from_browser(request.headers()) {
        error.with_hint(
            "open this address with https://, and enter a token as the password; a proxy must pass the Host header",
        )
    } else {
        error
    };
    let mut response = error.into_response();
    response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    response
}

/// Returns the host of the request, perhaps with a port.
fn requested_host(request: &Request) -> Result<String, ApiError> {
    let host = single_header(request.headers(), header::HOST.as_str())?;
    let host = request.uri().authority().map(|authority| authority.as_str().to_owned()).or(host);
    host.ok_or_else(|| ApiError::malformed("the Host header is missing").with_field("Host"))
}

fn check_origin(request: &Request, host: &str) -> Result<(), ApiError> {
    let headers = request.headers();
    // Links of other sites may lead to the console, and to nothing else.
    if headers.get("sec-fetch-site").is_some_and(|site| site == "cross-site") && request.uri().path() != "/" {
        return Err(ApiError::forbidden("web pages of other sites may not send requests to this node"));
    }
    let Some(origin) = single_header(headers, header::ORIGIN.as_str())? else { return Ok(()) };
    if origin.split_once("://").is_some_and(|(_, from)| from.eq_ignore_ascii_case(host)) {
        return Ok(());
    }
    Err(ApiError::forbidden(format!("web pages of `{origin}` may not send requests to this node"))
        .with_hint("use the web page of the node, or a client outside the browser; a proxy must pass the Host header")
        .with_field("Origin"))
}

/// Checks the host of a request that has the rights of the node's user.
fn check_host(app: &App, host: &str) -> Result<(), ApiError> {
    let name = host_of(host).filter(|name| !name.is_empty()).unwrap_or("NAME");
    if name.eq_ignore_ascii_case("localhost") || name.eq_ignore_ascii_case(&app.console_name().0) {
        return check_owns_localhost(app.config(), "use the IP address of the node");
    }
    if is_allowed(host, &app.config().allowed_hosts) {
        return Ok(());
    }
    Err(ApiError::forbidden(format!("this node does not allow requests to the name `{host}`"))
        .with_hint(format!("use the IP address of the node, or start the node with --allow-host {name}"))
        .with_field("Host"))
}

fn check_owns_localhost(config: &ApiConfig, hint: &str) -> Result<(), ApiError> {
    if config.allows_localhost {
        return Ok(());
    }
    let message = "the name `localhost` can also lead to another program with this port";
    Err(ApiError::forbidden(message).with_hint(hint).with_field("Host"))
}

/// Whether a browser uses a name under which the job of another person may have answered it before.
fn needs_console_name(app: &App, request: &Request, host: &str) -> bool {
    let Some(name) = host_of(host).filter(|name| !name.eq_ignore_ascii_case(&app.console_name().0)) else {
        return false;
    };
    is_from_browser(request.headers())
        && (is_of_machine(name) || is_allowed(host, &app.config().allowed_hosts))
        && app.config().credentials.as_ref().is_some_and(|credentials| credentials.has_had_submitters())
}

/// Redirects a browser that opens a page. The pages of other origins cannot read the answer after this redirect.
fn lead_to_console_name(app: &App, request: &Request, host: &str) -> Result<Response, ApiError> {
    check_owns_localhost(app.config(), "end the program that listens on [::1] at this port, and restart the node")?;
    let (uri, headers) = (request.uri(), request.headers());
    let is_navigation = headers.get("sec-fetch-mode").map_or(uri.path() == "/", |mode| mode == "navigate");
    if request.method() != Method::GET || !is_navigation {
        return Err(ApiError::misdirected("the console of this node has a new address").with_hint("reload the page"));
    }
    let scheme = if connection_of(request).is_encrypted { "https" } else { "http" };
    // The port differs from that of the node if the browser uses a tunnel.
    let port = host.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
    let port = port.map(|port| format!(":{port}")).unwrap_or_default();
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    Ok(Redirect::temporary(&format!("{scheme}://{}{port}{path}", app.console_name().0)).into_response())
}

/// Whether a browser has sent the request. Scripts cannot remove `Sec-Fetch-Site`, but browsers send it only over HTTPS and
/// to loopback addresses. Elsewhere, scripts can change the values of the other headers, but cannot remove `Accept-Language`.
fn is_from_browser(headers: &HeaderMap) -> bool {
    headers.contains_key("sec-fetch-site")
        || headers.contains_key(header::ORIGIN)
        // Node.js sends this header too, and `Sec-Fetch-Mode` without `Sec-Fetch-Site`, which no browser does.
        || headers.contains_key(header::ACCEPT_LANGUAGE) && !headers.contains_key("sec-fetch-mode")
}

/// Whether the name is `localhost` or below it. No name server decides about these names.
fn is_localhost(name: &str) -> bool {
    name.rsplit('.').next().is_some_and(|last| last.eq_ignore_ascii_case("localhost"))
}

/// Whether the name leads to a machine without a name server.
fn is_of_machine(name: &str) -> bool {
    is_localhost(name) || name.parse::<IpAddr>().is_ok()
}

/// Returns whether `authority` (a host, perhaps with a port) is an IP address, `localhost`, the host name or one of `names`.
fn is_allowed(authority: &str, names: &[String]) -> bool {
    host_of(authority).is_some_and(|host| {
        host.eq_ignore_ascii_case("localhost")
            || host.parse::<IpAddr>().is_ok()
            || is_host_name(host)
            || names.iter().any(|name| name.strip_suffix('.').unwrap_or(name).eq_ignore_ascii_case(host))
    })
}

/// Whether `name` is the host name of this machine, with or without the domain that the kernel knows.
fn is_host_name(name: &str) -> bool {
    let system = rustix::system::uname();
    let full = system.nodename().to_string_lossy();
    let short = full.split('.').next().unwrap_or_default();
    !name.is_empty() && (name.eq_ignore_ascii_case(&full) || name.eq_ignore_ascii_case(short))
}

/// Returns the host in `authority`, without its port and without a dot at the end. Returns `None` if `authority` is
/// invalid.
fn host_of(authority: &str) -> Option<&str> {
    let (host, port) = match authority.strip_prefix('[') {
        Some(rest) => match rest.split_once(']') {
            Some((address, "")) => (address, None),
            Some((address, port)) => (address, Some(port.strip_prefix(':').unwrap_or("?"))),
            None => return None,
        },
        None => match authority.split_once(':') {
            Some((host, port)) => (host, Some(port)),
            None => (authority, None),
        },
    };
    let port_is_valid = port.is_none_or(|port| port.is_empty() || port.parse::<u16>().is_ok());
    port_is_valid.then(|| host.strip_suffix('.').unwrap_or(host))
}

#[cfg(test)]
mod tests {
    use super::is_allowed;

    #[test]
    fn only_addresses_localhost_and_configured_names_are_allowed() {
        let names = ["flock.example".to_owned()];
        for good in ["127.0.0.1:7000", "[::1]:7000", "[::1]", "localhost", "LOCALHOST.:80", "Flock.Example:443"] {
            assert!(is_allowed(good, &names), "{good}");
        }
        for bad in ["evil.example", "localhost.evil.example", "127.0.0.1.evil.example:80", "[::1", "", "a@localhost"] {
            assert!(!is_allowed(bad, &names), "{bad}");
        }
    }
}

//! Lets the path of a job's file have plain slashes, because proxies such as nginx decode `%2F`.
//!
//! The request changes before routing. So both forms have one route, with one role and one label in the metrics.

use axum::http::Uri;

/// Returns the URI with `%2F` for each slash in the path of the file. `None` if there is nothing to change.
pub(super) fn encode_slashes(uri: &Uri) -> Option<Uri> {
    let (job, rest) = uri.path().strip_prefix("/v1/jobs/")?.split_once('/')?;
    let file = rest.strip_prefix("files/").filter(|file| file.contains('/'))?.replace('/', "%2F");
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(format!("/v1/jobs/{job}/files/{file}{query}").parse().ok()?);
    Uri::from_parts(parts).ok()
}

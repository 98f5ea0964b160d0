//! Reads the paths, query parameters and bodies of requests, and checks them strictly.
//!
//! - An error names the parameter, the header or the field, with its path inside the spec (`backoff.initial`,
//!   `command[1]`).
//! - Unknown fields and parameters are errors. Otherwise users would notice a misspelt option too late.
//! - A body is counted while it arrives. It must fit into its own limit, the limit of its remote address and the limit
//!   for all bodies together.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{FromRequestParts, RawPathParams};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Uri, header};
use flockwork_model::time::duration;
use futures_util::{StreamExt, TryStreamExt};
use serde::de::{DeserializeOwned, Deserializer, IgnoredAny, SeqAccess, Visitor};
use serde_json::error::Category;
use serde_json::value::RawValue;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout_at};

use super::compression;
use super::errors::ApiError;
use crate::app::App;
use crate::auth::requester::Requester;
use crate::limits::client_shares::Share;
use crate::limits::spec_limits::SpecBudget;
use crate::limits::turns::Work;
use flockwork_model::encoding::read_json_spec;
use flockwork_model::id::JobIdPrefix;
use flockwork_model::request::ErrorCause;
use flockwork_model::spec::{MAX_SPEC_BYTES, Spec};
use flockwork_views::MAX_JOBS_PER_READ;

/// Size of the largest request body: 16 MiB.
pub(super) const MAX_BODY_BYTES: usize = 16 << 20;

/// Size of the largest body without specs. The ids of 10,000 tasks take 460 KB.
const MAX_OBJECT_BYTES: usize = 1 << 20;

/// Highest number of jobs in one request.
pub(crate) const MAX_JOBS_PER_REQUEST: usize = 10_000;

/// Larger bodies are parsed on a blocking thread, so that they do not delay other requests.
const LARGE_BODY_BYTES: usize = 16 << 10;

// --- Paths and queries ---

/// The job in the path: its id or the first digits of it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct JobPath(pub(crate) JobIdPrefix);

impl<S: Send + Sync> FromRequestParts<S> for JobPath {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let text = path_parameter(parts, state, "id").await?;
        match text.parse() {
            Ok(prefix) => Ok(Self(prefix)),
            Err(error) if text.len() < JobIdPrefix::MIN_DIGITS && text.bytes().all(|b| b.is_ascii_hexdigit()) => {
                Err(ApiError::invalid("id", error.to_string()))
            }
            Err(error) => Err(ApiError::not_found(format!("no job has the id `{text}`"))
                .with_hint(error.to_string())
                .with_field("id")),
        }
    }
}

/// The node in the path: its id or its name.
#[derive(Debug, Clone)]
pub(crate) struct NodePath(pub(crate) String);

impl<S: Send + Sync> FromRequestParts<S> for NodePath {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        path_parameter(parts, state, "id").await.map(Self)
    }
}

/// The service or secret in the path: its name.
#[derive(Debug, Clone)]
pub(crate) struct NamePath(pub(crate) String);

impl<S: Send + Sync> FromRequestParts<S> for NamePath {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        path_parameter(parts, state, "name").await.map(Self)
    }
}

async fn path_parameter<S: Send + Sync>(parts: &mut Parts, state: &S, name: &'static str) -> Result<String, ApiError> {
    let parameters = RawPathParams::from_request_parts(parts, state)
        .await
        .map_err(|_| ApiError::malformed("the path is not UTF-8 after percent-decoding").with_field(name))?;
    let named = parameters.iter().find(|(known, _)| *known == name).map(|(_, value)| value.to_owned());
    named.ok_or_else(|| ApiError::internal(format!("this route has no parameter `{name}`")))
}

/// The query parameters of a request. A handler takes each one by its name, and then calls [`finish`](Self::finish).
#[derive(Debug)]
pub(crate) struct Query {
    values: BTreeMap<String, String>,
    known: Vec<&'static str>,
}

impl Query {
    fn read(uri: &Uri) -> Result<Self, ApiError> {
        let mut values = BTreeMap::new();
        for pair in uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let name = decoded(name).ok_or_else(|| invalid_encoding(&name.escape_debug().to_string()))?;
            let value = decoded(value).ok_or_else(|| invalid_encoding(&name))?;
            if values.insert(name.clone(), value).is_some() {
                let twice = format!("the query parameter `{name}` occurs twice");
                return Err(ApiError::malformed(twice).with_field(name));
            }
        }
        Ok(Self { values, known: Vec::new() })
    }

    /// Returns the parameter `name`, converted by `parse`. An empty value counts as absent.
    pub(crate) fn take<T>(
        &mut self,
        name: &'static str,
        parse: impl FnOnce(&str) -> Result<T, String>,
    ) -> Result<Option<T>, ApiError> {
        self.known.push(name);
        match self.values.remove(name) {
            Some(value) if !value.is_empty() => {
                parse(&value).map(Some).map_err(|message| ApiError::invalid(name, message))
            }
            _ => Ok(None),
        }
    }

    /// Returns a boolean parameter: true for `?name`, `?name=true` and `?name=1`, false for `false` and `0`, and by
    /// default.
    pub(crate) fn take_flag(&mut self, name: &'static str) -> Result<bool, ApiError> {
        self.known.push(name);
        match self.values.remove(name).as_deref() {
            None | Some("false" | "0") => Ok(false),
            Some("" | "true" | "1") => Ok(true),
            Some(other) => Err(ApiError::invalid(name, format!("`{other}` is invalid: use true or false"))),
        }
    }

    /// Returns an error if the request has a parameter that the handler did not take.
    pub(crate) fn finish(self) -> Result<(), ApiError> {
        let Some(unknown) = self.values.into_keys().next() else { return Ok(()) };
        let hint = match self.known.as_slice() {
            [] => "this path has no query parameters".to_owned(),
            known => format!("this path has the query parameters {}", known.join(", ")),
        };
        let message = format!("the query parameter `{unknown}` does not exist for this path");
        Err(ApiError::invalid(unknown, message).with_cause(ErrorCause::Unsupported).with_hint(hint))
    }

    /// Like [`finish`](Self::finish), for a route that reads the jobs of the parameter `jobs`.
    pub(crate) fn finish_with_jobs(mut self) -> Result<Vec<JobIdPrefix>, ApiError> {
        let jobs = self.take("jobs", |text| {
            text.split(',')
                .map(|id| id.parse::<JobIdPrefix>().map_err(|error| error.to_string()))
                .collect::<Result<Vec<_>, _>>()
        })?;
        self.finish()?;
        jobs.filter(|jobs| jobs.len() <= MAX_JOBS_PER_READ)
            .ok_or_else(|| ApiError::invalid("jobs", format!("must have 1 to {MAX_JOBS_PER_READ} IDs")))
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Query {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, ApiError> {
        Self::read(&parts.uri)
    }
}

/// Checks that a request has no query parameters.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NoQuery;

impl<S: Send + Sync> FromRequestParts<S> for NoQuery {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, ApiError> {
        Query::read(&parts.uri)?.finish().map(|()| Self)
    }
}

fn invalid_encoding(name: &str) -> ApiError {
    ApiError::malformed(format!("the query parameter `{name}` is not UTF-8 after percent-decoding")).with_field(name)
}

/// Decodes percent-encoded text, and `+` as a space. Returns `None` if the result is not UTF-8, or after a `%` without
/// two hexadecimal digits.
fn decoded(text: &str) -> Option<String> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        bytes.push(match byte {
            b'%' => {
                let mut digit = || rest.next().and_then(|b| char::from(b).to_digit(16));
                let (high, low) = (digit()?, digit()?);
                (high << 4 | low) as u8
            }
            b'+' => b' ',
            other => other,
        });
    }
    String::from_utf8(bytes).ok()
}

// --- Bodies ---

/// Reads a JSON object. `example` shows a valid one in errors.
pub(crate) fn read_json<T: DeserializeOwned>(body: &[u8], example: &str) -> Result<T, ApiError> {
    if body.len() > MAX_OBJECT_BYTES {
        return Err(ApiError::too_large(format!(
            "the body of this request is larger than {} KiB",
            MAX_OBJECT_BYTES >> 10
        )));
    }
    let mut json = serde_json::Deserializer::from_slice(body);
    serde_path_to_error::deserialize(&mut json).map_err(|error| invalid_object(error, example))
}

fn invalid_object(error: serde_path_to_error::Error<serde_json::Error>, example: &str) -> ApiError {
    let field = error.path().to_string();
    let error = error.into_inner();
    // Serde has no kind for this error.
    let is_unknown_field = error.to_string().starts_with("unknown field ");
    match (error.is_data(), field.as_str()) {
        _ if is_unknown_field => ApiError::invalid(field, error.to_string()).with_cause(ErrorCause::Unsupported),
        (true, ".") => ApiError::invalid("body", error.to_string()),
        (true, _) => ApiError::invalid(field, error.to_string()),
        (false, _) => ApiError::malformed(format!("invalid JSON: {error}")),
    }
    .with_hint(format!("send {example}"))
}

/// Format of the specs in a body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    /// One JSON document: a spec, or an array of specs.
    Json,
    /// A JSON document on each line.
    NdJson,
}

/// Returns the format that `Content-Type` names, or `None` without this header. Other formats are an error.
pub(crate) fn format_of(headers: &HeaderMap) -> Result<Option<Format>, ApiError> {
    let refused = |message: String, field: &str| {
        Err(ApiError::unsupported_media_type(message)
            .with_hint("send application/json, or application/x-ndjson for one spec per line, in UTF-8")
            .with_field(field))
    };
    if let Some(encoding) = headers.get(header::CONTENT_ENCODING)
        && encoding != "identity"
        && !compression::is_zstd(encoding)
    {
        return refused("only zstd is supported for a compressed body".to_owned(), "Content-Encoding");
    }
    let Some(value) = headers.get(header::CONTENT_TYPE) else { return Ok(None) };
    let text = String::from_utf8_lossy(value.as_bytes()).to_ascii_lowercase();
    let mut parts = text.split(';').map(str::trim);
    let format = match parts.next() {
        Some("application/json") => Format::Json,
        Some("application/x-ndjson" | "application/ndjson" | "application/jsonl") => Format::NdJson,
        _ => return refused(format!("the type `{text}` is not supported for a body"), "Content-Type"),
    };
    let charset = parts.find_map(|part| part.strip_prefix("charset="));
    if charset.is_some_and(|charset| !matches!(charset.trim_matches('"'), "utf-8" | "utf8")) {
        return refused(format!("the type `{text}` is not supported for a body"), "Content-Type");
    }
    Ok(Some(format))
}

/// A complete body. Its bytes count towards the limits for request bodies until this value is dropped.
#[derive(Debug)]
pub(crate) struct ReadBody {
    pub(crate) bytes: Bytes,
    _counted: Vec<OwnedSemaphorePermit>,
    /// The node forgets a share when nothing refers to it. So the body keeps the share of its token.
    _of_token: Option<Arc<Share>>,
}

/// A client without a role reaches only routes that take no body. It must not use up the memory for those of others.
const MAX_BODY_BYTES_OF_STRANGER: usize = 64;

/// Reads a body to its end. Returns an error if the body is too large or too slow, or if all bodies together are too
/// large.
pub(crate) async fn read_body(app: &App, request: &Parts, body: Body) -> Result<ReadBody, ApiError> {
    let announced =
        request.headers.get(header::CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
    if announced.is_some_and(|length| length > MAX_BODY_BYTES as u64) {
        return Err(body_too_large());
    }
    let deadline = Instant::now() + app.config().body_timeout;
    let mut bytes = Vec::new();
    let share = request.extensions.get::<Arc<Share>>();
    let (of_token, is_stranger) = (app.token_share(), Requester::current().role().is_none());
    let mut frames = body.into_data_stream().map_err(std::io::Error::other).boxed();
    if !is_stranger && request.headers.get(header::CONTENT_ENCODING).is_some_and(compression::is_zstd) {
        // The limits below count the unpacked bytes.
        frames = compression::unpacked(frames, u64::MAX).map_err(|error| ApiError::internal(error.to_string()))?;
    }
    let shares = share.into_iter().chain(&of_token).map(|share| &share.body_bytes);
    let limits: Vec<_> = [app.body_bytes()].into_iter().chain(shares).collect();
    let mut counted: Vec<OwnedSemaphorePermit> = Vec::new();
    loop {
        let frame = timeout_at(deadline, frames.next())
            .await
            .map_err(|_| ApiError::timeout("the request body did not arrive in time"))?;
        let Some(frame) = frame else { break };
        let frame = frame.map_err(|error| ApiError::malformed(format!("the request body ended too early: {error}")))?;
        if bytes.len() + frame.len() > MAX_BODY_BYTES {
            return Err(body_too_large());
        }
        if is_stranger && bytes.len() + frame.len() > MAX_BODY_BYTES_OF_STRANGER {
            return Err(ApiError::malformed("this route takes no body"));
        }
        for (at, limit) in limits.iter().enumerate() {
            // The cast is safe: a frame is at most as large as the body.
            let more = Arc::clone(limit).try_acquire_many_owned(frame.len() as u32).map_err(|_| too_many_bodies())?;
            match counted.get_mut(at) {
                Some(counted) => counted.merge(more),
                None => counted.push(more),
            }
        }
        bytes.extend_from_slice(&frame);
    }
    Ok(ReadBody { bytes: bytes.into(), _counted: counted, _of_token: of_token })
}

pub(crate) fn too_many_bodies() -> ApiError {
    ApiError::slow_down("this node has no memory left for further request bodies")
}

fn body_too_large() -> ApiError {
    ApiError::too_large(format!("the request body is larger than {} MiB", MAX_BODY_BYTES >> 20))
        .with_hint("send several smaller requests")
}

// --- Specs ---

/// Returns whether a body is a list of specs, not a single one.
pub(crate) fn is_list(body: &Bytes, format: Format) -> bool {
    match format {
        Format::NdJson => true,
        Format::Json => body.trim_ascii_start().starts_with(b"["),
    }
}

/// Reads a body that is a single spec.
pub(crate) async fn read_one(app: &App, body: &Bytes) -> Result<Spec, ApiError> {
    let body = body.clone();
    let spec = parse(app, body.len() > LARGE_BODY_BYTES, move || {
        read_spec(serde_json::from_slice(&body).map_err(|error| invalid_json(&error, ""))?)
    });
    let spec = spec.await?;
    let is_slow = spec.array.is_some() || spec.schedule.is_some() || !spec.steps.is_empty();
    parse(app, is_slow, || SpecBudget::new().admit(|| Ok(spec))).await
}

/// Reads a body that is a list of specs. Each spec has its own result, in the order of the body. The outer error means
/// that the body cannot be read at all.
pub(crate) async fn read_many(
    app: &App,
    body: &Bytes,
    format: Format,
) -> Result<Vec<Result<Spec, ApiError>>, ApiError> {
    let body = body.clone();
    parse(app, true, move || specs_of(&body, format)).await
}

fn internal_error() -> ApiError {
    ApiError::internal("the node had an internal error while it read the body; its log has the details")
}

fn specs_of(bytes: &[u8], format: Format) -> Result<Vec<Result<Spec, ApiError>>, ApiError> {
    let documents = match format {
        Format::NdJson => lines_of(bytes)?,
        Format::Json => {
            let Documents(documents) = serde_json::from_slice(bytes).map_err(|error| invalid_json(&error, ""))?;
            check_count(documents.len())?;
            documents
        }
    };
    let mut budget = SpecBudget::new();
    Ok(documents.into_iter().map(|document| budget.admit(|| read_spec(document))).collect())
}

/// Parses or checks a body. Slow work runs on a blocking thread, so that it does not delay other requests.
pub(crate) async fn parse<T: Send + 'static>(
    app: &App,
    is_slow: bool,
    work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    if !is_slow {
        return work();
    }
    let (turn, requester) = (app.turn(Work::Parsing).await, Requester::current());
    let working = tokio::task::spawn_blocking(move || {
        // The thread continues if the client disconnects, so the thread holds the turn.
        let _turn = turn;
        requester.calls(work)
    });
    working.await.unwrap_or_else(|_| Err(internal_error()))
}

fn lines_of(bytes: &[u8]) -> Result<Vec<&RawValue>, ApiError> {
    let mut documents = Vec::new();
    for (at, line) in bytes.split(|byte| *byte == b'\n').enumerate() {
        if line.trim_ascii().is_empty() {
            continue;
        }
        check_count(documents.len() + 1)?;
        let place = format!("line {} of the body: ", at + 1);
        documents.push(serde_json::from_slice(line).map_err(|error| invalid_json(&error, &place))?);
    }
    Ok(documents)
}

fn check_count(jobs: usize) -> Result<(), ApiError> {
    if jobs <= MAX_JOBS_PER_REQUEST {
        return Ok(());
    }
    Err(ApiError::too_large(format!("the request has more than {MAX_JOBS_PER_REQUEST} jobs"))
        .with_hint("send several smaller requests"))
}

fn invalid_json(error: &serde_json::Error, place: &str) -> ApiError {
    ApiError::malformed(format!("{place}invalid JSON: {error}"))
}

/// Reads one spec. Unknown fields and wrong types are errors.
fn read_spec(document: &RawValue) -> Result<Spec, ApiError> {
    let text = document.get();
    if text.len() > MAX_SPEC_BYTES {
        return Err(ApiError::too_large(format!("the spec is larger than {} KiB", MAX_SPEC_BYTES >> 10))
            .with_hint("keep large input in files or in a store that the job reads"));
    }
    if !text.starts_with('{') {
        return Err(ApiError::invalid("spec", "must be an object, for instance {\"command\": [\"echo\", \"hi\"]}"));
    }
    let (mut spec, unknown) = read_json_spec(text).map_err(|error| {
        let message = message_without_position(error.inner());
        match (error.inner().classify(), error.path().to_string()) {
            (Category::Data, path) if path != "." => ApiError::invalid(path, message),
            (Category::Data, _) => ApiError::invalid("spec", message),
            // The document is valid JSON, so this value is too large for its type, for instance 1e999.
            (Category::Syntax | Category::Eof | Category::Io, path) => ApiError::malformed(message).with_field(path),
        }
    })?;
    if let Some(field) = unknown.first() {
        let message = format!("a spec has no field `{}`", unknown.join("`, `"));
        let hint = "GET /openapi.json lists the fields under components.schemas.Spec";
        return Err(ApiError::invalid(field, message).with_cause(ErrorCause::Unsupported).with_hint(hint));
    }
    if let Some(step) = spec.steps.iter().find(|step| step.retry_of.is_some()) {
        return Err(ApiError::invalid(step.field("retry_of"), "is set only by the node, for `POST /v1/jobs/retry`"));
    }
    if spec.payload.is_some() || spec.steps.iter().any(|step| step.spec.payload.is_some()) {
        // A payload can take 90 times the memory of its text, so it is refused before the request waits for anything.
        Requester::current().check_handler()?;
    }
    let of_steps = spec.steps.iter_mut().flat_map(|step| &mut step.spec.array);
    spec.array.iter_mut().chain(of_steps).for_each(|array| array.choose_tasks_per_job());
    Ok(spec)
}

/// Returns the message without its line and column. They count from the beginning of the spec, not of the body. The
/// path of the field is more helpful.
fn message_without_position(error: &serde_json::Error) -> String {
    let message = error.to_string();
    let place = format!(" at line {} column {}", error.line(), error.column());
    message.strip_suffix(&place).unwrap_or(&message).to_owned()
}

/// The unparsed elements of an array. At most one more than allowed is kept: this is enough to see that there are too
/// many.
struct Documents<'a>(Vec<&'a RawValue>);

impl<'de> serde::Deserialize<'de> for Documents<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Elements;

        impl<'de> Visitor<'de> for Elements {
            type Value = Vec<&'de RawValue>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an array of specs")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Self::Value, A::Error> {
                let mut documents = Vec::new();
                while documents.len() <= MAX_JOBS_PER_REQUEST {
                    match elements.next_element()? {
                        Some(document) => documents.push(document),
                        None => return Ok(documents),
                    }
                }
                while elements.next_element::<IgnoredAny>()?.is_some() {}
                Ok(documents)
            }
        }

        deserializer.deserialize_seq(Elements).map(Self)
    }
}

/// Reads the parameter `since`: a period, or a Unix time.
pub(crate) fn since_as_period(text: &str) -> Result<Duration, String> {
    let (period, now) = (duration::parse(text)?, Duration::from_millis(flockwork_io::clock::wall().unix_ms()));
    // The clock of the client may be ahead. A much larger number is meant to include everything.
    let is_time = text.parse::<f64>().is_ok_and(|seconds| seconds >= duration::MIN_UNIX_SECONDS)
        && period < now + Duration::from_hours(24);
    Ok(if is_time { now.saturating_sub(period) } else { period })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query(text: &str) -> Result<Query, ApiError> {
        Query::read(&format!("/?{text}").parse().unwrap())
    }

    #[test]
    fn query_is_decoded_and_unknown_parameters_are_refused() {
        let mut read = query("name=a%20b+c&follow&limit=").unwrap();
        assert_eq!(read.take("name", |text| Ok(text.to_owned())).unwrap().as_deref(), Some("a b c"));
        assert!(read.take_flag("follow").unwrap());
        assert_eq!(read.take("limit", |text| text.parse::<u32>().map_err(|e| e.to_string())).unwrap(), None);
        read.finish().unwrap();
        assert_eq!(query("a=%ff").unwrap_err().view.field.as_deref(), Some("a"));
        assert_eq!(query("a=%2").unwrap_err().view.field.as_deref(), Some("a"));
        assert_eq!(query("a=1&a=2").unwrap_err().view.field.as_deref(), Some("a"));
        assert_eq!(query("colour=red").unwrap().finish().unwrap_err().view.field.as_deref(), Some("colour"));
    }

    #[test]
    fn spec_as_an_array_of_field_values_is_refused() {
        let read = specs_of(br#"[[["echo","hi"]], 7]"#, Format::Json).unwrap();
        assert!(read.iter().all(|spec| spec.as_ref().unwrap_err().view.field.as_deref() == Some("spec")));
    }
}

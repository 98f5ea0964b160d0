//! Sends spans to an OpenTelemetry collector, by the rules of OTLP over HTTP.
//!
//! | answer | reaction |
//! |---|---|
//! | 2xx | Done. A warning shows the spans that the collector has rejected. |
//! | 429, 502, 503, 504, or none | The request is repeated: after `Retry-After`, or after a delay that grows. |
//! | another 5xx | OTLP forbids a repetition. A warning says that the spans are lost. |
//! | 3xx, another 4xx | The command ends, because its address or its headers are wrong. |

use std::time::Duration;

use clap::ArgMatches;
use clap::parser::ValueSource;
use flockwork_client::output::error::{Failure, Kind};
use flockwork_client::output::render::note;
use flockwork_client::settings::process::variable;
use percent_encoding::percent_decode_str;
use reqwest::header::{HeaderMap, HeaderName, HeaderValue, LOCATION, RETRY_AFTER};
use reqwest::{Certificate, Response, Url};
use serde_json::Value;

use super::TracesArgs;

/// How long the collector may take to answer, unless the environment sets another time.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// The delay after the first failure of a request. It doubles with each further one.
const FIRST_DELAY: Duration = Duration::from_secs(1);

/// The longest delay that grows in this way.
const MAX_DELAY: Duration = Duration::from_secs(30);

/// The longest delay that a collector can ask for.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(3_600);

/// An answer is read up to this size.
const MAX_ANSWER_BYTES: usize = 64 << 10;

/// The program that receives the traces.
pub(super) struct Collector {
    http: reqwest::Client,
    url: Url,
}

impl Collector {
    /// Checks the arguments and the variables of OTLP. An argument counts before a variable.
    pub(super) fn new(args: &TracesArgs, matches: &ArgMatches) -> Result<Self, Failure> {
        let is_typed = |id| matches.value_source(id) == Some(ValueSource::CommandLine);
        let url = url(args.collector.as_deref(), is_typed("collector"))?;
        let headers = if is_typed("headers") {
            headers("--headers", args.headers.iter().map(String::as_str), |value| value.into())?
        } else {
            let (name, list) = setting("HEADERS").unwrap_or_default();
            headers(&name, list.split(','), |value| percent_decode_str(value).collect())?
        };
        warn_of_unused_settings();
        let timeout = timeout();
        let builder = || {
            // The receiver could redirect this program to a node, which would trust its OS user.
            reqwest::Client::builder()
                .redirect(reqwest::redirect::Policy::none())
                .timeout(timeout)
                .user_agent(concat!("flockwork/", env!("CARGO_PKG_VERSION")))
                .default_headers(headers.clone())
        };
        let http = match certificates()? {
            Some(certificates) => builder().tls_certs_only(certificates).build(),
            // The first try fails on a system without certificates. Plain HTTP needs them only for a proxy.
            None if url.scheme() == "http" => builder().build().or_else(|_| builder().tls_certs_only([]).build()),
            None => builder().build(),
        };
        let http = http.map_err(|error| {
            Failure::usage(format!("cannot check the certificate of the collector: {:#}", anyhow::Error::from(error)))
                .with_hint("install ca-certificates, or set OTEL_EXPORTER_OTLP_CERTIFICATE to a PEM file")
        })?;
        Ok(Self { http, url })
    }

    /// Sends one request, and repeats it while the collector is busy or out of reach.
    pub(super) async fn export(&self, body: &Value) -> Result<(), Failure> {
        let mut backoff = FIRST_DELAY;
        loop {
            let (why, asked) = match self.http.post(self.url.clone()).json(body).send().await {
                Ok(answer) if matches!(answer.status().as_u16(), 429 | 502..=504) => {
                    let asked =
                        header(&answer, &RETRY_AFTER).and_then(|text| retry_after(text, jiff::Timestamp::now()));
                    (format!("it answers with status {}", answer.status()), asked)
                }
                Ok(answer) => return conclude(answer).await,
                Err(error) => (format!("{:#}", anyhow::Error::from(error)), None),
            };
            // The random part keeps several senders from returning at the same moment.
            let delay = asked.unwrap_or_else(|| backoff.mul_f64(rand::random_range(1.0..1.25)));
            note(&format!("the collector cannot be used, and is tried again in {}s: {why}", delay.as_secs()));
            tokio::time::sleep(delay).await;
            backoff = (backoff * 2).min(MAX_DELAY);
        }
    }
}

/// Handles an answer after which the request must not be repeated.
async fn conclude(answer: Response) -> Result<(), Failure> {
    let status = answer.status();
    if status.is_redirection() {
        let target = header(&answer, &LOCATION).unwrap_or("another address");
        let message = format!("the collector redirects the traces to {target}, with status {status}");
        return Err(Failure::new(Kind::Refused, message).with_hint("use that address: redirects are not followed"));
    }
    let body = read_json(answer).await;
    let reason = |text: &Value| match text.as_str() {
        None | Some("") => String::new(),
        Some(text) => format!(": {text}"),
    };
    if status.is_success() {
        let partial = &body["partialSuccess"];
        let (count, reason) = (&partial["rejectedSpans"], reason(&partial["errorMessage"]));
        // The JSON form of Protobuf allows a number and a text here.
        let rejected = count.as_u64().or_else(|| count.as_str()?.parse().ok()).unwrap_or(0);
        if rejected > 0 {
            note(&format!("warning: the collector has rejected {rejected} of the spans{reason}"));
        } else if !reason.is_empty() {
            note(&format!("warning: the collector has accepted the spans, but says{reason}"));
        }
        return Ok(());
    }
    let reason = reason(&body["message"]);
    if status.is_client_error() {
        let message = format!("the collector refuses the traces with status {status}{reason}");
        return Err(Failure::new(Kind::Refused, message));
    }
    note(&format!("warning: some traces are lost, because the collector answers with status {status}{reason}"));
    Ok(())
}

/// Returns the body of an answer. It is `null` if it is no JSON, or too large.
async fn read_json(mut answer: Response) -> Value {
    let mut body = Vec::new();
    while body.len() < MAX_ANSWER_BYTES
        && let Ok(Some(chunk)) = answer.chunk().await
    {
        body.extend(chunk);
    }
    serde_json::from_slice(&body).unwrap_or_default()
}

fn header<'a>(answer: &'a Response, name: &HeaderName) -> Option<&'a str> {
    answer.headers().get(name)?.to_str().ok()
}

/// Reads the value of `Retry-After`: a number of seconds, or a date.
fn retry_after(text: &str, now: jiff::Timestamp) -> Option<Duration> {
    let delay = text.parse().ok().map(Duration::from_secs).or_else(|| {
        let until = jiff::fmt::rfc2822::parse(text).ok()?.timestamp();
        Some(until.duration_since(now).try_into().unwrap_or_default())
    });
    delay.map(|delay| delay.clamp(FIRST_DELAY, MAX_RETRY_AFTER))
}

/// Returns the name and the value of the variable for traces that ends with `suffix`, or else of the general one.
fn setting(suffix: &str) -> Option<(String, String)> {
    let names = [format!("OTEL_EXPORTER_OTLP_TRACES_{suffix}"), format!("OTEL_EXPORTER_OTLP_{suffix}")];
    names.into_iter().find_map(|name| variable(&name).map(|value| (name, value)))
}

/// Returns the address for requests. `base` is from the command line if `is_typed`, and else from the environment.
fn url(base: Option<&str>, is_typed: bool) -> Result<Url, Failure> {
    // Unlike the others, this address includes the path.
    let whole = variable("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT").filter(|_| !is_typed);
    let Some(text) = whole.as_deref().or(base).filter(|text| !text.is_empty()) else {
        return Err(Failure::usage("the address of the collector is missing")
            .with_hint("write `flockwork traces http://localhost:4318`, or set OTEL_EXPORTER_OTLP_ENDPOINT"));
    };
    let url = Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
    let mut url = url.ok_or_else(|| {
        Failure::usage(format!("`{text}` is no address of a collector: write http://HOST:PORT or https://HOST:PORT"))
    })?;
    if whole.is_none() {
        url.set_path(&format!("{}/v1/traces", url.path().trim_end_matches('/')));
    }
    Ok(url)
}

/// Reads entries of the form `NAME=VALUE`. Errors name only `source` and a position, because headers contain passwords.
fn headers<'a>(
    source: &str,
    entries: impl Iterator<Item = &'a str>,
    decode: impl Fn(&str) -> Vec<u8>,
) -> Result<HeaderMap, Failure> {
    let mut headers = HeaderMap::new();
    for (index, entry) in entries.enumerate().filter(|(_, entry)| !entry.trim().is_empty()) {
        let parsed = entry.split_once('=').and_then(|(name, value)| {
            Some((name.trim().parse::<HeaderName>().ok()?, HeaderValue::from_bytes(&decode(value.trim())).ok()?))
        });
        let (name, value) = parsed.ok_or_else(|| {
            Failure::usage(format!("{source}: entry {} is no header: write NAME=VALUE, on one line", index + 1))
        })?;
        headers.append(name, value);
    }
    Ok(headers)
}

fn timeout() -> Duration {
    let Some((name, text)) = setting("TIMEOUT") else { return DEFAULT_TIMEOUT };
    match text.parse::<u32>() {
        // For OpenTelemetry, 0 means no limit. This value is 49 days.
        Ok(0) => Duration::from_millis(u32::MAX.into()),
        Ok(millis) => Duration::from_millis(millis.into()),
        Err(_) => {
            note(&format!("warning: {name}={text} has no effect: write a number of milliseconds"));
            DEFAULT_TIMEOUT
        }
    }
}

/// Returns the certificates that replace those of the system, if the environment names a file.
fn certificates() -> Result<Option<Vec<Certificate>>, Failure> {
    let Some((name, path)) = setting("CERTIFICATE") else { return Ok(None) };
    let wrong = |why: String| Failure::usage(format!("{name}={path}: {why}"));
    let pem = std::fs::read(&path).map_err(|error| wrong(error.to_string()))?;
    let found = Certificate::from_pem_bundle(&pem).ok().filter(|found| !found.is_empty());
    found.map(Some).ok_or_else(|| wrong("the file has no certificate in the PEM format".to_owned()))
}

fn warn_of_unused_settings() {
    if let Some((name, _)) = setting("PROTOCOL").filter(|(_, protocol)| protocol == "grpc") {
        note(&format!("warning: {name}=grpc has no effect: traces need the port for HTTP, usually 4318"));
    }
    if let Some((name, _)) = setting("CLIENT_CERTIFICATE") {
        note(&format!("warning: {name} has no effect: this command sends no client certificate"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_a_number_or_a_date_within_limits() {
        let now = "2026-12-23T10:00:00Z".parse().unwrap();
        let seconds = |text| retry_after(text, now).map(|delay| delay.as_secs());
        assert_eq!(seconds("7"), Some(7));
        assert_eq!(seconds("Wed, 23 Dec 2026 10:01:30 GMT"), Some(90));
        assert_eq!(seconds("Wed, 23 Dec 2026 09:00:00 GMT"), Some(1));
        assert_eq!(seconds("18446744073709551615"), Some(3_600));
        assert_eq!(seconds("soon"), None);
    }
}

//! Describes one HTTP request, so that the client can send it to one node after the other.

use std::borrow::Cow;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use flockwork_model::timeouts::{ANSWER_TIMEOUT, MAX_REPLICA_WAIT, WAIT_HEADER};
use indicatif::ProgressBar;
use reqwest::Method;
use serde_json::Value;

/// How long the upload of a file may take.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);

/// Whether a request may be sent again after its answer was lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RetrySafety {
    /// Yes: carrying it out twice has the same effect as once.
    Freely,
    /// No: it may be sent again only if it certainly was not carried out.
    OnlyIfUnsent,
}

#[derive(Debug, Clone)]
#[must_use]
pub(super) struct Request {
    pub(super) method: Method,
    pub(super) path: String,
    pub(super) query: Vec<(&'static str, String)>,
    pub(super) headers: Vec<(&'static str, String)>,
    /// The content type and the bytes of the body.
    pub(super) body: Option<(&'static str, Bytes)>,
    /// The file whose content is the body, and the bar that shows how much was sent.
    pub(super) file: Option<(PathBuf, ProgressBar)>,
    /// Whether the body, or else the response, is a stored file or an output. It may then travel compressed.
    pub(super) moves_file: bool,
    /// Whether the request is a step of an upload. Any command then waits for the network.
    pub(super) is_upload: bool,
    /// Whether the response is JSON that can be long. A node on another machine may then compress it.
    pub(super) has_long_answer: bool,
    pub(super) accept: Cow<'static, str>,
    pub(super) answer_within: Duration,
    /// Whether the node may wait for slow replicas.
    pub(super) is_patient: bool,
    /// Whether the command only prints the jobs of the answer, and never asks about them again.
    pub(super) is_only_printed: bool,
    pub(super) repeat: RetrySafety,
    /// The hint if the request may have been carried out, although no node has answered.
    pub(super) advice_if_lost: Option<String>,
    /// The ids in the field `jobs` of the body.
    jobs_in_body: Vec<String>,
}

impl Request {
    pub(super) fn new(method: Method, path: String, repeat: RetrySafety) -> Self {
        Self {
            method,
            path,
            query: Vec::new(),
            headers: Vec::new(),
            body: None,
            file: None,
            moves_file: false,
            is_upload: false,
            has_long_answer: false,
            accept: "application/json".into(),
            answer_within: ANSWER_TIMEOUT,
            is_patient: false,
            is_only_printed: false,
            repeat,
            advice_if_lost: None,
            jobs_in_body: Vec::new(),
        }
    }

    pub(super) fn get(path: impl Into<String>) -> Self {
        Self::new(Method::GET, path.into(), RetrySafety::Freely)
    }

    pub(super) fn post(path: impl Into<String>, repeat: RetrySafety) -> Self {
        Self::new(Method::POST, path.into(), repeat)
    }

    pub(super) fn delete(path: impl Into<String>, repeat: RetrySafety) -> Self {
        Self::new(Method::DELETE, path.into(), repeat)
    }

    pub(super) fn query(mut self, name: &'static str, value: impl ToString) -> Self {
        self.query.push((name, value.to_string()));
        self
    }

    /// Adds a parameter if it has a value.
    pub(super) fn optional(self, name: &'static str, value: Option<impl ToString>) -> Self {
        match value {
            Some(value) => self.query(name, value),
            None => self,
        }
    }

    /// Adds a parameter if it is true.
    pub(super) fn flag(self, name: &'static str, is_set: bool) -> Self {
        self.optional(name, is_set.then_some(true))
    }

    pub(super) fn header(mut self, name: &'static str, value: impl ToString) -> Self {
        self.headers.push((name, value.to_string()));
        self
    }

    pub(super) fn json(self, body: &Value) -> Self {
        let jobs = body["jobs"].as_array().into_iter().flatten().filter_map(Value::as_str);
        let jobs_in_body = jobs.map(str::to_owned).collect();
        Self { jobs_in_body, ..self.json_without_jobs(body) }
    }

    /// For a large body, whose detour through a [`Value`] would take longer than the request.
    pub(super) fn json_without_jobs(self, body: &impl serde::Serialize) -> Self {
        let bytes = serde_json::to_vec(body).expect("the bodies have only maps with text keys");
        Self { body: Some(("application/json", bytes.into())), ..self }
    }

    /// The parts of the path, the query and the body that can be ids of jobs.
    pub(super) fn named_jobs(&self) -> impl Iterator<Item = &str> {
        let in_path = self.path.strip_prefix("/v1/jobs/").and_then(|rest| rest.split('/').next());
        let lists = self.query.iter().filter(|(name, _)| ["array", "jobs"].contains(name));
        lists.flat_map(|(_, ids)| ids.split(',')).chain(in_path).chain(self.jobs_in_body.iter().map(String::as_str))
    }

    pub(super) fn bytes(self, body: Vec<u8>) -> Self {
        Self { body: Some(("application/octet-stream", body.into())), ..self }
    }

    /// Sends the content of a file. The answer may take a day.
    pub(super) fn file(self, path: &Path, bar: ProgressBar) -> Self {
        Self { file: Some((path.to_owned(), bar)), answer_within: UPLOAD_TIMEOUT, ..self }
    }

    pub(super) fn uploading(self) -> Self {
        Self { is_upload: true, ..self }
    }

    pub(super) fn reads_pipe(&self) -> bool {
        self.file.as_ref().is_some_and(|(path, _)| path.metadata().is_ok_and(|found| !found.is_file()))
    }

    /// The hint if the nodes have answered earlier requests of the command, and now are out of reach.
    pub(super) fn advice_after_outage(&self) -> &'static str {
        if self.is_upload {
            "check the network, and try again: the pieces that have arrived are not sent again"
        } else {
            "a node has answered before: check the network, and whether the nodes still run"
        }
    }

    pub(super) fn moving_file(self) -> Self {
        Self { moves_file: true, ..self }
    }

    pub(super) fn with_long_answer(self) -> Self {
        Self { has_long_answer: true, ..self }
    }

    pub(super) fn accept(self, accept: &'static str) -> Self {
        Self { accept: accept.into(), ..self }
    }

    /// Adds this idempotency key, so that the request can safely be sent again.
    pub(super) fn with_key(self, key: &str) -> Self {
        Self { repeat: RetrySafety::Freely, ..self.header("Idempotency-Key", key) }
    }

    /// Asks the node to wait for slow replicas.
    pub(super) fn patient(self) -> Self {
        Self { is_patient: true, ..self.header(WAIT_HEADER, MAX_REPLICA_WAIT.as_secs()) }
    }

    /// The time limit for the answer, which outlasts the wait that the request asks for.
    pub(super) fn timeout(&self) -> Duration {
        if self.is_patient { self.answer_within.max(MAX_REPLICA_WAIT + ANSWER_TIMEOUT) } else { self.answer_within }
    }

    pub(super) fn answer_within(self, answer_within: Duration) -> Self {
        Self { answer_within, ..self }
    }
}

/// Encodes a path as one segment of a URL.
pub(super) fn encoded(path: &str) -> String {
    let encode = |byte: u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    path.bytes().map(encode).collect()
}

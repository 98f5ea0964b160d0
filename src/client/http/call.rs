//! A call is a request together with its client and the type of its answer. It is sent when it is awaited.

use std::marker::PhantomData;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use reqwest::StatusCode;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::compression::FileStream;
use super::{Client, MAX_COUNTED_TRY, Request, Stream, outage};
use crate::json;
use crate::output::error::Failure;

/// A request whose answer is one JSON value. Await it for the `T`, or use [`raw`](Self::raw) for `-o json`.
#[derive(Debug)]
#[must_use]
pub struct Call<'a, T> {
    client: &'a Client,
    pub(super) request: Request,
    answer: PhantomData<T>,
}

impl Client {
    pub(super) fn call<T>(&self, request: Request) -> Call<'_, T> {
        Call { client: self, request, answer: PhantomData }
    }

    pub(super) fn download(&self, request: Request) -> Download<'_> {
        Download { client: self, request }
    }
}

impl<T> Call<'_, T> {
    /// Sets how long the node may take to answer.
    pub fn within(self, timeout: Duration) -> Self {
        Self { request: self.request.answer_within(timeout), ..self }
    }

    /// Lets the node wait for slow replicas.
    pub fn patient(self) -> Self {
        Self { request: self.request.patient(), ..self }
    }

    /// Says that no later request names the jobs of the answer. Remembering them would double the work of a long list.
    pub fn only_printed(mut self) -> Self {
        self.request.is_only_printed = true;
        self
    }

    /// Adds an idempotency key.
    pub fn with_key(self, key: &str) -> Self {
        Self { request: self.request.with_key(key), ..self }
    }

    /// Returns the answer with all fields that the node has sent.
    pub async fn raw(self) -> Result<RawAnswer<T>, Failure> {
        let (status, bytes) = self.client.ask_for_bytes(&self.request).await?;
        let (status, body) = self.client.check_answer(status, &bytes).await?;
        Ok(RawAnswer { status, body, bytes, view: PhantomData })
    }

    /// Returns the text of the answer, which [`read_answer`] converts.
    pub async fn bytes(self) -> Result<Vec<u8>, Failure> {
        let (status, bytes) = self.client.ask_for_bytes(&self.request).await?;
        if !status.is_success() {
            self.client.check_answer(status, &bytes).await?;
        }
        Ok(bytes)
    }
}

impl<'a, T: DeserializeOwned + 'a> IntoFuture for Call<'a, T> {
    type Output = Result<T, Failure>;
    type IntoFuture = LocalBoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { read_answer(&self.bytes().await?) })
    }
}

/// A request whose answer is read piece by piece. It can be opened again after a broken connection.
#[derive(Debug)]
#[must_use]
pub struct Download<'a> {
    client: &'a Client,
    request: Request,
}

impl<'a> Download<'a> {
    pub async fn open(&self) -> Result<Stream<'a>, Failure> {
        Box::pin(self.client.open(&self.request)).await
    }

    /// Lets a node on another machine compress the answer, which may have any length.
    pub async fn open_compressed(&self) -> Result<FileStream<'a>, Failure> {
        let request = self.request.clone().moving_file();
        let stream = Box::pin(self.client.open(&request)).await?;
        FileStream::of_any_length(stream).map_err(|error| Failure::internal(error.to_string()))
    }

    /// Asks for the end of a file of `size` bytes, from the byte `offset` on.
    pub async fn open_at(&self, offset: u64, size: u64) -> Result<FileStream<'a>, Failure> {
        let mut request = self.request.clone().moving_file();
        if offset > 0 {
            request = request.header("Range", format!("bytes={offset}-"));
        }
        let stream = Box::pin(self.client.open(&request)).await?;
        FileStream::new(stream, size - offset).map_err(|error| Failure::internal(error.to_string()))
    }

    /// Opens an answer that may be compressed, and whose end the caller knows from its content.
    pub async fn open_without_length(&self) -> Result<FileStream<'a>, Failure> {
        FileStream::new(self.open().await?, u64::MAX).map_err(|error| Failure::internal(error.to_string()))
    }

    /// How much of a try counts against [`retry_timeout`](Self::retry_timeout). At a prompt, it can contain an outage.
    pub fn counted(duration: Duration) -> Duration {
        if outage::is_attended() { duration.min(MAX_COUNTED_TRY) } else { duration }
    }

    /// How long to open the download again if it breaks without progress.
    pub fn retry_timeout(&self) -> Duration {
        self.client.data_timeout(self.client.retry_timeout)
    }
}

/// A complete answer, with the fields that `T` does not know.
#[derive(Debug)]
pub struct RawAnswer<T> {
    /// 2xx, or any status if the answer has one entry for each job of the request.
    pub status: StatusCode,
    /// Null if the body was empty.
    pub body: Value,
    bytes: Vec<u8>,
    view: PhantomData<T>,
}

impl<T: DeserializeOwned> RawAnswer<T> {
    pub fn read(&self) -> Result<T, Failure> {
        read_answer(&self.bytes)
    }

    /// Returns the items of the list in this field, as the node has sent them.
    pub fn into_items(mut self, field: &str) -> Vec<Value> {
        self.body.get_mut(field).and_then(Value::as_array_mut).map(std::mem::take).unwrap_or_default()
    }
}

/// Converts the text of an answer. All answers pass this deserializer, so the code for `T` exists once.
pub fn read_answer<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Failure> {
    // Checking the whole text once is faster than checking each string in it.
    let text = str::from_utf8(bytes).map_err(|_| not_json())?;
    serde_json::from_str(if text.is_empty() { "null" } else { text }).map_err(|error| unreadable_answer(&error))
}

/// Converts a part of a raw answer.
pub fn read_item<T: DeserializeOwned>(item: &Value) -> Result<T, Failure> {
    read_answer(item.to_string().as_bytes())
}

pub(super) fn not_json() -> Failure {
    Failure::internal("the answer is not JSON").with_hint("does --addr name a flockwork node?")
}

/// The failure for an error that lacks the JSON of a node.
pub(super) fn foreign_error(status: StatusCode) -> Failure {
    let hint = match status {
        StatusCode::PAYLOAD_TOO_LARGE => {
            "a proxy limits the size of requests; for nginx, set `client_max_body_size 0;`"
        }
        StatusCode::BAD_GATEWAY => "a proxy cannot reach the node; check that the node runs",
        StatusCode::GATEWAY_TIMEOUT => {
            "a proxy has stopped waiting for the node; for nginx, raise `proxy_read_timeout`"
        }
        _ => "does --addr name a flockwork node?",
    };
    Failure::internal(format!("the server answered {status} without a reason")).with_hint(hint)
}

fn unreadable_answer(error: &serde_json::Error) -> Failure {
    if !error.is_data() {
        return not_json();
    }
    Failure::internal(format!("unexpected answer from the node: {}", json::cause(error)))
        .with_hint("the node may have another version: see `flockwork nodes -o wide`")
}

//! `CallConnection` carries one call after the other, each with its answer, and the bytes that follow them.

use std::{fmt, io};

use futures_util::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::{CallError, output_of};
use crate::http_connection::Stream;
use flockwork_model::call::{Answer, Arguments, Call, Reply, Route};
use flockwork_model::encoding::{read_untrusted, to_vec};
use flockwork_model::request::RequestError;
use flockwork_model::spec::MAX_SPEC_BYTES;
use flockwork_model::timeouts::{CALL_SILENCE_TIMEOUT, CALL_WORKING_INTERVAL};

/// Either end of a connection for calls.
pub struct CallConnection {
    stream: Box<dyn Stream>,
}

impl fmt::Debug for CallConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CallConnection").finish_non_exhaustive()
    }
}

impl CallConnection {
    pub fn new(stream: Box<dyn Stream>) -> Self {
        Self { stream }
    }

    /// Returns the stream, for the bytes that follow a call or an answer.
    pub fn stream(&mut self) -> &mut Box<dyn Stream> {
        &mut self.stream
    }

    pub fn into_stream(self) -> Box<dyn Stream> {
        self.stream
    }

    pub async fn call<A: Arguments>(&mut self, arguments: A) -> Result<A::Output, CallError> {
        self.send_call(arguments.into()).await?;
        output_of::<A>(self.receive_answer().await?)
    }

    pub async fn send_call(&mut self, call: Call) -> io::Result<()> {
        self.write(&call).await
    }

    pub async fn receive_answer(&mut self) -> Result<Answer, CallError> {
        loop {
            if let Reply::Done(answer) = self.read().await? {
                return Ok(answer?);
            }
        }
    }

    /// Fails with [`io::ErrorKind::InvalidData`] for a call that this version does not know.
    pub async fn receive_call(&mut self) -> io::Result<Call> {
        self.read().await
    }

    pub async fn send_answer(&mut self, answer: Result<Answer, RequestError>) -> io::Result<()> {
        self.write(&Reply::Done(answer)).await
    }

    /// Sends the result of `work`. A patient caller gets signs of life meanwhile.
    pub async fn answer_with(
        &mut self,
        route: Route,
        work: BoxFuture<'_, Result<Answer, RequestError>>,
    ) -> io::Result<()> {
        let answer = self.wait_for(route, work).await?;
        self.send_answer(answer).await
    }

    /// Returns the result of `work`. A patient caller gets signs of life meanwhile.
    pub async fn wait_for<T>(&mut self, route: Route, mut work: BoxFuture<'_, T>) -> io::Result<T> {
        loop {
            match timeout(CALL_WORKING_INTERVAL, &mut work).await {
                Ok(result) => return Ok(result),
                Err(_) if route == Route::PatientConnection => self.write(&Reply::Working).await?,
                Err(_) => {}
            }
        }
    }

    async fn write(&mut self, value: &impl Serialize) -> io::Result<()> {
        let encoded = to_vec(value).map_err(io::Error::other)?;
        let bytes = [&(encoded.len() as u32).to_be_bytes()[..], &encoded].concat();
        self.stream.write_all(&bytes).await?;
        self.stream.flush().await
    }

    /// Reads no byte beyond the value.
    async fn read<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let reading = async {
            let length = self.stream.read_u32().await?;
            let mut value = Vec::new();
            (&mut self.stream).take(u64::from(length).min(MAX_SPEC_BYTES as u64)).read_to_end(&mut value).await?;
            read_untrusted(&value).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
        };
        timeout(CALL_SILENCE_TIMEOUT, reading).await?
    }
}

//! `CallConnection` carries one call after the other, each with its answer, and the bytes that follow them.

use std::{fmt, io};

use futures_util::future::BoxFuture;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::{CallError, output_of};
use crate::http_connection::Stream;
use flockwork_model::call::{Answer, Arguments, Call, Reply, Route};
use flockwork_model::older_nodes::CallCodec;
use flockwork_model::request::RequestError;
use flockwork_model::spec::MAX_SPEC_BYTES;
use flockwork_model::timeouts::{CALL_SILENCE_TIMEOUT, CALL_WORKING_INTERVAL};

/// Either end of a connection for calls.
pub struct CallConnection {
    stream: Box<dyn Stream>,
    codec: CallCodec,
    feature_level: u16,
}

impl fmt::Debug for CallConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CallConnection").field("codec", &self.codec).finish_non_exhaustive()
    }
}

impl CallConnection {
    /// `feature_level` is that of the called node.
    pub fn new(stream: Box<dyn Stream>, feature_level: u16) -> Self {
        Self { stream, codec: CallCodec::default(), feature_level }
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
        let values = self.codec.write_call(call, self.feature_level)?;
        self.write(values).await
    }

    pub async fn receive_answer(&mut self) -> Result<Answer, CallError> {
        loop {
            let value = self.read().await?;
            if let Reply::Done(answer) = self.codec.read_reply(&value)? {
                return Ok(answer?);
            }
        }
    }

    /// Fails with [`io::ErrorKind::InvalidData`] for a call that this version does not know.
    pub async fn receive_call(&mut self) -> io::Result<Call> {
        loop {
            let value = self.read().await?;
            if let Some(call) = self.codec.read_call(&value)? {
                return Ok(call);
            }
        }
    }

    pub async fn send_answer(&mut self, answer: Result<Answer, RequestError>) -> io::Result<()> {
        self.send_reply(Reply::Done(answer)).await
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
                Err(_) if route == Route::PatientConnection => self.send_reply(Reply::Working).await?,
                Err(_) => {}
            }
        }
    }

    async fn send_reply(&mut self, reply: Reply) -> io::Result<()> {
        let values = self.codec.write_reply(reply)?;
        self.write(values).await
    }

    async fn write(&mut self, values: Vec<Vec<u8>>) -> io::Result<()> {
        let mut bytes = Vec::new();
        for value in values {
            bytes.extend((value.len() as u32).to_be_bytes());
            bytes.extend(value);
        }
        self.stream.write_all(&bytes).await?;
        self.stream.flush().await
    }

    /// Reads no byte beyond the value.
    async fn read(&mut self) -> io::Result<Vec<u8>> {
        let reading = async {
            let length = self.stream.read_u32().await?;
            let mut value = Vec::new();
            (&mut self.stream).take(u64::from(length).min(MAX_SPEC_BYTES as u64)).read_to_end(&mut value).await?;
            Ok(value)
        };
        timeout(CALL_SILENCE_TIMEOUT, reading).await?
    }
}

//! Counts each short request while it is answered, and each large answer until it is sent.

use axum::body::{Bytes, HttpBody};
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use super::processor_turns::ProcessorTurns;
use super::turns::Turn;
use crate::app::App;
use crate::auth::operations;
use crate::auth::requester::Requester;
use crate::http::errors::ApiError;
use crate::http::input;
use flockwork_model::roster::Role;

/// Smaller answers fit into the buffer of a socket.
const LARGE_ANSWER_BYTES: u64 = 64 << 10;

/// Reads the body of a short request, and then reserves one of `max_requests` for it. In this order, clients that never
/// send their bodies cannot block others.
pub(crate) async fn take_slot(State(app): State<App>, request: Request, next: Next) -> Response {
    let refuses_body = operations::refuses_body(&request);
    let (parts, body) = request.into_parts();
    let admitted = async {
        let body = input::read_body(&app, &parts, body).await?;
        // A job can redirect a program of the node's user to this route. The body was then meant for another server.
        if refuses_body && !matches!(body.bytes.trim_ascii(), b"" | b"{}" | b"null") {
            return Err(ApiError::malformed("this route takes no body").with_hint("send its parameters in the query"));
        }
        let of_stranger = Requester::current().role().is_none().then(|| app.stranger_slot()).transpose()?;
        Ok::<_, ApiError>((body, (of_stranger, app.short_slot()?)))
    };
    let (body, slot) = match admitted.await {
        Ok(admitted) => admitted,
        Err(error) => return error.into_response(),
    };
    let answering = async move {
        let response = next.run(Request::from_parts(parts, body.bytes.clone().into())).await;
        drop((body, slot));
        response
    };
    let requester = Requester::current();
    if requester.role() == Some(Role::Admin) {
        return answering.await;
    }
    // If the client closes its connection, the node still does the work. So the request must keep its slot and its turns.
    let turns = ProcessorTurns::new(app.share_for_turns());
    let answered = tokio::spawn(async move { turns.run(requester.handles(answering)).await }).await;
    answered.unwrap_or_else(|error| ApiError::internal(error.to_string()).into_response())
}

/// The bytes of an answer that count towards the limit of a token.
struct CountedAnswer {
    bytes: Bytes,
    _counted: Turn,
}

impl AsRef<[u8]> for CountedAnswer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Counts a large answer like a request body of its token. A client could otherwise fill the memory with unread answers.
pub(crate) async fn count_until_sent(app: &App, response: Response) -> Response {
    let size = response.body().size_hint().exact().filter(|size| *size >= LARGE_ANSWER_BYTES);
    let Some((size, share)) = size.and_then(|size| Some((size, app.token_share()?))) else { return response };
    let Some(counted) = Turn::try_take(share, |share| &share.body_bytes, u32::try_from(size).unwrap_or(u32::MAX))
    else {
        return ApiError::unavailable("this token has too many large answers that were not read yet")
            .with_hint("the request was carried out, but its answer was dropped")
            .into_response();
    };
    let (parts, body) = response.into_parts();
    match axum::body::to_bytes(body, usize::MAX).await {
        Ok(bytes) => Response::from_parts(parts, Bytes::from_owner(CountedAnswer { bytes, _counted: counted }).into()),
        Err(error) => ApiError::internal(error.to_string()).into_response(),
    }
}

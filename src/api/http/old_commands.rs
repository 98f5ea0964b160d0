//! Refuses the requests of a `flockwork` command that is too old for this node. Other HTTP clients pass.

use axum::extract::Request;
use axum::http::header::USER_AGENT;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use super::errors::ApiError;
use flockwork_model::features::{MIN_VERSION, is_too_old};

pub(crate) async fn refuse(request: Request, next: Next) -> Response {
    let agent = request.headers().get(USER_AGENT).and_then(|agent| agent.to_str().ok());
    match agent.and_then(|agent| agent.strip_prefix("flockwork/")) {
        Some(version) if is_too_old(version) => {
            let own = env!("CARGO_PKG_VERSION");
            ApiError::conflict(format!("this command runs {version}, and {own} works only with {MIN_VERSION} or later"))
                .with_hint(format!("install flockwork {own} on this machine"))
                .into_response()
        }
        Some(_) | None => next.run(request).await,
    }
}

//! Converts errors to HTTP answers: a status and a JSON body of one form.
//!
//! The body is always `{"error":{"code","cause","message","hint","field"}}`. Errors of the node are [`RequestError`]s with an
//! [`ErrorCode`]. A few codes exist only here, for HTTP methods, content types, origins and timeouts.

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};

use super::json::Json;
use flockwork_model::flow::Step;
use flockwork_model::request::{ErrorCause, ErrorCode, RequestError};
use flockwork_model::spec::InvalidField;
use flockwork_views::{ErrorBody, ErrorView};

/// An error answer. The request changed nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ApiError {
    pub(crate) status: StatusCode,
    pub(crate) view: ErrorView,
}

impl ApiError {
    fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> Self {
        Self {
            status,
            view: ErrorView { code: code.into(), cause: None, message: message.into(), hint: None, field: None },
        }
    }

    /// 400: the request cannot be read.
    pub(crate) fn malformed(message: impl Into<String>) -> Self {
        RequestError::new(ErrorCode::Malformed, message).into()
    }

    /// 421: the node does not answer this client under the requested name.
    pub(crate) fn misdirected(message: impl Into<String>) -> Self {
        Self::new(StatusCode::MISDIRECTED_REQUEST, "forbidden", message).with_field("Host")
    }

    /// 422: a field, header or parameter has an invalid value.
    pub(crate) fn invalid(field: impl Into<String>, message: impl Into<String>) -> Self {
        InvalidField::new(field, message).into()
    }

    /// 404: the path, job or node does not exist.
    pub(crate) fn not_found(message: impl Into<String>) -> Self {
        RequestError::new(ErrorCode::NotFound, message).into()
    }

    /// 409: the request conflicts with the present state.
    pub(crate) fn conflict(message: impl Into<String>) -> Self {
        RequestError::new(ErrorCode::Conflict, message).into()
    }

    /// 413: the body is too large.
    pub(crate) fn too_large(message: impl Into<String>) -> Self {
        RequestError::new(ErrorCode::TooLarge, message).into()
    }

    /// 429: the node is too busy.
    pub(crate) fn slow_down(message: impl Into<String>) -> Self {
        Self::from(RequestError::new(ErrorCode::SlowDown, message))
            .with_hint("try again in a second, or ask another node")
    }

    /// 503: the node cannot answer now.
    pub(crate) fn unavailable(message: impl Into<String>) -> Self {
        Self::from(RequestError::new(ErrorCode::Unavailable, message)).with_hint("ask another node, or try again later")
    }

    /// 500: the node has an internal error.
    pub(crate) fn internal(message: impl Into<String>) -> Self {
        RequestError::new(ErrorCode::Internal, message).into()
    }

    /// 401: the node does not know who sends the request, or does not answer this user.
    pub(crate) fn unauthorized(message: impl Into<String>) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, "unauthorized", message)
    }

    /// 403: the node does not allow this request.
    pub(crate) fn forbidden(message: impl Into<String>) -> Self {
        Self::new(StatusCode::FORBIDDEN, "forbidden", message)
    }

    /// 405: the path exists, but does not support the method.
    pub(crate) fn method_not_allowed(message: impl Into<String>) -> Self {
        Self::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", message)
    }

    /// 408: the client sent its request too slowly.
    pub(crate) fn timeout(message: impl Into<String>) -> Self {
        Self::new(StatusCode::REQUEST_TIMEOUT, "timeout", message)
    }

    /// 415: the node does not support the type of the body.
    pub(crate) fn unsupported_media_type(message: impl Into<String>) -> Self {
        Self::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "unsupported_media_type", message)
    }

    /// Sets the text that says what to do about the error.
    #[must_use]
    pub(crate) fn with_hint(mut self, hint: impl Into<String>) -> Self {
        self.view.hint = Some(hint.into());
        self
    }

    /// Sets the cause, by which programs tell this error from others with its code.
    #[must_use]
    pub(crate) fn with_cause(mut self, cause: ErrorCause) -> Self {
        self.view.cause = Some(cause);
        self
    }

    /// Sets the name of the wrong field, header or parameter.
    #[must_use]
    pub(crate) fn with_field(mut self, field: impl Into<String>) -> Self {
        self.view.field = Some(field.into());
        self
    }
}

impl From<RequestError> for ApiError {
    fn from(error: RequestError) -> Self {
        let RequestError { code, cause, message, hint, field } = error;
        let (status, name) = status_and_name(code);
        Self { status, view: ErrorView { code: name.into(), cause, message, hint, field } }
    }
}

impl From<InvalidField> for ApiError {
    fn from(invalid: InvalidField) -> Self {
        RequestError::from(invalid).into()
    }
}

/// Adds the name of a step to an error about its spec.
pub(crate) fn of_step(step: &Step, mut error: ApiError) -> ApiError {
    error.view.message = format!("step {}: {}", step.name, error.view.message);
    error.view.field = error.view.field.map(|field| step.field(&field));
    error
}

fn status_and_name(code: ErrorCode) -> (StatusCode, &'static str) {
    match code {
        ErrorCode::Malformed => (StatusCode::BAD_REQUEST, "malformed"),
        ErrorCode::NotFound => (StatusCode::NOT_FOUND, "not_found"),
        ErrorCode::Conflict => (StatusCode::CONFLICT, "conflict"),
        ErrorCode::TooLarge => (StatusCode::PAYLOAD_TOO_LARGE, "too_large"),
        ErrorCode::Invalid => (StatusCode::UNPROCESSABLE_ENTITY, "invalid"),
        ErrorCode::SlowDown => (StatusCode::TOO_MANY_REQUESTS, "slow_down"),
        ErrorCode::Unavailable => (StatusCode::SERVICE_UNAVAILABLE, "unavailable"),
        ErrorCode::Full => (StatusCode::INSUFFICIENT_STORAGE, "full"),
        ErrorCode::Internal => (StatusCode::INTERNAL_SERVER_ERROR, "internal"),
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let status = self.status;
        let mut response = (status, Json(ErrorBody { error: self.view })).into_response();
        if status == StatusCode::TOO_MANY_REQUESTS || status == StatusCode::SERVICE_UNAVAILABLE {
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        if status == StatusCode::UNAUTHORIZED {
            // Browsers then ask the user for a password, and send it with all further requests of the page.
            let scheme = HeaderValue::from_static("Basic realm=\"flockwork: any name, and a token as the password\"");
            response.headers_mut().insert(header::WWW_AUTHENTICATE, scheme);
        }
        response
    }
}

//! The one form of all errors.

use std::borrow::Cow;

use flockwork_model::request::ErrorCause;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The body of every error answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ErrorBody {
    /// The error.
    pub error: ErrorView,
}

/// The error in a request, with advice. The request changed nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ErrorView {
    /// The kind of error, for programs: `malformed`, `unauthorized`, `forbidden`, `not_found`, `method_not_allowed`,
    /// `timeout`, `conflict`, `too_large`, `unsupported_media_type`, `invalid`, `slow_down`, `internal`, `unavailable`
    /// or `full`.
    #[serde(default)]
    #[schema(required, value_type = String, example = "invalid")]
    pub code: Cow<'static, str>,
    /// The cause, for the few errors that need a finer kind than `code`. Null for all others. Later versions may add values.
    #[serde(default = "unstated_cause")]
    pub cause: Option<ErrorCause>,
    /// The error, in a sentence.
    pub message: String,
    /// Advice on how to correct the error. Null if there is none.
    pub hint: Option<String>,
    /// Name of the wrong field, header or parameter. Null if the error is about none.
    pub field: Option<String>,
}

/// A node that is too old for this program sends no `cause`, not even null.
const fn unstated_cause() -> Option<ErrorCause> {
    Some(ErrorCause::Unknown)
}

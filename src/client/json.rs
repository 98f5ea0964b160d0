//! Reads specs from JSON, and shortens the errors of the parser.

use flockwork_model::spec::Spec;
use flockwork_views::spec_and_unknown_fields;
use serde_json::Value;

/// Reads a spec, and ignores unknown fields.
pub fn spec_of(value: &Value) -> serde_json::Result<Spec> {
    spec_and_unknown_fields(value).map(|(spec, _)| spec).map_err(serde_path_to_error::Error::into_inner)
}

/// Returns the message of an error without its line and column.
pub fn cause(error: &serde_json::Error) -> String {
    let message = error.to_string();
    message.rsplit_once(" at line ").map_or(&*message, |(cause, _)| cause).to_owned()
}

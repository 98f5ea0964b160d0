//! Reads JSON into large types through few deserializers.
//!
//! The compiler copies the whole derived code of a type for each type of deserializer. So every [`Spec`] is read here.

use flockwork_model::spec::Spec;
use serde_json::Value;

/// Reads a spec, and ignores unknown fields.
pub(crate) fn spec_of(value: &Value) -> serde_json::Result<Spec> {
    spec_and_unknown_fields(value).map(|(spec, _)| spec).map_err(serde_path_to_error::Error::into_inner)
}

/// Reads a spec, and returns the paths of its unknown fields. The error begins with the field.
pub(crate) fn spec_and_unknown_fields(
    value: &Value,
) -> Result<(Spec, Vec<String>), serde_path_to_error::Error<serde_json::Error>> {
    let mut unknown = Vec::new();
    let mut note = |path: serde_ignored::Path<'_>| unknown.push(path.to_string());
    let spec = serde_path_to_error::deserialize(serde_ignored::Deserializer::new(value, &mut note))?;
    Ok((spec, unknown))
}

/// Returns the message of an error without its line and column.
pub(crate) fn cause(error: &serde_json::Error) -> String {
    let message = error.to_string();
    message.rsplit_once(" at line ").map_or(&*message, |(cause, _)| cause).to_owned()
}

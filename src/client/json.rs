//! Measures values as JSON, and shortens the errors of the parser.

/// Returns the bytes that a value, such as a spec, takes in a request.
pub fn size_of(value: &impl serde::Serialize) -> usize {
    serde_json::to_vec(value).expect("requests have only maps with text keys").len()
}

/// Returns the message of an error without its line and column.
pub fn cause(error: &serde_json::Error) -> String {
    let message = error.to_string();
    message.rsplit_once(" at line ").map_or(&*message, |(cause, _)| cause).to_owned()
}

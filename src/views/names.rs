//! Writes the ids of jobs as people see and type them. A task is `ARRAY.NUMBER`.

use flockwork_model::id::ObjectId;

/// Returns the first 12 digits of an id, which all commands accept.
pub fn short_id(id: impl ToString) -> String {
    format!("{:.12}", id.to_string())
}

pub fn short_id_of(id: ObjectId, array: Option<ObjectId>, number: Option<u32>) -> String {
    array.zip(number).map_or_else(|| short_id(id), |(array, number)| format!("{}.{number}", short_id(array)))
}

/// Like [`short_id_of`], with all digits.
pub fn shown_id_of(id: ObjectId, array: Option<ObjectId>, number: Option<u32>) -> String {
    array.zip(number).map_or_else(|| id.to_string(), |(array, number)| format!("{array}.{number}"))
}

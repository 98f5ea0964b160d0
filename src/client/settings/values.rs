//! Reads the values of options that both nodes and jobs have.

use flockwork_model::resources::Memory;

use crate::output::render::warn;

/// Reads `K=V`.
pub fn key_value(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err("write NAME=VALUE".to_owned()),
    }
}

/// Reads `NAME=N`. A node and `spec_check` test the name.
pub fn named_resource(text: &str) -> Result<(String, u32), String> {
    let wrong = || format!("`{text}` is not NAME=N, such as license=1");
    let (name, number) = text.split_once('=').ok_or_else(wrong)?;
    Ok((name.to_owned(), number.parse().map_err(|_| wrong())?))
}

/// Warns of a size in the settings of a node, which must start again with the options that it has remembered.
pub fn of_memory(name: &str, memory: Memory) {
    if (1..1 << 20).contains(&memory.bytes) {
        warn(format!("{name} is {memory}, because a number without a unit counts bytes; write a size such as 512MiB"));
    }
}

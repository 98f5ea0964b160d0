//! Refuses placeholders that a live node would pass to the tasks as text.
//!
//! A coordinator of this version refuses them itself. One of version 0.2.0 sees no new field, and accepts the array.

use flockwork_model::array::has_newer_placeholders;
use serde_json::Value;

use crate::client::Client;
use crate::cluster::nodes::{Node, members};
use crate::json::spec_of;
use crate::output::error::{Failure, Kind};

/// The beginnings of the versions that replace `{}` in fewer fields, and know no `{braces}`.
const OLD_VERSIONS: [&str; 2] = ["0.1.", "0.2."];

/// Asks for the versions of the nodes only if one of the specs has such a placeholder.
pub(super) async fn check_placeholders(client: &Client, specs: &[Value]) -> Result<(), Failure> {
    let mut arrays = specs.iter().filter(|spec| spec["array"].is_object());
    if !arrays.any(|spec| spec_of(spec).is_ok_and(|spec| has_newer_placeholders(&spec))) {
        return Ok(());
    }
    let mut live = members(client).await?.into_iter().filter(Node::is_live);
    let Some(old) = live.find(|node| OLD_VERSIONS.iter().any(|old| node.version.starts_with(old))) else {
        return Ok(());
    };
    let message = format!(
        "node {} runs {}, which does not support --table, {{braces}}, or {{}} in options such as --cwd and --image",
        old.name, old.version
    );
    Err(Failure::new(Kind::Refused, message).with_hint("upgrade it first"))
}

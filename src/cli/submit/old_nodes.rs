//! Refuses placeholders that a live node would pass to the tasks as text.
//!
//! A coordinator of this version refuses them itself. An older one sees no new field, and accepts the array.

use flockwork_model::array::{has_newer_placeholders, has_path_parts};
use flockwork_model::features::{CHECKPOINT_PATH_LEVEL, SYNC_LEVEL};
use flockwork_model::spec::Spec;
use flockwork_views::NodeView;
use serde_json::Value;

use crate::client::Client;
use crate::cluster::nodes::members;
use crate::json::spec_of;
use crate::output::error::{Failure, Kind};

/// Placeholders that came with one release.
struct Placeholders {
    names: &'static str,
    is_used: fn(&Spec) -> bool,
    /// The beginnings of the versions before that release.
    old_versions: &'static [&'static str],
}

const PLACEHOLDERS: [Placeholders; 2] = [
    Placeholders {
        names: "--table, {braces}, or {} in options such as --cwd and --image",
        is_used: has_newer_placeholders,
        old_versions: &["0.1.", "0.2."],
    },
    Placeholders {
        names: "{#dir}, {#base} and {#stem}",
        is_used: has_path_parts,
        old_versions: &["0.1.", "0.2.", "0.3.", "0.4."],
    },
];

/// Asks for the versions of the nodes only if one of the specs has such a placeholder.
pub(super) async fn check_placeholders(client: &Client, specs: &[Value]) -> Result<(), Failure> {
    let with_tasks = specs.iter().filter(|spec| spec["array"].is_object() || spec["steps"].is_array());
    let specs: Vec<Spec> = with_tasks.flat_map(spec_of).collect();
    for used in PLACEHOLDERS.iter().filter(|placeholders| specs.iter().any(placeholders.is_used)) {
        let mut live = members(client).await?.into_iter().filter(NodeView::is_live);
        if let Some(old) = live.find(|node| used.old_versions.iter().any(|old| node.version.starts_with(old))) {
            return Err(too_old(&old, used.names));
        }
    }
    Ok(())
}

/// An older node refuses `sync` and `checkpoint` as unknown fields. Returns a refusal that says what to do.
pub(super) async fn explain_refusal(client: &Client, spec: &Value, refusal: Failure) -> Failure {
    let has_checkpoint = spec["checkpoint"].is_string();
    if !has_checkpoint && spec["sync"] != true || !matches!(refusal.kind, Kind::Usage | Kind::Refused) {
        return refusal;
    }
    let (level, option) = if has_checkpoint { (CHECKPOINT_PATH_LEVEL, "--checkpoint") } else { (SYNC_LEVEL, "--sync") };
    let mut nodes = members(client).await.into_iter().flatten();
    nodes.find(|node| node.is_live() && node.feature_level < level).map_or(refusal, |old| too_old(&old, option))
}

fn too_old(node: &NodeView, feature: &str) -> Failure {
    let message = format!("node {} runs {}, which does not support {feature}", node.name, node.version);
    Failure::new(Kind::Refused, message).with_hint("upgrade it first")
}

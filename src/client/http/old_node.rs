//! Names the node and its version if it refuses a request only because it is older than this command.

use flockwork_model::features::{FEATURE_LEVEL, MIN_FEATURE_LEVEL, explain_too_old};
use flockwork_model::request::ErrorCause;
use flockwork_views::{ErrorBody, NodeView, NodesView};
use reqwest::StatusCode;
use serde_json::Value;

use super::call::{read_answer, read_item};
use super::{Client, Request, parse_answer};
use crate::output::error::{Failure, Kind};

impl Client {
    /// Like [`parse_answer`]. If the node does not know a part of the request, asks for its version.
    pub(super) async fn check_answer(&self, status: StatusCode, body: &[u8]) -> Result<(StatusCode, Value), Failure> {
        let answer = parse_answer(status, body);
        let of_first_job;
        let refusal = match &answer {
            Err(failure) => Some(failure),
            // All jobs of the request were refused.
            Ok((status, body)) if !status.is_success() => {
                of_first_job = read_item(&body["jobs"][0]).ok().map(|ErrorBody { error }| Failure::from(error));
                of_first_job.as_ref()
            }
            Ok(_) => None,
        };
        if let Some(refusal) = refusal
            // A node that is too old states no causes.
            && matches!(refusal.cause, Some(ErrorCause::Unsupported | ErrorCause::Unknown))
            && let Some(node) = Box::pin(self.answering_node()).await
            && node.feature_level < FEATURE_LEVEL
        {
            return Err(too_old(&node).unwrap_or_else(|| lacks_feature(&node, refusal)));
        }
        answer
    }

    async fn answering_node(&self) -> Option<NodeView> {
        let (_, body) = self.ask_for_bytes(&Request::get("/v1/nodes")).await.ok()?;
        read_answer::<NodesView>(&body).ok()?.nodes.into_iter().find(|node| node.is_self)
    }
}

/// Returns the refusal for a node with which this version does not work at all.
pub fn too_old(node: &NodeView) -> Option<Failure> {
    let explanation = || explain_too_old(&format!("node {}", node.name), &node.version);
    (node.feature_level < MIN_FEATURE_LEVEL).then(|| Failure::new(Kind::Refused, explanation()))
}

fn lacks_feature(node: &NodeView, refusal: &Failure) -> Failure {
    let NodeView { name, version, .. } = node;
    Failure::new(Kind::Refused, format!("node {name} runs {version}, which is older than this command: {refusal}"))
        .with_hint("upgrade it first")
}

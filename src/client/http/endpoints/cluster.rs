//! The endpoints for nodes, and for the state of the whole cluster.

use std::time::Duration;

use flockwork_model::id::NodeId;
use flockwork_model::restart::{RestartOrder, RestartState};
use flockwork_views::{
    AutoscaleView, ConvergenceView, CopiesView, DrainView, ImpactView, MembersView, MergesView, NodesView, RingView,
    SummaryView,
};
use serde_json::{Value, json};

use crate::http::RetrySafety::{Freely, OnlyIfUnsent};
use crate::http::call::{Call, RawAnswer};
use crate::http::{Client, Request};
use crate::output::error::Failure;

impl Client {
    pub fn nodes(&self) -> Call<'_, NodesView> {
        self.call(Request::get("/v1/nodes"))
    }

    /// With `now`, the node stops its jobs instead of finishing them.
    pub fn drain(&self, node: NodeId, now: bool) -> Call<'_, Value> {
        self.call(Request::post(format!("/v1/nodes/{node}/drain"), Freely).flag("now", now))
    }

    pub fn drain_progress(&self, node: NodeId) -> Call<'_, DrainView> {
        self.call(Request::get(format!("/v1/nodes/{node}/drain")))
    }

    pub fn undrain(&self, node: NodeId) -> Call<'_, Value> {
        self.call(Request::delete(format!("/v1/nodes/{node}/drain"), Freely))
    }

    pub fn impact(&self, node: NodeId) -> Call<'_, ImpactView> {
        self.call(Request::get(format!("/v1/nodes/{node}/impact")))
    }

    pub fn forget(&self, node: NodeId) -> Call<'_, Value> {
        self.call(Request::delete(format!("/v1/nodes/{node}"), OnlyIfUnsent))
    }

    pub fn restart(&self, node: NodeId, order: &RestartOrder) -> Call<'_, RestartState> {
        self.call(Request::post(format!("/v1/nodes/{node}/restart"), Freely).json(&json!(order)))
    }

    /// A node counts as removable after it has been `idle` for so long.
    /// `min_nodes` is the number of nodes that the caller keeps, or `None` if it only looks.
    pub async fn autoscale(
        &self,
        idle: Duration,
        new_nodes_have_gpus: bool,
        min_nodes: Option<usize>,
    ) -> Result<RawAnswer<AutoscaleView>, Failure> {
        let request = Request::get("/v1/autoscale").query("idle", flockwork_model::time::duration::format(idle));
        let request = request.flag("without_gpus", !new_nodes_have_gpus);
        self.call(request.optional("min", min_nodes).flag("preview", min_nodes.is_none())).raw().await
    }

    pub fn summary(&self) -> Call<'_, SummaryView> {
        self.call(Request::get("/v1/summary"))
    }

    pub fn convergence(&self) -> Call<'_, ConvergenceView> {
        self.call(Request::get("/debug/convergence"))
    }

    pub fn copies(&self, job: &str) -> Call<'_, CopiesView> {
        self.call(Request::get(format!("/debug/jobs/{job}")))
    }

    pub fn ring(&self) -> Call<'_, RingView> {
        self.call(Request::get("/debug/ring"))
    }

    pub fn membership(&self) -> Call<'_, MembersView> {
        self.call(Request::get("/debug/members"))
    }

    pub fn merges(&self) -> Call<'_, MergesView> {
        self.call(Request::get("/debug/merges"))
    }

    /// The plan stays JSON, because it goes back to a node that refuses the fields of other versions.
    pub fn faults(&self) -> Call<'_, Value> {
        self.call(Request::get("/debug/faults"))
    }

    pub fn set_faults(&self, plan: &Value) -> Call<'_, Value> {
        self.call(Request::post("/debug/faults", Freely).json(plan))
    }
}

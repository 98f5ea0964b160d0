//! The endpoints for invites, tokens and secrets.

use std::time::Duration;

use flockwork_model::id::NodeId;
use flockwork_model::roster::Role;
use flockwork_model::time::duration;
use flockwork_views::{InviteView, NewTokenView, RevokedView, SecretsView, TokensView};
use serde_json::{Value, json};

use crate::http::RetrySafety::{Freely, OnlyIfUnsent};
use crate::http::call::Call;
use crate::http::request::encoded;
use crate::http::{Client, Request};

impl Client {
    pub fn create_invite(&self, valid_for: Option<Duration>) -> Call<'_, InviteView> {
        self.call(Request::post("/v1/invites", OnlyIfUnsent).optional("valid_for", valid_for.map(duration::format)))
    }

    pub fn end_invites(&self) -> Call<'_, Value> {
        self.call(Request::delete("/v1/invites", Freely))
    }

    pub fn revoke_node(&self, node: NodeId) -> Call<'_, RevokedView> {
        self.call(Request::delete(format!("/v1/nodes/{node}/key"), Freely))
    }

    pub fn create_token(
        &self,
        name: &str,
        role: Option<Role>,
        valid_for: Option<Duration>,
        os_user: Option<&str>,
    ) -> Call<'_, NewTokenView> {
        let request = Request::post("/v1/tokens", OnlyIfUnsent).query("name", name).optional("role", role);
        self.call(request.optional("valid_for", valid_for.map(duration::format)).optional("os_user", os_user))
    }

    pub fn tokens(&self) -> Call<'_, TokensView> {
        self.call(Request::get("/v1/tokens"))
    }

    pub fn revoke_token(&self, name: &str, keep_jobs: bool) -> Call<'_, Value> {
        self.call(Request::delete(format!("/v1/tokens/{}", encoded(name)), Freely).flag("keep_jobs", keep_jobs))
    }

    pub fn revoke_own_token(&self) -> Call<'_, Value> {
        self.call(Request::delete("/v1/token", OnlyIfUnsent))
    }

    pub fn set_secret(&self, name: &str, value: &str) -> Call<'_, Value> {
        self.call(Request::post("/v1/secrets", Freely).json(&json!({"name": name, "value": value})))
    }

    pub fn secrets(&self) -> Call<'_, SecretsView> {
        self.call(Request::get("/v1/secrets"))
    }

    pub fn remove_secret(&self, name: &str) -> Call<'_, Value> {
        self.call(Request::delete(format!("/v1/secrets/{}", encoded(name)), Freely))
    }
}

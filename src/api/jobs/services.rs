//! Lists the network services that running jobs offer, and tells clients when they change.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use tokio::sync::watch;

use crate::app::{App, RequestSlot};
use crate::http::errors::ApiError;
use crate::http::input::{NamePath, NoQuery, Query};
use crate::http::json::Json;
use flockwork_model::member::Member;
use flockwork_protocol::snapshot::Snapshot;
use flockwork_views::{ServiceView, ServicesView};

/// Returns the services of all live nodes, or those with this name.
fn services_view(snapshot: &Snapshot, name: Option<&str>) -> ServicesView {
    let of_member = |member: &Member| {
        let (address, node) = (member.info.cluster_addr.ip(), member.info.name.clone());
        let services = member.info.services.clone().into_iter();
        services.map(move |service| ServiceView {
            name: service.name,
            address: SocketAddr::new(address, service.port),
            node: node.clone(),
            job: service.job,
            healthy: service.is_healthy,
        })
    };
    let live = snapshot.view.values().filter(|member| member.is_live());
    let is_wanted = |service: &ServiceView| name.is_none_or(|name| service.name == name);
    let mut services: Vec<ServiceView> = live.flat_map(of_member).filter(is_wanted).collect();
    services.sort_unstable();
    ServicesView { services }
}

/// List network services
///
/// Jobs offer services with the field `serve` of their spec. A service is listed while its job runs and its node is live.
#[utoipa::path(get, path = "/v1/services", tag = "jobs", operation_id = "list_services", security(("token" = ["read"])), responses((status = 200, body = ServicesView)))]
pub(crate) async fn list(State(app): State<App>, _: NoQuery) -> Result<Json<ServicesView>, ApiError> {
    let snapshot = app.answer(app.handle().fresh_snapshot()).await?;
    Ok(Json(services_view(&snapshot, None)))
}

/// List the instances of a network service
///
/// With `follow`, the answer is a stream of JSON lines that does not end. The first line has the present instances. After
/// each change follows a line with all instances.
#[utoipa::path(get, path = "/v1/services/{name}", tag = "jobs", operation_id = "get_service", security(("token" = ["read"])),
    params(("name" = String, Path, description = "Name of the service"),
        ("follow" = Option<bool>, Query, description = "Send a line after each change")),
    responses((status = 200, description = "The instances. The list is empty if no job offers the service", body = ServicesView)))]
pub(crate) async fn read(
    State(app): State<App>,
    NamePath(name): NamePath,
    mut query: Query,
) -> Result<Response, ApiError> {
    let follow = query.take_flag("follow")?;
    query.finish()?;
    if !follow {
        let snapshot = app.answer(app.handle().fresh_snapshot()).await?;
        return Ok(Json(services_view(&snapshot, Some(&name))).into_response());
    }
    let slot = app.long_slot()?;
    let changes = ServiceChanges { snapshots: app.handle().snapshots(), app, name, sent: None, _slot: slot };
    let lines = stream::unfold(changes, |mut changes| async move {
        let line = changes.next().await?;
        Some((line, changes))
    });
    Ok(([(header::CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(lines)).into_response())
}

/// Follows the instances of a service.
struct ServiceChanges {
    app: App,
    name: String,
    snapshots: watch::Receiver<Arc<Snapshot>>,
    sent: Option<ServicesView>,
    _slot: RequestSlot,
}

impl ServiceChanges {
    /// Returns the next line. `None` if the node stops.
    async fn next(&mut self) -> Option<io::Result<Bytes>> {
        loop {
            let services = services_view(&self.snapshots.borrow_and_update(), Some(&self.name));
            if self.sent.as_ref() != Some(&services) {
                let line = serde_json::to_vec(&services).map(|mut line| {
                    line.push(b'\n');
                    Bytes::from(line)
                });
                self.sent = Some(services);
                return Some(line.map_err(io::Error::other));
            }
            tokio::select! {
                () = self.app.stop().cancelled() => return None,
                changed = self.snapshots.changed() => changed.ok()?,
            }
        }
    }
}

//! Lists the routes of the API with their handlers, and generates the OpenAPI document from that list.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use axum::body::Bytes;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use utoipa::OpenApi;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::app::App;
use super::cluster::{autoscale, impact, invites, nodes, restarts, secrets, shares, tokens, usage};
use super::console;
use super::diagnostics::{copies, debug, faults, health};
use super::http::errors::ApiError;
use super::http::json::Json;
use super::http::{input, openapi};
use super::jobs::{
    backup, bulk, events, file_lists, files, logs, patches, pieces, queues, read, retry_plan, schedules, services,
    submit, tunnels, updates, work,
};
use super::status::{merges, results, retries, summary, timeline, top};
use crate::cluster::disks;
use crate::jobs::removal;

/// Returns the OpenAPI document that `/openapi.json` serves.
pub fn openapi() -> utoipa::openapi::OpenApi {
    let (short, unbounded) = documented_routes();
    let mut document = unbounded.merge(short).into_openapi();
    openapi::complete(&mut document);
    document
}

#[derive(OpenApi)]
#[openapi(
    info(
        title = "flockwork",
        description = "Runs jobs on a cluster of equal nodes. Every node answers for the whole cluster.\n\n\
                       - Times are RFC 3339 in UTC. Durations are texts like `1m30s`, or numbers of seconds.\n\
                       - `{id}` of a job is its id, or its first digits: at least 4, and enough to be unique.\n\
                       - Clients on other machines need HTTPS and a token. On its own machine, a node answers the OS \
                       user who started it without a token.\n\
                       - Every error has the form of `ErrorBody`, also within a list of results. Unknown fields and parameters are errors.\n\
                       - Each job is stored on several nodes, its replicas. One of them, its owner, decides when and \
                       where it runs.",
    ),
    tags(
        (name = "jobs", description = "Submit, read and cancel jobs"),
        (name = "files", description = "Store files for jobs, and read those that jobs have left"),
        (name = "nodes", description = "List, drain and remove nodes"),
        (name = "events", description = "Follow changes as they happen"),
        (name = "debug", description = "Diagnostics of one node, for operators"),
        (name = "health", description = "Health checks, metrics, the OpenAPI document and the web page"),
    )
)]
struct Document;

/// Returns the routes with their documentation: first those that count towards `max_requests`, then the others.
pub(super) fn documented_routes() -> (OpenApiRouter<App>, OpenApiRouter<App>) {
    let short = OpenApiRouter::new()
        .routes(routes!(read::list))
        .routes(routes!(timeline::list))
        .routes(routes!(files::store_directory))
        .routes(routes!(pieces::missing))
        .routes(routes!(pieces::join))
        .routes(routes!(patches::signatures))
        .routes(routes!(patches::read))
        .routes(routes!(crate::jobs::leases::renew, crate::jobs::leases::release))
        .routes(routes!(files::list, removal::remove))
        .routes(routes!(crate::jobs::keeping::collect))
        .routes(routes!(disks::usage))
        .routes(routes!(summary::summary))
        .routes(routes!(top::list))
        .routes(routes!(submit::submit))
        .routes(routes!(read::read, read::cancel))
        .routes(routes!(submit::retry, retry_plan::plan))
        .routes(routes!(retries::read))
        .routes(routes!(bulk::cancel))
        .routes(routes!(bulk::retry))
        .routes(routes!(updates::pause))
        .routes(routes!(updates::update))
        .routes(routes!(schedules::trigger))
        .routes(routes!(schedules::retire))
        .routes(routes!(updates::resume))
        .routes(routes!(tunnels::open))
        .routes(routes!(tunnels::end_workers))
        .routes(routes!(work::rows))
        .routes(routes!(read::locate))
        .routes(routes!(read::explain))
        .routes(routes!(queues::list))
        .routes(routes!(shares::list))
        .routes(routes!(usage::history))
        .routes(routes!(services::list))
        .routes(routes!(nodes::list))
        .routes(routes!(autoscale::autoscale))
        .routes(routes!(nodes::forget))
        .routes(routes!(restarts::restart))
        .routes(routes!(impact::impact))
        .routes(routes!(invites::create, invites::end_all))
        .routes(routes!(invites::revoke))
        .routes(routes!(tokens::create, tokens::list))
        .routes(routes!(tokens::revoke))
        .routes(routes!(tokens::revoke_own))
        .routes(routes!(secrets::set, secrets::list))
        .routes(routes!(secrets::remove))
        .routes(routes!(nodes::drain, nodes::undrain, nodes::drain_progress))
        .routes(routes!(debug_routes))
        .routes(routes!(debug::convergence))
        .routes(routes!(debug::members))
        .routes(routes!(debug::ring))
        .routes(routes!(copies::copies))
        .routes(routes!(merges::report))
        .routes(routes!(faults::show, faults::set));
    let unbounded = OpenApiRouter::with_openapi(Document::openapi())
        .routes(routes!(read::wait))
        .routes(routes!(logs::read))
        .routes(routes!(logs::many::read_many))
        .routes(routes!(file_lists::read_many))
        .routes(routes!(files::store))
        .routes(routes!(backup::export))
        .routes(routes!(backup::import))
        .routes(routes!(files::read))
        .routes(routes!(files::result))
        .routes(routes!(results::results))
        .routes(routes!(files::checkpoint))
        .routes(routes!(files::read_stored))
        .routes(routes!(services::read))
        .routes(routes!(events::of_job))
        .routes(routes!(events::all))
        .routes(routes!(health::live))
        .routes(routes!(health::ready))
        .routes(routes!(health::metrics))
        .routes(routes!(document))
        .routes(routes!(console::page));
    (short, unbounded)
}

/// List the debug routes
#[utoipa::path(get, path = "/debug", tag = "debug", operation_id = "list_debug_routes", security(("token" = ["read"])),
    responses((status = 200, description = "What each route shows, by its path", body = BTreeMap<String, String>)))]
async fn debug_routes(_: input::NoQuery) -> Json<BTreeMap<String, String>> {
    static ROUTES: LazyLock<BTreeMap<String, String>> = LazyLock::new(|| {
        let routes = openapi().paths.paths.into_iter().filter(|(path, _)| path.starts_with("/debug/"));
        routes.filter_map(|(path, route)| Some((path, route.get?.summary?))).collect()
    });
    Json(ROUTES.clone())
}

/// Get this OpenAPI document
#[utoipa::path(get, path = "/openapi.json", tag = "health", operation_id = "get_openapi", security(()),
    responses((status = 200, description = "The OpenAPI document", body = Object)))]
async fn document(_: input::NoQuery) -> Result<impl IntoResponse, ApiError> {
    let text =
        openapi_text().map_err(|error| ApiError::internal(format!("cannot write the OpenAPI document: {error}")))?;
    Ok((StatusCode::OK, [(header::CONTENT_TYPE, "application/json")], text))
}

fn openapi_text() -> Result<Bytes, serde_json::Error> {
    static TEXT: std::sync::OnceLock<Bytes> = std::sync::OnceLock::new();
    if let Some(text) = TEXT.get() {
        return Ok(text.clone());
    }
    let text = Bytes::from(serde_json::to_vec(&openapi())?);
    Ok(TEXT.get_or_init(|| text).clone())
}

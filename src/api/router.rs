//! Puts the layers that check, limit and count requests around the routes.

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::http::{Method, Uri};
use axum::response::IntoResponse;
use flockwork_model::request::ErrorCause;
use tower_http::catch_panic::CatchPanicLayer;
use tower_http::compression::CompressionLayer;

use super::app::App;
use super::auth::access;
use super::console;
use super::diagnostics::health;
use super::http::errors::ApiError;
use super::http::{compression, old_commands};
use super::jobs::monotonic_reads;
use super::limits::request_slots;
use super::routes::documented_routes;

pub(super) fn router(app: &App) -> Router {
    let (short, unbounded) = documented_routes();
    let short = short
        .layer(DefaultBodyLimit::disable()) // `take_slot` limits the size
        .layer(axum::middleware::from_fn_with_state(app.clone(), request_slots::take_slot));
    let (router, _) = unbounded.merge(short).split_for_parts();
    with_common_layers(console::add_files(router), app)
}

/// Adds the layers that all requests pass, from the outside in: count the request, catch panics, check access.
fn with_common_layers(router: Router<App>, app: &App) -> Router {
    let panics = app.clone();
    router
        .fallback(no_such_path)
        .method_not_allowed_fallback(no_such_method)
        .layer(axum::middleware::from_fn(monotonic_reads::read_header))
        .layer(axum::middleware::from_fn(old_commands::refuse))
        .layer(axum::middleware::from_fn_with_state(app.clone(), access::admit))
        .layer(axum::middleware::from_fn(compression::pack_json))
        .layer(CompressionLayer::new().compress_when(compression::CompleteAnswer))
        .layer(axum::middleware::map_response(compression::offer_zstd))
        .layer(CatchPanicLayer::custom(move |_| {
            panics.counts().count_panic();
            ApiError::internal("the node had an internal error while it answered; its log has the details")
                .into_response()
        }))
        .layer(axum::middleware::from_fn_with_state(app.clone(), health::count))
        .with_state(app.clone())
}

async fn no_such_path(uri: Uri) -> ApiError {
    ApiError::not_found(format!("the path {} does not exist", uri.path()))
        .with_cause(ErrorCause::Unsupported)
        .with_hint("GET /openapi.json lists all paths; / is the web page")
}

async fn no_such_method(method: Method, uri: Uri) -> ApiError {
    ApiError::method_not_allowed(format!("the path {} does not support the method {method}", uri.path()))
        .with_cause(ErrorCause::Unsupported)
        .with_hint("the Allow header and GET /openapi.json list the methods")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use axum::body::Body;
    use axum::http::{Request, StatusCode};
    use axum::routing::get;
    use tokio::sync::{broadcast, mpsc, watch};
    use tokio_util::sync::CancellationToken;
    use tower::ServiceExt;

    use super::*;
    use crate::config::ApiConfig;
    use flockwork_model::id::{Generation, NodeId};
    use flockwork_model::member::{ClusterView, NodeInfo};
    use flockwork_model::ring::Placement;
    use flockwork_node::handle::Handle;
    use flockwork_protocol::histogram::Histogram;
    use flockwork_protocol::job_statistics::JobStatistics;
    use flockwork_protocol::snapshot::{Convergence, JobCounts, Snapshot};
    use flockwork_protocol::verdict::Assessment;

    fn snapshot() -> Snapshot {
        let node_info = NodeInfo::sample(1);
        Snapshot {
            now: flockwork_model::time::Now::default(),
            node: NodeId(1),
            generation: Generation(1),
            node_info,
            not_ready: None,
            complaints: Vec::new(),
            seeds_unanswered: 0,
            absences: Default::default(),
            hold_back: None,
            local_health: 0,
            view: ClusterView::new(),
            placement: Arc::new(Placement::new(&ClusterView::new(), 1, 1)),
            convergence: Convergence::default(),
            assessment: Assessment::without_reports(&ClusterView::new(), Default::default(), Default::default()),
            quarantined: Vec::new(),
            jobs: JobCounts::default(),
            statistics: JobStatistics::default(),
            counters: Vec::new(),
            paths: Default::default(),
            clock_skews_ms: Vec::new(),
            round_trips: Histogram::default(),
            commit_times: Histogram::default(),
            free_disk_bytes: 0,
        }
    }

    #[tokio::test]
    async fn panic_in_a_handler_is_answered_with_500_and_counted() {
        let (commands, _) = mpsc::channel(1);
        let (_, snapshots) = watch::channel(Arc::new(snapshot()));
        let handle = Handle::new(commands, snapshots, broadcast::channel(1).0);
        let config = ApiConfig { insecure: true, ..ApiConfig::default() };
        let app = App::new(handle, config, CancellationToken::new());
        let panics = Router::new().route("/panics", get(async || -> StatusCode { panic!("as asked") }));
        let router = with_common_layers(panics.route("/metrics", get(health::metrics)), &app);
        let ask = async |path: &str| {
            let request = Request::get(path).header("host", "localhost").body(Body::empty()).unwrap();
            let response = router.clone().oneshot(request).await.unwrap();
            let status = response.status();
            let bytes = axum::body::to_bytes(response.into_body(), 1 << 20).await.unwrap();
            (status, String::from_utf8(bytes.to_vec()).unwrap())
        };
        let (status, body) = ask("/panics").await;
        assert_eq!(status, StatusCode::INTERNAL_SERVER_ERROR);
        assert!(body.contains("\"code\":\"internal\"") && !body.contains("as asked"), "{body}");
        let (_, metrics) = ask("/metrics").await;
        assert!(metrics.contains("flockwork_http_panics_total 1"), "{metrics}");
        assert!(metrics.contains("route=\"/panics\",status=\"500\"} 1"), "{metrics}");
    }
}

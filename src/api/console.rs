//! Serves the web console: an HTML document, style sheets and JavaScript modules, which are part of the binary.
//!
//! - The console uses the same routes as other clients, and only on the node that served it. The
//!   `Content-Security-Policy` header enforces this. It also prevents other sites from showing the console in a frame.
//! - The files need no build step. `console/main.js` describes how they work together.

use axum::Router;
use axum::http::header;
use axum::response::IntoResponse;
use axum::routing::get;

use super::app::App;
use super::http::input::NoQuery;

const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

const CSS: &str = "text/css; charset=utf-8";
const JAVASCRIPT: &str = "text/javascript; charset=utf-8";

/// Path, content type and text of each file besides the document itself.
const FILES: [(&str, &str, &str); 45] = [
    ("/console/console.css", CSS, include_str!("console/console.css")),
    ("/console/main.js", JAVASCRIPT, include_str!("console/main.js")),
    ("/console/api.js", JAVASCRIPT, include_str!("console/api.js")),
    ("/console/actions.js", JAVASCRIPT, include_str!("console/actions.js")),
    ("/console/output.js", JAVASCRIPT, include_str!("console/output.js")),
    ("/console/retries.js", JAVASCRIPT, include_str!("console/retries.js")),
    ("/console/format.js", JAVASCRIPT, include_str!("console/format.js")),
    ("/console/parts.js", JAVASCRIPT, include_str!("console/parts.js")),
    ("/console/timeline.js", JAVASCRIPT, include_str!("console/timeline.js")),
    ("/console/attention.js", JAVASCRIPT, include_str!("console/attention.js")),
    ("/console/use.js", JAVASCRIPT, include_str!("console/use.js")),
    ("/console/viewer.js", JAVASCRIPT, include_str!("console/viewer.js")),
    ("/console/files.js", JAVASCRIPT, include_str!("console/files.js")),
    ("/console/links.js", JAVASCRIPT, include_str!("console/links.js")),
    ("/console/copies.js", JAVASCRIPT, include_str!("console/copies.js")),
    ("/console/flow/script.js", JAVASCRIPT, include_str!("console/flow/script.js")),
    ("/console/reason.js", JAVASCRIPT, include_str!("console/reason.js")),
    ("/console/lists.js", JAVASCRIPT, include_str!("console/lists.js")),
    ("/console/keys.js", JAVASCRIPT, include_str!("console/keys.js")),
    ("/console/sweep/array.js", JAVASCRIPT, include_str!("console/sweep/array.js")),
    ("/console/sweep/cells.js", JAVASCRIPT, include_str!("console/sweep/cells.js")),
    ("/console/sweep/loading.js", JAVASCRIPT, include_str!("console/sweep/loading.js")),
    ("/console/sweep/outcome.js", JAVASCRIPT, include_str!("console/sweep/outcome.js")),
    ("/console/sweep/plot.js", JAVASCRIPT, include_str!("console/sweep/plot.js")),
    ("/console/sweep/scales.js", JAVASCRIPT, include_str!("console/sweep/scales.js")),
    ("/console/sweep/scatter.js", JAVASCRIPT, include_str!("console/sweep/scatter.js")),
    ("/console/sweep/sheet.js", JAVASCRIPT, include_str!("console/sweep/sheet.js")),
    ("/console/sweep/sweep.js", JAVASCRIPT, include_str!("console/sweep/sweep.js")),
    ("/console/sweep/table.js", JAVASCRIPT, include_str!("console/sweep/table.js")),
    ("/console/load-failure.js", JAVASCRIPT, include_str!("console/load-failure.js")),
    ("/console/views/usage.js", JAVASCRIPT, include_str!("console/views/usage.js")),
    ("/console/views/now.js", JAVASCRIPT, include_str!("console/views/now.js")),
    ("/console/views/jobs.js", JAVASCRIPT, include_str!("console/views/jobs.js")),
    ("/console/views/job.js", JAVASCRIPT, include_str!("console/views/job.js")),
    ("/console/views/nodes.js", JAVASCRIPT, include_str!("console/views/nodes.js")),
    ("/console/views/ring.js", JAVASCRIPT, include_str!("console/views/ring.js")),
    ("/console/views/merges.js", JAVASCRIPT, include_str!("console/views/merges.js")),
    ("/console/views/sweep.js", JAVASCRIPT, include_str!("console/views/sweep.js")),
    ("/console/views/flow.js", JAVASCRIPT, include_str!("console/views/flow.js")),
    ("/console/flow/layout.js", JAVASCRIPT, include_str!("console/flow/layout.js")),
    ("/console/flow/steps.js", JAVASCRIPT, include_str!("console/flow/steps.js")),
    ("/console/vendor/dagre.js", JAVASCRIPT, include_str!("console/vendor/dagre.js")),
    ("/console/vendor/uplot.css", CSS, include_str!("console/vendor/uplot.css")),
    ("/console/vendor/uplot.js", JAVASCRIPT, include_str!("console/vendor/uplot.js")),
    ("/console/vendor/preact-htm.js", JAVASCRIPT, include_str!("console/vendor/preact-htm.js")),
];

/// Open the web console
///
/// The console shows what happens in the cluster: jobs, nodes, and jobs that ran twice.
#[utoipa::path(get, path = "/", tag = "health", operation_id = "get_page", security(("token" = ["read"])),
    responses((status = 200, description = "HTML", body = String, content_type = "text/html")))]
pub(super) async fn page(_: NoQuery) -> impl IntoResponse {
    static_file("text/html; charset=utf-8", include_str!("console/index.html"))
}

/// Adds a route for each file that the document loads.
pub(super) fn add_files(router: Router<App>) -> Router<App> {
    FILES.iter().fold(router, |router, (path, content_type, text)| {
        router.route(path, get(async move |_: NoQuery| static_file(content_type, text)))
    })
}

/// Returns whether `path` is a file that the document loads.
pub(super) fn is_file(path: &str) -> bool {
    FILES.iter().any(|(file, _, _)| *file == path)
}

fn static_file(content_type: &'static str, text: &'static str) -> impl IntoResponse {
    let headers = [
        (header::CONTENT_TYPE, content_type),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CACHE_CONTROL, "no-cache"),
    ];
    (headers, text)
}

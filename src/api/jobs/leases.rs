//! Lets a client choose, renew and give up the lease of its uploads: the time in which no removal of a job frees them.
//!
//! A file keeps the longest of its leases, so one client cannot shorten that of another.

use std::time::Duration;

use axum::extract::{FromRequestParts, State};
use axum::http::StatusCode;
use axum::http::request::Parts;

use crate::app::App;
use crate::http::errors::ApiError;
use crate::http::input::{JobPath, NoQuery};
use crate::http::json::Json;
use crate::http::patience::Patient;
use crate::limits::turns::Work;
use flockwork_executor::FileStore;
use flockwork_model::file::FileRef;
use flockwork_model::stored::Purpose;
use flockwork_node::files::ClusterFiles;
use flockwork_views::{ErrorBody, LEASE_HEADER};

/// The operations whose handlers use [`Lease`].
pub(crate) const OPERATIONS: [&str; 5] =
    ["store_file", "store_directory", "find_missing_pieces", "join_pieces", "renew_lease"];

pub(crate) const DESCRIPTION: &str =
    "After so many seconds, the removal of a job that names the file may free it. The default and the maximum is a day";

/// Half of the default lease. This time must suffice for the rest of an upload, and the submit.
const MIN_TIME_LEFT: Duration = Duration::from_secs(12 * 3_600);

/// The lease of a piece is renewed for this fraction longer.
const RENEWAL_DIVISOR: u32 = 12;

/// The seconds for which a request asks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Lease(Option<u32>);

impl Lease {
    pub(super) fn purpose(self) -> Purpose {
        self.0.map_or(Purpose::Upload, Purpose::Read)
    }

    /// A stored piece whose lease ends sooner needs a new one.
    pub(super) fn min_time_left(self) -> Duration {
        self.0.map_or(MIN_TIME_LEFT, |seconds| Duration::from_secs(seconds.into()))
    }

    /// A little more than was asked for, so that the commands of the next moments need not renew the same pieces.
    pub(super) fn purpose_of_renewal(self) -> Purpose {
        Self(self.0.map(|seconds| seconds.saturating_add(seconds / RENEWAL_DIVISOR))).purpose()
    }

    pub(super) fn files(self, app: &App) -> ClusterFiles {
        app.files().with_purpose(self.purpose())
    }
}

impl FromRequestParts<App> for Lease {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &App) -> Result<Self, ApiError> {
        let Some(value) = parts.headers.get(LEASE_HEADER) else { return Ok(Self(None)) };
        match value.to_str().ok().and_then(|text| text.parse().ok()) {
            None | Some(0) => Err(ApiError::invalid(LEASE_HEADER, "must be a number of seconds above 0, such as 60")),
            seconds => Ok(Self(seconds)),
        }
    }
}

/// Renew the lease of a stored file
///
/// The node checks that all parts of the file or directory exist, and gives each of them a new lease.
#[utoipa::path(post, path = "/v1/files/{id}/lease", tag = "files", operation_id = "renew_lease", security(("token" = ["submit"])),
    params(("id" = String, Path, description = "The whole ID of the file")),
    responses(
        (status = 200, description = "The stored file", body = FileRef),
        (status = 404, description = "The file or one of its parts is not stored", body = ErrorBody),
    ))]
pub(crate) async fn renew(
    Patient(app): Patient,
    JobPath(prefix): JobPath,
    lease: Lease,
    _: NoQuery,
) -> Result<Json<FileRef>, ApiError> {
    let _slot = app.long_slot()?;
    let _turn = app.turn(Work::BulkRequest).await;
    let (files, patience) = (app.files(), app.handle().patience());
    let renewal = async {
        let (content, _) = files.content(FileRef { id: prefix.low, size: 0, executable: false }).await?;
        let file = content.reference();
        files.hold(file, lease.purpose()).await?;
        // Many parts can take longer than the lease. They stay as long as the file that refers to them.
        app.with_patience(patience).files().promise(file, lease.min_time_left(), lease.purpose()).await?;
        Ok::<_, ApiError>(Json(file))
    };
    renewal.await.map_err(|error| if error.status == StatusCode::NOT_FOUND { error.with_field("id") } else { error })
}

/// Release a stored file
///
/// The nodes delete the file or directory when its leases have ended, unless a job needs it. Use this after a refused submit.
#[utoipa::path(delete, path = "/v1/files/{id}/lease", tag = "files", operation_id = "release_file", security(("token" = ["submit"])),
    params(("id" = String, Path, description = "The whole ID of the file")),
    responses((status = 204, description = "The nodes were told, also if the file is unknown")))]
pub(crate) async fn release(
    State(app): State<App>,
    JobPath(prefix): JobPath,
    _: NoQuery,
) -> Result<StatusCode, ApiError> {
    app.answer(app.handle().release_file(prefix.low)).await?;
    Ok(StatusCode::NO_CONTENT)
}

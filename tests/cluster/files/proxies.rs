//! Tests files with the requests and answers that a proxy makes.
//! `tests/other_programs/podman_and_nginx/nginx.sh` uses a real one.

use axum::body::Bytes;
use axum::http::StatusCode;
use tokio::net::TcpListener;

use super::read;
use crate::cluster::Cluster;

#[tokio::test]
#[ignore = ".ci/run"]
async fn path_of_a_file_may_have_plain_slashes() {
    let cluster = Cluster::of(1).await;
    let script = "mkdir -p a/files; echo curve >a/files/%2F";
    let submit = ["submit", "-o", "id", "--own-dir", "--out", "a", "--", "sh", "-c", script];
    let id = cluster.flockwork(&[0], &submit).await.success();
    cluster.ended(0, id.trim()).await;
    let get = async |path: &str| read(&cluster, 0, &format!("/v1/jobs/{}/files/{path}", id.trim())).await;
    for path in ["a/files/%252F", "a%2Ffiles%2F%252F", "a/files%2F%252F?attempt=1"] {
        assert_eq!(get(path).await, (200, b"curve\n".to_vec()), "{path}");
    }
    for path in ["a/files/%252F?attempt=2", "/a/files/%252F", "a/files/"] {
        assert_eq!(get(path).await.0, 404, "{path}");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn error_of_a_proxy_names_its_setting() {
    let cluster = Cluster::of(1).await;
    for (status, hint) in
        [(StatusCode::PAYLOAD_TOO_LARGE, "client_max_body_size"), (StatusCode::GATEWAY_TIMEOUT, "proxy_read_timeout")]
    {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let router = axum::Router::new().fallback(move |_: Bytes| async move { (status, "<html>") });
        tokio::spawn(async move { axum::serve(listener, router).await });
        let refused = cluster.flockwork(&[0], &["--addr", &address, "submit", "--", "true"]).await;
        assert!(refused.err.contains(hint), "{refused:?}");
    }
}

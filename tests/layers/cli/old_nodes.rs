//! Tests what a command says to nodes of earlier releases.

use flockwork_model::features::{FEATURE_LEVEL, MIN_FEATURE_LEVEL};
use serde_json::{Value, json};

use super::{FakeNode, Home, JOB, json_reply, refusal};

const WAY_FORWARD: &str = concat!(
    "node b runs 0.8.0, and ",
    env!("CARGO_PKG_VERSION"),
    " works only with 0.9.0 or later. Run `flockwork upgrade`"
);

fn member(name: &str, state: &str, level: u16) -> Value {
    json!({"id": format!("0000000{name}"), "name": name, "state": state, "is_self": name == "b",
        "version": format!("0.{}.0", level + 1), "feature_level": level})
}

/// Returns the exit code and the standard error.
fn run(node: &FakeNode, arguments: &[&str]) -> (Option<i32>, String) {
    let output = Home::new().flockwork(arguments).args(["--addr", &node.addr()]).output().unwrap();
    (output.status.code(), String::from_utf8(output.stderr).unwrap())
}

/// A node that answers each request with this `error`, except that for the members.
fn refusing(level: u16, status: u16, error: Value) -> FakeNode {
    FakeNode::new(move |line, _, _| match line {
        "GET /v1/nodes" => {
            json_reply(200, &json!({"nodes": [member("a", "alive", FEATURE_LEVEL), member("b", "alive", level)]}))
        }
        _ => json_reply(status, &json!({"error": error})),
    })
}

#[test]
fn unknown_route_or_field_is_explained_by_the_version_of_the_node() {
    for (status, message) in [(404, "the path /v1/top does not exist"), (422, "new: unknown field `new`")] {
        let (code, error) = run(&refusing(MIN_FEATURE_LEVEL - 1, status, json!({"message": message})), &["top"]);
        assert!(code == Some(4) && error.contains(WAY_FORWARD), "{error}");
        let unsupported = json!({"cause": "unsupported", "message": message});
        let (code, error) = run(&refusing(MIN_FEATURE_LEVEL, status, unsupported.clone()), &["top"]);
        let expected = format!("node b runs 0.9.0, which is older than this command: {message}");
        assert!(code == Some(4) && error.contains(&expected) && error.contains("upgrade it first"), "{error}");
        let (_, error) = run(&refusing(FEATURE_LEVEL, status, unsupported), &["top"]);
        assert!(error.starts_with(&format!("error: {message}")), "{error}");
    }
}

#[test]
fn other_errors_of_an_older_node_cost_no_further_request() {
    let node = refusing(MIN_FEATURE_LEVEL, 404, json!({"cause": null, "message": "no job has the id 3f2a"}));
    let (code, error) = run(&node, &["job", JOB]);
    assert!(code == Some(3) && error.starts_with("error: no job has the id"), "{error}");
    assert_eq!(node.asked(), [format!("GET /v1/jobs/{JOB}")]);
}

#[test]
fn upgrade_is_refused_before_the_upload_unless_the_old_member_has_left() {
    let binary = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&binary, "binary").unwrap();
    for (state, is_refused) in [("alive", true), ("down", true), ("left", false)] {
        let node = FakeNode::new(move |line, _, _| match line {
            "GET /v1/nodes" => json_reply(200, &json!({"nodes": [member("a", "alive", 8), member("b", state, 7)]})),
            _ => refusal(507, "the disk is full"),
        });
        let (code, error) = run(&node, &["upgrade", "a", "--binary", binary.path().to_str().unwrap()]);
        assert_eq!((code, error.contains(WAY_FORWARD)), (Some(4), is_refused), "{state}: {error}");
        assert_eq!(error.contains("flockwork forget b"), state == "down", "{error}");
        assert_eq!(node.asked().iter().any(|line| line.starts_with("POST /v1/files")), !is_refused, "{state}");
    }
}

//! Tests that the answer to an invalid request has the right status and names the error.

use std::collections::BTreeSet;

use flockwork_api::ApiConfig;
use reqwest::{Method, RequestBuilder};
use serde_json::{Value, json};

use crate::fake::{World, world, world_with};
use crate::send;

async fn refused(request: RequestBuilder, status: u16, code: &str, field: Option<&str>) -> String {
    let (actual_status, body) = send(request).await;
    let error = &body["error"];
    assert_eq!((actual_status, error["code"].as_str(), error["field"].as_str()), (status, Some(code), field), "{body}");
    let message = error["message"].as_str().unwrap();
    assert!(!message.is_empty());
    message.to_owned()
}

fn post(world: &World, body: impl Into<reqwest::Body>) -> RequestBuilder {
    world.client.post(world.url("/v1/jobs")).header("content-type", "application/json").body(body)
}

#[tokio::test]
async fn error_about_an_invalid_spec_names_the_field() {
    let world = world().await;
    let command = r#""command":["true"]"#;
    let cases = [
        (r#"{"colour":1}"#.to_owned(), "colour"),
        (format!(r#"{{{command},"backoff":{{"foo":1}}}}"#), "backoff.foo"),
        (format!(r#"{{{command},"retries":"many"}}"#), "retries"),
        (format!(r#"{{{command},"retries":-1}}"#), "retries"),
        (format!(r#"{{{command},"backoff":{{"initial":[]}}}}"#), "backoff.initial"),
        (r#"{"command":["true",1]}"#.to_owned(), "command[1]"),
        (format!(r#"{{{command},"env":{{"A":1}}}}"#), "env.A"),
        (format!(r#"{{{command},"timeout":-5}}"#), "timeout"),
        (format!(r#"{{{command},"timeout":"-5s"}}"#), "timeout"),
        (format!(r#"{{{command},"timeout":0}}"#), "timeout"),
        (format!(r#"{{{command},"memory":"lots"}}"#), "memory"),
        (format!(r#"{{{command},"stdin":{{"base64":"!"}}}}"#), "stdin"),
        (format!(r#"{{{command},"durability":"some"}}"#), "durability"),
        (format!(r#"{{{command},"slots":0}}"#), "slots"),
        (r#"{"command":[]}"#.to_owned(), "command"),
        (r#"{}"#.to_owned(), "command"),
        (r#""echo hi""#.to_owned(), "spec"),
        (r#"null"#.to_owned(), "spec"),
    ];
    for (spec, field) in cases {
        refused(post(&world, spec), 422, "invalid", Some(field)).await;
    }
    assert_eq!(world.job_count(), 0, "no job was created");
}

#[tokio::test]
async fn error_about_invalid_json_names_the_position() {
    let world = world().await;
    let message = refused(post(&world, "{\"command\":\n [\"true\""), 400, "malformed", None).await;
    assert!(message.contains("line 2 column 8"), "{message}");
    refused(post(&world, ""), 400, "malformed", None).await;
    refused(post(&world, "[{}"), 400, "malformed", None).await;
    refused(post(&world, "{} {}"), 400, "malformed", None).await;
    refused(post(&world, &b"{\"name\":\"\xff\"}"[..]), 400, "malformed", None).await;
    refused(post(&world, r#"{"command":["a"],"cpus":1e999}"#), 400, "malformed", Some("cpus")).await;
    let deep = "[".repeat(100_000);
    refused(post(&world, deep), 400, "malformed", None).await;
    let lines = world.client.post(world.url("/v1/jobs")).header("content-type", "application/x-ndjson");
    let message = refused(lines.body("{\"command\":[\"true\"]}\n\nnonsense\n"), 400, "malformed", None).await;
    assert!(message.contains("line 3 of the body"), "{message}");
    assert_eq!(world.job_count(), 0, "no job was created");
}

#[tokio::test]
async fn too_large_specs_and_too_many_specs_are_refused() {
    let world = world().await;
    let spec = json!({"command": ["true"], "stdin": "x".repeat(1 << 20)}).to_string();
    refused(post(&world, spec.clone()), 413, "too_large", None).await;
    let (status, body) = send(post(&world, format!("[{spec}, {{\"command\":[\"true\"]}}]"))).await;
    assert_eq!((status, &body["jobs"][0]["error"]["code"]), (207, &json!("too_large")), "{body}");
    assert_eq!(body["jobs"][1]["state"], "pending");
    let many = format!("[{}]", vec![r#"{"command":["true"]}"#; 10_001].join(","));
    refused(post(&world, many), 413, "too_large", None).await;
    let lines = world.client.post(world.url("/v1/jobs")).header("content-type", "application/x-ndjson");
    refused(lines.body("{\"command\":[\"true\"]}\n".repeat(10_001)), 413, "too_large", None).await;
    assert_eq!(world.job_count(), 1);
}

#[tokio::test]
async fn invalid_paths_and_query_parameters_are_refused() {
    let world = world().await;
    let get = |path: &str| world.client.get(world.url(path));

    refused(get("/v1/jobs/ffffffffffffffffffffffffffffffff"), 404, "not_found", None).await;
    refused(get("/v1/jobs/ffff"), 404, "not_found", None).await;
    refused(get("/v1/jobs/my-job"), 404, "not_found", Some("id")).await;
    refused(get("/v1/jobs/ff"), 422, "invalid", Some("id")).await;
    refused(get("/v1/jobs/%ff%fe"), 400, "malformed", Some("id")).await;
    refused(get("/v1/jobs?name=%ff"), 400, "malformed", Some("name")).await;
    refused(get("/v1/jobs?colour=red"), 422, "invalid", Some("colour")).await;
    refused(get("/v1/jobs?limit=1&limit=2"), 400, "malformed", Some("limit")).await;
    refused(get("/v1/jobs?limit=0"), 422, "invalid", Some("limit")).await;
    refused(get("/v1/jobs?limit=1001"), 422, "invalid", Some("limit")).await;
    refused(get("/v1/jobs?state=sleeping"), 422, "invalid", Some("state")).await;
    refused(get("/v1/jobs?node=nobody"), 422, "invalid", Some("node")).await;
    refused(get("/v1/jobs?cursor=AAAA"), 422, "invalid", Some("cursor")).await;
    refused(get("/v1/nodes?verbose"), 422, "invalid", Some("verbose")).await;
    refused(get("/v1/nothing"), 404, "not_found", None).await;
}

#[tokio::test]
async fn invalid_parameters_methods_and_headers_are_refused() {
    let world = world().await;
    let id = world.submitted(json!({"command": ["true"]})).await;
    let job = |tail: &str| world.url(&format!("/v1/jobs/{id}{tail}"));
    refused(world.client.get(job("/wait?timeout=soon")), 422, "invalid", Some("timeout")).await;
    refused(world.client.get(job("/wait?timeout=2h")), 422, "invalid", Some("timeout")).await;
    refused(world.client.get(job("/logs?stream=both")), 422, "invalid", Some("stream")).await;
    refused(world.client.get(job("/logs?attempt=first")), 422, "invalid", Some("attempt")).await;
    refused(world.client.get(job("/logs?attempt=7")), 404, "not_found", Some("attempt")).await;
    refused(world.client.get(job("/logs?follow=maybe")), 422, "invalid", Some("follow")).await;
    refused(world.client.delete(job(&format!("?reason={}", "x".repeat(2_000)))), 422, "invalid", Some("reason")).await;
    refused(world.client.post(job("/retry")), 409, "conflict", None).await;
    refused(world.client.put(job("")), 405, "method_not_allowed", None).await;
    let allowed = world.client.put(job("")).send().await.unwrap().headers()["allow"].clone();
    assert!(allowed.to_str().unwrap().contains("DELETE"), "{allowed:?}");
    refused(world.client.request(Method::PATCH, world.url("/v1/jobs")), 405, "method_not_allowed", None).await;
    refused(world.client.post(world.url("/v1/nodes/nobody/drain")), 404, "not_found", None).await;

    let spec = r#"{"command":["true"]}"#;
    let bare = world.client.post(world.url("/v1/jobs"));
    refused(bare.body(spec), 415, "unsupported_media_type", Some("Content-Type")).await;
    for content_type in ["text/plain", "application/x-www-form-urlencoded", "application/json; charset=latin1"] {
        let typed = world.client.post(world.url("/v1/jobs")).header("content-type", content_type);
        refused(typed.body(spec), 415, "unsupported_media_type", Some("Content-Type")).await;
    }
    let packed = post(&world, spec).header("content-encoding", "gzip");
    refused(packed, 415, "unsupported_media_type", Some("Content-Encoding")).await;
    let keyed = |spec: Value| post(&world, spec.to_string()).header("idempotency-key", "one");
    let other = json!({"command": ["true"], "key": "two"});
    refused(keyed(other), 422, "invalid", Some("Idempotency-Key")).await;
    refused(keyed(json!([{"command": ["true"]}])), 422, "invalid", Some("Idempotency-Key")).await;
    assert_eq!(world.job_count(), 1);
}

#[tokio::test]
async fn ambiguous_first_digits_of_an_id_are_a_conflict() {
    let world = world().await;
    for last in 0..2_u128 {
        world.insert_job(flockwork_model::id::ObjectId(0xabcd << 112 | last));
    }
    refused(world.client.get(world.url("/v1/jobs/abcd")), 409, "conflict", None).await;
    let (status, body) = world.get(&format!("/v1/jobs/abcd{}", "0".repeat(28))).await;
    assert_eq!((status, &body["state"]), (200, &json!("pending")));
}

#[tokio::test]
async fn requests_from_foreign_web_pages_are_refused() {
    let world = world().await;
    let spec = r#"{"command":["true"]}"#;
    let rebound = post(&world, spec).header("host", "evil.example");
    refused(rebound, 403, "forbidden", Some("Host")).await;
    for origin in ["http://evil.example", "null", "http://127.0.0.1:1"] {
        refused(post(&world, spec).header("origin", origin), 403, "forbidden", Some("Origin")).await;
    }
    let read = world.client.get(world.url("/v1/jobs")).header("origin", "http://evil.example");
    refused(read, 403, "forbidden", Some("Origin")).await;
    assert_eq!(world.job_count(), 0);
    let own = post(&world, spec).header("origin", format!("http://{}", world.addr));
    assert_eq!(send(own).await.0, 201);
    let by_name = post(&world, spec).header("host", format!("localhost:{}", world.addr.port()));
    assert_eq!(send(by_name).await.0, 201);
}

#[tokio::test]
async fn error_about_a_host_name_names_the_option_that_allows_it() {
    let allowed_hosts = vec!["build.example".to_owned()];
    let world = world_with(ApiConfig { allowed_hosts, ..ApiConfig::default() }).await;
    let ask = |host: &'static str| send(world.client.get(world.url("/livez")).header("host", host));
    assert_eq!(ask("build.example:7070").await.0, 200);
    let (status, body) = ask("other.example:7070").await;
    assert_eq!(status, 403);
    assert!(body["error"]["hint"].as_str().unwrap().contains("--allow-host other.example"), "{body}");
}

#[tokio::test]
async fn only_a_request_that_the_node_does_not_know_has_the_cause_unsupported() {
    let world = world().await;
    let cancel = world.client.post(world.url("/v1/jobs/cancel")).json(&json!({"jobs": [], "colour": 1}));
    for (request, cause) in [
        (world.client.get(world.url("/v1/colours")), json!("unsupported")),
        (world.client.put(world.url("/v1/jobs")), json!("unsupported")),
        (world.client.get(world.url("/v1/jobs?colour=red")), json!("unsupported")),
        (post(&world, r#"{"colour":1}"#), json!("unsupported")),
        (cancel, json!("unsupported")),
        (world.client.get(world.url("/v1/jobs?limit=0")), Value::Null),
        (world.client.get(world.url("/v1/jobs/abcd1234")), Value::Null),
    ] {
        let (_, body) = send(request).await;
        assert_eq!(body["error"].get("cause"), Some(&cause), "{body}");
    }
}

#[tokio::test]
async fn each_route_takes_the_query_parameters_that_openapi_declares() {
    let world = world().await;
    let job = world.submitted(json!({"command": ["true"]})).await.to_string();
    let document = serde_json::to_value(flockwork_api::openapi()).unwrap();
    let mut differences = Vec::new();
    for (path, operations) in document["paths"].as_object().unwrap() {
        for (method, operation) in operations.as_object().unwrap() {
            let parameters = operation["parameters"].as_array().into_iter().flatten();
            let in_query = parameters.filter(|parameter| parameter["in"] == "query");
            let declared: BTreeSet<&str> = in_query.map(|parameter| parameter["name"].as_str().unwrap()).collect();
            if declared.is_empty() {
                continue;
            }
            // A route checks this parameter before it looks for unknown ones.
            let required = if path == "/v1/tokens" { "&name=ana" } else { "" };
            let url = world.url(&format!("{}?unknown=1{required}", path.replace("{id}", &job)));
            let mut request = world.client.request(method.to_uppercase().parse().unwrap(), url);
            if path == "/v1/files" {
                request = request.header("content-type", "application/octet-stream");
            }
            let (_, body) = send(request).await;
            let hint = body["error"]["hint"].as_str().unwrap_or_default();
            let taken = hint.trim_prefix("this path has the query parameters ").split(", ");
            if BTreeSet::from_iter(taken) != declared {
                differences.push(format!("{method} {path} declares {declared:?}: {body}"));
            }
        }
    }
    assert!(differences.is_empty(), "{differences:#?}");
}

#[tokio::test]
async fn command_before_0_9_0_is_refused_and_other_clients_are_not() {
    let world = world().await;
    let list = |agent: &str| world.client.get(world.url("/v1/jobs")).header("user-agent", agent);
    for version in ["0.1.0", "0.8.0"] {
        let message = refused(list(&format!("flockwork/{version}")), 409, "conflict", None).await;
        assert!(message.contains(version) && message.ends_with("works only with 0.9.0 or later"), "{message}");
    }
    for agent in ["flockwork/0.9.0", "flockwork/0.10.0", "flockwork/1.0.0", "flockwork/dev", "flockrun", "curl/0.1.0"] {
        assert_eq!(send(list(agent)).await.0, 200, "{agent}");
    }
}

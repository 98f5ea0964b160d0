//! Tests the answers about nodes, replicas and health, the metrics, the OpenAPI document and the web page.

use flockwork_model::job::{StopKind, StopRequest};
use flockwork_model::time::Timestamp;
use serde_json::{Value, json};

use crate::fake::{A, B, world};
use crate::send;

#[tokio::test]
async fn node_list_has_state_resources_and_addresses() {
    let world = world().await;
    let nodes = world.get("/v1/nodes").await.1;
    let node = &nodes["nodes"][1];
    assert_eq!((&node["id"], &node["name"], &node["state"]), (&json!("b0b0b0b0"), &json!("node-b"), &json!("suspect")));
    assert_eq!(node["slots"], json!({"total": 4, "used": 1, "free": 3}));
    let capacity = json!({"cpus": 4.0, "memory": "8GiB", "slots": 4, "gpus": 0.0, "resources": {}});
    assert_eq!(node["capacity"], capacity);
    assert_eq!(node["addresses"]["http"], "127.0.0.1:7402");
    assert_eq!((&node["incarnation"], &node["labels"]["zone"]), (&json!(2), &json!("east")));
    assert_eq!(node["since"], "2023-11-14T22:21:30.000Z", "ten seconds before the snapshot");
}

#[tokio::test]
async fn node_drains_itself_and_passes_on_the_drain_of_another_node() {
    let world = world().await;
    let drain = world.url("/v1/nodes/node-a/drain");
    let (status, node) = send(world.client.post(&drain)).await;
    assert_eq!((status, &node["state"]), (200, &json!("draining")));
    let (status, node) = send(world.client.delete(&drain)).await;
    assert_eq!((status, &node["state"]), (200, &json!("alive")));
    let (status, node) = send(world.client.post(world.url("/v1/nodes/b0b0b0b0/drain"))).await;
    assert_eq!((status, &node["id"], &node["status"]), (200, &json!("b0b0b0b0"), &json!("draining")));
}

#[tokio::test]
async fn impact_of_a_node_counts_its_jobs_records_and_partitions() {
    let world = world().await;
    let (status, impact) = world.get("/v1/nodes/node-b/impact").await;
    assert_eq!((status, &impact["node"], &impact["state"]), (200, &json!("b0b0b0b0"), &json!("suspect")));
    assert_eq!(impact["jobs"], json!({"running": 3, "stuck": 1, "stuck_jobs": [format!("{:032x}", 7)]}));
    assert_eq!(impact["records"], json!({"kept": 20, "below_majority": 5, "only_here": 2}));
    let partitions = &impact["partitions"];
    assert_eq!(
        (&partitions["total"], &partitions["kept"], &partitions["unknown"]),
        (&json!(16), &json!(16), &json!(1))
    );
    assert_eq!(impact["members"], json!({"alive": 1, "majority": false}));
    assert_eq!(impact["safe"], false);
    assert_eq!(world.get("/v1/nodes/nobody/impact").await.0, 404);
}

#[tokio::test]
async fn node_that_is_alive_cannot_be_forgotten() {
    let world = world().await;
    let (status, refused) = send(world.client.delete(world.url("/v1/nodes/node-b"))).await;
    assert_eq!((status, &refused["error"]["code"]), (409, &json!("conflict")));
    assert!(refused["error"]["hint"].as_str().unwrap().contains("flockwork drain node-b"), "{refused}");
    assert_eq!(send(world.client.delete(world.url("/v1/nodes/nobody"))).await.0, 404);
}

#[tokio::test]
async fn debug_members_has_suspicions_and_their_reasons() {
    let world = world().await;
    let body = world.get("/debug/members").await.1;
    assert_eq!((&body["local_health"], &body["conflict"]), (&json!(1), &Value::Null));
    assert_eq!(body["complaints"], json!(["two processes run as node b0b0b0b0"]));
    let (own, other) = (&body["members"][0], &body["members"][1]);
    assert_eq!((&own["doubt"], &own["round_trip_ms"]), (&Value::Null, &Value::Null));
    assert_eq!((&other["round_trip_ms"], &other["state"]), (&json!(0.25), &json!("suspect")));
    let doubt = json!({
        "since": "2023-11-14T22:21:30.000Z",
        "until": "2023-11-14T22:21:35.000Z",
        "voters": [{"node": "a0a0a0a0", "name": "node-a"}],
        "silent": true,
        "refused": false,
        "remembered": false,
    });
    assert_eq!(other["doubt"], doubt);
    let verdict = &body["history"][0];
    assert_eq!(
        (&verdict["name"], &verdict["was"], &verdict["is"]),
        (&json!("node-b"), &json!("alive"), &json!("suspect"))
    );
    let metrics = world.client.get(world.url("/metrics")).send().await.unwrap().text().await.unwrap();
    assert!(metrics.contains("\nflockwork_local_health 1\n") && metrics.contains("\nflockwork_complaints 1\n"));
    assert!(metrics.contains("\nflockwork_seeds_unanswered 3\n"));
    assert!(metrics.contains("\nflockwork_objects_missing_copies 87\n"));
}

#[tokio::test]
async fn job_can_be_located_and_explained() {
    let world = world().await;
    let id = world.submitted(json!({"command": ["true"]})).await;
    world.start(id, B);
    let place = world.get(&format!("/v1/jobs/{id}/where")).await.1;
    assert_eq!(place["partition"], 0, "the id begins with four zero bits");
    assert_eq!(place["executor"], json!({"node": "b0b0b0b0", "name": "node-b"}));
    assert_eq!(place["coordinator"]["name"], "node-a");
    assert_eq!(place["active_replicas"][0], place["owner"]);
    assert_eq!(place["preference_list"].as_array().unwrap().len(), 2);
    assert_eq!(place["replicas"][1], json!({"node": "b0b0b0b0", "name": "node-b", "agrees": false}));

    let why = world.get(&format!("/v1/jobs/{id}/explain")).await.1;
    assert_eq!((&why["reason"], &why["ahead"]), (&json!("waits for free resources"), &json!(3)));
    let obstacle = json!({
        "node": "a0a0a0a0", "name": "node-a", "fits": false, "free": false, "obstacle": "no free slot",
        "load_percent": 25, "others_percent": 0,
    });
    assert_eq!((&why["nodes"][0], &why["nodes"][1]["fits"]), (&obstacle, &json!(true)));
}

#[tokio::test]
async fn copies_of_a_job_are_compared_by_their_clocks() {
    let world = world().await;
    let id = world.submitted(json!({"command": ["true"]})).await;
    let path = format!("/debug/jobs/{}", &id.to_string()[..8]);
    let order = |copies: &Value| copies["comparisons"][0]["order"].as_str().unwrap().to_owned();
    let copies = world.get(&path).await.1;
    assert_eq!((copies["agree"].as_bool(), order(&copies).as_str()), (Some(true), "EQUAL"));
    assert_eq!(copies["comparisons"][0]["a"], "a0a0a0a0");

    let stop =
        |dot| StopRequest { kind: StopKind::Cancelled, dot, at: Timestamp(1), reason: String::new(), skipped: false };
    world.set_copy(B, |record, dot| record.request_stop(stop(dot)));
    let copies = world.get(&path).await.1;
    assert_eq!((copies["agree"].as_bool(), order(&copies).as_str()), (Some(false), "BEFORE"));
    assert_eq!(copies["replicas"][1]["record"]["state"], "cancelled");
    assert_eq!(copies["replicas"][0]["clock"], json!({"a0a0a0a0@1": 1}));
    assert_eq!(copies["replicas"][0]["clock_by_name"], json!({"node-a": 1}));
    let relations = |copies: &Value| [0, 1].map(|at| copies["replicas"][at]["relation"].clone());
    assert_eq!(relations(&copies), ["behind", "equal"]);

    world.set_copy(A, |record, dot| record.request_stop(stop(dot)));
    assert_eq!(order(&world.get(&path).await.1), "CONCURRENT");
    assert_eq!(relations(&world.get(&path).await.1), ["concurrent", "concurrent"]);
    assert_eq!(world.get(&format!("/debug/jobs/{}", "e".repeat(32))).await.0, 404);
}

#[tokio::test]
async fn debug_lists_its_routes() {
    let (status, routes) = world().await.get("/debug").await;
    assert_eq!((status, &routes["/debug/convergence"]), (200, &json!("Show whether the nodes agree")));
}

#[tokio::test]
async fn convergence_lists_the_nodes_that_differ() {
    let world = world().await;
    let seen = world.get("/debug/convergence").await.1;
    assert_eq!(
        (&seen["converged"], &seen["misplaced_copies"], &seen["ring"]["agree"]),
        (&json!(false), &json!(2), &json!(false))
    );
    assert_eq!(seen["misplaced_copies"], 2);
    assert_eq!(seen["missing_copies"], json!({"objects": 87, "copied_from": "2023-11-14T22:22:40.000Z"}));
    assert_eq!(seen["partitions"], json!({"total": 16, "in_sync": 15, "behind": []}));
    let moving = json!({
        "since": "2023-11-14T22:21:30.000Z", "records_left": 2, "records": 40, "records_per_second": 3.8,
        "partitions_left": 0, "partitions": 5, "waiting_to_be_sent": 7,
    });
    assert_eq!(seen["moving"], moving);
    assert_eq!(seen["members"]["b0b0b0b0"]["state"], "suspect");
    assert_eq!(seen["ring"]["fingerprints"]["b0b0b0b0"], "0000000000000001");
    let ring = world.get("/debug/ring").await.1;
    assert_eq!(ring["partitions"].as_array().unwrap().len(), 16);
    let owned: u64 = ring["shares"].as_array().unwrap().iter().map(|share| share["owned"].as_u64().unwrap()).sum();
    assert_eq!(owned, 16);
    let members = world.get("/debug/members").await.1;
    assert_eq!(members["members"][0]["cluster"]["replicas"], 2);
}

#[tokio::test]
async fn health_checks_and_metrics_show_the_state_of_the_node() {
    let world = world().await;
    assert_eq!(world.get("/livez").await.0, 200);
    assert_eq!(world.get("/readyz").await, (200, json!({"ready": true})));
    world.set_not_ready("joining: no seed has answered");
    let (status, body) = world.get("/readyz").await;
    assert_eq!((status, &body["error"]["message"]), (503, &json!("joining: no seed has answered")));
    assert_eq!(world.get("/livez").await.0, 200);
    world.get("/v1/jobs/nobody-has-this").await;

    let response = world.client.get(world.url("/metrics")).send().await.unwrap();
    assert!(response.headers()["content-type"].to_str().unwrap().starts_with("text/plain; version=0.0.4"));
    let text = response.text().await.unwrap();
    for line in [
        "flockwork_ready 0",
        "flockwork_members{state=\"suspect\"} 1",
        "flockwork_jobs{role=\"held\"} 3",
        "flockwork_probes_sent_total 42",
        "flockwork_http_panics_total 0",
        "flockwork_http_requests_total{method=\"GET\",route=\"/v1/jobs/{id}\",status=\"404\"} 1",
        "flockwork_http_requests_total{method=\"GET\",route=\"/readyz\",status=\"503\"} 1",
    ] {
        assert!(text.lines().any(|found| found == line), "{line} is not in\n{text}");
    }
    assert!(
        !text.contains("nobody-has-this"),
        "a label for each requested path would make the number of time series unlimited"
    );
}

#[tokio::test]
async fn openapi_document_has_every_route() {
    let world = world().await;
    let document = world.get("/openapi.json").await.1;
    let mut named: Vec<String> = Vec::new();
    for (path, methods) in document["paths"].as_object().unwrap() {
        named.extend(methods.as_object().unwrap().keys().map(|method| format!("{method} {path}")));
    }
    named.sort();
    let expected = [
        "delete /v1/files/{id}/lease",
        "delete /v1/invites",
        "delete /v1/jobs/{id}",
        "delete /v1/jobs/{id}/files",
        "delete /v1/jobs/{id}/workers",
        "delete /v1/nodes/{id}",
        "delete /v1/nodes/{id}/drain",
        "delete /v1/nodes/{id}/key",
        "delete /v1/secrets/{name}",
        "delete /v1/token",
        "delete /v1/tokens/{id}",
        "get /",
        "get /debug",
        "get /debug/convergence",
        "get /debug/faults",
        "get /debug/jobs/{id}",
        "get /debug/members",
        "get /debug/merges",
        "get /debug/ring",
        "get /livez",
        "get /metrics",
        "get /openapi.json",
        "get /readyz",
        "get /v1/attempts",
        "get /v1/autoscale",
        "get /v1/disks",
        "get /v1/events",
        "get /v1/export",
        "get /v1/file-lists",
        "get /v1/files/{id}",
        "get /v1/jobs",
        "get /v1/jobs/{id}",
        "get /v1/jobs/{id}/checkpoint",
        "get /v1/jobs/{id}/events",
        "get /v1/jobs/{id}/explain",
        "get /v1/jobs/{id}/files",
        "get /v1/jobs/{id}/files/{path}",
        "get /v1/jobs/{id}/logs",
        "get /v1/jobs/{id}/result",
        "get /v1/jobs/{id}/retry",
        "get /v1/jobs/{id}/rows",
        "get /v1/jobs/{id}/wait",
        "get /v1/jobs/{id}/where",
        "get /v1/logs",
        "get /v1/nodes",
        "get /v1/nodes/{id}/drain",
        "get /v1/nodes/{id}/impact",
        "get /v1/queues",
        "get /v1/results",
        "get /v1/retries",
        "get /v1/secrets",
        "get /v1/services",
        "get /v1/services/{name}",
        "get /v1/shares",
        "get /v1/summary",
        "get /v1/tokens",
        "get /v1/top",
        "get /v1/usage",
        "post /debug/faults",
        "post /v1/directories",
        "post /v1/files",
        "post /v1/files/{id}/lease",
        "post /v1/files/{id}/patches",
        "post /v1/import",
        "post /v1/invites",
        "post /v1/jobs",
        "post /v1/jobs/cancel",
        "post /v1/jobs/retry",
        "post /v1/jobs/{id}/collect",
        "post /v1/jobs/{id}/pause",
        "post /v1/jobs/{id}/resume",
        "post /v1/jobs/{id}/retire",
        "post /v1/jobs/{id}/retry",
        "post /v1/jobs/{id}/trigger",
        "post /v1/jobs/{id}/tunnel",
        "post /v1/jobs/{id}/update",
        "post /v1/nodes/{id}/drain",
        "post /v1/nodes/{id}/restart",
        "post /v1/pieces/join",
        "post /v1/pieces/missing",
        "post /v1/pieces/signatures",
        "post /v1/secrets",
        "post /v1/tokens",
    ];
    assert_eq!(named, expected);
    let schemas = document["components"]["schemas"].as_object().unwrap();
    for schema in ["Spec", "Backoff", "JobView", "AttemptView", "SubmittedView", "BulkView", "ErrorBody", "NodeView"] {
        assert!(schemas.contains_key(schema), "{schema}");
    }
    assert!(schemas["JobView"]["properties"]["final"].is_object());
    // Every reference has its schema.
    let text = document.to_string();
    for reference in text.split("#/components/schemas/").skip(1) {
        let name = reference.split('"').next().unwrap();
        assert!(schemas.contains_key(name), "the schema {name} is missing");
    }
}

#[tokio::test]
async fn console_loads_its_files_and_nothing_from_other_hosts() {
    let world = world().await;
    let mut files = vec!["/".to_owned()];
    let mut at = 0;
    while let Some(path) = files.get(at).cloned() {
        at += 1;
        let response = world.client.get(world.url(&path)).send().await.unwrap();
        assert_eq!(response.status(), 200, "{path}");
        let headers = response.headers().clone();
        let extension = path.rsplit_once('.').map_or("html", |(_, extension)| extension);
        let content_type = match extension {
            "js" => "text/javascript",
            "css" => "text/css",
            _ => "text/html",
        };
        assert!(headers["content-type"].to_str().unwrap().starts_with(content_type), "{path}: {headers:?}");
        assert!(headers["content-security-policy"].to_str().unwrap().starts_with("default-src 'none'"));
        let text = response.text().await.unwrap();
        // Addresses of XML name spaces are names, and load nothing.
        let text = text.replace("http://www.w3.org/", "");
        assert!(!text.contains("https://"), "{path} names another host");
        // All paths are relative, so that they also hold below the path of a proxy.
        let folder = path.rsplit_once('/').map_or("", |(folder, _)| folder);
        // A link that a module renders is relative to the document.
        let text = text.replace("<a href=\"./", "<a href=\"/");
        for quoted in text.split('"').skip(1).step_by(2) {
            let file = if let Some(name) = quoted.strip_prefix("./") {
                format!("{folder}/{name}")
            } else if let Some(name) = quoted.strip_prefix("../") {
                format!("/console/{name}")
            } else {
                quoted.to_owned()
            };
            if file.starts_with("/console/") && !file.ends_with('/') && !files.contains(&file) {
                files.push(file);
            }
        }
    }
    assert!(files.len() > 10, "the console has more modules than these: {files:?}");
}

#[tokio::test]
async fn openapi_document_has_unique_operation_ids_and_descriptions() {
    let document = serde_json::to_value(flockwork_api::openapi()).unwrap();
    let mut ids = std::collections::BTreeSet::new();
    for (path, operations) in document["paths"].as_object().unwrap() {
        for (method, operation) in operations.as_object().unwrap() {
            let id = operation["operationId"].as_str().unwrap();
            assert!(ids.insert(id), "{id} names two operations");
            for (status, response) in operation["responses"].as_object().unwrap() {
                let described = response["description"].as_str().is_some_and(|text| !text.is_empty());
                assert!(described || response["$ref"].is_string(), "{method} {path} {status} has no description");
            }
        }
    }
    assert_eq!(document["components"]["schemas"]["Backoff"]["properties"]["initial"]["default"], "1s");
}

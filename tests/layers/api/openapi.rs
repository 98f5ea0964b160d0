//! Compares the responses that these tests get with the OpenAPI document.

use std::sync::LazyLock;

use serde_json::{Value, json};

use crate::fake::world;
use crate::send;

static DOCUMENT: LazyLock<Value> = LazyLock::new(|| serde_json::to_value(flockwork_api::openapi()).unwrap());

/// Checks that the operation, if there is one, has this status, and that the body has the required fields.
pub fn assert_described(method: &str, path: &str, status: u16, body: &Value) {
    let matches = |route: &str| {
        route.split('/').count() == path.split('/').count()
            && route.split('/').zip(path.split('/')).all(|(known, asked)| known == asked || known.starts_with('{'))
    };
    let route = DOCUMENT["paths"].as_object().unwrap().iter().find(|(route, _)| matches(route));
    let Some(operation) = route.and_then(|(_, methods)| methods.get(method)) else { return };
    let response = resolved(&operation["responses"][status.to_string()]);
    let is_described = response.is_object() && has_fields(&response["content"]["application/json"]["schema"], body);
    assert!(is_described, "OpenAPI lacks this response to {method} {path}: {status} {body}");
}

fn resolved(value: &Value) -> &Value {
    value["$ref"].as_str().map_or(value, |target| DOCUMENT.pointer(&target[1..]).unwrap())
}

fn has_fields(schema: &Value, body: &Value) -> bool {
    let schema = resolved(schema);
    schema["oneOf"].as_array().is_none_or(|forms| forms.iter().any(|form| has_fields(form, body)))
        && schema["required"].as_array().into_iter().flatten().all(|name| body.get(name.as_str().unwrap()).is_some())
}

#[tokio::test]
async fn document_has_the_responses_to_lists_and_filters() {
    let world = world().await;
    let waiting = world.submitted(json!({"command": ["true"]})).await;
    for (path, body, status) in [
        ("/v1/jobs", json!([{"command": []}]), 422),
        ("/v1/jobs/retry", json!({"jobs": []}), 200),
        ("/v1/jobs/retry", json!({"jobs": [waiting]}), 409),
        ("/v1/jobs/retry", json!({"jobs": ["ffff0000"]}), 404),
        ("/v1/jobs/cancel", json!({"jobs": ["ffff0000"]}), 404),
    ] {
        assert_eq!(send(world.client.post(world.url(path)).json(&body)).await.0, status, "{path}");
    }
    for path in ["/v1/top?node=none", "/v1/jobs?array=ffff0000"] {
        assert_eq!(world.get(path).await.0, 404, "{path}");
    }
}

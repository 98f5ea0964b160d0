//! Tests the HTTP API over real connections, with a fake node behind it.
#![allow(clippy::disallowed_methods, clippy::unwrap_used, reason = "a test may read the clock, and a panic fails it")]
#![allow(unreachable_pub, reason = "the modules of one test program share these items")]

mod fake;

mod bad_input;
mod bulk;
mod cluster_state;
mod connections;
mod jobs;
mod monotonic_reads;
mod openapi;
mod streams;

use serde_json::Value;

/// Sends a request. Returns the status and the JSON body of the answer, which the OpenAPI document must describe.
async fn send(request: reqwest::RequestBuilder) -> (u16, Value) {
    let (client, request) = request.build_split();
    let request = request.unwrap();
    let (method, path) = (request.method().as_str().to_lowercase(), request.url().path().to_owned());
    let response = client.execute(request).await.unwrap();
    let status = response.status().as_u16();
    let text = response.text().await.unwrap();
    let body = serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error}: {text}"));
    openapi::assert_described(&method, &path, status, &body);
    (status, body)
}

impl fake::World {
    async fn get(&self, path: &str) -> (u16, Value) {
        send(self.client.get(self.url(path))).await
    }

    async fn submit(&self, spec: Value) -> (u16, Value) {
        send(self.client.post(self.url("/v1/jobs")).json(&spec)).await
    }

    /// Submits a job and returns its id.
    async fn submitted(&self, spec: Value) -> flockwork_model::id::ObjectId {
        let (status, body) = self.submit(spec).await;
        assert_eq!(status, 201, "{body}");
        body["id"].as_str().unwrap().parse().unwrap()
    }
}

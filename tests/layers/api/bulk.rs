//! Tests requests that cancel or retry many jobs, the tasks of arrays, and name patterns in the job list.

use flockwork_model::array::TaskCounts;
use flockwork_model::attempt::{Exit, Phase};
use serde_json::{Value, json};

use crate::fake::{A, World, world};
use crate::send;

async fn post(world: &World, path: &str, body: &Value) -> (u16, Value) {
    send(world.client.post(world.url(path)).json(body)).await
}

#[tokio::test]
async fn bulk_cancel_has_a_result_for_each_job() {
    let world = world().await;
    let one = world.submitted(json!({"command": ["sleep", "9"]})).await;
    let two = world.submitted(json!({"command": ["sleep", "9"]})).await;
    let unknown = "ffff0000";
    let (status, body) =
        post(&world, "/v1/jobs/cancel", &json!({"jobs": [one, unknown, two], "reason": "wrong"})).await;
    assert_eq!(status, 207);
    assert_eq!(body["jobs"][0], json!({"id": one, "state": "cancelled"}));
    assert_eq!((&body["jobs"][1]["id"], &body["jobs"][1]["error"]["code"]), (&json!(unknown), &json!("not_found")));
    assert_eq!(body["jobs"][2]["id"], json!(two));
    assert_eq!(world.get(&format!("/v1/jobs/{one}")).await.1["reason"], "cancelled: wrong");
    // Cancelling again changes nothing, and is no error.
    assert_eq!(post(&world, "/v1/jobs/cancel", &json!({"jobs": [one, two]})).await.0, 200);
    assert_eq!(post(&world, "/v1/jobs/cancel", &json!({"jobs": []})).await, (200, json!({"jobs": []})));
}

#[tokio::test]
async fn invalid_bulk_request_changes_no_job() {
    let world = world().await;
    let id = world.submitted(json!({"command": ["true"]})).await;
    for (body, status, field) in [
        (json!({"jobs": [id, "xyz"]}), 422, json!("jobs[1]")),
        (json!({"jobs": [id, 7]}), 422, json!("jobs[1]")),
        (json!({"jobs": id}), 422, json!("jobs")),
        (json!({"state": "pending"}), 422, json!("state")),
        (json!({}), 422, json!("body")),
        (json!({"jobs": [id], "reason": "x".repeat(100_000)}), 422, json!("reason")),
        (json!({"jobs": vec![id; 10_001]}), 413, json!("jobs")),
    ] {
        let (got, answer) = post(&world, "/v1/jobs/cancel", &body).await;
        assert_eq!((got, &answer["error"]["field"]), (status, &field), "{answer}");
    }
    assert_eq!(world.get(&format!("/v1/jobs/{id}")).await.1["state"], "pending");
}

#[tokio::test]
async fn repeated_bulk_retry_with_the_same_key_creates_no_further_jobs() {
    let world = world().await;
    let (open, ended) =
        (world.submitted(json!({"command": ["x"]})).await, world.submitted(json!({"command": ["y"]})).await);
    let claim = world.start(ended, A);
    world.finish(ended, claim, Phase::Failed, Some(Exit::Code(1)));
    let retry = || {
        let request = world.client.post(world.url("/v1/jobs/retry")).header("Idempotency-Key", "k");
        send(request.json(&json!({"jobs": [open, ended]})))
    };
    let (status, first) = retry().await;
    assert_eq!((status, &first["jobs"][0]["error"]["code"]), (207, &json!("conflict")), "{first}");
    assert_eq!(first["jobs"][1]["retry_of"], json!(ended));
    assert_eq!(retry().await.1["jobs"][1]["id"], first["jobs"][1]["id"]);
    let (status, twice) = post(&world, "/v1/jobs/retry", &json!({"jobs": [ended, ended]})).await;
    assert_eq!((status, &twice["error"]["field"]), (422, &json!("jobs[1]")));
}

#[tokio::test]
async fn job_list_can_be_filtered_by_name_pattern() {
    let world = world().await;
    for name in ["render 1", "render 12", "train"] {
        world.submitted(json!({"command": ["true"], "name": name})).await;
    }
    for (pattern, count) in [("render*", 2), ("render%20?", 1), ("*", 3), ("train", 1), ("rend", 0)] {
        let (_, page) = world.get(&format!("/v1/jobs?name={pattern}")).await;
        assert_eq!(page["jobs"].as_array().unwrap().len(), count, "{pattern}");
    }
    assert_eq!(world.get(&format!("/v1/jobs?name={}", "x".repeat(1_025))).await.1["error"]["field"], "name");
}

#[tokio::test]
async fn exact_name_has_no_wildcards_on_any_page() {
    let world = world().await;
    for name in ["why?", "whys", "why?", "whyz", "why!"] {
        world.submitted(json!({"command": ["true"], "name": name})).await;
    }
    let (mut names, mut cursor) = (Vec::new(), Some(String::new()));
    while let Some(after) = cursor {
        let (_, page) = world.get(&format!("/v1/jobs?name=why%3F&exact=true&limit=2{after}")).await;
        names.extend(page["jobs"].as_array().unwrap().iter().map(|job| job["spec"]["name"].clone()));
        cursor = page["next_cursor"].as_str().map(|next| format!("&cursor={next}"));
    }
    assert_eq!(names, ["why?", "why?"]);
    assert_eq!(world.get("/v1/jobs?exact=true").await.1["error"]["field"], "exact");
}

#[tokio::test]
async fn cancel_and_retry_accept_the_body_null() {
    let world = world().await;
    let path = format!("/v1/jobs/{}", world.submitted(json!({"command": ["true"]})).await);
    let cancel = |body: Value| send(world.client.delete(world.url(&path)).json(&body));
    assert_eq!(cancel(json!([null])).await.0, 400);
    assert_eq!(cancel(Value::Null).await.1["state"], "cancelled");
    assert_eq!(post(&world, &format!("{path}/retry"), &Value::Null).await.0, 201);
}

#[tokio::test]
async fn tasks_are_listed_by_their_array_and_not_among_the_jobs() {
    let world = world().await;
    let lines: Vec<String> = (0..2_000).map(|line| format!("line {line}")).collect();
    let spec = json!({"command": ["work"], "array": {"lines": lines}, "parallel": 3});
    let array = world.submitted(spec).await;
    let tasks: Vec<String> = (1..=3).map(|number| world.add_task(array, number).to_string()).collect();
    let (_, jobs) = world.get("/v1/jobs").await;
    assert_eq!((jobs["jobs"].as_array().unwrap().len(), &jobs["jobs"][0]["id"]), (1, &json!(array)), "{jobs}");
    assert_eq!(jobs["jobs"][0]["lines_omitted"], json!(2_000));
    let first_digits = &array.to_string()[..8];
    let (_, listed) = world.get(&format!("/v1/jobs?array={first_digits}")).await;
    let listed: Vec<&Value> = listed["jobs"].as_array().unwrap().iter().map(|task| &task["id"]).collect();
    assert_eq!(listed, tasks.iter().map(|id| json!(id)).collect::<Vec<_>>().iter().collect::<Vec<_>>());
    let (_, task) = world.get(&format!("/v1/jobs/{}", tasks[1])).await;
    assert_eq!((&task["array"], &task["number"]), (&json!(array), &json!(2)));
}

#[tokio::test]
async fn retry_of_an_array_has_only_the_tasks_that_did_not_succeed() {
    let world = world().await;
    let array = world.submitted(json!({"command": ["work"], "array": {"range": "1-3"}})).await;
    for (number, phase) in [(1, Phase::Succeeded), (2, Phase::Failed), (3, Phase::Succeeded)] {
        let task = world.add_task(array, number);
        let claim = world.start(task, A);
        world.finish(task, claim, phase, Some(Exit::Code(i32::from(phase == Phase::Failed))));
    }
    let path = format!("/v1/jobs/{array}");
    assert_eq!(post(&world, &format!("{path}/retry"), &json!({})).await.0, 409, "it has not ended");
    world.count_tasks(array, TaskCounts { succeeded: 2, failed: 1, ..TaskCounts::default() });
    let (status, again) = post(&world, &format!("{path}/retry"), &json!({})).await;
    assert_eq!(status, 201, "{again}");
    let (_, again) = world.get(&format!("/v1/jobs/{}", again["id"].as_str().unwrap())).await;
    assert_eq!(again["spec"]["array"], json!({"range": "2"}));
}

#[tokio::test]
async fn queues_are_listed_with_their_limits() {
    let world = world().await;
    let (status, queues) = world.get("/v1/queues").await;
    let queue = json!({"name": "db", "limit": 5, "set_by": null, "rate": null, "running": 5, "waiting": 41, "oldest_waiting_since": "2023-11-14T22:13:20.000Z"});
    assert_eq!((status, &queues["queues"]), (200, &json!([queue])));
    for (queue, field) in [(json!({"name": "A b"}), "queue.name"), (json!({"name": "db", "limit": 0}), "queue.limit")] {
        let (status, refused) = post(&world, "/v1/jobs", &json!({"command": ["true"], "queue": queue})).await;
        assert_eq!((status, &refused["error"]["field"]), (422, &json!(field)), "{refused}");
    }
}

#[tokio::test]
async fn job_can_wait_only_for_jobs_that_exist() {
    let world = world().await;
    let first = world.submitted(json!({"command": ["true"]})).await;
    let after = |jobs: Value| json!({"command": ["true"], "after": jobs});
    let (status, job) = post(&world, "/v1/jobs", &after(json!([format!("{first}:any")]))).await;
    assert_eq!(status, 201, "{job}");
    let (_, job) = world.get(&format!("/v1/jobs/{}", job["id"].as_str().unwrap())).await;
    assert_eq!((&job["waiting_for"], &job["reason"]), (&json!("jobs"), &json!(format!("waits until {first} ends"))));
    let unknown = "0".repeat(32);
    for (jobs, field) in [(json!([first, unknown]), "after[1]"), (json!([format!("{first}:done")]), "after[0]")] {
        let (status, refused) = post(&world, "/v1/jobs", &after(jobs)).await;
        assert_eq!((status, &refused["error"]["field"]), (422, &json!(field)), "{refused}");
    }
}

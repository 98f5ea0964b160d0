//! Tests the header `Flockwork-Seen`. The node `B` is out of reach, until a test says otherwise.

use flockwork_model::array::TaskCounts;
use flockwork_model::attempt::{Exit, Phase};
use flockwork_model::id::ObjectId;
use flockwork_model::job::{StopKind, StopRequest};
use flockwork_model::time::Timestamp;
use serde_json::json;

use crate::fake::{A, B, World, world};
use crate::send;

async fn status(world: &World, path: &str, seen: &str) -> u16 {
    let (status, body) = send(world.client.get(world.url(path)).header("Flockwork-Seen", seen)).await;
    assert!(matches!(status, 200 | 404) || body["error"]["field"] == "Flockwork-Seen", "{body}");
    status
}

#[tokio::test]
async fn seen_job_is_unknown_only_when_all_members_have_answered() {
    let world = world().await;
    let id = ObjectId(7 << 120);
    let seen = format!("stored={id}");
    let paths = [format!("{id}/wait"), format!("{id}.1"), format!("{}/files", id.of_task(1))];
    let paths = paths.map(|path| format!("/v1/jobs/{path}"));
    for path in &paths {
        assert_eq!([world.get(path).await.0, status(&world, path, &seen).await], [404, 503], "{path}");
    }
    assert_eq!(status(&world, "/v1/jobs?retry=true", &seen).await, 503);
    world.set_all_alive();
    for path in &paths {
        assert_eq!(status(&world, path, &seen).await, 404, "{path}");
    }
}

#[tokio::test]
async fn older_record_is_refused_while_a_member_may_have_a_newer_one() {
    let world = world().await;
    let id = world.submitted(json!({"command": ["true"]})).await;
    let path = format!("/v1/jobs/{id}/files");
    let ended = format!("ended={id}");
    assert_eq!(status(&world, &path, &format!("stored={id}")).await, 200);
    assert_eq!(status(&world, &path, &ended).await, 503);
    world.set_all_alive();
    assert_eq!(status(&world, &path, &ended).await, 200, "the end is lost");
    world.set_copy(B, |job, dot| {
        let reason = String::new();
        job.request_stop(StopRequest { kind: StopKind::Cancelled, dot, at: Timestamp(1), reason, skipped: false });
    });
    assert_eq!(status(&world, &path, &ended).await, 503);
}

#[tokio::test]
async fn files_of_a_seen_job_are_not_called_lost_on_the_small_side() {
    let world = world().await;
    let id = world.submitted(json!({"command": ["true"], "files_out": ["a"]})).await;
    let claim = world.start(id, A);
    world.leave_missing_files(id, claim);
    world.finish(id, claim, Phase::Succeeded, Some(Exit::Code(0)));
    let seen = format!("succeeded={id}");
    for path in [format!("/v1/jobs/{id}/files"), format!("/v1/jobs/{id}/files/a")] {
        assert_eq!([world.get(&path).await.0, status(&world, &path, &seen).await], [404, 503], "{path}");
    }
    world.set_all_alive();
    assert_eq!(status(&world, &format!("/v1/jobs/{id}/files"), &seen).await, 404);
}

#[tokio::test]
async fn end_of_an_array_stands_for_the_ends_of_its_tasks() {
    let world = world().await;
    let array = world.submitted(json!({"command": ["true"], "array": {"range": "1"}})).await;
    world.count_tasks(array, TaskCounts { succeeded: 1, ..TaskCounts::default() });
    let list = format!("/v1/jobs?array={array}");
    let seen = format!("succeeded={array}");
    assert_eq!(status(&world, &list, &seen).await, 503, "the task is missing");
    let task = world.add_task(array, 1);
    let files = format!("/v1/jobs/{task}/files");
    assert_eq!([status(&world, &list, &seen).await, status(&world, &files, &seen).await], [503, 503]);
    world.finish(task, world.start(task, A), Phase::Succeeded, Some(Exit::Code(0)));
    assert_eq!([status(&world, &list, &seen).await, status(&world, &files, &seen).await], [200, 200]);
    assert_eq!(status(&world, &format!("/v1/jobs/{}", array.of_task(2)), &seen).await, 404);
}

#[tokio::test]
async fn invalid_header_is_refused() {
    let world = world().await;
    let many = Vec::from_iter((0..241).map(|id| ObjectId(id).to_string())).join(" ");
    for seen in ["ended", "ended=3f2a", &format!("done={}", ObjectId(1)), &format!("stored={many}")] {
        assert_eq!(status(&world, "/v1/jobs", seen).await, 422, "{seen}");
    }
}

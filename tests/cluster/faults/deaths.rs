//! Tests of node failures and shutdowns: killed, frozen, leaving and drained nodes, and what happens to their jobs.

use serde_json::{Value, json};

use crate::cluster::{Cluster, last_attempt, text};
use crate::processes::{long_sleep, sleepers, wait_for_one, wait_until_gone};
use crate::{eventually, seconds};

#[tokio::test]
async fn pods_of_a_killed_node_end_and_their_jobs_get_new_attempts() {
    let mut cluster = Cluster::with(3, |place| format!("--slots 8 --label place={place}")).await;
    let sleep = long_sleep();
    // Both processes of the pod must end, not only the one that the node started itself.
    let family = format!("sleep {sleep} & sleep {sleep}; wait");
    let bound = json!({"command": ["sh", "-c", family], "require": {"place": "2"}});
    let id = cluster.submit(0, bound).await;
    let both = eventually("both sleepers", seconds(20), async || match sleepers(&sleep) {
        pids if pids.len() == 2 => Ok(pids),
        pids => Err(format!("{pids:?}")),
    })
    .await;

    let done = json!({"command": ["echo", "kept"], "require": {"place": "2"}});
    let done = cluster.submit(0, done).await;
    cluster.ended(1, &done).await;

    cluster.kill(2).await;
    wait_until_gone(&sleep, seconds(5)).await;
    // Its node is down, but the log is short enough to be stored completely with the job.
    assert_eq!(cluster.flockwork(&[0], &["logs", &done]).await.success(), "kept\n");
    let waiting = cluster.job_where(0, &id, |job| job["state"] == "pending").await;
    assert_eq!(last_attempt(&waiting)["phase"], "lost", "{waiting}");

    cluster.restart(&[2]).await;
    let again = cluster.job_where(0, &id, |job| last_attempt(job)["number"] == 2).await;
    assert_eq!(again["attempts"][0]["phase"], "lost", "{again}");
    assert_eq!(cluster.runs_on(1, &id).await, 2);
    eventually("two new sleepers", seconds(20), async || match sleepers(&sleep) {
        pids if pids.len() == 2 && pids.iter().all(|pid| !both.contains(pid)) => Ok(()),
        pids => Err(format!("{pids:?}")),
    })
    .await;
    assert_eq!(cluster.flockwork(&[0], &["logs", &done]).await.success(), "kept\n");
    cluster.cancel(1, &id, "enough").await;
    wait_until_gone(&sleep, seconds(10)).await;
    assert_eq!(cluster.ended(2, &id).await["state"], "cancelled");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn restarted_node_reports_when_its_guard_ended_the_pods() {
    let mut cluster = Cluster::of(3).await;
    let id = cluster.shell(0, "exec sleep 1000").await;
    let place = cluster.runs_on(0, &id).await;
    let via = (place + 1) % 3;
    cluster.kill(place).await;
    let doubtful = cluster.job_where(via, &id, |job| job["attempts"][1]["phase"] == "running").await;
    let overlap = &doubtful["attempts"][0]["overlaps"][0];
    assert_eq!((&overlap["number"], &overlap["certain"]), (&json!(2), &json!(false)), "{doubtful}");

    // Wait, so that the end of the first attempt and the restart of its node differ clearly.
    tokio::time::sleep(seconds(2)).await;
    cluster.restart(&[place]).await;
    let guard_ended_it = |job: &Value| {
        text(&job["attempts"][0]["reason"]).contains("the node stopped unexpectedly, and its pods were killed")
    };
    let job = cluster.job_where(via, &id, guard_ended_it).await;
    let (first, second) = (&job["attempts"][0], &job["attempts"][1]);
    assert_eq!((&first["phase"], &first["signal"]), (&json!("lost"), &json!(9)), "{job}");
    assert!(text(&first["ended_at"]) < text(&second["started_at"]), "{job}");
    assert_eq!(first["overlaps"][0]["certain"], false, "clocks alone do not prove an overlap: {job}");
    let merges = cluster.flockwork(&[via], &["merges"]).await.success();
    assert!(merges.contains("none by their clocks"), "{merges}");
    cluster.cancel(via, &id, "the test is over").await;
    cluster.ended(via, &id).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn pod_without_guard_is_reported_as_running_until_its_node_restarts() {
    let mut cluster = Cluster::of(3).await;
    let id = cluster.shell(0, "exec sleep 1000").await;
    let place = cluster.runs_on(0, &id).await;
    let via = (place + 1) % 3;
    cluster.kill_with_its_guard(place).await;
    let second = |job: &Value| job["attempts"][1]["phase"] == "running";
    cluster.job_where(via, &id, second).await;
    tokio::time::sleep(seconds(1)).await;
    cluster.restart(&[place]).await;
    let ran_on = |job: &Value| text(&job["attempts"][0]["ended_at"]) > text(&job["attempts"][1]["started_at"]);
    let job = cluster.job_where(via, &id, |job| job["attempts"][0]["signal"] == 9 && ran_on(job)).await;
    assert_eq!(job["attempts"][0]["overlaps"].as_array().map(Vec::len), Some(1), "{job}");
    cluster.cancel(via, &id, "the test is over").await;
    cluster.ended(via, &id).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn jobs_of_a_frozen_node_continue_elsewhere_and_the_node_rejoins() {
    let mut cluster = Cluster::of(3).await;
    let frozen_for = match std::env::var("FLOCKWORK_TEST_PATIENCE").as_deref() {
        Ok("full") => seconds(30),
        _ => seconds(10),
    };
    let sleeps: Vec<String> = (0..9).map(|_| long_sleep()).collect();
    let mut ids = Vec::new();
    for (turn, sleep) in sleeps.iter().enumerate() {
        ids.push(cluster.submit(turn % 3, json!({"command": ["sleep", sleep]})).await);
    }
    let mut places = Vec::new();
    for id in &ids {
        places.push(cluster.runs_on(0, id).await);
    }
    let frozen = places[0];
    let (one, other) = ((frozen + 1) % 3, (frozen + 2) % 3);
    let theirs = |pids: Vec<u32>| pids.first().copied().unwrap_or_else(|| panic!("the job has no pod"));
    let first_pods: Vec<u32> = sleeps.iter().map(|sleep| theirs(sleepers(sleep))).collect();

    let begun = tokio::time::Instant::now();
    cluster.freeze(frozen);
    cluster.sees(one, frozen, "down").await;
    for (id, place) in ids.iter().zip(&places) {
        if *place == frozen {
            let moved = cluster.job_where(one, id, |job| last_attempt(job)["number"] == 2).await;
            assert_eq!(moved["attempts"][0]["phase"], "lost", "{moved}");
            assert_ne!(cluster.runs_on(other, id).await, frozen);
        }
    }
    let quick = cluster.shell(other, "echo the others go on").await;
    assert_eq!(cluster.ended(one, &quick).await["state"], "succeeded");
    // The kernel still accepts connections to the frozen node, but nothing answers them.
    let got_over = cluster.flockwork(&[frozen, one], &["run", "--", "echo", "not for long"]).await;
    assert_eq!(got_over.success(), "not for long\n");
    tokio::time::sleep_until(begun + frozen_for).await;

    cluster.resume(frozen);
    cluster.converge().await;
    for ((id, sleep), (place, first_pod)) in ids.iter().zip(&sleeps).zip(places.iter().zip(&first_pods)) {
        let pod = wait_for_one(sleep, seconds(10)).await;
        assert_eq!(pod != *first_pod, *place == frozen, "only pods of the frozen node must be replaced");
        let job = cluster.job(frozen, id).await;
        assert_eq!(job["state"], "running", "{job}");
        if *place == frozen {
            // The first attempt ran on while its node was frozen, so the job must report an overlap.
            let overlaps = &last_attempt(&job)["overlaps"];
            assert_eq!(overlaps[0]["number"], 1, "{job}");
        }
        cluster.cancel(frozen, id, "the test is over").await;
    }
    for job in cluster.all_ended(frozen, &ids).await {
        assert_eq!(job["state"], "cancelled", "{job}");
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn leaving_node_hands_off_its_jobs_and_announces_its_shutdown() {
    let mut cluster = Cluster::of(3).await;
    let sleeps: Vec<String> = (0..6).map(|_| long_sleep()).collect();
    let mut ids = Vec::new();
    for (turn, sleep) in sleeps.iter().enumerate() {
        ids.push(cluster.submit(turn % 3, json!({"command": ["sleep", sleep]})).await);
    }
    let done = cluster.shell(0, "echo done before").await;
    cluster.ended(1, &done).await;
    let leaver = cluster.runs_on(0, &ids[0]).await;
    let (one, other) = ((leaver + 1) % 3, (leaver + 2) % 3);

    let mut events = cluster.events(one).await;
    cluster.leave(leaver).await;
    let id = cluster.node(leaver).id.clone();
    let verdict = events
        .next_where(|event| {
            let gone = event["state"] == "left" || event["state"] == "down" || event["state"] == "suspect";
            event["kind"] == "member" && event["node"] == id.as_str() && gone
        })
        .await;
    assert_eq!(verdict["state"], "left", "the other nodes must not need to detect the shutdown: {verdict}");
    cluster.sees(other, leaver, "left").await;
    for (id, sleep) in ids.iter().zip(&sleeps) {
        assert_ne!(cluster.runs_on(one, id).await, leaver);
        wait_for_one(sleep, seconds(10)).await;
        cluster.cancel(other, id, "the test is over").await;
    }
    for job in cluster.all_ended(one, &ids).await {
        assert_eq!(job["state"], "cancelled", "{job}");
    }
    assert_eq!(cluster.job(other, &done).await["state"], "succeeded");
    cluster.converge().await;

    cluster.restart(&[leaver]).await;
    cluster.converge().await;
    assert_eq!(cluster.output(leaver, &done).await, "done before\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn drain_completes_only_after_jobs_ended_and_objects_are_handed_off() {
    let cluster = Cluster::of(4).await;
    let specs: Vec<Value> = (0..60).map(|n| json!({"command": ["echo", n.to_string()]})).collect();
    let ids = cluster.submit_all(1, &specs, false).await;
    cluster.all_ended(0, &ids).await;
    let sleep = long_sleep();
    let long = cluster.submit(0, json!({"command": ["sleep", sleep]})).await;
    let drained = cluster.runs_on(0, &long).await;
    let other = (drained + 1) % 4;
    let name = format!("node-{drained}");

    let late = cluster.flockwork(&[other], &["drain", &name, "--deadline", "2s"]).await;
    assert_eq!(late.code, Some(1), "{late:?}");
    assert!(late.err.contains("has not drained in time: 1 still running"), "{late:?}");
    wait_for_one(&sleep, seconds(1)).await;
    let elsewhere = cluster.shell(drained, "true").await;
    assert_ne!(cluster.ended(other, &elsewhere).await["attempts"][0]["node_name"], name.as_str());

    cluster.cancel(other, &long, "the test is over").await;
    let done = cluster.flockwork(&[other], &["drain", &name, "--deadline", "60s"]).await.success();
    assert!(done.contains("other nodes have its data"), "{done}");
    let (_, view) = cluster.get(drained, "/debug/convergence").await;
    assert_eq!(view["misplaced_copies"], 0, "{view}");
    let mine = cluster.node(drained).id.clone();
    for id in &ids {
        let (_, copies) = cluster.get(other, &format!("/debug/jobs/{id}")).await;
        let holders = copies["replicas"].as_array().unwrap().iter();
        let holders = holders.filter(|copy| copy["present"] == true && copy["node"] != mine.as_str()).count();
        assert!(holders >= 3, "{copies}");
    }
    cluster.flockwork(&[other], &["undrain", &name]).await.success();
    cluster.converge().await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn acknowledged_jobs_succeed_after_all_nodes_are_killed_at_once() {
    let mut cluster = Cluster::of(3).await;
    let specs: Vec<Value> = (0..60).map(|n| json!({"command": ["sh", "-c", format!("sleep 0.3; echo {n}")]})).collect();
    let ids = cluster.submit_all(1, &specs, false).await;

    cluster.ended(0, &ids[5]).await;
    cluster.kill_all(&[0, 1, 2]).await;
    cluster.restart(&[0, 1, 2]).await;
    for job in cluster.all_ended(2, &ids).await {
        assert_eq!(job["state"], "succeeded", "{job}");
    }
    for (number, output) in cluster.outputs(1, &ids).await.iter().enumerate() {
        assert_eq!(*output, format!("{number}\n"));
    }
    cluster.converge().await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn single_survivor_accepts_jobs_and_reports_fewer_copies() {
    let mut cluster = Cluster::of(3).await;
    cluster.kill_all(&[0, 2]).await;
    cluster.agree().await;
    let (status, body) = cluster.post(1, &json!({"command": ["echo", "alone"]})).await;
    let receipt = &body["receipt"];
    assert_eq!((status, &receipt["stored"], &receipt["wanted"]), (202, &json!(1), &json!(2)), "{body}");
    let id = text(&body["id"]);
    assert_eq!(cluster.ended(1, &id).await["state"], "succeeded");
    let result = cluster.flockwork(&[1], &["submit", "--", "true"]).await;
    assert_eq!((result.code, result.out.trim().len()), (Some(6), 32), "{result:?}");

    cluster.restart(&[0, 2]).await;
    cluster.converge().await;
    for via in cluster.live() {
        cluster.all_whole(via, std::slice::from_ref(&id)).await;
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn single_node_cluster_reports_one_stored_copy() {
    for (replicas, status, stored, wanted) in [(1, 201, 1, 1), (3, 201, 1, 1)] {
        let cluster = Cluster::with(1, |_| format!("--slots 4 --replicas {replicas}")).await;
        let (answered, body) = cluster.post(0, &json!({"command": ["echo", "alone"]})).await;
        assert_eq!(
            (answered, &body["receipt"]["stored"], &body["receipt"]["wanted"]),
            (status, &json!(stored), &json!(wanted)),
            "{body}"
        );
        assert_eq!(body["receipt"]["replicas"], json!([cluster.node(0).id]), "{body}");
        let id = text(&body["id"]);
        assert_eq!(cluster.ended(0, &id).await["state"], "succeeded");
        assert_eq!(cluster.output(0, &id).await, "alone\n");
        cluster.converge().await;
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn forgotten_node_can_join_again() {
    let mut cluster = Cluster::of(4).await;
    let impact = cluster.flockwork(&[0], &["impact", "node-3", "-o", "json"]).await.success();
    let impact: Value = serde_json::from_str(&impact).unwrap();
    assert_eq!((&impact["safe"], &impact["members"]["majority"]), (&json!(true), &json!(true)), "{impact}");
    let refused = cluster.flockwork(&[0], &["forget", "node-3"]).await;
    assert_eq!(refused.code, Some(4), "{refused:?}");
    assert!(refused.err.contains("flockwork drain node-3"), "{refused:?}");
    cluster.kill(3).await;
    cluster.sees(0, 3, "down").await;
    cluster.flockwork(&[0], &["forget", "node-3"]).await.success();
    let is_known = async |via: usize| {
        let (_, nodes) = cluster.get(via, "/v1/nodes").await;
        nodes["nodes"].as_array().unwrap().iter().any(|node| node["name"] == "node-3")
    };
    for via in 0..3 {
        let forgets = async || if is_known(via).await { Err("it is a member".to_owned()) } else { Ok(()) };
        eventually(&format!("node {via} forgets it"), seconds(10), forgets).await;
    }
    cluster.agree().await;
    cluster.restart(&[3]).await;
    cluster.converge().await;
    cluster.sees(0, 3, "alive").await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn impact_warns_of_absent_nodes_that_have_the_last_copies() {
    let mut cluster = Cluster::with(3, |_| "--replicas 2 --enable-fault-injection".to_owned()).await;
    cluster.submit_all(0, &vec![json!({"command": ["true"], "delay": "1h"}); 60], false).await;
    cluster.converge().await;
    // Both fall silent at once, so that no repair comes between.
    cluster.cut_off(&[0]).await;
    for node in [1, 2] {
        cluster.sees(0, node, "down").await;
    }
    cluster.kill_all(&[1, 2]).await;
    for name in ["node-1", "node-2"] {
        let said = cluster.flockwork(&[0], &["impact", name]).await.success();
        assert!(said.contains("not safe to remove") && said.contains("further losses"), "{said}");
        assert_eq!(cluster.get(0, &format!("/v1/nodes/{name}/impact")).await.1["safe"], false);
    }
}

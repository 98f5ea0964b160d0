//! Tests that `--on-failure` and `--on-end` run on real nodes, with the outcome and the rights of their job.

use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use crate::cluster::{Cluster, text};
use crate::files::Desk;
use crate::seconds;

/// Waits for the end of the only hook of a job. Returns the hook and its output.
async fn hook_of(cluster: &Cluster, via: usize, job: &str) -> (Value, String) {
    let job = cluster.job_where(via, job, |job| job["hooks"].is_array()).await;
    let [hook] = job["hooks"].as_array().unwrap().as_slice() else { panic!("{job}") };
    (cluster.ended(via, &text(hook)).await, cluster.output(via, &text(hook)).await)
}

async fn printed_id(desk: &Desk<'_>, script: &str) -> String {
    desk.shell(script).await.success().trim().to_owned()
}

/// Starts a webhook on loopback. Returns its URL, and the bodies that it receives.
pub async fn webhook() -> (String, mpsc::Receiver<String>) {
    let (listener, (sender, bodies)) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), mpsc::channel(8));
    let url = format!("http://{}", listener.local_addr().unwrap());
    let router = axum::Router::new().fallback(async move |body: String| sender.send(body).await.unwrap());
    tokio::spawn(axum::serve(listener, router).into_future());
    (url, bodies)
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn failed_nightly_flow_calls_a_webhook_although_its_owner_is_killed() {
    let (mut cluster, (url, mut bodies)) = (Cluster::of(3).await, webhook().await);
    let flow = r#"
        name = "nightly"
        on_failure = 'curl -fsS --noproxy "*" -d "$FLOCKWORK_HOOK_NAME $FLOCKWORK_HOOK_STATE: $FLOCKWORK_HOOK_OUTPUT" $URL'
        steps.dump = { run = "echo dumped" }
        steps.load = { run = "echo no space >&2; exit 3", after = ["dump"] }
    "#;
    let desk = Desk::at(&cluster);
    std::fs::write(desk.path("flow.toml"), flow).unwrap();
    let script = format!("flockwork trigger $(flockwork submit -f flow.toml --every 1day -e URL={url})");
    let run = printed_id(&desk, &script).await;
    let owner = cluster.place_of(&cluster.ended(0, &run).await["answered_by"]["name"]);
    cluster.kill(owner).await;

    let body = tokio::time::timeout(seconds(90), bodies.recv()).await.unwrap();
    assert_eq!(body.unwrap(), "nightly failed: no space");
    let via = cluster.live()[0];
    let (hook, _) = hook_of(&cluster, via, &run).await;
    assert!(text(&hook["spec"]["env"]["FLOCKWORK_HOOK_REASON"]).contains("nightly/load"), "{hook}");
    assert!(cluster.flockwork(&[via], &["job", &run]).await.success().contains(&text(&hook["id"])));
    cluster.restart(&[owner]).await;
    cluster.converge().await;
    assert_eq!(cluster.list(owner, 100, "").await.values().filter(|job| job["hook_of"].is_string()).count(), 1);
}

#[tokio::test]
async fn hook_gets_the_outcome_as_text_from_each_source() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let tell = r#"echo "$FLOCKWORK_HOOK_NAME|$FLOCKWORK_HOOK_STATE|$FLOCKWORK_HOOK_EXIT_CODE|$FLOCKWORK_HOOK_OUTPUT""#;
    std::fs::write(desk.path("tell"), tell).unwrap();
    std::fs::write(desk.path("settings"), "on_end = 'sh tell; flockwork --config settings submit --dry-run true'")
        .unwrap();
    for (command, told) in [
        ("submit --on-end 'sh tell' --name '$(id)' printf '`id`\\0;'", "$(id)|succeeded|0|`id`;"),
        ("submit --on-failure 'sh tell' --name a --project --array 0,7 sh -c 'echo {}; exit {}'", "a|failed|7|7"),
        ("retry last", "a|failed|7|7"),
        (
            "submit --on-end 'sh tell' --name b --cwd . --cache --queue q sh -c 'echo >>../runs; wc -l <../runs'",
            "b|succeeded|0|1",
        ),
        (
            "submit --on-end '. ./tell' --name c --cwd . --cache sh -c 'echo >>../runs; wc -l <../runs'",
            "c|succeeded|0|1",
        ),
        (
            "submit --on-failure 'sh tell' --project --image a --require a=b --queue-timeout 1ms --name d true",
            "d|failed||",
        ),
        ("--config settings submit --key k false", "false|failed|1|"),
        ("--config settings run -d false", "false|failed|1|"),
    ] {
        let (hook, output) = hook_of(&cluster, 0, &printed_id(&desk, &format!("flockwork {command}")).await).await;
        assert_eq!((output.lines().next(), &hook["state"]), (Some(told), &json!("succeeded")), "{command}");
        assert!(!output.contains("on_end"), "the jobs of a hook get no default: {output}");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn hook_keeps_the_rights_of_its_author_when_an_administrator_retries_the_flow() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let submit = "echo 'steps.a.run = \"false\"' >flow.toml; export FLOCKWORK_TOKEN=$(flockwork token create bo --role submit -o id)
        flockwork submit -f flow.toml --on-failure 'id -u'";
    for script in [submit, "flockwork retry --flow last"] {
        let step = cluster.job(0, &printed_id(&desk, script).await).await;
        let (hook, uid) = hook_of(&cluster, 0, &text(&step["flow"])).await;
        let rights = |job: &Value| ["submitted_by", "token_id", "user"].map(|field| text(&job["spec"][field]));
        assert_eq!(rights(&hook), rights(&step));
        assert!(uid.trim().parse::<u32>().unwrap() > 0 && step["spec"]["on_failure"].is_null(), "{step}");
    }
    for (field, value) in [("hook_of", json!({})), ("slots", json!(0)), ("serve", json!([{"name": "a", "port": 0}]))] {
        let (status, answer) = cluster.post(0, &json!({"command": ["true"], field: value})).await;
        assert!(status >= 400 && answer.to_string().contains(field), "{answer}");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn imported_job_has_a_hook_only_if_it_ends_after_the_import() {
    let (old, new) = tokio::join!(Cluster::of(1), Cluster::of(1));
    let spec = |after: Value, hold| json!({"command": ["true"], "on_end": "echo told", "after": after, "hold": hold});
    let ended = old.submit(0, spec(json!([]), false)).await;
    hook_of(&old, 0, &ended).await;
    let held = old.submit(0, spec(json!([ended]), true)).await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("export").display().to_string();
    old.flockwork(&[0], &["export", &file]).await.success();
    new.flockwork(&[0], &["import", &file]).await.success();
    new.flockwork(&[0], &["resume", &held]).await.success();
    assert_eq!(hook_of(&new, 0, &held).await.1, "told\n");
    let jobs = new.list(0, 100, "").await;
    assert!(jobs.contains_key(&ended) && jobs.values().all(|job| job["hook_of"] != *ended), "{jobs:?}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn hook_runs_a_copy_of_its_script_only_if_the_node_lacks_it() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let submit = "mkdir -p bin; printf '#!/bin/sh\necho told; ls' >bin/tell; chmod +x bin/tell
        flockwork submit --on-failure bin/tell";
    std::fs::write(desk.path("flow.toml"), "steps.a = { run = 'false', cwd = '/' }").unwrap();
    std::fs::write(desk.path("job.json"), r#"{"command": ["false"]}"#).unwrap();
    for (arguments, start) in [
        ("--hold false", "resume last >&2; cat id"),
        ("--hold --user isolated --array 1-2 false", "resume last >&2; cat id"),
        ("--wait false || true", "retry last"),
        ("--every 1day false", "trigger last"),
        ("--every 1day -f flow.toml", "trigger last"),
        ("--every 1day -f job.json", "trigger last"),
        ("--every 1day --image a --require a=b --queue-timeout 1ms true", "trigger last"),
    ] {
        let id = printed_id(&desk, &format!("({submit} {arguments}) >id; rm -r bin; flockwork {start}")).await;
        assert_eq!(hook_of(&cluster, 0, &id).await.1, "told\nbin\n", "{arguments}");
    }
    let id = printed_id(&desk, &format!("{submit} --key k ls job.json missing")).await;
    assert!(hook_of(&cluster, 0, &id).await.1.contains("job.json"), "the hook stays in the user's directory");
    assert!(cluster.output(0, &id).await.contains("job.json\n"));
    let again =
        desk.shell("seq 20000 >bin/tell; flockwork submit --on-failure bin/tell --key k ls job.json missing").await;
    assert!(again.out.trim() == id && again.err.contains("every node needs the script bin/tell"), "{again:?}");
    let of_other =
        format!("FLOCKWORK_TOKEN=$(flockwork token create bo --role submit -o id) flockwork job {id} -o json");
    assert!(!desk.shell(&of_other).await.success().contains("echo told"));
    let (status, answer) = cluster.post(0, &json!({"command": ["true"], "hook_scripts": {"../a": ""}})).await;
    assert_eq!((status, &answer["error"]["field"]), (422, &json!("hook_scripts")));
}

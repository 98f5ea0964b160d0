//! Tests that the work of a job outlasts dead nodes and full disks, and that users can fetch, resume and keep it.

use std::path::Path;

use serde_json::json;

use crate::cluster::{Cluster, text};
use crate::files::Desk;
use crate::{eventually, seconds};

/// Writes two frames and a log, saves a checkpoint, and runs `$THEN`. From a checkpoint, it writes two more frames.
const RENDER: &str = r#"
    n=$(cat "$FLOCKWORK_CHECKPOINT_FILE" || echo $((${FLOCKWORK_TASK:-0} * 10))); mkdir -p out
    echo > out/$((n + 1)); echo > out/$((n + 2)); echo "from $n" > out/log
    [ ! -e "$FLOCKWORK_CHECKPOINT_FILE" ] || exit 0
    echo new > out/best; echo $((n + 2)) | flockwork pod checkpoint -; eval "$THEN"
"#;

fn desk_with_render(cluster: &Cluster) -> Desk<'_> {
    let desk = Desk::at(cluster);
    std::fs::write(desk.path("render"), RENDER).unwrap();
    desk
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn files_from_before_a_checkpoint_outlast_their_node_for_all_readers() {
    let mut cluster = Cluster::with(3, |node| format!("--slots 2 --label works={}", node > 0)).await;
    let submit = "mkdir out; echo old > out/best
        flockwork submit --cache --require works=true --in render --in out --out out --env 'THEN=sleep 600' -- sh render";
    let id = desk_with_render(&cluster).shell(submit).await.success().trim().to_owned();
    cluster.job_where(0, &id, |job| job["checkpoint"].is_object() && job["replicas"]["agree"] == 3).await;
    let node = cluster.runs_on(0, &id).await;
    let impact = cluster.flockwork(&[0], &["impact", &cluster.node(node).name]).await.out;
    assert!(
        impact.contains("WOULD LOSE") && impact.contains(&id[..8]) && !impact.contains("nothing would"),
        "{impact}"
    );
    cluster.kill(node).await;
    assert_eq!(cluster.ended(0, &id).await["state"], "succeeded");
    let script = format!(
        "flockwork fetch {id} --to all >&2; echo $(ls all/out) $(cat all/out/log all/out/best)
        flockwork fetch {id} --attempt 1 --to one >&2; echo $(ls one/out) $(cat one/out/log)
        echo $(flockwork run --files-from it={id} -- ls it/out)
        {submit} >&2; flockwork wait last >&2; flockwork fetch last --to reused >&2; diff -r all reused"
    );
    let result = desk_with_render(&cluster).shell(&script).await;
    assert!(result.err.contains("replaced by a later attempt: `out/log`;"), "{result:?}");
    assert_eq!(result.success(), "1 2 3 4 best log from 2 new\n1 2 best log from 0\n1 2 3 4 best log\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn files_of_a_lost_rank_are_those_of_the_last_checkpoint() {
    let mut cluster = Cluster::with(3, |node| format!("--slots 2 --label works={}", node > 0)).await;
    let script = "echo $FLOCKWORK_RANK > shard
        while sleep 0.3; do [ $FLOCKWORK_RANK = 1 ] || flockwork pod checkpoint shard; done";
    let spec = json!({"command": ["sh", "-c", script], "nodes": 2, "files_out": ["shard"], "lost_limit": 0,
        "require": {"works": "true"}});
    let id = cluster.submit(0, spec).await;
    eventually("a checkpoint has both shards", seconds(60), async || {
        let files = cluster.get(0, &format!("/v1/jobs/{id}/files?attempt=1")).await.1;
        if files["files"][1].is_object() && files["files"][0]["size"] == 2 { Ok(()) } else { Err(files.to_string()) }
    })
    .await;
    cluster.kill(3 - cluster.runs_on(0, &id).await).await;
    cluster.ended(0, &id).await;
    let script = format!("flockwork fetch {id} >&2 || test $? = 1; cat shard rank-1/shard");
    assert_eq!(Desk::at(&cluster).shell(&script).await.success(), "0\n1\n");
}

#[tokio::test]
async fn each_task_resumes_from_its_own_checkpoint_and_is_kept_with_its_array() {
    let cluster = Cluster::of(1).await;
    let script = r#"
        flockwork submit --array 1-2 --in render --out out --env 'THEN=exit 1' --wait -- sh render > old || :
        flockwork fetch last --checkpoint >&2; echo $(cat 1/checkpoint 2/checkpoint)
        flockwork retry last --resume --mem 1G --wait > new; flockwork fetch last >&2; echo $(ls 1/out) $(ls 2/out)
        flockwork submit --hold --array 1 -- true > held
        for job in new held; do flockwork update $(cat $job) --ttl 3000days >&2; done
        flockwork resume last >&2; flockwork wait last >&2
        for job in old new held; do
            until=$(flockwork job $(cat $job).1 | sed -n 's/^kept until *//p')
            echo $((($(date -d "$until" +%s) - $(date +%s) + 3600) / 86400))
        done
        flockwork retry last --resume 2>&1 | grep -o 'no checkpoint'; flockwork ps -q | wc -l
    "#;
    let expected = "12 22\n11 12 13 14 best log 21 22 23 24 best log\n3000\n3000\n3000\nno checkpoint\n3\n";
    assert_eq!(desk_with_render(&cluster).shell(script).await.success(), expected);
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn flow_resumes_its_step_from_a_directory_with_the_suggested_limit() {
    let cluster = Cluster::of(1).await;
    let train = r#"[ ! -e "$FLOCKWORK_CHECKPOINT_FILE" ] || exec cp "$FLOCKWORK_CHECKPOINT_FILE/epoch" model
        mkdir state; echo 900 > state/epoch; flockwork pod checkpoint state; sleep 600"#;
    let steps = json!([{"name": "train", "spec": {"command": ["sh", "-c", train], "files_out": ["model"]}}]);
    let flow = cluster.submit(0, json!({"steps": steps})).await;
    let step = text(&cluster.job(0, &flow).await["steps"][0]["id"]);
    cluster.job_where(0, &step, |job| job["checkpoint"].is_object()).await;
    let script = format!(
        "flockwork update {step} --timeout 1s >&2; flockwork wait {flow} >&2 || :
        flockwork wait {step} 2>&1 | sed -n 's/.*retry {flow:.12} //p'; flockwork fetch {step} --checkpoint
        flockwork retry {flow} --resume --timeout 1m --wait >&2; flockwork fetch last; cat model"
    );
    assert_eq!(
        Desk::at(&cluster).shell(&script).await.success(),
        "--timeout 2s --resume\ncheckpoint/epoch\nmodel\n900\n"
    );
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn live_files_checkpoints_and_ttl_are_only_for_the_submitter() {
    let cluster = Cluster::with(1, |_| "--slots 2 --max-ttl 30days".to_owned()).await;
    let script = r#"
        bo=$(flockwork token create bo --role submit -o id); export FLOCKWORK_TOKEN=$(flockwork token create ana --role submit -o id)
        id=$(flockwork submit --own-dir --out model -- sh -c 'echo w > model; sleep 600')
        until flockwork fetch $id --running; do sleep 0.2; done
        for request in "fetch --running" "fetch --checkpoint" "fetch --attempt 1" "update --ttl 9d"; do
            FLOCKWORK_TOKEN=$bo flockwork $request $id 2>&1 | grep -c 'belongs to ana'
        done
        flockwork fetch $id 2>&1 | grep -o -e --running
        flockwork update $id --ttl 31days 2>&1 | grep -o 'at most 30days'
        flockwork update $id --ttl 30days | grep -o 'kept until'
    "#;
    assert_eq!(
        Desk::at(&cluster).shell(script).await.success(),
        "model\n1\n1\n1\n1\n--running\nat most 30days\nkept until\n"
    );
}

/// Starts a job that exits with 0 when the file `go` exists in `dir`.
async fn start_waiting_job(cluster: &Cluster, dir: &Path) -> String {
    let script = "echo $FLOCKWORK_ATTEMPT | tee model scratch; until [ -e $0/go ]; do sleep 0.1; done";
    let id = cluster.submit(0, json!({"command": ["sh", "-c", script, dir], "files_out": ["model"]})).await;
    cluster.runs_on(0, &id).await;
    id
}

async fn await_log(cluster: &Cluster, text: &str) {
    let has_it = async || Some(cluster.node(0).log()).filter(|log| !log.contains(text)).map_or(Ok(()), Err);
    eventually(text, seconds(90), has_it).await;
}

async fn finish_on_full_disk(cluster: &Cluster) -> String {
    let dir = tempfile::tempdir().unwrap();
    let id = start_waiting_job(cluster, dir.path()).await;
    cluster.simulate_faults(0, &json!({"disk": "full"})).await;
    std::fs::write(dir.path().join("go"), "").unwrap();
    await_log(cluster, "cannot store the files of a job yet").await;
    id
}

async fn assert_first_attempt_succeeds(cluster: &Cluster, id: &str) {
    let job = cluster.ended(0, id).await;
    assert!(job["state"] == "succeeded" && job["attempts"][1].is_null(), "{job}");
    let script = format!("flockwork fetch {id}; cat model; flockwork logs {id}");
    assert_eq!(Desk::at(cluster).shell(&script).await.success(), "model\n1\n1\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn files_are_stored_although_all_nodes_drain() {
    for nodes in [1, 3] {
        let (cluster, dir) = (Cluster::of(nodes).await, tempfile::tempdir().unwrap());
        let id = start_waiting_job(&cluster, dir.path()).await;
        for node in 0..nodes {
            cluster.flockwork(&[node], &["drain", &format!("node-{node}"), "--no-wait"]).await.success();
        }
        std::fs::write(dir.path().join("go"), "").unwrap();
        assert_first_attempt_succeeds(&cluster, &id).await;
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn files_are_stored_when_the_disk_has_space_again() {
    let cluster = Cluster::with(1, |_| "--enable-fault-injection".to_owned()).await;
    let id = finish_on_full_disk(&cluster).await;
    cluster.simulate_faults(0, &json!({})).await;
    assert_first_attempt_succeeds(&cluster, &id).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn files_are_stored_after_a_restart() {
    let mut cluster = Cluster::with(1, |_| "--enable-fault-injection".to_owned()).await;
    let id = finish_on_full_disk(&cluster).await;
    cluster.kill(0).await;
    cluster.restart(&[0]).await;
    assert_first_attempt_succeeds(&cluster, &id).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn files_that_cannot_be_stored_stay_at_the_named_path() {
    let mut cluster = Cluster::with(1, |_| "--enable-fault-injection --store-timeout 0s".to_owned()).await;
    let id = finish_on_full_disk(&cluster).await;
    await_log(&cluster, "stay on this node").await;
    cluster.simulate_faults(0, &json!({})).await;
    let job = cluster.ended(0, &id).await;
    let reason = text(&job["reason"]);
    let dir = Path::new(reason.split_once("on node node-0 in ").expect(&reason).1.split(' ').next().unwrap());
    cluster.kill(0).await;
    cluster.restart(&[0]).await;
    assert_eq!(std::fs::read_to_string(dir.join("model")).unwrap(), "1\n");
    assert!(job["state"] == "failed" && !dir.join("scratch").exists(), "{job}");
    let script = format!("flockwork fetch {id} --running; cat model");
    assert_eq!(Desk::at(&cluster).shell(&script).await.success(), "model\n1\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn submitter_fetches_files_that_stay_on_a_node_and_a_drain_names_them() {
    let cluster = Cluster::of(2).await;
    let script = r#"
        ana=$(flockwork token create ana --role submit -o id)
        as_ana() { FLOCKWORK_TOKEN=$ana flockwork "$@"; }
        as_ana submit --own-dir --array 1 --out out --wait -- bash -c "mkdir out; echo w > out/model; > out/$'\xff'" > id || :
        task=$(cat id).1; node=$(flockwork job $task -o json | grep -o -m 1 'stay on node node-.' | head -n 1 | cut -d ' ' -f 4)
        as_ana fetch $task 2>&1 | grep -o -e '--running` copies'
        flockwork impact $node | grep -o 'not safe'; flockwork drain $node | grep -o 'only it has'
        as_ana fetch $task --running; cat out/model
    "#;
    assert_eq!(
        Desk::at(&cluster).shell(script).await.success(),
        "--running` copies\nnot safe\nonly it has\nout/model\nw\n"
    );
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn resumed_job_says_that_files_of_the_old_one_are_missing() {
    let cluster = Cluster::of(1).await;
    let script = r#"
        then='truncate -s 65G out/huge; echo 2 | flockwork pod checkpoint -'
        flockwork submit --in render --out out --env "THEN=$then" --wait -- sh render >&2 || :
        for command in 'retry --resume --wait' job fetch; do flockwork $command last 2>&1 | grep -c 'some files of the'; done
    "#;
    assert_eq!(desk_with_render(&cluster).shell(script).await.success(), "1\n1\n1\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn checkpoint_reads_only_changed_files_and_outlasts_one_that_cannot_be_stored() {
    let cluster = Cluster::of(1).await;
    // The parent of the job is the node. It has read less than the large file for the second checkpoint.
    let script = "mkdir out; head -c 30M /dev/zero > out/same; echo a > out/changed; truncate -s 65G out/huge
        bytes_read() { sed -n 's/rchar: //p' /proc/$PPID/io; }
        echo 1 | flockwork pod checkpoint -; before=$(bytes_read); echo b > out/changed
        echo 2 | flockwork pod checkpoint -; flockwork pod progress 1 $(($(bytes_read) - before)); sleep 600";
    let id = cluster.submit(0, json!({"command": ["sh", "-ec", script], "files_out": ["out"]})).await;
    let job = cluster.job_where(0, &id, |job| job["progress"].is_object()).await;
    assert!(text(&job["progress"]["message"]).parse::<u64>().unwrap() < 30 << 20, "{job}");
    let result = Desk::at(&cluster)
        .shell(&format!("flockwork fetch {id} --attempt 1 >&2; cat out/changed; wc -c < out/same"))
        .await;
    assert!(result.err.contains("some files of attempt 1 are missing"), "{result:?}");
    assert_eq!(result.success(), "b\n31457280\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn checkpoint_stores_a_file_that_grows_all_the_time() {
    let cluster = Cluster::of(1).await;
    // The node reads a file of one piece in another way than a longer one.
    for size in ["3M", "6M"] {
        let script = format!(
            r#"echo old >record; echo 1 | flockwork pod checkpoint -; head -c {size} /dev/zero >>record; echo new >>record
            perl -e '$| = 1; while (print "row\n") {{ select undef, undef, undef, .0001 }}' >>record &
            until grep -q row record; do sleep .1; done
            echo 2 | flockwork pod checkpoint -; flockwork pod progress 1; wait"#
        );
        let id = cluster.submit(0, json!({"command": ["sh", "-ec", script], "files_out": ["record"]})).await;
        cluster.job_where(0, &id, |job| job["progress"].is_object()).await;
        let read = format!("flockwork fetch {id} --attempt 1 >&2; flockwork cancel {id} >&2; grep -c new record");
        assert_eq!(Desk::at(&cluster).shell(&read).await.success(), "1\n", "{size}");
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn exit_waits_for_readers_of_pipes_and_a_stop_for_other_process_groups() {
    let cluster = Cluster::of(1).await;
    let script = r#"
        flockwork run --own-dir --out n --stop-grace 1m -- bash -c 'tail -f /dev/null & seq 9 > >(sleep 1; wc -l > n)' 2>&1 |
            grep -o 'killed.*'
        flockwork fetch last >&2; cat n
        echo 'trap "trap \"\" TERM; sleep 1; echo saved > state; exit" TERM; > state; while :; do sleep 0.2; done' > train
        flockwork submit --stop-grace 1m -- sh -c 'setsid -w env -i sh train; true' >&2
        until [ -e state ]; do sleep 0.1; done
        flockwork cancel last >&2; flockwork wait last >&2 || cat state
    "#;
    assert_eq!(
        Desk::at(&cluster).shell(script).await.success(),
        "killed processes that it left running: `tail`\n9\nsaved\n"
    );
}

//! Tests that disk space comes back, and that crashes and damage cost no stored file.

use std::fs;
use std::path::PathBuf;

use super::Desk;
use crate::cluster::Cluster;
use crate::faults::disks::TinyDisk;
use crate::machines::Machines;
use crate::{eventually, seconds};

fn pieces(cluster: &Cluster, node: usize) -> Vec<PathBuf> {
    cluster.node(node).data_dir().join("blobs").read_dir().unwrap().map(|entry| entry.unwrap().path()).collect()
}

pub async fn wait_for_pieces(cluster: &Cluster, count: usize) {
    eventually(&format!("each node has {count} pieces"), seconds(90), async || {
        let counts: Vec<usize> = cluster.live().into_iter().map(|node| pieces(cluster, node).len()).collect();
        if counts.iter().all(|found| *found == count) { Ok(()) } else { Err(format!("{counts:?}")) }
    })
    .await;
}

async fn shell(cluster: &Cluster, script: &str) -> String {
    Desk::at(cluster).shell(script).await.success().trim().to_owned()
}

pub async fn wait_for_output(cluster: &Cluster, script: &str, expected: &str) {
    eventually(script, seconds(90), async || {
        let output = shell(cluster, script).await;
        if output == expected { Ok(()) } else { Err(output) }
    })
    .await;
}

/// Runs a job that leaves a file of one piece.
async fn job_with_piece(cluster: &Cluster) -> String {
    shell(cluster, "flockwork submit --wait --own-dir --out o -- sh -c 'seq 100000 > o'").await
}

async fn assert_has_piece(cluster: &Cluster, id: &str) {
    assert_eq!(shell(cluster, &format!("flockwork fetch {id}; seq 100000 | cmp - o")).await, "o");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn job_saves_200_checkpoints_on_disks_that_hold_ten_while_a_node_is_killed() {
    let (mut cluster, mut disks, here) = (Cluster::of(3).await, Vec::new(), tempfile::tempdir().unwrap());
    for node in 0..3 {
        let Some(disk) = TinyDisk::of_node(&mut cluster, node, "100m").await else { return };
        disks.push(disk);
    }
    cluster.converge().await;
    let job = "mkdir state; for i in $(seq 200); do yes $i | head -c 5M > state/weights; yes $i. | head -c 5M > model
        flockwork pod checkpoint state; touch $i; done";
    let id = shell(
        &cluster,
        &format!(
            "flockwork submit --cwd {} --require node=node-0 --out model -- sh -ec '{job}'",
            here.path().display()
        ),
    )
    .await;
    let reaches = async |step: &str| {
        eventually(step, seconds(300), async || here.path().join(step).metadata().map_err(|error| error.to_string()))
            .await;
    };
    reaches("40").await;
    cluster.kill(2).await;
    reaches("100").await;
    cluster.restart(&[2]).await;
    reaches("200").await;
    assert_eq!(cluster.ended(0, &id).await["state"], "succeeded");
    wait_for_pieces(&cluster, 4).await;
    let last = shell(
        &cluster,
        &format!("flockwork fetch {id} --checkpoint; flockwork fetch {id}; head -qn1 checkpoint/* model"),
    )
    .await;
    assert!(last.ends_with("200\n200."), "{last}");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn rm_frees_what_no_other_job_uses() {
    let cluster = Cluster::of(3).await;
    let submit = "flockwork submit --wait --cache --array 1-2 --own-dir --out 'o*' -- sh -c 'echo log; seq 100000 > o; yes {} | head -c 1M > o{}'";
    let (array, other) = (shell(&cluster, submit).await, job_with_piece(&cluster).await);
    wait_for_pieces(&cluster, 3).await;
    assert_eq!(shell(&cluster, "flockwork df -o id").await, format!("{array}\n{other}"));
    assert_eq!(shell(&cluster, "flockwork df | grep -cE ' 20..-..-.. ..:.. '").await, "2");
    let (desk, reader) =
        (Desk::at(&cluster), shell(&cluster, &format!("flockwork submit --hold --files-from a={array} -- true")).await);
    assert!(desk.shell(&format!("flockwork rm {reader}")).await.err.contains("has not ended"));
    assert!(desk.shell(&format!("flockwork rm {array}")).await.err.contains("needs the files"));
    let stranger = desk
        .shell(&format!("FLOCKWORK_TOKEN=$(flockwork token create bo --role submit -o id) flockwork rm {other}"))
        .await;
    assert!(stranger.code != Some(0) && stranger.err.contains(&other), "{stranger:?}");
    shell(&cluster, &format!("flockwork cancel {reader}; flockwork rm {array}")).await;
    for command in ["logs ID.1", "fetch ID.1", "fetch ID", "run --files-from a=ID -- true"] {
        let refused = desk.shell(&format!("flockwork {}", command.replace("ID", &array))).await;
        assert!(refused.code != Some(0) && refused.err.contains("removed"), "{refused:?}");
    }
    wait_for_pieces(&cluster, 1).await;
    assert_has_piece(&cluster, &other).await;
    assert_eq!(shell(&cluster, &format!("flockwork fetch $({submit})")).await, "o\no1\no2");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn rm_frees_the_inputs_that_a_command_has_sent() {
    let cluster = Cluster::of(1).await;
    let new_input = "head -c 1M /dev/urandom >in; flockwork";
    for command in ["run --in in -- true", "run --sync -- true", "parallel --transferfile {} true ::: in"] {
        shell(&cluster, &format!("{new_input} {command}; flockwork wait last; flockwork rm last")).await;
    }
    assert!(!pieces(&cluster, 0).is_empty());
    wait_for_pieces(&cluster, 0).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn refused_save_frees_its_pieces_and_keeps_those_of_the_last_checkpoint() {
    let saves = [("", "state"), ("", "state/w"), ("--out state", "/dev/null")].map(async |(out, checkpoint)| {
        let (mut cluster, here) = (Cluster::of(1).await, tempfile::tempdir().unwrap());
        let Some(_disk) = TinyDisk::of_node(&mut cluster, 0, "80m").await else { return };
        // Each version begins with the five pieces of the first one.
        let job = format!(
            "mkdir state; head -c 100M /dev/urandom > all; save() {{ head -c $1 all > state/w; flockwork pod checkpoint {checkpoint}; }}
            save 20M; save 100M; flockwork pod progress 0.5; until [ -e go ]; do sleep 0.1; done
            until save 24M; do sleep 0.5; done"
        );
        let dir = here.path().display();
        let id = shell(&cluster, &format!("flockwork submit --cwd {dir} {out} -- sh -c '{job}'")).await;
        cluster.job_where(0, &id, |job| job["progress"].is_object()).await;
        wait_for_pieces(&cluster, 5).await;
        let version = if out.is_empty() { "--checkpoint" } else { "--attempt 1" };
        let compare = |size: &str| format!("saved=$(flockwork fetch {id} {version}); head -c {size} {dir}/all | cmp - $saved");
        assert_eq!(shell(&cluster, &compare("20M")).await, "");
        fs::write(here.path().join("go"), "").unwrap();
        assert_eq!(cluster.ended(0, &id).await["state"], "succeeded");
        assert_eq!(shell(&cluster, &compare("24M")).await, "");
    });
    futures_util::future::join_all(saves).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn files_that_do_not_fit_leave_no_pieces_and_go_with_rm() {
    let mut cluster = Cluster::with(1, |_| "--store-timeout 0s".to_owned()).await;
    let Some(disk) = TinyDisk::of_node(&mut cluster, 0, "100m").await else { return };
    let submit = "flockwork submit --wait --own-dir --out o -- sh -c 'head -c 50M /dev/urandom > o' || :";
    let (id, count) = (shell(&cluster, submit).await, format!("find {} -name o | wc -l", disk.dir().display()));
    wait_for_pieces(&cluster, 0).await;
    let fetched = Desk::at(&cluster).shell(&format!("flockwork fetch {id} --running")).await;
    assert!(fetched.err.contains("`o` cannot be stored"), "{fetched:?}");
    wait_for_pieces(&cluster, 0).await;
    assert!(cluster.flockwork(&[0], &["df"]).await.err.contains(&id));
    assert_eq!(shell(&cluster, &format!("{count}; flockwork rm {id} >&2")).await, "1");
    wait_for_output(&cluster, &count, "0").await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn node_that_was_off_deletes_the_log_and_the_unstored_files_of_a_removed_job() {
    let mut cluster = Cluster::of(3).await;
    // A name that is not UTF-8 cannot be stored.
    let submit = r#"flockwork submit --wait --require node=node-2 --own-dir --out o -- bash -c "seq 99999; mkdir o; > o/$'\xff'" || :"#;
    let (removed, kept) = (shell(&cluster, submit).await, shell(&cluster, submit).await);
    let dir = cluster.node(2).data_dir();
    let count = format!("for name in {removed} {kept} o; do find {} -name $name | wc -l; done", dir.display());
    assert_eq!(shell(&cluster, &count).await, "1\n1\n2");
    cluster.converge().await;
    cluster.kill(2).await;
    cluster.sees(0, 2, "down").await;
    shell(&cluster, &format!("flockwork rm {removed}")).await;
    cluster.restart(&[2]).await;
    wait_for_output(&cluster, &count, "0\n1\n1").await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn df_splits_the_stored_bytes_between_jobs_and_leases() {
    let cluster = Cluster::of(2).await;
    let script = "head -c 10M /dev/urandom > in; flockwork rm $(flockwork submit --wait --in in -- true)
        flockwork run --own-dir --out o -- sh -c 'head -c 6M /dev/urandom > o'";
    shell(&cluster, script).await;
    let rows = "echo $(flockwork df | awk '/^(node-|jobs|leases)/ { print $1, $2 + 0 }')";
    wait_for_output(&cluster, rows, "node-0 16 node-1 16 jobs 12 leases 20").await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn only_node_reads_and_deletes_after_another_program_has_filled_its_disk() {
    let mut cluster = Cluster::of(1).await;
    let Some(disk) = TinyDisk::of_node(&mut cluster, 0, "100m").await else { return };
    let id = job_with_piece(&cluster).await;
    let submit = "flockwork submit -- true $(head -c 30k /dev/urandom | base64 -w 0) 2> said >&2";
    let fill = format!("while cat /dev/zero >> {}/other || {submit}; do :; done; cat said", disk.dir().display());
    assert!(shell(&cluster, &fill).await.contains("the disk of node node-0 is full"));
    assert_has_piece(&cluster, &id).await;
    assert_eq!(shell(&cluster, &format!("flockwork df -o id; flockwork rm {id} >&2")).await, id);
    wait_for_pieces(&cluster, 0).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn submitter_fetches_files_that_fit_on_no_disk() {
    let mut cluster = Cluster::with(1, |_| "--store-timeout 0s".to_owned()).await;
    let Some(_disk) = TinyDisk::of_node(&mut cluster, 0, "100m").await else { return };
    let script = "bo=$(flockwork token create bo --role submit -o id)
        make='mkdir -p o/empty; head -c 50M /dev/urandom > o/model; ln -s model o/link; cksum o/link > o/sum'
        id=$(flockwork submit --wait --own-dir --out o -- sh -c \"$make\") || echo failed
        flockwork fetch $id --running; cksum o/link | cmp - o/sum; test -d o/empty
        FLOCKWORK_TOKEN=$bo flockwork fetch $id --running || echo refused";
    assert_eq!(shell(&cluster, script).await, "failed\no/link\no/model\no/sum\nrefused");
}

#[tokio::test]
async fn removed_task_leaves_the_others_readable() {
    let script = "id=$(flockwork submit --wait --array 1-3 --own-dir --out r.json -- sh -c 'echo {} | tee r.json'); flockwork rm $id.2 >&2
        flockwork logs $id --partial; flockwork results $id | cut -d, -f5; flockwork submit --files-from a=$id -- true 2>&1 | grep -c '[.]2 were removed'";
    assert_eq!(shell(&Cluster::of(1).await, script).await, "1\n3\nresult\n1\n\n3\n1");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn fetched_checkpoint_has_its_hidden_files() {
    let script = "flockwork run --own-dir -- sh -c 'mkdir d; touch d/.meta; flockwork pod checkpoint d; false' >&2 || flockwork fetch last --checkpoint";
    assert_eq!(shell(&Cluster::of(1).await, script).await, "checkpoint/.meta");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn removed_flow_is_freed_after_a_crash() {
    let mut cluster = Cluster::of(1).await;
    let flow = r#"printf '[steps.a]\nrun = "seq 100000 > o"\nfiles_out = ["o"]\n' > f.toml; flockwork submit --wait -f f.toml"#;
    let id = shell(&cluster, flow).await;
    wait_for_pieces(&cluster, 1).await;
    shell(&cluster, &format!("flockwork rm {id}")).await;
    cluster.kill(0).await;
    cluster.restart(&[0]).await;
    wait_for_pieces(&cluster, 0).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn retry_offers_no_resume_of_a_removed_task() {
    let script = "id=$(flockwork submit --array 1 -- sh -c 'echo 1 | flockwork pod checkpoint -; false'); flockwork wait $id >&2 || true
        flockwork retry $id 2>&1 | grep -c resume; flockwork rm $id.1 >&2; flockwork retry $id 2>&1 | grep -c resume || true";
    assert_eq!(shell(&Cluster::of(1).await, script).await, "1\n0");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn checkpoint_by_http_may_name_a_file_of_any_earlier_one() {
    let cluster = Cluster::of(1).await;
    let script = r#"set -e; post() { curl -sSf "$FLOCKWORK_POD_URL?kind=checkpoint-$1" -H "Authorization: Bearer $FLOCKWORK_POD_TOKEN" --data-binary @-; }
        first=$(echo 1 | post file); second=$(echo 2 | post file)
        for files in "$first" "$second" "$second" "$second" "$first"; do echo "{\"files\": $files}" | post directory; done"#;
    let job = cluster.ended(0, &cluster.shell(0, script).await).await;
    assert_eq!(job["state"], "succeeded", "{job}");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn crash_at_each_step_of_a_piece_loses_nothing_and_leaks_nothing() {
    let steps = [("created", 1), ("synced", 1), ("named", 1), ("committed", 2), ("unused", 2), ("deleted", 2)];
    let crashes = steps.map(async |(step, count)| {
        let mut cluster = Cluster::of(1).await;
        let earlier = job_with_piece(&cluster).await;
        cluster.leave(0).await;
        cluster.restart_with(0, "FLOCKWORK_DIE_AT", &format!("blob-{step}")).await;
        let job = "mkdir s; for i in 1 2; do yes $i | head -c 1M > s/w; flockwork pod checkpoint s; done; sleep 600";
        let id =
            shell(&cluster, &format!("flockwork submit --own-dir --delay 1s --lost-limit 0 -- sh -c '{job}'")).await;
        cluster.wait_for_crash(0).await;
        cluster.restart(&[0]).await;
        wait_for_pieces(&cluster, count).await;
        assert_has_piece(&cluster, &earlier).await;
        if ["unused", "deleted"].contains(&step) {
            assert!(
                shell(&cluster, &format!("flockwork fetch {id} --checkpoint; uniq checkpoint/w"))
                    .await
                    .ends_with("\n2")
            );
        }
        cluster.ended(0, &id).await;
        shell(&cluster, &format!("flockwork rm {id}")).await;
        wait_for_pieces(&cluster, 1).await;
    });
    futures_util::future::join_all(crashes).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn damaged_copy_is_replaced_in_the_background_and_before_a_drain_ends() {
    let mut cluster = Cluster::of(2).await;
    let id = job_with_piece(&cluster).await;
    wait_for_pieces(&cluster, 1).await;
    let piece = pieces(&cluster, 0).remove(0);
    cluster.leave(0).await;
    fs::write(&piece, "damaged").unwrap();
    cluster.restart(&[0]).await;
    eventually("it is repaired", seconds(60), async || {
        fs::read(&piece).unwrap().starts_with(b"1\n").then_some(()).ok_or_else(String::new)
    })
    .await;
    cluster.converge().await;
    fs::write(&piece, "damaged").unwrap();
    shell(&cluster, "flockwork drain node-1").await;
    cluster.leave(1).await;
    assert_has_piece(&cluster, &id).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn node_stops_if_its_database_is_deleted() {
    let mut cluster = Cluster::of(1).await;
    fs::remove_file(cluster.node(0).data_dir().join("node.db")).unwrap();
    let _submit = cluster.begin(&[0], &["submit", "--", "true"]);
    cluster.wait_for_crash(0).await;
    assert!(cluster.node(0).log().contains("node.db was deleted"));
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn nearly_full_disk_is_named_and_refuses_a_submit_before_its_upload() {
    let mut cluster = Cluster::of(1).await;
    let Some(disk) = TinyDisk::of_node(&mut cluster, 0, "100m").await else { return };
    fs::write(disk.dir().join("ballast"), vec![0; 78 << 20]).unwrap();
    for command in ["status", "nodes", "df"] {
        eventually(command, seconds(30), async || {
            let shown = format!("{:?}", cluster.flockwork(&[0], &[command]).await);
            if shown.contains("will soon refuse files") { Ok(()) } else { Err(shown) }
        })
        .await;
    }
    let refused = Desk::at(&cluster).shell("seq 2000000 > in; flockwork submit --in in -- true").await;
    assert!(refused.err.contains("have space for") && pieces(&cluster, 0).is_empty(), "{refused:?}");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn input_and_output_cross_a_slow_link() {
    let Some(machines) = Machines::start_all(2, 1).await else { return };
    let slow = "for link in $(ip -br link | cut -d' ' -f1 | cut -d@ -f1 | grep -vx lo); do tc qdisc add dev $link root tbf rate 5mbit burst 32k latency 50ms; done";
    (0..2).for_each(|machine| machines.shell(machine, slow));
    let input = machines.dir().join("in").display().to_string();
    machines.shell(0, &format!("(head -c 9000000 /dev/urandom; echo) > {input}"));
    let far = machines
        .json(1, &["nodes"])
        .await
        .as_array()
        .unwrap()
        .iter()
        .find(|node| node["is_self"] == true)
        .unwrap()["name"]
        .clone();
    let require = format!("node={}", far.as_str().unwrap());
    let id = machines
        .flockwork(0, &["submit", "--in", &input, "--out", "o", "--require", &require, "--", "sh", "-c", "tac in > o"])
        .await
        .success();
    eventually("`job` shows the transfer", seconds(60), async || {
        let shown = machines.flockwork(0, &["job", id.trim()]).await.success();
        if shown.contains("stores its files") { Ok(()) } else { Err(shown) }
    })
    .await;
    machines.flockwork(0, &["wait", id.trim()]).await.success();
    machines.disconnect(1);
    machines.flockwork(0, &["fetch", id.trim(), "--to", &format!("{input}.back")]).await.success();
    machines.shell(0, &format!("tac {input}.back/o | cmp - {input}"));
}

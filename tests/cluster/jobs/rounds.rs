//! Tests jobs on several nodes with real processes: their output, files and checkpoints, and the commands of Slurm.

use serde_json::{Value, json};

use crate::cluster::{Cluster, last_attempt, text};
use crate::compat::slurm::Site;
use crate::files::Desk;
use crate::processes::{long_sleep, sleepers, wait_until_gone};
use crate::{eventually, seconds};

pub fn sorted(output: &str) -> Vec<&str> {
    let mut lines: Vec<&str> = output.lines().collect();
    lines.sort_unstable();
    lines
}

fn on_nodes(nodes: usize, script: &str) -> Value {
    json!({"command": ["sh", "-c", script], "nodes": nodes})
}

#[tokio::test]
async fn output_and_files_of_all_ranks_arrive() {
    let cluster = Cluster::of(3).await;
    let desk = Desk::at(&cluster);
    std::fs::write(desk.path("input"), "given").unwrap();
    let script = "echo $FLOCKWORK_RANK $PET_NODE_RANK of $FLOCKWORK_NODES: $(cat input); seq 20000 >&2
                  echo $FLOCKWORK_NODE $MASTER_PORT >out";
    let run = desk.shell(&format!("flockwork run --nodes 3 --in input --out out -- sh -c '{script}'")).await;
    assert_eq!(sorted(&run.out), ["[0] 0 0 of 3: given", "[1] 1 1 of 3: given", "[2] 2 2 of 3: given"], "{}", run.out);
    for rank in 0..3 {
        let numbers = run.err.lines().filter_map(|line| line.strip_prefix(&format!("[{rank}] "))?.parse::<u32>().ok());
        assert!(numbers.eq(1..=20_000), "the lines of rank {rank} are whole and in order");
    }
    let job: Value =
        serde_json::from_str(&desk.shell("flockwork fetch last >&2; flockwork job last -o json").await.success())
            .unwrap();
    let port = std::fs::read_to_string(desk.path("out")).unwrap().split_once(' ').unwrap().1.to_owned();
    for (rank, file) in ["out", "rank-1/out", "rank-2/out"].iter().enumerate() {
        let node = text(&last_attempt(&job)["ranks"][rank]["node_name"]);
        assert_eq!(std::fs::read_to_string(desk.path(file)).unwrap(), format!("{node} {port}"));
        assert_eq!(desk.shell(&format!("flockwork ps --all --node {node} -o id")).await.success().lines().count(), 1);
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn failure_of_one_rank_stops_the_others() {
    let (cluster, sleep) = (Cluster::of(3).await, long_sleep());
    let script = format!("[ $FLOCKWORK_RANK = 2 ] && echo broken && exit 7; exec sleep {sleep}");
    let id = cluster.submit(0, on_nodes(3, &script)).await;
    let job = cluster.ended(1, &id).await;
    assert_eq!((&job["state"], &job["exit_code"]), (&json!("failed"), &json!(7)), "{job}");
    let node = text(&last_attempt(&job)["ranks"][2]["node_name"]);
    assert!(text(&job["reason"]).contains(&format!("exit code 7 on {node}; note: rank 2 failed first")), "{job}");
    assert_eq!(cluster.output(1, &id).await, "[2] broken\n");
    assert_eq!(sleepers(&sleep).len(), 0);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn failed_round_keeps_the_files_of_all_ranks() {
    let cluster = Cluster::of(2).await;
    for failing in [0, 1] {
        let desk = Desk::at(&cluster);
        let (ready, sleep) = (desk.path("ready").display().to_string(), long_sleep());
        let script = format!(
            "echo $FLOCKWORK_RANK >log; [ $FLOCKWORK_RANK = {failing} ] || {{ touch {ready}; exec sleep {sleep}; }}
             until [ -e {ready} ]; do sleep 0.1; done; exit 3"
        );
        let run = format!("flockwork run --nodes 2 --own-dir --out log -- sh -c '{script}'");
        let fetched =
            desk.shell(&format!("{run} || flockwork fetch last >&2 || test $? = 1; cat log rank-1/log")).await;
        assert_eq!(fetched.success(), "0\n1\n");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn file_of_a_rank_replaces_an_old_copy_in_rank_0() {
    let cluster = Cluster::of(2).await;
    let script = "mkdir rank-1; echo old >rank-1/a; echo $FLOCKWORK_RANK >a";
    let run = format!("flockwork run --nodes 2 --own-dir --out '**' -- sh -c '{script}'");
    let fetched = Desk::at(&cluster)
        .shell(&format!("{run} || echo $?; flockwork fetch last >&2 || test $? = 125; cat a rank-1/a"))
        .await;
    assert!(fetched.err.contains("replace those of rank 0: `rank-1/a`"), "{fetched:?}");
    assert_eq!(fetched.success(), "125\n0\n1\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn all_ranks_continue_from_the_checkpoint_when_a_node_dies() {
    for victim in [0, 1] {
        let (mut cluster, sleep) = (Cluster::of(3).await, long_sleep());
        let script = format!(
            "[ -e $FLOCKWORK_CHECKPOINT_FILE ] && exec cat $FLOCKWORK_CHECKPOINT_FILE
             echo saved | flockwork pod checkpoint - 2>&1; exec sleep {sleep}"
        );
        let id = cluster.submit(0, on_nodes(2, &script)).await;
        let job = cluster.job_where(0, &id, |job| job["checkpoint"].is_object()).await;
        eventually("rank 1 is refused", seconds(30), async || {
            let output = cluster.output(0, &id).await;
            if output.contains("only rank 0 saves checkpoints") { Ok(()) } else { Err(output) }
        })
        .await;
        cluster.kill(cluster.place_of(&last_attempt(&job)["ranks"][victim]["node_name"])).await;
        let via = cluster.live()[0];
        let job = cluster.ended(via, &id).await;
        assert_eq!((&job["state"], &job["attempts"][0]["phase"]), (&json!("succeeded"), &json!("lost")), "{job}");
        let continued = cluster.flockwork(&[via], &["logs", "--attempt", "2", &id]).await.success();
        assert_eq!(sorted(&continued), ["[0] saved", "[1] saved"]);
        wait_until_gone(&sleep, seconds(30)).await;
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn arrays_flows_schedules_and_retries_have_rounds() {
    let cluster = Cluster::of(2).await;
    let desk = Desk::at(&cluster);
    let append = "sh -c 'echo $0 $FLOCKWORK_RANK >>ranks'";
    let flow = format!("[steps.a]\nnodes = 2\nrun = \"{append} step\"");
    std::fs::write(desk.path("flow.toml"), flow).unwrap();
    let script = format!(
        "set -e; flockwork submit --wait --nodes 2 --queue one --array 1-2 -- {append} task{{}}
         flockwork submit --wait -w . -f flow.toml
         flockwork wait $(flockwork trigger $(flockwork submit --nodes 2 --every 1day -- {append} run))
         flockwork run --nodes 2 -- sh -c 'test -e again && echo retry $FLOCKWORK_RANK >>ranks' || touch again
         flockwork wait $(flockwork retry last -o id)"
    );
    desk.shell(&script).await.success();
    let expected = ["retry", "run", "step", "task1", "task2"].map(|what| format!("{what} 0,{what} 1")).join(",");
    assert_eq!(sorted(&std::fs::read_to_string(desk.path("ranks")).unwrap()).join(","), expected);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn only_rank_0_starts_commands_on_the_other_nodes() {
    let cluster = Cluster::of(2).await;
    let script = "export WORD=hello; echo in | flockwork pod rsh 1 'cat; echo $WORD $FLOCKWORK_RANK; exit 3'; echo $?";
    let launched = cluster.flockwork(&[0], &["run", "--nodes=2", "--launcher", "--", "sh", "-c", script]).await;
    assert_eq!(launched.success(), "in\nhello 1\n3\n");
    let script = "[ $FLOCKWORK_RANK = 0 ] || flockwork pod rsh 0 true";
    let refused = cluster.flockwork(&[0], &["run", "--nodes=2", "--", "sh", "-c", script]).await;
    assert!(refused.code != Some(0) && refused.err.contains("with --launcher"), "{refused:?}");
    let waiting = cluster.flockwork(&[0], &["submit", "--nodes=3", "--", "true"]).await;
    assert!(waiting.err.contains("the job needs 3 nodes, but the cluster has 2"), "{waiting:?}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn srun_spreads_its_tasks_over_the_nodes_of_the_job() {
    let (cluster, site) = (Cluster::with(2, |_| "--slots 8 --cpus 4".to_owned()).await, Site::new().await);
    site.write(
        "job.sh",
        "#!/bin/sh\n#SBATCH -N 2 --ntasks-per-node=2 -o out\n\
         echo $SLURM_JOB_NUM_NODES $SLURM_TASKS_PER_NODE $(scontrol show hostnames | wc -l) $(squeue -ho %D)\n\
         echo in | WORD=x srun -l sh -c 'echo $SLURM_NODEID $SLURM_LOCALID $FLOCKWORK_RANK $WORD $(cat)' | sort\n\
         srun -N1 -n2 sh -c 'touch first; until [ -e second ]; do sleep 0.1; done' &\n\
         until [ -e first ]; do sleep 0.1; done\n\
         srun -N1 -n1 sh -c 'echo free on $FLOCKWORK_RANK; touch second'; wait\n\
         srun -K -n2 sh -c '[ $FLOCKWORK_RANK = 1 ] || { until [ -e trapped ]; do sleep 0.1; done; exit 5; }\n\
           trap \"echo stopped; exit\" TERM; touch trapped; while :; do sleep 0.1; done' 2>/dev/null\n",
    );
    assert_ne!(site.run(&cluster, &[0], &["sbatch", "-W", "job.sh"]).await.code, Some(0));
    let tasks = "0: 0 0 0 x in\n1: 0 1 0 x in\n2: 1 0 1 x in\n3: 1 1 1 x in\n";
    assert_eq!(site.read("out"), format!("2 2(x2) 2 2\n{tasks}free on 1\nstopped\n"));
    let alone = site
        .run(
            &cluster,
            &[1],
            &[
                "srun",
                "-N2",
                "--input=none",
                "sh",
                "-c",
                "scontrol show hostnames | grep -qxF $SLURMD_NODENAME && echo $FLOCKWORK_NODE",
            ],
        )
        .await;
    assert_eq!(sorted(&alone.success()), ["node-0", "node-1"]);
}

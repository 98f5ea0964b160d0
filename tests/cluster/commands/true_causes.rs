//! Messages name the true cause and its cure, and say which work a command has chosen.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::cluster::Cluster;
use crate::files::Desk;

#[tokio::test]
#[ignore = ".ci/run"]
async fn old_task_names_the_retry_that_has_repaired_it() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let submit =
        r#"flockwork submit --own-dir --out f --array 1-2 --wait -- sh -c "[ {} = 1 -o -e $PWD/fixed ] && touch f""#;
    let old = desk.shell(submit).await.out.trim().to_owned();
    let new = desk.shell("touch fixed; flockwork retry last --wait").await.success();
    for command in ["logs", "fetch"] {
        let said = desk.shell(&format!("flockwork {command} {old}.2")).await.err;
        assert!(said.contains(&format!("has a newer retry: {}.2 (succeeded)", &new[..12])), "{command}: {said}");
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn cache_names_the_file_that_prevents_reuse_and_left_out_files_are_named_once() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let submit = "flockwork submit --project --cache --array 1-2 --wait -- echo {}";
    let first = desk.shell(&format!("touch train.py .env; {submit}")).await.err;
    let second = desk.shell(&format!("touch train.py; {submit}")).await.err;
    let third = desk.shell(&format!("echo >plot.png; {submit}")).await.err;
    assert!(first.contains("left out") && !first.contains("differ"), "{first}");
    assert!(second.contains("2 reused") && !second.contains("left out") && !second.contains("differ"), "{second}");
    assert!(third.contains("these files differ: plot.png;") && third.contains(".flockworkignore"), "{third}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn selection_that_may_surprise_gets_a_note() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    desk.shell("flockwork run -- true; seq 50 | flockwork submit -a - --job-per-line --hold -- true").await.success();
    for (command, note) in [
        ("flockwork ps -q", "--all lists them"),
        ("flockwork ps -q -n 1", ""),
        ("flockwork ps --all --since 18.00", "write 18:00"),
        ("flockwork job last", ""),
        ("mkdir other; cd other; flockwork job last", "submitted from another directory"),
    ] {
        let said = desk.shell(command).await.err;
        assert!(said.contains(note) && said.is_empty() == note.is_empty(), "{command}: {said}");
    }
    let succeeded = |since: &str| format!("curl -s \"$FLOCKWORK_ADDR/v1/jobs?state=succeeded&since={since}\"");
    assert!(desk.shell(&succeeded("$(date -d '-1 hour' +%s)")).await.success().contains("succeeded"));
    assert!(!desk.shell(&succeeded("$(date +%s.%N)")).await.success().contains("succeeded"));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn lost_answer_to_a_submit_names_the_job_and_its_key() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let submit = "flockwork submit --queue night -- true";
    let through_relay = format!("FLOCKWORK_ADDR={} {submit}", listener.local_addr().unwrap());
    let lose_answers = async {
        loop {
            let (mut client, _) = listener.accept().await.unwrap();
            let mut node = TcpStream::connect(cluster.node(0).http_addr()).await.unwrap();
            let (mut answers, mut requests) = node.split();
            tokio::select! {
                _ = tokio::io::copy(&mut client, &mut requests) => {}
                _ = answers.read_u8() => {}
            }
            client.shutdown().await.ok();
        }
    };
    let said = tokio::select! {
        ended = desk.shell(&through_relay) => ended.err,
        never = lose_answers => never,
    };
    let quoted: Vec<&str> = said.split("the job may exist").nth(1).expect(&said).split('`').collect();
    let id = desk.shell(&format!("{} -o id", quoted[1])).await.success();
    assert_eq!(desk.shell(&submit.replace("--queue", &format!("{} --queue", quoted[3]))).await.success(), id);
}

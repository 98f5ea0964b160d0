//! Tests that `parallel --trc` frees what has arrived, loses nothing else, and continues with `--resume`.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::Desk;
use super::returning::run;
use super::space::{wait_for_output, wait_for_pieces};
use crate::cluster::Cluster;
use crate::faults::disks::TinyDisk;
use crate::program::Running;
use crate::seconds;

/// Returns the address of a relay to node 0, which shows each request to `observe` first.
async fn observed_node(cluster: &Cluster, observe: impl Fn(&str) + Send + Sync + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let node = cluster.node(0).http_addr().to_owned();
    let observe = Arc::new(observe);
    tokio::spawn(async move {
        while let (Ok((client, _)), Ok(node)) = (listener.accept().await, TcpStream::connect(&node).await) {
            tokio::spawn(relay(client, node, Arc::clone(&observe)));
        }
    });
    address
}

async fn relay(mut client: TcpStream, mut node: TcpStream, observe: Arc<impl Fn(&str)>) -> std::io::Result<()> {
    loop {
        let [mut request, mut response] = [(); 2].map(|()| Vec::with_capacity(1 << 16));
        let read = tokio::select! {
            read = client.read_buf(&mut request) => read?,
            read = node.read_buf(&mut response) => read?,
        };
        if read == 0 {
            return Ok(());
        }
        observe(&String::from_utf8_lossy(&request));
        node.write_all(&request).await?;
        client.write_all(&response).await?;
    }
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn input_that_changes_during_its_upload_is_named() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let path = desk.path("busy");
    let address = observed_node(&cluster, move |request| {
        if request.starts_with("POST") {
            let size = path.metadata().unwrap().len() + 1;
            std::fs::write(&path, size.to_string().chars().cycle().take(size as usize).collect::<String>()).unwrap();
        }
    });
    let script =
        format!("echo >busy; echo x >calm; flockwork run --addr {} --in busy --in calm -- true", address.await);
    let said = desk.shell(&script).await.err;
    assert!(said.contains("warning: busy changed during the upload"), "{said}");
}

/// In the script, `failing CALL COMMAND` lets that call fail for files of 777 bytes. The tasks get the same variables as without it.
async fn run_with_late_errors(script: &str) -> String {
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/files/late_error.c");
    let prelude = r#"export PARALLEL='--env LD_PRELOAD= --env FAILING_CALL= --env FAILING_SIZE='
        library=$PWD/late.so
        failing() (export LD_PRELOAD=$library FAILING_CALL=$1 FAILING_SIZE=777; shift; "$@")"#;
    run(&format!("cc -shared -fPIC -o late.so {source}; {prelude}; {script}")).await
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn result_with_a_late_write_error_stays_until_resume_collects_it() {
    let script = r#"touch 777 5000000
        trc() { flockwork parallel --joblog log --resume --trc {}.o \
            "echo >>$PWD/runs; head -c {} /dev/zero >{}.o" ::: 777 5000000; }
        for call in close fsync; do
            failing $call trc || echo $?
            flockwork fetch last --to $call; rm -f 777.o
            trc; echo $(cat *.o | wc -c) $(wc -l <runs); rm log runs
        done"#;
    assert_eq!(run_with_late_errors(script).await, "255\nclose/777.o\n5000777 2\n255\nfsync/777.o\n5000777 2\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn resume_runs_a_task_again_only_if_its_files_or_variables_have_changed() {
    // The result of task 777 never arrives. The other one returns into the directory that both get.
    let script = r#"runs=$PWD/runs; mkdir -p project/d; cd project; touch d/code
        again() { : >$runs; failing close flockwork parallel --joblog d/log --resume --results d/results $sent \
            --return {}.o "echo >>$runs; head -c {/} /dev/zero >{}.o" ::: d/1 d/777 || wc -l <$runs; }
        for sent in --project '--transferfile d' '--transferfile {//}'; do
            echo $(again; export TMUX_PANE=%7 SHLVL=9; again; echo >>d/code; again; export SEED=1; again; again)
            rm -r d/log d/results
        done"#;
    assert_eq!(run_with_late_errors(script).await, "2 0 1 1 0\n".repeat(3));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn resume_spares_output_that_a_killed_command_has_not_synced() {
    let script = r#"touch 777 777.go 1
        set -- flockwork parallel --joblog log --resume --trc {} \
            "until test -e $PWD/{}.go; do sleep .1; done; head -c {} /dev/zero" ::: 777 1
        failing fsync sh -c 'echo $$ >pid; exec "$@" >out' sh "$@" &
        until grep -rqs Whole ~/.local/state; do sleep .1; done; kill -9 $(cat pid)
        touch 1.go; "$@" 2>said | wc -c
        flockwork logs $(sed -n 's/.*reached the disk: \(.*\);.*/\1/p' said) | wc -c"#;
    assert_eq!(run_with_late_errors(script).await, "1\n777\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn ctrl_c_with_a_joblog_advises_resume() {
    let script = r"flockwork parallel --joblog log 'touch began; sleep' ::: 1000 2>said &
        until test -e began; do sleep .1; done; kill -INT $!; wait $! || echo $?; grep -c 'with --resume' said";
    assert_eq!(run(script).await, "130\n1\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn task_without_output_costs_three_requests() {
    let cluster = Cluster::of(1).await;
    let requests = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&requests);
    let address = observed_node(&cluster, move |request| {
        let line = request.lines().next().unwrap_or_default();
        counted.fetch_add(usize::from(line.contains("00000001/") || line.contains("array=")), Ordering::Relaxed);
    });
    let script = format!("echo x >a; flockwork parallel --addr {} --trc out cp {{}} out ::: a; cat out", address.await);
    assert_eq!(Desk::at(&cluster).shell(&script).await.success(), "x\n");
    assert_eq!(requests.load(Ordering::Relaxed), 3);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn resume_collects_ended_and_running_tasks_and_repeats_a_changed_one() {
    let script = r#"for name in a b c d e; do echo $name >$name; done; touch a.go e.go runs
        set -- flockwork parallel -j3 --joblog log --resume --trc {}.o \
            "echo {} >>$PWD/runs; until test -e $PWD/{}.go; do sleep .1; done; cp {} {}.o" ::: a b c d e
        "$@" &
        until grep -q d runs && grep -q a.go log && flockwork job last.4 >&2; do sleep .1; done; kill -9 $!
        touch b.go d.go; echo new >d
        "$@" &
        until test -e e.o; do sleep .1; done; touch c.go; wait $!
        echo $(cat ?.o) / $(sort runs) / $(cut -f1 log | sort)"#;
    assert_eq!(run(script).await, "a b c new e / a b c d d e / 1 2 3 4 5 Seq\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn inputs_are_freed_unless_another_upload_has_the_same_bytes() {
    let cluster = Cluster::of(1).await;
    let script = r"for name in base own before after; do head -c 1M /dev/urandom >$name; done
        upload() { curl -fsH Content-Type:application/octet-stream --data-binary @$1 $FLOCKWORK_ADDR/v1/files; }
        upload before; flockwork parallel --bf base --trc {}.o 'cat base {} >{}.o' ::: own before after; upload after";
    Desk::at(&cluster).shell(script).await.success();
    wait_for_pieces(&cluster, 2).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn input_that_was_freed_while_its_task_waited_is_sent_again() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    // Tasks 1 and 3 have the same stored directory.
    let script = r#"head -c 4M /dev/urandom >a; head -c 4M /dev/urandom >b
        flockwork parallel -j1 --trc {#}.o "until test {} = a -o -e $PWD/go; do sleep .1; done; cksum {} >{#}.o; echo" ::: a b a
        cmp 1.o 3.o"#;
    let mut running = Running::start(desk.command("sh"), ["-ec", script]);
    running.line().await;
    wait_for_pieces(&cluster, 2).await;
    wait_for_pieces(&cluster, 1).await;
    std::fs::write(desk.path("go"), "").unwrap();
    running.finish().await.success();
}

async fn passes_through_disks_of_300_mib(script: &str) {
    let mut cluster = Cluster::with(3, |_| "--slots 2".to_owned()).await;
    let mut disks = Vec::new();
    for node in 0..3 {
        let Some(disk) = TinyDisk::of_node(&mut cluster, node, "300m").await else { return };
        disks.push(disk);
    }
    cluster.converge().await;
    let desk = Desk::at(&cluster);
    Running::start(desk.command("sh"), ["-ec", script]).finish_within(seconds(1_200)).await.success();
    wait_for_output(&cluster, "flockwork df | awk '/^node-/ { print $2 }' | sort -u", "0B").await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn gigabyte_of_inputs_and_results_passes_through_small_disks() {
    let script = r"for n in $(seq 64); do head -c 8M /dev/urandom >$n; done
        flockwork parallel --trc {}.o 'tr a b <{} >{}.o' ::: $(seq 64)
        for n in $(seq 64); do tr a b <$n | cmp - $n.o; done";
    passes_through_disks_of_300_mib(script).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn results_of_one_array_pass_through_small_disks() {
    let script = r"touch $(seq 60)
        flockwork parallel --trc {}.o 'head -c 8M /dev/urandom >{}.o; md5sum {}.o' ::: $(seq 60) >sums
        test $(md5sum -c sums | grep -c OK) = 60";
    passes_through_disks_of_300_mib(script).await;
}

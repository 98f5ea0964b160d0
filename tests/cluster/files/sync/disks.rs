//! `--sync` on disks that are full, in memory, or slow to list.

use std::fs;

use crate::cluster::Cluster;
use crate::faults::disks::TinyDisk;
use crate::files::Desk;

#[tokio::test]
#[ignore = ".ci/run"]
async fn change_through_a_memory_map_returns_from_a_tmpfs() {
    let mut cluster = Cluster::of(1).await;
    let Some(_disk) = TinyDisk::of_node(&mut cluster, 0, "64m").await else { return };
    let job = "import mmap; file = open('array', 'r+b'); mmap.mmap(file.fileno(), 0)[0] += 1";
    let script = format!(r#"printf 0000 >array; flockwork run --sync -- python3 -c "{job}"; cat array"#);
    assert_eq!(Desk::at(&cluster).shell(&script).await.success(), "1000\n");
    cluster.leave(0).await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn marker_does_not_arrive_if_its_data_does_not_fit() {
    let mut cluster = Cluster::of(2).await;
    // Only the user's directory is on this disk.
    let Some(disk) = TinyDisk::of_node(&mut cluster, 1, "8m").await else { return };
    cluster.leave(1).await;
    let job = "head -c 9M /dev/urandom >data; sleep .1; touch step.done";
    let enter = format!("mkdir {0}/project; cd {0}/project", disk.dir().display());
    let run = Desk::at(&cluster).shell(&format!("{enter}; flockwork run --sync -- sh -c '{job}' || ls")).await;
    assert!(run.err.contains("No space left") && run.out.is_empty(), "{run:?}");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn waiting_command_says_once_that_the_results_do_not_fit() {
    let mut cluster = Cluster::of(1).await;
    let Some(disk) = TinyDisk::of_node(&mut cluster, 0, "100m").await else { return };
    let others = disk.dir().join("others");
    fs::write(&others, vec![0; 70_000_000]).unwrap();
    let script = format!(
        "flockwork run --sync -- sh -c 'head -c 15000000 /dev/urandom >result' 2>../said &
        until grep -qs 'keeps trying' ../said; do sleep .2; done; rm {}
        wait $!; grep -c 'warning: .* is running: .* no disk has space' ../said; wc -c <result",
        others.display()
    );
    assert_eq!(Desk::at(&cluster).shell(&script).await.success(), "1\n15000000\n");
    cluster.leave(0).await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn result_is_older_than_an_edit_during_the_listing() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    // The command calls Git in the middle of its listing.
    fs::write(desk.path("../git"), "#!/bin/sh\necho new >$HOME/desk/source; sleep .1; exit 1\n").unwrap();
    let prepare = "chmod +x ../git; mkdir -p lib/.git; echo old >source";
    let run = "PATH=$HOME:$PATH flockwork run --sync -- cp source result";
    assert_eq!(
        desk.shell(&format!("{prepare}; {run}; cat source; ls -t result source")).await.success(),
        "new\nsource\nresult\n"
    );
}

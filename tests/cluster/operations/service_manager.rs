//! Tests a node under the conditions of a service, without systemd. `tests/platforms/systemd` has the real one.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::SocketAddr;
use std::path::Path;

use rustix::process::Signal;
use tempfile::TempDir;
use tokio::net::UnixDatagram;
use tokio::time::timeout;

use crate::harness::hosts::Hosts;
use crate::processes::signal;
use crate::program::{Running, program};
use crate::{seconds, ssh_hosts};

#[tokio::test]
async fn node_reports_to_systemd_until_it_ends() {
    let home = TempDir::new().unwrap();
    let path = home.path().join("notify");
    check_reports(home.path(), UnixDatagram::bind(&path).unwrap(), path.to_str().unwrap()).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn node_reports_to_an_abstract_socket() {
    let home = TempDir::new().unwrap();
    let name = home.path().to_str().unwrap();
    let systemd = std::os::unix::net::UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(name).unwrap()).unwrap();
    systemd.set_nonblocking(true).unwrap();
    check_reports(home.path(), UnixDatagram::from_std(systemd).unwrap(), &format!("@{name}")).await;
}

/// The unit forbids a restart after the exit code 2.
#[tokio::test]
#[ignore = ".ci/long"]
async fn name_without_an_address_gives_an_exit_code_that_allows_a_restart() {
    let home = TempDir::new().unwrap();
    let run = async |arguments: &[&str]| Running::start(program(home.path()), arguments).finish().await;
    // The name is too long for DNS, so the lookup fails without a query.
    let host = format!("{}.invalid", "a".repeat(64));
    let address = format!("{host}:7071");
    let invite = run(&["invite", "--new-cluster", &address]).await.success();
    for (option, value) in [("--listen", &*address), ("--http", &address), ("--advertise", &host), ("--join", &invite)]
    {
        let result = run(&["node", option, value]).await;
        assert_eq!(result.code, Some(1), "{result:?}");
        assert!(result.err.contains(option) && result.err.contains(&host), "{result:?}");
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn reload_keeps_the_job_and_follows_the_link_of_the_binary() {
    let Some(mut hosts) = Hosts::connect(1) else { return };
    let start = r#"mkdir bin; ln -s $(command -v flockwork) bin; printf '[node]\nhttp = ":7080"\n' >settings
        echo $$ >pid; PATH=$PWD/bin:$PATH exec flockwork node --config settings --docker off"#;
    hosts.start(0, start).await;
    let script = r"set -e; export FLOCKWORK_ADDR=127.0.0.1:7080 MAINPID=$(cat pid)
        reload() { FLOCKWORK_CONFIG=settings FLOCKWORK_ADDR=127.0.0.1:1 flockwork added-node reload 2>&1; }
        mkfifo started; flockwork submit -- sh -c 'echo >started; exec sleep 600'; cat started
        cp $(command -v flockwork) new
        for binary in $PWD/new $(command -v flockwork); do
            ln -sf $binary bin/flockwork; reload; test /proc/$MAINPID/exe -ef $binary
        done
        echo 'replicas = 2' >>settings; ! reload";
    let printed = hosts.run(0, script).await.success();
    assert_eq!(printed.matches("its job runs on").count(), 2, "{printed}");
    assert!(printed.contains("replicas: a restart cannot change it"), "{printed}");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn jobs_have_the_variables_of_a_login_and_the_first_limit_of_open_files() {
    let Some(mut hosts) = Hosts::connect(1) else { return };
    hosts.start(0, "ulimit -Sn 64; exec env -u USER -u LOGNAME -u SHELL flockwork node --slots 40 --docker off").await;
    // All tasks run at once, and through a restart.
    let script = r#"set -e; exec 9>lock; flock 9; mkfifo started; exec 8<>started
        id=$(flockwork submit --array 1-40 -- sh -c 'echo >started; flock -s lock true')
        timeout 60 head -n 40 <&8 >&2; flockwork restart --all >&2; flock -u 9; flockwork wait $id >&2
        flockwork run -- sh -c 'echo $USER $LOGNAME $SHELL $(ulimit -Sn) $(ulimit -Hn)'
        echo root root $(getent passwd root | cut -d: -f7) 64 $(ulimit -Hn)"#;
    let printed = hosts.run(0, script).await.success();
    let (of_job, expected) = printed.trim().split_once('\n').unwrap();
    assert_eq!(of_job, expected);
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn lines_have_priorities_only_in_the_journal() {
    let Some(mut hosts) = Hosts::connect(1) else { return };
    let journal = "export JOURNAL_STREAM=$(stat -Lc %d:%i /dev/stderr)";
    hosts.start(0, &format!("{journal}; ulimit -n 512; exec flockwork node --slots 400 --docker off")).await;
    let log = std::fs::read_to_string(hosts.machines.log_path(0)).unwrap();
    for (priority, text) in [("<4>", "400 slots can need"), ("<6>", "INFO")] {
        assert!(log.lines().any(|line| line.starts_with(priority) && line.contains(text)), "{log}");
    }
    let failed = hosts.run(0, &format!("{journal}; flockwork node --slots 0; flockwork node --slots 0 2>&1")).await;
    assert!(failed.err.starts_with("<3>error: ") && failed.out.starts_with("error: "), "{failed:?}");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn node_asks_for_time_only_while_it_restarts_or_stops() {
    const REQUEST: &str = "EXTEND_TIMEOUT_USEC=180000000\n";
    let Some(mut hosts) = Hosts::connect(1) else { return };
    let systemd = UnixDatagram::bind(hosts.machines.home(0).join("notify")).unwrap();
    let (sender, mut messages) = tokio::sync::mpsc::unbounded_channel();
    // The queue of the socket is short.
    tokio::spawn(async move { while sender.send(receive(&systemd).await).is_ok() {} });
    let mut messages_before = async |start: &str| {
        let mut earlier = Vec::new();
        while let Some(message) = Some(messages.recv().await.unwrap()).filter(|text| !text.starts_with(start)) {
            earlier.push(message);
            assert!(earlier.len() < 100, "no {start} in {earlier:?}");
        }
        earlier
    };
    hosts.start(0, "echo $$ >pid; NOTIFY_SOCKET=$PWD/notify exec flockwork node --docker off").await;
    assert!(messages_before("READY=1").await.is_empty());

    let script = r#"set -e; mkfifo started
        flockwork submit --stop-grace 5m -- sh -c 'trap "" TERM; echo >started; exec sleep 600'
        cat started; flockwork restart --all"#;
    hosts.run(0, script).await.success();
    assert_eq!(messages_before("READY=1").await.last().unwrap(), REQUEST);
    assert!(messages_before("WATCHDOG=1").await.is_empty());

    hosts.run(0, "kill $(cat pid)").await.success();
    for _ in 0..4 {
        messages_before(REQUEST).await;
    }
}

async fn receive(systemd: &UnixDatagram) -> String {
    let mut buffer = [0; 4096];
    let received = timeout(seconds(60), systemd.recv(&mut buffer)).await.expect("a message in time").unwrap();
    String::from_utf8(buffer[..received].to_vec()).unwrap()
}

async fn check_reports(home: &Path, systemd: UnixDatagram, address: &str) {
    let mut command = program(home);
    command.env("NOTIFY_SOCKET", address);
    let node = ["node", "--profile", "local", "--listen", "127.0.0.1:0", "--http", "127.0.0.1:0", "--docker", "off"];
    let node = Running::start(command, node);

    let first = receive(&systemd).await;
    assert!(first.starts_with("READY=1\nWATCHDOG=1\nSTATUS="), "{first}");
    loop {
        let message = receive(&systemd).await;
        assert!(message.starts_with("WATCHDOG=1\nSTATUS="), "{message}");
        if message.ends_with("STATUS=1 of 1 nodes are live\n") {
            break;
        }
    }
    signal(node.pid(), Signal::TERM);
    let result = node.finish().await;
    assert_eq!(result.code, Some(0), "{result:?}");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn second_install_keeps_the_data_and_the_address_and_names_the_other_options() {
    let Some(hosts) = ssh_hosts::Hosts::boot(&[ssh_hosts::Init::None]).await else { return };
    hosts.write("h0/local/bin/flockwork", std::fs::read(env!("CARGO_BIN_EXE_flockwork")).unwrap());
    let script = r#"set -e; export FLOCKWORK_ADDR=127.0.0.1:7080; pid=/var/lib/flockwork-service/pid
        flockwork node --install --data-dir disk --http :7080 --docker off --label 'room=a b' >&2
        job=$(flockwork submit --wait -- echo result)
        XDG_DATA_HOME=$PWD/other flockwork node --install --docker off --slots 1 >printed
        grep -o 'no longer has [^.]*' printed
        kill $(cat $pid); flock $pid true; flockwork node --install >&2; flockwork logs $job
        sed -n 's/.*To keep all, run: //p' printed | sh >&2; flockwork restart --all >&2
        flockwork run --require 'room=a b' -- echo kept"#;
    assert_eq!(hosts.ssh("root@h0", script).await.success(), "no longer has '--label=room=a b'\nresult\nkept\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn service_keeps_the_visible_gpus_of_its_install() {
    let Some(hosts) = ssh_hosts::Hosts::boot(&[ssh_hosts::Init::None]).await else { return };
    hosts.write("h0/local/bin/flockwork", std::fs::read(env!("CARGO_BIN_EXE_flockwork")).unwrap());
    let script = "set -e; pid=/var/lib/flockwork-service/pid
        CUDA_VISIBLE_DEVICES=1 flockwork node --install --docker off >&2
        kill $(cat $pid); flock $pid true; flockwork node --install --docker off --slots 2 >&2
        timeout 60 flockwork run --gpus 1 -- printenv CUDA_VISIBLE_DEVICES";
    assert_eq!(hosts.ssh("root@h0", script).await.success(), "1\n");
}

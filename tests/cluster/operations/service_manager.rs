//! Tests what a node reports to systemd.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::SocketAddr;
use std::path::Path;

use rustix::process::Signal;
use tempfile::TempDir;
use tokio::net::UnixDatagram;
use tokio::time::timeout;

use crate::processes::signal;
use crate::program::{Running, program};
use crate::seconds;

#[tokio::test]
async fn node_reports_to_systemd_until_it_ends() {
    let home = TempDir::new().unwrap();
    let path = home.path().join("notify");
    check_reports(home.path(), UnixDatagram::bind(&path).unwrap(), path.to_str().unwrap()).await;
}

#[tokio::test]
#[ignore = "CI runs it"]
async fn node_reports_to_an_abstract_socket() {
    let home = TempDir::new().unwrap();
    let name = home.path().to_str().unwrap();
    let systemd = std::os::unix::net::UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(name).unwrap()).unwrap();
    systemd.set_nonblocking(true).unwrap();
    check_reports(home.path(), UnixDatagram::from_std(systemd).unwrap(), &format!("@{name}")).await;
}

/// The unit forbids a restart after the exit code 2.
#[tokio::test]
#[ignore = "CI runs it"]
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

async fn check_reports(home: &Path, systemd: UnixDatagram, address: &str) {
    let receive = async || {
        let mut buffer = [0; 4096];
        let received = timeout(seconds(60), systemd.recv(&mut buffer)).await.expect("a message in time").unwrap();
        String::from_utf8(buffer[..received].to_vec()).unwrap()
    };
    let mut command = program(home);
    command.env("NOTIFY_SOCKET", address);
    let node = ["node", "--profile", "local", "--listen", "127.0.0.1:0", "--http", "127.0.0.1:0", "--docker", "off"];
    let node = Running::start(command, node);

    let first = receive().await;
    assert!(first.starts_with("READY=1\nWATCHDOG=1\nSTATUS="), "{first}");
    loop {
        let message = receive().await;
        assert!(message.starts_with("WATCHDOG=1\nSTATUS="), "{message}");
        if message.ends_with("STATUS=1 of 1 nodes are live\n") {
            break;
        }
    }
    signal(node.pid(), Signal::TERM);
    let result = node.finish().await;
    assert_eq!(result.code, Some(0), "{result:?}");
}

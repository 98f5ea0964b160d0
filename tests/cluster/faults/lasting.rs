//! Tests that four hosts accept and finish jobs while a fault lasts, name the fault, and notice its repair.

use crate::harness::lab::{HOSTS, Lab, Security};

/// Defines two tests for each case: with and without encryption. The attribute is for those with encryption.
macro_rules! cases {
    (#[$tier:meta] $($name:ident: $case:expr;)*) => {$(
        mod $name {
            use super::*;

            #[tokio::test]
            #[$tier]
            async fn encrypted() {
                try_case(Security::Encrypted, $case).await;
            }

            #[tokio::test]
            #[ignore = ".ci/long"]
            async fn insecure() {
                try_case(Security::Insecure, $case).await;
            }
        }
    )*};
}

cases! {
    #[ignore = ".ci/run faults"]
    one_link: async |lab| links_fail(lab, &[(1, 2)], "drop").await;
    disk_hangs: async |lab| syncs_take(lab, 600).await;
}

cases! {
    #[ignore = ".ci/long"]
    one_link_rejects: async |lab| links_fail(lab, &[(1, 2)], "reject").await;
    one_link_loses_large_packets: async |lab| links_fail(lab, &[(1, 2)], "ip length > 1300 drop").await;
    star: async |lab| links_fail(lab, &[(1, 2), (1, 3), (2, 3)], "drop").await;
    chain: async |lab| links_fail(lab, &[(1, 2), (1, 3), (0, 3)], "drop").await;
    one_link_and_reboot: async |lab| {
        lab.filter_links(&[(1, 2)], "drop");
        lab.hosts.kill(2).await;
        lab.start(2).await;
        works(lab, "host1 and host2 have no direct link", true).await;
    };
    machine_off: async |lab| {
        lab.hosts.machines.disconnect(3);
        works(lab, "host3 is down", false).await;
    };
    hears_nothing: async |lab| host_loses(lab, "", "host3 is down").await;
    no_udp: async |lab| host_loses(lab, "ip protocol udp", "all 4 nodes agree").await;
    no_tcp: async |lab| host_loses(lab, "ip protocol tcp", "probes of host3 reach").await;
    large_packets_vanish: async |lab| host_loses(lab, "ip length > 1300", "probes of host3 reach").await;
    loses_30_percent: async |lab| host_loses(lab, "numgen random mod 100 < 30", "").await;
    disk_crawls: async |lab| syncs_take(lab, 8).await;
    swaps: async |lab| {
        let stutter = "until [ -e over ]; do kill -STOP $(<pid); sleep 3; kill -CONT $(<pid); sleep .3; done";
        let working = async {
            works(lab, "", false).await;
            lab.hosts.run(3, "touch over").await.success();
        };
        tokio::join!(lab.hosts.run(3, stutter), working).0.success();
    };
}

async fn try_case(security: Security, case: impl AsyncFnOnce(&mut Lab)) {
    let Some(mut lab) = Lab::start_all(security).await else { return };
    case(&mut lab).await;
    lab.repair().await;
}

async fn works(lab: &Lab, verdict: &str, on_each_host: bool) {
    lab.submit_work().await;
    lab.says(verdict).await;
    lab.assert_jobs_end(on_each_host).await;
}

async fn links_fail(lab: &Lab, pairs: &[(usize, usize)], rule: &str) {
    lab.filter_links(pairs, rule);
    lab.submit_work().await;
    for (one, other) in pairs {
        lab.says(&format!("host{one} and host{other} have no direct link")).await;
    }
    lab.assert_jobs_end(true).await;
}

async fn host_loses(lab: &Lab, packets: &str, verdict: &str) {
    lab.filter(3, &format!("{packets} drop"));
    works(lab, verdict, false).await;
}

async fn syncs_take(lab: &Lab, seconds: u32) {
    lab.delay_syncs(3, seconds);
    works(lab, "writes to the disk take too long on host3", false).await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn new_node_joins_beside_a_member_that_it_cannot_reach() {
    for security in [Security::Encrypted, Security::Insecure] {
        let Some(mut lab) = Lab::connect(security).await else { return };
        lab.filter_links(&[(1, 3)], "drop");
        for host in 0..HOSTS {
            lab.start(host).await;
        }
        works(&lab, "host1 and host3 have no direct link", true).await;
        lab.hosts.logged(1, "the direct link to a member fails").await;
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn node_with_a_hung_disk_serves_its_clients_and_stops() {
    let Some(mut lab) = Lab::start_all(Security::Encrypted).await else { return };
    syncs_take(&lab, 600).await;
    let line = "timeout 60 flockwork run -- echo hi && timeout 60 flockwork logs -f last";
    assert_eq!(lab.hosts.run(3, line).await.success(), "hi\nhi\n");
    lab.hosts.stop(3).await;
    lab.hosts.logged(3, "a write to the data directory does not finish").await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn no_node_loses_its_duties_in_a_large_upload_over_10_mbit() {
    let Some(lab) = Lab::start_all(Security::Encrypted).await else { return };
    for host in 0..HOSTS {
        lab.hosts.machines.shell(host, "tc qdisc add dev eth0 root tbf rate 10mbit burst 32k latency 50ms");
    }
    let upload = "head -c 40000000 /dev/urandom >large; flockwork run --require node=host3 --in large -- wc -c large";
    assert_eq!(lab.hosts.run(0, upload).await.success(), "40000000 large\n");
    for host in 0..HOSTS {
        let log = std::fs::read_to_string(lab.hosts.machines.log_path(host)).unwrap();
        assert!(
            !["member is down", "read-only", "no connection carries"].iter().any(|text| log.contains(text)),
            "{log}"
        );
    }
}

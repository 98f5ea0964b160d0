//! Tests that an address can get a new node, and a node a new address. All hosts run the one command of the manual.

use crate::harness::hosts::{Hosts, SEED};
use crate::{eventually, seconds};

struct Site {
    hosts: Hosts,
    command: String,
}

impl Site {
    /// Connects `count` hosts, and starts nodes on the first `running` of them.
    async fn found(count: usize, running: usize) -> Option<Self> {
        let hosts = Hosts::connect(count)?;
        let printed = hosts.run(0, &format!("flockwork invite --new-cluster {SEED}")).await.success();
        let invite = printed[printed.find("fwi_").unwrap()..].split_whitespace().next().unwrap();
        let mut site = Self { hosts, command: format!("FLOCKWORK_JOIN={invite} exec flockwork node --seed {SEED}") };
        site.start(0..running).await;
        Some(site)
    }

    /// Starts nodes, and waits until all running ones are one cluster.
    async fn start(&mut self, hosts: impl IntoIterator<Item = usize>) {
        for host in hosts {
            self.hosts.start(host, &self.command).await;
        }
        self.hosts.all_serve().await;
    }

    /// Gives a host an empty home directory.
    fn wipe(&self, host: usize) {
        let home = self.hosts.machines.home(host);
        let old = home.with_extension("old");
        std::fs::rename(&home, &old).unwrap();
        std::fs::create_dir(&home).unwrap();
        std::fs::copy(old.join(".hosts"), home.join(".hosts")).unwrap();
    }

    /// Changes the address of a host, and waits until `observer` has it on its disk.
    async fn renumber(&self, host: usize, address: &str, observer: usize) {
        self.hosts.machines.renumber(host, address);
        self.prints(observer, "find . -name addresses.json -exec cat {} +", address).await;
        self.hosts.all_serve().await;
    }

    async fn prints(&self, host: usize, line: &str, text: &str) {
        eventually(&format!("`{line}` prints {text:?}"), seconds(120), async || {
            let printed = self.hosts.run(host, line).await;
            if printed.out.contains(text) { Ok(()) } else { Err(format!("{printed:?}")) }
        })
        .await;
    }

    /// Runs a job that requires the node `name`, and returns the name that the job sees.
    async fn run_on(&self, from: usize, name: &str) -> String {
        let line = format!("timeout 120 flockwork run --require node={name} -- printenv FLOCKWORK_NODE");
        self.hosts.run(from, &line).await.success().trim().to_owned()
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn reinstalled_seed_rejoins_its_cluster() {
    let Some(mut site) = Site::found(2, 2).await else { return };
    site.hosts.stop(0).await;
    site.wipe(0);
    site.prints(1, "flockwork status", "host1 is the only").await;
    site.start([0]).await;
    assert_eq!(site.run_on(1, "host0").await, "host0");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn new_seed_joins_at_the_address_that_the_old_one_has_left() {
    let Some(mut site) = Site::found(3, 2).await else { return };
    site.renumber(0, "10.77.0.11", 1).await;
    site.hosts.machines.renumber(2, "10.77.0.1");
    site.start([2]).await;
    assert_eq!(site.run_on(0, "host2").await, "host2");
    assert_eq!(site.run_on(2, "host0").await, "host0");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn reinstalled_member_has_its_name_and_the_verdict_says_so() {
    let Some(mut site) = Site::found(3, 3).await else { return };
    site.hosts.kill(1).await;
    site.wipe(1);
    site.start([1]).await;
    site.prints(0, "flockwork status", "host1 was replaced: run `flockwork forget host1`").await;
    assert_eq!(site.run_on(0, "host1").await, "host1");
    site.hosts.run(0, "flockwork forget host1").await.success();
    site.prints(0, "flockwork status", "3 nodes agree").await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn member_reinstalled_at_another_address_gets_its_name_after_forget() {
    let Some(mut site) = Site::found(3, 3).await else { return };
    site.hosts.kill(1).await;
    site.wipe(1);
    site.hosts.machines.renumber(1, "10.77.0.12");
    site.start([1]).await;
    site.prints(0, "flockwork status", "if it was replaced by host1-").await;
    let long_name = site.hosts.run(0, "flockwork nodes | grep -om1 '^host1-[0-9a-f]*'").await.success();
    site.hosts.run(0, "flockwork forget host1").await.success();
    assert_eq!(site.run_on(0, "host1").await, "host1");
    assert_eq!(site.run_on(0, long_name.trim()).await, "host1");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn nodes_find_each_other_at_followed_addresses_after_a_power_failure() {
    let Some(mut site) = Site::found(2, 2).await else { return };
    site.renumber(1, "10.77.0.12", 0).await;
    site.renumber(0, "10.77.0.11", 1).await;
    site.hosts.kill(0).await;
    site.hosts.kill(1).await;
    site.start([0, 1]).await;
    assert_eq!(site.run_on(0, "host1").await, "host1");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn moved_node_relays_a_broken_link() {
    let Some(site) = Site::found(3, 3).await else { return };
    site.renumber(1, "10.77.0.12", 0).await;
    site.hosts.machines.shell(0, "ip route add blackhole 10.77.0.3");
    site.hosts.machines.shell(2, "ip route add blackhole 10.77.0.1");
    site.prints(1, "flockwork status", "talk through host1").await;
    assert_eq!(site.run_on(0, "host2").await, "host2");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn ranks_meet_at_the_present_address_of_a_moved_node() {
    let Some(site) = Site::found(2, 2).await else { return };
    site.renumber(1, "10.77.0.12", 0).await;
    let printed = site.hosts.run(0, "flockwork run --nodes 2 -- printenv FLOCKWORK_HOSTS").await.success();
    assert!(printed.contains("10.77.0.12"), "{printed}");
}

//! `Lab` runs a node with default options on each of four [`Hosts`], and breaks their links and disks.

use std::fs;

use futures_util::future::join_all;

use super::hosts::{Hosts, SEED};
use super::machines::address;

pub const HOSTS: usize = 4;
const JOBS: usize = 12;

#[derive(Debug, Clone, Copy)]
pub enum Security {
    Encrypted,
    Insecure,
}

pub struct Lab {
    pub hosts: Hosts,
    node_command: String,
}

impl Lab {
    /// Starts no node. Returns `None` if this user cannot create namespaces.
    pub async fn connect(security: Security) -> Option<Self> {
        let hosts = Hosts::connect(HOSTS)?;
        let library = hosts.machines.dir().join("sync.so").display().to_string();
        fs::write(hosts.machines.home(0).join("sync.c"), include_str!("slow_sync.c")).unwrap();
        hosts.run(0, &format!("cc -shared -fPIC -o {library} sync.c")).await.success();
        for host in 0..HOSTS {
            // Without this limit, the firewall would see many packets as one.
            hosts.machines.shell(host, "ip link set eth0 gso_max_segs 1; nft add table ip lab");
            hosts.machines.shell(host, "nft add chain ip lab input '{ type filter hook input priority 0; }'");
        }
        let node = match security {
            Security::Encrypted => {
                let invite = hosts.run(0, &format!("flockwork invite --new-cluster {SEED}")).await.success();
                format!("FLOCKWORK_JOIN={} flockwork node", invite.trim())
            }
            Security::Insecure => "flockwork node --insecure".to_owned(),
        };
        let node_command =
            format!("echo $$ >pid; exec env LD_PRELOAD={library} SYNC_DELAY_FILE=$HOME/delay {node} --seed {SEED}");
        Some(Self { hosts, node_command })
    }

    pub async fn start_all(security: Security) -> Option<Self> {
        let mut lab = Self::connect(security).await?;
        for host in 0..HOSTS {
            lab.start(host).await;
        }
        lab.is_whole().await;
        Some(lab)
    }

    pub async fn start(&mut self, host: usize) {
        self.hosts.start(host, &self.node_command).await;
    }

    /// Adds a rule of nftables for the packets that arrive at a host.
    pub fn filter(&self, host: usize, rule: &str) {
        self.hosts.machines.shell(host, &format!("nft 'add rule ip lab input iifname eth0 {rule}'"));
    }

    /// Adds a rule for the packets between the hosts of each pair.
    pub fn filter_links(&self, pairs: &[(usize, usize)], rule: &str) {
        for (to, from) in pairs.iter().flat_map(|&(one, other)| [(one, other), (other, one)]) {
            self.filter(to, &format!("ip saddr {} {rule}", address(from)));
        }
    }

    pub fn delay_syncs(&self, host: usize, seconds: u32) {
        fs::write(self.hosts.machines.home(host).join("delay"), seconds.to_string()).unwrap();
    }

    /// Ends all faults, and waits until no node works around one.
    pub async fn repair(&self) {
        for host in 0..HOSTS {
            self.hosts.run(host, "nft flush chain ip lab input && rm -f delay").await.success();
            self.hosts.machines.reconnect(host);
        }
        self.is_whole().await;
    }

    async fn is_whole(&self) {
        self.hosts.all_serve().await;
        self.hosts.reports(0, "/debug/convergence", |view| view["verdict"]["reason"] == "all 4 nodes agree").await;
    }

    /// Waits until the verdict of host 0 has `text`.
    pub async fn says(&self, text: &str) {
        let has_text =
            |view: &serde_json::Value| view["verdict"]["reason"].as_str().is_some_and(|reason| reason.contains(text));
        self.hosts.reports(0, "/debug/convergence", has_text).await;
    }

    /// Submits work by which the nodes can notice a fault. Until they have, a submit may fail.
    pub async fn submit_work(&self) {
        let submit = "for try in $(seq 9); do flockwork submit -- true && exit; done; false";
        for result in join_all((0..JOBS).map(|_| self.hosts.run(0, submit))).await {
            result.success();
        }
    }

    /// Runs jobs with input files through host 1, and waits for all earlier jobs. With `on_each_host`, all hosts must work.
    pub async fn assert_jobs_end(&self, on_each_host: bool) {
        let run = async |job: usize| {
            let place = if on_each_host { format!("--require node=host{}", job % HOSTS) } else { String::new() };
            let line = format!(
                "head -c 100000 /dev/urandom >in{job}; timeout 120 flockwork run {place} --in in{job} -- wc -c in{job}"
            );
            assert_eq!(self.hosts.run(1, &line).await.success(), format!("100000 in{job}\n"));
        };
        join_all((0..JOBS).map(run)).await;
        let have_succeeded = |jobs: &Vec<serde_json::Value>| jobs.iter().all(|job| job["state"] == "succeeded");
        self.hosts.reports(0, "/v1/jobs", |list| list["jobs"].as_array().is_some_and(have_succeeded)).await;
    }
}

//! Runs Serf agents for the membership benchmark, encrypted and with their default profile for local networks.

use std::process::Command;

use rustix::process::Signal;

use super::cluster::{Observation, System};

pub(crate) struct Serf {
    _nodes: usize,
}

impl Serf {
    /// Returns `None` if Serf is not installed.
    pub(crate) fn find(nodes: usize) -> Option<Self> {
        let answer = Command::new("serf").arg("version").output().ok()?;
        let version = String::from_utf8_lossy(&answer.stdout).lines().next().unwrap_or_default().to_owned();
        println!("serf {version}");
        Some(Self { _nodes: nodes })
    }

    fn addr(place: usize) -> String {
        format!("127.0.{}.{}:7946", 1 + place / 250, 1 + place % 250)
    }

    fn rpc_addr(place: usize) -> String {
        format!("127.0.0.1:{}", 17_400 + place)
    }
}

impl System for Serf {
    fn name(&self) -> &'static str {
        "serf"
    }

    fn command(&self, place: usize) -> Command {
        let mut command = Command::new("serf");
        command
            .arg("agent")
            .arg(format!("-node={}", Observation::name_of(place)))
            .arg(format!("-bind={}", Self::addr(place)))
            .arg(format!("-rpc-addr={}", Self::rpc_addr(place)))
            .args(["-log-level=info", "-tag=role=worker", "-tag=cpus=8", "-encrypt=YmVuY2htYXJrIG9ubHkhIQ=="])
            // Agent 0 joins through agent 1, so that it finds the others when it is restarted.
            .arg(format!("-retry-join={}", Self::addr(usize::from(place == 0))))
            .arg("-retry-interval=1s");
        command
    }

    fn reader(&self) -> fn(&str) -> Option<Observation> {
        |line| {
            let after = |what: &str| line.split_once(what).map(|(_, rest)| rest);
            let place = |rest: &str| Observation::place_of(rest.split_whitespace().next()?);
            if let Some(rest) = after("EventMemberJoin: ") {
                return place(rest).map(Observation::Alive);
            }
            if let Some(rest) = after("EventMemberFailed: ") {
                return place(rest).map(Observation::Down);
            }
            if let Some(rest) = after("EventMemberLeave: ") {
                return place(rest).map(Observation::Left);
            }
            if let Some(rest) = after("Suspect ") {
                return place(rest).map(Observation::Suspected);
            }
            // The name of an event contains the agent that sent it: `by-n3-17`.
            let event = line
                .split(|c: char| !(c.is_ascii_alphanumeric() || c == '-'))
                .find_map(|word| word.strip_prefix("by-"))?;
            Observation::place_of(event.split('-').next()?).map(Observation::Changed)
        }
    }

    fn change(&self, place: usize, number: usize) {
        let status = Command::new("serf")
            .args(["event", "-coalesce=false"])
            .arg(format!("-rpc-addr={}", Self::rpc_addr(place)))
            .args([format!("by-{}-{number}", Observation::name_of(place)), "payload".to_owned()])
            .stdout(std::process::Stdio::null())
            .status();
        assert!(status.is_ok_and(|status| status.success()), "`serf event` failed");
    }

    fn change_back(&self, _place: usize) -> bool {
        false
    }

    fn leave_signal(&self) -> Signal {
        Signal::INT
    }
}

//! `Bridge` connects the network namespaces of one test, and deletes them at its end.
//!
//! Each machine is a namespace with one link to the bridge, which has a namespace of its own. No traffic leaves them.

use std::sync::atomic::{AtomicU32, Ordering};

use crate::skip::skip;

pub struct Bridge {
    /// The namespace of `bridge0`. The names of the other namespaces begin with it.
    pub name: String,
    machines: Vec<String>,
}

impl Bridge {
    /// Returns `None` if this user cannot create namespaces.
    pub fn new() -> Option<Self> {
        static NETWORKS: AtomicU32 = AtomicU32::new(0);
        let name = format!("flockwork-{}-{}", std::process::id(), NETWORKS.fetch_add(1, Ordering::Relaxed));
        if let Err(error) = try_ip(&format!("netns add {name}")) {
            skip(format!("network namespaces need root and the program `ip`: {error}"));
            return None;
        }
        let bridge = Self { name, machines: Vec::new() };
        ip(&format!("-n {} link add bridge0 up type bridge", bridge.name));
        Some(bridge)
    }

    /// Adds a machine whose card is `eth0`. At the bridge, its link has the name of the machine.
    pub fn connect(&mut self, machine: &str, address: &str) {
        let namespace = self.namespace(machine);
        self.machines.push(namespace.clone());
        ip(&format!("netns add {namespace}"));
        ip(&format!(
            "-n {} link add {machine} up master bridge0 type veth peer name eth0 netns {namespace}",
            self.name
        ));
        ip(&format!("-n {namespace} address add {address}/24 dev eth0"));
        ip(&format!("-n {namespace} link set eth0 up"));
        ip(&format!("-n {namespace} link set lo up"));
    }

    pub fn namespace(&self, machine: &str) -> String {
        format!("{}-{machine}", self.name)
    }
}

impl Drop for Bridge {
    fn drop(&mut self) {
        for namespace in self.machines.iter().chain([&self.name]) {
            // Ignore errors: the test may have failed before it created the namespace.
            let _ = try_ip(&format!("netns delete {namespace}"));
        }
    }
}

pub fn ip(arguments: &str) {
    try_ip(arguments).unwrap_or_else(|error| panic!("ip {arguments}: {error}"));
}

fn try_ip(arguments: &str) -> Result<(), String> {
    let output =
        std::process::Command::new("ip").args(arguments.split(' ')).output().map_err(|error| error.to_string())?;
    if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
}

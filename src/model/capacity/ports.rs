//! Counts the TCP ports that services take on a node.
//!
//! Every node has each port once, so a capacity lists none. The counts are relative to that:
//!
//! | in | count of a port |
//! |---|---|
//! | the need of a job, or the resources in use | 1 |
//! | free resources, which are the capacity minus the resources in use | -1 |

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The ports in some [`Resources`](super::resources::Resources). Ports with the count 0 are left out.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(from = "Vec<(u16, i16)>", into = "Vec<(u16, i16)>")]
pub struct Ports(BTreeMap<u16, i16>);

/// Ports are written as a list of pairs, because the JSON of gossip has no numbers as keys.
impl From<Ports> for Vec<(u16, i16)> {
    fn from(ports: Ports) -> Self {
        ports.0.into_iter().collect()
    }
}

impl From<Vec<(u16, i16)>> for Ports {
    fn from(counts: Vec<(u16, i16)>) -> Self {
        Self(counts.into_iter().collect())
    }
}

impl Ports {
    /// The need of a job that listens on these ports.
    pub fn needed(ports: impl IntoIterator<Item = u16>) -> Self {
        Self(ports.into_iter().map(|port| (port, 1)).collect())
    }

    /// Whether no port is listed.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the ports of `need` that are taken, if these are the ports of free resources.
    pub fn taken<'a>(&'a self, need: &'a Self) -> impl Iterator<Item = u16> + 'a {
        need.0.keys().copied().filter(|port| self.0.get(port).is_some_and(|count| *count < 0))
    }

    /// Whether all ports of `need` are free.
    pub fn fits(&self, need: &Self) -> bool {
        self.taken(need).next().is_none()
    }

    /// Removes the higher half of the ports, and the middle one.
    pub fn keep_lower_half(&mut self) {
        self.0 = self.0.iter().take(self.0.len() / 2).map(|(port, count)| (*port, *count)).collect();
    }

    /// The sum of both.
    #[must_use]
    pub fn plus(&self, more: &Self) -> Self {
        self.combined(more, i16::saturating_add)
    }

    /// The difference of both.
    #[must_use]
    pub fn minus(&self, used: &Self) -> Self {
        self.combined(used, i16::saturating_sub)
    }

    fn combined(&self, other: &Self, operation: fn(i16, i16) -> i16) -> Self {
        let mut counts = self.0.clone();
        for (port, count) in &other.0 {
            match operation(counts.get(port).copied().unwrap_or(0), *count) {
                0 => counts.remove(port),
                count => counts.insert(*port, count),
            };
        }
        Self(counts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_is_taken_until_its_job_has_ended() {
        let (capacity, web) = (Ports::default(), Ports::needed([80, 443, 80]));
        let used = Ports::default().plus(&web);
        let free = capacity.minus(&used);
        assert!(capacity.fits(&web) && free.fits(&Ports::needed([81])));
        assert_eq!(free.taken(&Ports::needed([22, 443])).collect::<Vec<_>>(), [443]);
        assert_eq!((capacity.minus(&free), used.minus(&web)), (web, Ports::default()));
    }
}

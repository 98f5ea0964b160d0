//! Decides whether `flockwork add --new-cluster` repeats an earlier command, and so continues its cluster.

use std::collections::BTreeMap;

use flockwork_client::settings::state::FoundedCluster;
use flockwork_model::id::KeyId;

use super::messages::Membership;

/// The hosts of a command, by name. A host that has not answered has `None`.
pub(super) type NamedHosts<'a> = BTreeMap<&'a str, Option<Membership>>;

/// Returns the cluster to continue. Only one that was `founded` from this machine counts.
pub(super) fn continued_cluster(founded: &[FoundedCluster], hosts: &NamedHosts<'_>) -> Option<KeyId> {
    let was_named = |cluster: &FoundedCluster, name: &str| cluster.hosts.iter().any(|host| host == name);
    // A list of new hosts with one member among them is more likely a mistake than a repeat.
    let mut repeated = founded.iter().filter(|cluster| {
        hosts.contains_key(cluster.first_host.as_str())
            || hosts.iter().all(|(name, found)| *found != Some(Membership::Free) || was_named(cluster, name))
    });
    let has_member = |cluster: &&FoundedCluster| hosts.values().any(|found| *found == Some(Membership::Of(cluster.id)));
    // A second cluster on the remaining hosts could never merge with that of the silent ones.
    let may_have_member = |cluster: &&FoundedCluster| {
        let is_removed = hosts.get(cluster.first_host.as_str()).is_some_and(Option::is_some);
        !is_removed && hosts.iter().any(|(name, found)| found.is_none() && was_named(cluster, name))
    };
    repeated.clone().find(has_member).or_else(|| repeated.find(may_have_member)).map(|cluster| cluster.id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_repeat_continues_a_cluster() {
        let founded = [FoundedCluster {
            id: KeyId(1),
            first_host: "a".to_owned(),
            hosts: ["a", "b", "c"].map(str::to_owned).into(),
        }];
        let [own, other, free] = [Membership::Of(KeyId(1)), Membership::Of(KeyId(2)), Membership::Free].map(Some);
        for (case, hosts, is_repeat) in [
            ("a corrected name", [("a", own), ("d", free)], true),
            ("other aliases", [("x", own), ("y", own)], true),
            ("the first host is left out", [("b", own), ("c", free)], true),
            ("the only member is down", [("a", None), ("b", free)], true),
            ("the first host was wiped", [("a", free), ("b", own)], true),
            ("all hosts were wiped", [("a", free), ("b", free)], false),
            ("a member among new hosts", [("c", own), ("d", free)], false),
            ("a cluster of another user", [("a", other), ("b", other)], false),
            ("new hosts", [("d", None), ("e", free)], false),
        ] {
            assert_eq!(continued_cluster(&founded, &hosts.into()).is_some(), is_repeat, "{case}");
        }
    }
}

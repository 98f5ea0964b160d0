//! Tells operators which silent members have a successor, as after the reinstallation of a machine.

use flockwork_model::id::NodeId;
use flockwork_model::member::{ClusterView, Member};

use super::company::Company;
use crate::cluster::successors::{is_replaced, possible_successor};
use crate::state_reason::Names;

/// Says of each of the `silent` members that it is down or suspect, or was replaced.
pub(super) fn describe_silence(view: &ClusterView, company: &Company, silent: &[NodeId]) -> String {
    let names = Names(view);
    let (replaced, others): (Vec<NodeId>, Vec<NodeId>) =
        silent.iter().copied().partition(|node| is_replaced(view, *node));
    let mut parts = Vec::new();
    let (suspect, down): (Vec<NodeId>, Vec<NodeId>) =
        others.iter().copied().partition(|node| view.get(node).is_some_and(Member::is_live));
    for (nodes, state) in [(down, "down"), (suspect, "suspect")] {
        if !nodes.is_empty() {
            parts.push(format!("{} {state}: off, or cut off", names.with_verb(&nodes, "is", "are")));
        }
    }
    if let [node] = others.as_slice()
        && let Some(new) = possible_successor(view, *node, |new| company.ran_together(*node, new))
    {
        parts.push(format!("if it was replaced by {}, run {}", new.name, forget_command(view, &others)));
    }
    if !replaced.is_empty() {
        let subject = names.with_verb(&replaced, "was", "were");
        parts.push(format!("{subject} replaced: run {}", forget_command(view, &replaced)));
    }
    parts.join("; ")
}

/// For `forget`, a name means the member that is absent. If several are, only the id tells them apart.
fn forget_command(view: &ClusterView, nodes: &[NodeId]) -> String {
    let word = |node: &NodeId| {
        let name = Names(view).of(*node);
        let is_meant = |member: &&Member| !member.is_live() && member.info.name == name;
        if view.values().filter(is_meant).count() == 1 { name } else { node.to_string() }
    };
    let words: Vec<String> = nodes.iter().map(word).collect();
    format!("`flockwork forget {}`", words.join(" "))
}

#[cfg(test)]
mod tests {
    use flockwork_model::member::MemberState::{self, Alive, Down, Left, Suspect};
    use flockwork_model::member::NodeInfo;
    use flockwork_model::time::Moment;

    use super::*;

    fn view_of(members: &[(&str, MemberState)]) -> ClusterView {
        let mut view = ClusterView::new();
        for (id, (name, state)) in (1..).zip(members) {
            let info = NodeInfo { name: (*name).to_owned(), ..NodeInfo::sample(id) };
            view.insert(info.node, Member { info, state: *state, since: Moment::START });
        }
        view
    }

    fn words_on_first(members: &[(&str, MemberState)]) -> String {
        describe_silence(&view_of(members), &Company::default(), &[NodeId(1)])
    }

    #[test]
    fn node_that_ran_beside_the_silent_one_is_no_successor() {
        let mut company = Company::default();
        company.handle_view(Moment::START, &view_of(&[("b", Alive), ("b-00000002", Alive)]), NodeInfo::sample(1).ring);
        let view = view_of(&[("b", Down), ("b-00000002", Alive)]);
        assert_eq!(describe_silence(&view, &company, &[NodeId(1)]), "b is down: off, or cut off");
    }

    #[test]
    fn advised_command_is_one_that_forget_accepts() {
        assert_eq!(words_on_first(&[("b", Down), ("b", Alive)]), "b was replaced: run `flockwork forget b`");
        assert!(words_on_first(&[("b", Down), ("b", Left), ("b", Alive)]).ends_with("forget 00000001`"));
        assert_eq!(words_on_first(&[("b", Suspect), ("b", Alive)]), "b is suspect: off, or cut off");
    }

    #[test]
    fn same_host_name_alone_proves_no_replacement() {
        assert_eq!(
            words_on_first(&[("b", Down), ("b-00000002", Alive)]),
            "b is down: off, or cut off; if it was replaced by b-00000002, run `flockwork forget b`"
        );
    }
}

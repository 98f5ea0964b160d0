use std::time::Duration;

use flockwork_model::id::NodeId;
use flockwork_model::job::StopKind;
use flockwork_model::wire::Message;

use super::Retention;
use super::seals::handle_check;
use crate::parts::base::Base;
use crate::parts::testing::{JOB, ME, NOW, OTHER, after, base_with, commit, config, messages, record};

fn with_ended_job(others: &[NodeId]) -> (Retention, Base) {
    let mut base = base_with(others);
    base.replica.stop_job(&base.cluster, NOW, JOB, StopKind::Cancelled, String::new(), false);
    (Retention::new(NOW, ME, &config(), base.replica.records()), base)
}

#[test]
fn a_record_is_sealed_when_the_other_replica_has_agreed_twice() {
    let (mut retention, mut base) = with_ended_job(&[OTHER]);
    for (minute, agrees) in [(1, false), (2, true), (3, true)] {
        assert!(!record(&base).is_final());
        let now = after(Duration::from_mins(minute));
        retention.ask_for_agreement(&mut base, now);
        let [Message::Check { round, .. }] = messages(&mut base)[..] else { panic!("no question") };
        retention.handle_checked(&mut base, now, OTHER, round, &[agrees]);
    }
    assert!(record(&base).is_final());
}

#[test]
fn a_replica_agrees_only_to_a_version_on_its_disk() {
    let (_, mut base) = with_ended_job(&[OTHER]);
    let versions = [(JOB, record(&base).version())];
    handle_check(&mut base, OTHER, 1, &versions);
    commit(&mut base.replica, &base.cluster);
    handle_check(&mut base, OTHER, 2, &versions);
    let answers = [Message::Checked { round: 1, same: vec![false] }, Message::Checked { round: 2, same: vec![true] }];
    assert_eq!(messages(&mut base), answers);
}

//! Checks the order of the timeouts that depend on each other, for each profile with 3, 32 and 200 nodes.

use flockwork_model::config::{Profile, Timing};
use flockwork_model::scale::Scale;
use flockwork_model::sharing::DEFAULT_STOP_GRACE;
use flockwork_model::timeouts::*;

/// Calls `check` with the configured timings, those for the size of the cluster, and the number of members.
fn for_each_cluster(check: impl Fn(&Timing, &Timing, u32)) {
    for profile in [Profile::Local, Profile::Lan, Profile::Wan] {
        for members in [3, 32, 200] {
            println!("{profile:?} with {members} nodes");
            let configured = Timing::of(profile);
            check(&configured, &Scale(members as usize).timing(&configured), members);
        }
    }
}

#[test]
fn exclusive_job_ends_before_it_starts_elsewhere() {
    assert!(LEASE_RENEWAL_INTERVAL * 2 < LEASE_TIMEOUT, "one missed renewal ends no pod");
    assert!(EXCLUSIVE_START_TIMEOUT < LEASE_TIMEOUT);
    assert!(LEASE_TIMEOUT < POD_STOP_TIMEOUT);
    assert!(DEFAULT_STOP_GRACE <= MAX_EXCLUSIVE_STOP_GRACE);
    assert!(MAX_EXCLUSIVE_STOP_GRACE < POD_STOP_TIMEOUT);
    for_each_cluster(|_, timing, members| {
        let start = exclusive_start_delay(timing, members);
        let cut_noticed = timing.probe_interval * (members - 1) + timing.probe_timeout + timing.suspicion_max;
        assert!(cut_noticed + MAX_EXCLUSIVE_STOP_GRACE < start, "the executor is cut off");
        assert!(cut_noticed + LEASE_TIMEOUT < start, "the executor freezes just before it notices the cut");
        assert!(EXCLUSIVE_START_TIMEOUT + LEASE_TIMEOUT < start, "the executor freezes after a late start");
    });
}

#[test]
fn check_of_a_path_outlasts_the_search_for_a_relay() {
    for_each_cluster(|configured, _, members| {
        let round = path_check_round(configured, Scale(members as usize));
        let last_message = round * (PATH_CHECK_ROUNDS - 1);
        // If only large packets are lost, the call succeeds and the handshake fails.
        assert!(RELAY_SEARCH_TIME + LINK_HELLO_TIMEOUT < last_message);
    });
}

#[test]
fn client_tries_for_longer_than_a_node_needs_to_refuse() {
    for refusal in [GATHER_TIMEOUT, REQUEST_TIMEOUT, SUBMIT_TIMEOUT] {
        assert!(refusal < ANSWER_TIMEOUT);
        assert!(refusal <= BUSY_RETRY_TIMEOUT);
    }
    assert!(REQUEST_TIMEOUT < LONG_POLL_EXTRA_TIMEOUT);
    for_each_cluster(|_, timing, _| {
        assert!(timing.resend_after < GATHER_TIMEOUT, "a lost request is repeated");
        let one_owner = timing.acknowledge_within + timing.resend_after;
        assert!(one_owner * 2 < SUBMIT_TIMEOUT.min(FILE_TIMEOUT), "the next replica can answer for a silent owner");
    });
}

#[test]
fn member_is_down_before_gossip_drops_it() {
    for_each_cluster(|_, timing, _| assert!(timing.suspicion_max < FORGET_NODE_DELAY / 2));
}

#[test]
fn connection_for_calls_stays_open_while_the_other_end_counts_on_it() {
    assert!(CALL_IDLE_TIMEOUT + LINK_WRITE_TIMEOUT < CALL_SILENCE_TIMEOUT, "a slow call on an idle connection arrives");
    assert!(CALL_WORKING_INTERVAL * 2 < CALL_SILENCE_TIMEOUT, "one late reply ends no call");
}

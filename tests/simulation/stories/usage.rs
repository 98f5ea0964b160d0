//! Tests that the usage counters have the time that pods really ran.
//!
//! The meters are those of the Peers. The story does the work of `node/usage.rs`: the files and the calls.

use std::collections::BTreeMap;
use std::time::Duration;

use flockwork_model::daily_usage::PageBytes;
use flockwork_model::spec::Spec;
use flockwork_model::time::Timestamp;
use flockwork_protocol::usage::{SAVE_INTERVAL, UsageLedger, UsageTotals};

use super::cluster_of;
use flockwork_simulation::pods::work;
use flockwork_simulation::world::{Options, World};

const NODES: usize = 4;
const PEOPLE: [&str; 2] = ["ana", "bo"];

#[derive(Default)]
struct Stores {
    ledgers: [UsageLedger; NODES],
    files: [BTreeMap<Timestamp, PageBytes>; NODES],
    writes_and_calls: usize,
}

impl Stores {
    fn run(&mut self, world: &mut World, intervals: u32) {
        for _ in 0..intervals {
            world.run_unchecked_for(SAVE_INTERVAL);
            for node in world.up() {
                self.save_and_copy(world, node);
            }
        }
    }

    fn save_and_copy(&mut self, world: &mut World, node: usize) {
        let now = world.local_now(node);
        let ledger = &mut self.ledgers[node];
        world.call(node, |peer| {
            for usage in peer.poll_usage(now) {
                ledger.handle_counted(usage);
            }
        });
        for (day, page) in ledger.poll_unsaved() {
            self.writes_and_calls += 1;
            self.files[node].insert(day, page.unwrap());
        }
        for partner in ledger.poll_partners(world.nodes[node].id, world.peer(node).unwrap().membership().view()) {
            match world.place_of(partner).filter(|partner| world.up().contains(partner)) {
                Some(partner) => self.compare(node, partner),
                None => self.ledgers[node].handle_failed_copy(),
            }
        }
    }

    fn compare(&mut self, caller: usize, partner: usize) {
        self.writes_and_calls += 1;
        let mut turn = self.ledgers[caller].opening();
        for node in [partner, caller, partner] {
            turn = self.ledgers[node].handle_exchange(&turn).unwrap();
        }
    }

    /// Kills a node between two saves. Returns the number of its pods.
    fn crash(&mut self, world: &mut World, node: usize) -> u32 {
        world.run_unchecked_for(SAVE_INTERVAL * 9 / 10);
        let pods = world.ledger.running().filter(|run| run.node == node).count();
        world.kill(node);
        self.ledgers[node] = UsageLedger::default();
        for page in self.files[node].values() {
            assert!(self.ledgers[node].load(page.clone()));
        }
        pods as u32
    }
}

#[test]
#[ignore = ".ci/long"]
fn usage_of_three_days_lacks_at_most_one_save_interval_for_each_crashed_pod() {
    let retention = Duration::from_hours(1);
    let options = Options { is_leisurely: true, drift_ppm: 0, slots: 2, retention, ..Options::new(1, NODES) };
    let mut world = cluster_of(options);
    let mut stores = Stores::default();
    let mut crashed_pods = 0;
    let mut jobs = Vec::new();
    for shift in 0..6 {
        for person in PEOPLE.repeat(NODES) {
            jobs.push(world.submit(0, Spec { submitted_by: Some(person.to_owned()), ..work(3 * 3_600_000, 0) }));
        }
        stores.run(&mut world, 30);
        if shift % 2 == 0 {
            world.cut_off_for(&[1], SAVE_INTERVAL * 20);
        } else {
            let node = shift / 2 + 1;
            crashed_pods += stores.crash(&mut world, node);
            stores.run(&mut world, 10);
            // The last node is lost with its disk.
            if node < NODES - 1 {
                world.start(node);
            }
        }
        stores.run(&mut world, 400);
    }
    assert!(world.ledger.running().count() == 0 && crashed_pods > 0 && world.state(jobs[0]).is_none());
    let before = stores.writes_and_calls;
    stores.run(&mut world, 10);
    assert_eq!(stores.writes_and_calls, before, "idle nodes neither write nor call");

    for node in world.up().repeat(2) {
        stores.compare(0, node);
    }
    let totals = UsageTotals::of(&stores.ledgers[0].pages());
    assert_eq!(totals.days.len(), 3);
    let rounding = Duration::from_secs(1);
    let mut lost = Duration::ZERO;
    for person in PEOPLE {
        let is_theirs = |job| world.ledger.spec_of(job).unwrap().submitted_by.as_deref() == Some(person);
        let runs = world.ledger.runs.iter().filter(|run| is_theirs(run.job));
        let real: Duration = runs.filter_map(|run| run.ended?.checked_sub(run.started?)).sum();
        let days = || totals.days.values().filter_map(|people| people.get(person));
        let counted = Duration::from_millis(days().map(|counts| counts.slot_ms).sum());
        assert!(counted <= real + rounding, "{person}: {counted:?} of {real:?}");
        assert_eq!(days().map(|counts| counts.jobs).sum::<u64>(), (jobs.len() / PEOPLE.len()) as u64);
        lost += real.saturating_sub(counted);
    }
    assert!(lost <= SAVE_INTERVAL * crashed_pods, "{lost:?} for {crashed_pods} pods");
}

//! Runs the mixed day of a lab: services, jobs that wait for their own steps, sweeps with bad rows, and jobs for whole nodes.
//!
//! It checks that neither a hold nor a pause keeps a job from a slot that it may use.

use std::collections::BTreeMap;
use std::time::Duration;

use flockwork_model::array::Array;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::spec::Spec;

use super::checks::{SLACK, bid_of};
use super::{CHECK_INTERVAL, GPUS, HOUR, NODES};
use crate::network::short;
use crate::pods::work;
use crate::world::World;

const WORKING_DAY: Duration = Duration::from_hours(8);
const STEPS: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// It has no time limit, and runs for most of the day.
    Service,
    /// It ends when its steps have run, one after the other.
    Driver,
    Step {
        driver: ObjectId,
        number: usize,
    },
    Short,
    Sweep,
    Large,
}

#[derive(Debug, Default)]
struct Lab {
    open: BTreeMap<ObjectId, Kind>,
    /// Since when each job could have started on a node, while nothing has started there.
    could_start: BTreeMap<(ObjectId, usize), Duration>,
}

/// Returns when all jobs have ended, or after a violation.
pub fn run_day(world: &mut World) {
    (0..NODES).for_each(|node| world.start(node));
    let mut lab = Lab::default();
    while world.findings.violations.is_empty() && (world.now < WORKING_DAY || !lab.open.is_empty()) {
        world.run_for(CHECK_INTERVAL);
        let chances =
            [(Kind::Service, 0.6), (Kind::Driver, 1.0), (Kind::Short, 3.0), (Kind::Sweep, 0.4), (Kind::Large, 1.0)];
        for (kind, percent) in chances {
            if world.now < WORKING_DAY && world.rng.chance(percent) {
                lab.submit(world, kind);
            }
        }
        lab.follow_drivers(world);
        lab.check_idle_slots(world);
        world.check("no job starves", world.now < WORKING_DAY * 4, || format!("{:?}", lab.open));
    }
}

impl Lab {
    fn submit(&mut self, world: &mut World, kind: Kind) {
        let lasting = |seconds: u64| work(seconds * 1_000, 0);
        let mut spec = match kind {
            Kind::Service => lasting(5 * HOUR),
            Kind::Driver => lasting(999 * HOUR),
            Kind::Step { .. } => lasting(world.rng.number(300..HOUR)),
            Kind::Short => Spec { timeout: Some(Duration::from_secs(60)), ..lasting(5) },
            Kind::Large => Spec { slots: GPUS, ..lasting(HOUR) },
            Kind::Sweep => {
                let line = |row| {
                    if (32..52).contains(&row) {
                        "100 1".to_owned()
                    } else {
                        world.rng.number(900_000..1_800_000).to_string()
                    }
                };
                let array = Array { lines: (0..60).map(line).collect(), ..Array::default() };
                Spec { array: Some(Box::new(array)), command: vec!["work".into(), "{}".into()], ..Spec::default() }
            }
        };
        if let Kind::Step { driver, .. } = kind {
            spec.submitter_jobs = vec![driver];
        }
        self.open.insert(world.submit(0, spec), kind);
    }

    fn follow_drivers(&mut self, world: &mut World) {
        for (job, kind) in self.open.clone() {
            if kind == Kind::Driver && run_of(world, job).is_some() {
                self.open.remove(&job);
                self.submit(world, Kind::Step { driver: job, number: 1 });
            } else if world.state(job).is_some_and(JobState::is_terminal) {
                let Some(Kind::Step { driver, number }) = self.open.remove(&job) else { continue };
                if number < STEPS {
                    self.submit(world, Kind::Step { driver, number: number + 1 });
                } else if let Some(run) = run_of(world, driver) {
                    let node = world.ledger.runs[run].node;
                    world.pod_ends(node, world.process(node).unwrap().number, run, None);
                }
            }
        }
    }

    fn check_idle_slots(&mut self, world: &mut World) {
        let before = std::mem::take(&mut self.could_start);
        for node in 0..NODES {
            let running: Vec<_> = world.ledger.running().filter(|run| run.node == node).cloned().collect();
            if running.iter().map(|run| run.slots).sum::<u32>() == GPUS {
                continue;
            }
            let is_held = bid_of(world, node).is_some_and(|bid| bid.holder.is_some());
            let last_start = running.iter().filter_map(|run| run.started).max().unwrap_or_default();
            for (job, kind) in &self.open {
                let may_start = match kind {
                    Kind::Step { driver, .. } => !is_held || running.iter().any(|run| run.job == *driver),
                    // No long job has a time limit.
                    Kind::Short => true,
                    Kind::Large => running.is_empty(),
                    Kind::Service | Kind::Driver | Kind::Sweep => !is_held,
                };
                if may_start && waits(world, *job) {
                    let since = before.get(&(*job, node)).copied().unwrap_or(world.now).max(last_start);
                    self.could_start.insert((*job, node), since);
                    world.check("no capacity idles without a reason", (world.now - since).as_secs() <= SLACK, || {
                        format!("{kind:?} {} has fitted on n{node} since {since:?}", short(job.0))
                    });
                }
            }
        }
    }
}

fn run_of(world: &World, job: ObjectId) -> Option<usize> {
    world.ledger.live_runs().find(|run| world.ledger.runs[*run].job == job)
}

fn waits(world: &World, job: ObjectId) -> bool {
    let record = world.merged(job).unwrap();
    record.tasks.as_ref().map_or(record.state() == JobState::Pending, |count| count.tasks.pending > 0)
}

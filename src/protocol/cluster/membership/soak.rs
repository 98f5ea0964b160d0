//! Runs random faults against a simulated cluster, and checks the membership afterwards.
//!
//! The checks:
//! - A member is never declared down while at least two other members reach it.
//! - A healthy member is never declared down while other members are frozen or stalled.
//! - After the faults have ended, all views become correct within `CONVERGENCE_TIMEOUT`: running members are alive and
//!   stopped members are down.
//! - From then on, no running member is declared down.

use std::ops::Range;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};

use super::Rules;
use super::simulation::{HostId, Network, Process, World, ms, secs};

/// The number of members. The random seed chooses it.
const MEMBER_COUNTS: Range<u64> = 5..16;
/// The time until all views must be correct after the last fault. It covers the full grace period of a restarted node
/// with the worst local health.
const CONVERGENCE_TIMEOUT: Duration = secs(40);

/// Checks that no running member was declared down.
///
/// # Errors
/// Names each wrong decision: the node, the member and the time.
pub fn check_no_false_downs(world: &World) -> Result<(), String> {
    check_no_false_downs_of(world, |_| true)
}

fn check_no_false_downs_of(world: &World, counts: impl Fn(HostId) -> bool) -> Result<(), String> {
    let host_of = |node| world.hosts.iter().position(|host| host.id == node).expect("each member has a host");
    let wrong = world.false_downs().into_iter().filter(|down| counts(host_of(down.about)));
    let describe =
        |down: &super::simulation::Down| format!("n{} declared {} down at {:?}", down.by, down.about, down.at);
    let all: Vec<String> = wrong.map(describe).collect();
    if all.is_empty() { Ok(()) } else { Err(format!("running members were declared down: {}", all.join(", "))) }
}

/// Runs random faults by `seed` in a cluster whose members follow `rules`. `plant` can add a fault to the network
/// first.
///
/// # Errors
/// The first failed check.
pub fn soak(seed: u64, rules: Rules, plant: impl FnOnce(&mut Network)) -> Result<(), String> {
    let members = (MEMBER_COUNTS.start + seed % (MEMBER_COUNTS.end - MEMBER_COUNTS.start)) as usize;
    let mut world = World::running_by(seed, members, rules);
    plant(&mut world.network);
    let mut rng = StdRng::seed_from_u64(seed ^ 0x5eed);
    run_with_broken_links(&mut world, &mut rng)?;
    run_with_unhealthy_members(&mut world, &mut rng)?;
    run_with_random_faults(&mut world, &mut rng);
    end_all_faults(&mut world, &mut rng);
    world.run_until_agreed(CONVERGENCE_TIMEOUT)?;
    world.downs.clear();
    world.run(secs(10));
    check_no_false_downs(&world)?;
    world.run_until_agreed(secs(5)).map(|_| ())
}

/// Disconnects one member from most others, and blocks some links in one direction. Each member still reaches at least
/// two others, so a member that is declared down is an error.
fn run_with_broken_links(world: &mut World, rng: &mut StdRng) -> Result<(), String> {
    let count = world.hosts.len();
    let isolated = rng.random_range(0..count);
    let reached_by = rng.random_range(2..=count / 2);
    let cut_off = (0..count).filter(|host| *host != isolated).sample(rng, count - 1 - reached_by);
    world.cut(&[isolated], &cut_off, true);
    for _ in 0..count / 4 {
        let (from, to) = (rng.random_range(0..count), rng.random_range(0..count));
        if from != isolated && to != isolated {
            world.cut_one_way(from, to, true);
        }
    }
    world.run(secs(20));
    check_no_false_downs(world)?;
    world.network.cuts.clear();
    Ok(())
}

/// Freezes and stalls a third of the members repeatedly. A healthy member that is declared down is an error.
fn run_with_unhealthy_members(world: &mut World, rng: &mut StdRng) -> Result<(), String> {
    let count = world.hosts.len();
    let unhealthy = (0..count).sample(rng, count / 3);
    let end = world.now + secs(20);
    while world.now < end {
        world.run(ms(rng.random_range(50..1_500)));
        let host = unhealthy[rng.random_range(0..unhealthy.len())];
        match (&world.hosts[host].process, world.is_stalled(host)) {
            (Process::Frozen(..), _) => world.thaw(host),
            (_, true) => world.resume(host),
            (Process::Running(_) | Process::Off, false) if rng.random_bool(0.5) => world.freeze(host),
            (Process::Running(_) | Process::Off, false) => world.stall(host),
        }
    }
    check_no_false_downs_of(world, |host| !unhealthy.contains(&host))
        .map_err(|wrong| format!("{wrong}; frozen and stalled members: {unhealthy:?}"))
}

fn run_with_random_faults(world: &mut World, rng: &mut StdRng) {
    let count = world.hosts.len();
    let end = world.now + secs(60);
    while world.now < end {
        world.run(ms(rng.random_range(100..4_000)));
        let host = rng.random_range(0..count);
        match rng.random_range(0..11) {
            0 | 1 => match world.hosts[host].process {
                Process::Running(_) => world.crash(host),
                Process::Off => world.start(host),
                Process::Frozen(..) => world.thaw(host),
            },
            2 | 3 if world.is_running(host) => world.freeze(host),
            4 => world.thaw(host),
            5 => world.cut_one_way(host, rng.random_range(0..count), true),
            6 => {
                let side = (0..count).sample(rng, count * 2 / 5);
                let rest: Vec<HostId> = (0..count).filter(|other| !side.contains(other)).collect();
                world.cut(&side, &rest, true);
            }
            7 => world.network.cuts.clear(),
            8 => world.network.loss_percent = rng.random_range(0..30),
            9 if world.is_running(host) => world.stall(host),
            10 => world.resume(host),
            _ => {}
        }
    }
}

/// Ends all network faults, freezes and stalls, and starts some of the stopped nodes.
fn end_all_faults(world: &mut World, rng: &mut StdRng) {
    world.network.cuts.clear();
    world.network.loss_percent = 0;
    for host in 0..world.hosts.len() {
        world.resume(host);
        match world.hosts[host].process {
            Process::Frozen(..) => world.thaw(host),
            Process::Off if rng.random_bool(0.5) => world.start(host),
            Process::Off | Process::Running(_) => {}
        }
    }
}

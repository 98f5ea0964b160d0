//! Runs very short processes one after the other in one slot, and reports their ends together.
//!
//! - A pod starts only when the process before it has ended.
//! - A sequence ends at the first pod that runs for longer than `MAX_POD_TIME`, or after `MAX_SEQUENCE_TIME`. The pods
//!   that have not started are postponed.
//! - Pods that have started are supervised and reported like all others.
//!
//! One thread starts all processes of a sequence. For single pods, three threads wake each other between two processes, and
//! each process displaces the node's code from the caches of the processor.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use parking_lot::Mutex;

use super::process::Spawned;
use crate::context::Core;
use crate::launch;
use crate::pod::Pod;
use crate::supervision::pod_deadlines::Cause;
use crate::supervision::run::run_pod;
use flockwork_io::clock;
use flockwork_model::pod::{PodEnd, PodStart};

/// How long a sequence waits for the end of one process. The output of the process is not read meanwhile.
const MAX_POD_TIME: Duration = Duration::from_millis(10);

/// How long a sequence starts pods. The end of its first pod is reported up to this much later.
const MAX_SEQUENCE_TIME: Duration = Duration::from_millis(80);

/// The pods of a sequence, except for the one that starts or runs.
#[derive(Default)]
struct Sequence {
    waiting: VecDeque<(Arc<Pod>, PodStart)>,
    begun: Vec<(Arc<Pod>, PodStart, Result<Spawned, PodEnd>)>,
}

/// Registers the pods, and starts them one after the other without blocking.
pub(crate) fn start(core: &Arc<Core>, starts: Vec<PodStart>) {
    let pods = starts.into_iter().filter_map(|start| Some((core.register(&start)?, start))).collect();
    core.tasks.spawn(run(Arc::clone(core), pods));
}

async fn run(core: Arc<Core>, mut waiting: VecDeque<(Arc<Pod>, PodStart)>) {
    let deadline = Instant::now() + MAX_SEQUENCE_TIME;
    let Some(first) = waiting.pop_front() else { return };
    let sequence = Arc::new(Mutex::new(Sequence { waiting, begun: Vec::new() }));
    let mut starting = tokio::task::spawn_blocking({
        let (core, sequence) = (Arc::clone(&core), Arc::clone(&sequence));
        move || start_in_turn(&core, first, &sequence, deadline)
    });
    if tokio::time::timeout_at(deadline.into(), &mut starting).await.is_err() {
        // A start can wait for a file system. The other pods must not wait with it.
        conclude(&core, &sequence);
        let _ = starting.await;
    }
    conclude(&core, &sequence);
}

/// Starts `first`, and then the waiting pods until one of them takes too long. Blocks.
fn start_in_turn(core: &Core, first: (Arc<Pod>, PodStart), sequence: &Mutex<Sequence>, deadline: Instant) {
    let mut next = Some(first);
    while let Some((pod, start)) = next {
        let begun = run_briefly(core, &pod, &start);
        let may_continue = begun.as_ref().is_ok_and(|spawned| spawned.has_exited) && Instant::now() < deadline;
        let mut sequence = sequence.lock();
        sequence.begun.push((pod, start, begun));
        next = sequence.waiting.pop_front_if(|_| may_continue);
    }
}

/// Starts the process of a pod, and waits up to [`MAX_POD_TIME`] for its end. Blocks.
fn run_briefly(core: &Core, pod: &Pod, start: &PodStart) -> Result<Spawned, PodEnd> {
    if pod.stop.is_cancelled() {
        return Err(Cause::Stopped.before_start());
    }
    let mut spawned = launch::spawn(core, pod, start, None, None)?;
    pod.session.mark_started();
    spawned.wait_briefly(MAX_POD_TIME);
    if spawned.has_exited {
        let _ = pod.facts.ended_at.set(clock::wall());
    }
    Ok(spawned)
}

/// Postpones the pods that wait, and begins to supervise those that have started.
fn conclude(core: &Arc<Core>, sequence: &Mutex<Sequence>) {
    let Sequence { waiting, begun } = std::mem::take(&mut *sequence.lock());
    for (pod, PodStart { key, .. }) in waiting {
        core.registry.postpone(&pod, key);
    }
    // With one task for all pods, the node's loop gets their ends in one round.
    let pods = begun.into_iter().map(|(pod, start, begun)| run_pod(Arc::clone(core), pod, start, Some(begun)));
    core.tasks.spawn(join_all(pods));
}

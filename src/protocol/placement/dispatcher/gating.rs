//! Feeds the [memory gates](crate::placement::memory_gates) of this node, and keeps jobs from starting at a full one.
//!
//! The node refuses an offer at a full gate, and names its gates in the answer and in its gossip. So owners stop offering.

use std::time::Duration;

use flockwork_model::crowding::{GateRoom, MemoryKill, Program};
use flockwork_model::id::{AttemptKey, NodeId, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::load::{OtherUse, SPARE_MEMORY_DIVISOR};
use flockwork_model::member::NodeInfo;
use flockwork_model::pod::{PodsSample, Shortage};

use super::{Action, Context, Dispatcher};
use crate::lifecycle::PodState;
use crate::placement::memory_gates::ProgramUse;
use crate::placement::own_use::OwnUse;
use crate::sabotage::Bug;

/// A pod that has ended this shortly before a victim may still have had its memory at the kill.
const REPORT_DELAY: Duration = Duration::from_secs(2);

impl Dispatcher {
    /// Handles a measurement of other programs, and of this node's pods.
    pub(crate) fn handle_measurement(&mut self, cx: &Context<'_>, others: OtherUse, sample: &PodsSample) {
        self.own_use = OwnUse::of(sample, &self.reservations, &cx.me.capacity);
        let measured = OtherUse {
            undeclared_bytes: self.own_use.undeclared_bytes(),
            excess_cpu_permille: self.own_use.excess_cpu_permille(),
            are_jobs_idle: self.own_use.are_all_idle(cx.pods.iter().count()),
            ..others
        };
        self.other_use.handle_measurement(measured, cx.me.capacity.memory.bytes);
        let uses: Vec<(Program, ProgramUse)> =
            self.memory_gates.programs().map(|program| (program, self.use_of(cx, program))).collect();
        let use_of = |program| uses.iter().find(|(of, _)| *of == program).map(|(_, used)| *used).unwrap_or_default();
        let (now, slots) = (cx.now.moment, cx.me.capacity.slots);
        if !self.sabotage.has(Bug::KeepGateClosed) {
            self.memory_gates.handle_sample(now, sample.available_bytes, slots, measured.are_jobs_idle, use_of);
        }
        self.scheduler.is_due |= !uses.is_empty();
        if self.memory_gates.has_swapped(now, sample) {
            self.handle_swapping(cx, sample.total_bytes);
        }
    }

    /// Lowers the gate of the largest job. Only a preemptible job is stopped, because the others may still succeed, however slowly.
    fn handle_swapping(&mut self, cx: &Context<'_>, total_bytes: u64) {
        let largest = self.own_use.jobs().max_by_key(|(_, used)| used.undeclared_bytes);
        let Some((job, used)) = largest else { return };
        let Some(program) = self.program_of_occupant(cx, job) else { return };
        if self.own_use.undeclared_bytes() < total_bytes / SPARE_MEMORY_DIVISOR {
            // Other programs are the cause.
            return;
        }
        let running = self.jobs_of(cx, program).count() as u32;
        let limit = self.memory_gates.limit(program).unwrap_or(running).min(running).saturating_sub(1).max(1);
        self.memory_gates.close(cx.now.moment, program, limit, used.peak_bytes);
        let stoppable = self.preemptible_pods(cx).filter(|(key, ..)| {
            cx.pods.state(key.claim) == PodState::Running && self.program_of_occupant(cx, key.job) == Some(program)
        });
        let newest = stoppable.max_by_key(|(_, pod, _)| pod.saved_at).map(|(key, ..)| key);
        if running > limit {
            self.actions.extend(newest.map(Action::Relieve));
        }
    }

    /// Closes the gate for the program of a pod that has met a kill. Its slot must still be taken, or the next job would start.
    pub(crate) fn handle_shortage(
        &mut self,
        cx: &Context<'_>,
        key: AttemptKey,
        record: &Job,
        shortage: Shortage,
    ) -> Option<MemoryKill> {
        let (program, victim) = (Program::of(record)?, cx.pods.get(key.claim)?);
        let room_bytes = shortage.available_bytes.saturating_add(shortage.neighbours_bytes.unwrap_or(0));
        let has_large_neighbours =
            shortage.neighbours_bytes.is_none_or(|bytes| bytes > room_bytes / SPARE_MEMORY_DIVISOR);
        let had_neighbour = self.last_end > victim.decided && cx.now.moment.since(self.last_end) < REPORT_DELAY;
        let jobs = if has_large_neighbours || had_neighbour { cx.pods.iter().count().max(2) as u32 } else { 1 };

        let was_killed = |job: ObjectId| {
            let mut pods = cx.pods.iter().filter(|other| other.job == job).filter_map(|other| cx.pods.get(other.claim));
            job == key.job || pods.any(|pod| pod.memory_kill.is_some())
        };
        let survivors = self.jobs_of(cx, program).filter(|job| !was_killed(*job)).count() as u32;
        let has_other_programs = cx.pods.iter().any(|other| self.program_of_occupant(cx, other.job) != Some(program));
        let limit = if survivors == 0 && has_large_neighbours && has_other_programs {
            0
        } else {
            // A job that is killed again and again is larger than its neighbours. It must get the memory before its last attempt.
            let halvings = record.memory_kills().count().saturating_sub(1) as u32;
            survivors.checked_shr(halvings).unwrap_or(0).max(1)
        };
        // A measurement may have missed the victim's peak, but its end has freed that memory.
        self.memory_gates.close(cx.now.moment, program, limit, shortage.peak_bytes.max(shortage.available_bytes));
        Some(MemoryKill { jobs, limit, room_bytes })
    }

    fn program_of_occupant(&self, cx: &Context<'_>, job: ObjectId) -> Option<Program> {
        match self.occupants.get(&job).and_then(|occupant| occupant.program) {
            Some(program) => Some(program),
            None => Program::of(&cx.records.get(job)?.record()),
        }
    }

    /// The jobs of a program that have capacity of this node.
    fn jobs_of(&self, cx: &Context<'_>, program: Program) -> impl Iterator<Item = ObjectId> {
        let jobs = self.reservations.parts().into_iter().map(|(job, _)| job);
        jobs.filter(move |job| self.program_of_occupant(cx, *job) == Some(program))
    }

    fn use_of(&self, cx: &Context<'_>, program: Program) -> ProgramUse {
        let mut sum = ProgramUse { jobs: self.jobs_of(cx, program).count() as u32, ..ProgramUse::default() };
        for (_, used) in self.own_use.jobs().filter(|(job, _)| self.program_of_occupant(cx, *job) == Some(program)) {
            sum.memory_bytes += used.memory_bytes;
            sum.peak_bytes = sum.peak_bytes.max(used.peak_bytes);
        }
        sum
    }

    /// Returns how many further jobs of a program a node takes, or `None` if it has no gate for them.
    pub(super) fn gate_room(&self, cx: &Context<'_>, node: NodeId, program: Program) -> Option<u32> {
        if node != cx.me.node {
            let room = GateRoom::on(&cx.view.get(&node)?.info, program)?;
            return Some(room.saturating_sub(self.scheduler.unanswered_by(node) as u32));
        }
        let limit = self.memory_gates.limit(program)?;
        let is_empty = self.reservations.jobs().next().is_none();
        Some(if is_empty { limit.max(1) } else { limit.saturating_sub(self.jobs_of(cx, program).count() as u32) })
    }

    /// Whether a job of any owner meets a full gate on this node.
    pub(super) fn is_gated_here(&self, cx: &Context<'_>, program: Option<Program>) -> bool {
        program.is_some_and(|program| self.gate_room(cx, cx.me.node, program) == Some(0))
    }

    pub(super) fn gates_to_report(&self, cx: &Context<'_>) -> Vec<GateRoom> {
        let room = |program| Some(GateRoom { program, jobs: self.gate_room(cx, cx.me.node, program)? });
        self.memory_gates.programs().filter_map(room).collect()
    }

    /// How many such jobs a node runs at a time now, by its capacity and its gate. The caller knows of `running` ones there.
    pub(super) fn jobs_at_once(&self, cx: &Context<'_>, record: &Job, node: &NodeInfo, running: u32) -> u32 {
        let by_capacity = 1_000 / record.need().permille_of(&node.capacity).clamp(1, 1_000);
        let by_slots = node.capacity.slots / record.spec().slots.max(1);
        let by_gate = Program::of(record).and_then(|program| {
            if node.node == cx.me.node {
                self.memory_gates.limit(program)
            } else {
                Some(GateRoom::on(node, program)?.saturating_add(running))
            }
        });
        by_slots.min(by_capacity as u32).min(by_gate.unwrap_or(u32::MAX))
    }

    /// Divides the CPUs of this node among as many such jobs as it can run at a time.
    pub(crate) fn threads_for(&self, cx: &Context<'_>, record: &Job) -> u32 {
        (cx.me.capacity.cpus.millis / 1_000 / self.jobs_at_once(cx, record, cx.me, 0).max(1)).max(1)
    }
}

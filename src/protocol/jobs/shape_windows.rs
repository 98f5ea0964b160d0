//! Chooses the next tasks of an array whose tasks require different nodes, so that a busy or absent node blocks no other.
//!
//! - Each shape has its own window of unfinished tasks, in proportion to the slots that can run it.
//! - A shape without a node gets one task. Its start tells the owner that a node has come.
//! - If `parallel` leaves too few places, they go first to tasks that can start, in the order of their numbers.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::time::Duration;

use flockwork_model::member::ClusterView;
use flockwork_model::shape::Shape;
use flockwork_model::spec::Spec;
use flockwork_model::time::Moment;

use super::task_shapes::task_shapes;

/// The slots are divided again after this time, because the labels of nodes can change while their sum stays.
const DIVISION_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct ShapeWindows {
    windows: Vec<Window>,
    /// The position in `windows` for the number of each task.
    window_of: BTreeMap<u32, usize>,
    /// When the slots were divided, and how many the cluster had then.
    divided: Option<(Moment, u64)>,
}

#[derive(Debug)]
struct Window {
    shape: Shape,
    /// The numbers of the tasks that may not exist yet.
    missing: VecDeque<u32>,
    unfinished: BTreeSet<u32>,
    /// How many of the tasks can run at once.
    slots: usize,
}

/// Why a window wants another task. The first is the most urgent.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Demand {
    IdleSlot,
    Spare,
    NoNode,
}

impl Window {
    fn demand(&self, size: usize) -> Option<Demand> {
        match self.unfinished.len() {
            count if count < self.slots => Some(Demand::IdleSlot),
            count if count < size => Some(Demand::Spare),
            0 => Some(Demand::NoNode),
            _ => None,
        }
    }
}

impl ShapeWindows {
    /// Returns `None` if all tasks fit on the same nodes.
    pub(super) fn of(array: &Spec) -> Option<Self> {
        let shapes = Some(task_shapes(array)).filter(|shapes| shapes.len() > 1)?;
        let (mut windows, mut window_of) = (Vec::new(), BTreeMap::new());
        for (at, (shape, numbers)) in shapes.into_iter().enumerate() {
            window_of.extend(numbers.iter().map(|number| (*number, at)));
            windows.push(Window { shape, missing: numbers.into(), unfinished: BTreeSet::new(), slots: 0 });
        }
        Some(Self { windows, window_of, divided: None })
    }

    /// Whether [`Self::update`] has divided the slots among the shapes that still lack tasks.
    pub(super) fn knows_members(&self) -> bool {
        self.divided.is_some()
    }

    pub(super) fn handle_task(&mut self, number: u32, has_ended: bool) {
        let Some(&at) = self.window_of.get(&number) else { return };
        let window = &mut self.windows[at];
        if has_ended {
            window.unfinished.remove(&number);
        } else {
            window.unfinished.insert(number);
        }
    }

    /// Divides the slots of each member among the shapes that fit there. `unfinished` has the numbers of the tasks that exist.
    pub(super) fn update(
        &mut self,
        now: Moment,
        view: &ClusterView,
        slots: u64,
        unfinished: impl Iterator<Item = u32>,
    ) {
        if self.divided.is_some_and(|(at, known)| known == slots && now.since(at) < DIVISION_INTERVAL) {
            return;
        }
        self.divided = Some((now, slots));
        for window in &mut self.windows {
            window.slots = 0;
            window.unfinished.clear();
        }
        unfinished.for_each(|number| self.handle_task(number, false));
        for member in view.values() {
            let fitting: Vec<&mut Window> = self
                .windows
                .iter_mut()
                .filter(|window| !window.missing.is_empty() && window.shape.fits(member))
                .collect();
            let shapes = fitting.len();
            for window in fitting {
                let at_once = member.info.capacity.slots / window.shape.need.slots.max(1);
                window.slots += (at_once as usize).div_ceil(shapes);
            }
        }
    }

    /// Yields the numbers of the tasks to create, and counts each as unfinished. `size` is that of all windows together.
    pub(super) fn next_tasks(
        &mut self,
        size: usize,
        from_end: bool,
        exists: impl Fn(u32) -> bool,
    ) -> impl Iterator<Item = u32> {
        let all_slots = self.windows.iter().map(|window| window.slots).sum::<usize>().max(1);
        let size_of = move |window: &Window| (size * window.slots).div_ceil(all_slots).max(window.slots);
        let entry = move |at: usize, window: &Window| {
            let order = if from_end { u32::MAX - *window.missing.back()? } else { *window.missing.front()? };
            Some(Reverse((window.demand(size_of(window))?, order, at)))
        };
        let mut wanting = BinaryHeap::new();
        for (at, window) in self.windows.iter().enumerate() {
            // New tasks share commits and pushes if they are created only when half of the spare ones have started.
            if window.unfinished.len() <= size_of(window).midpoint(window.slots) {
                wanting.extend(entry(at, window));
            }
        }
        std::iter::from_fn(move || {
            loop {
                let Reverse((_, _, at)) = wanting.pop()?;
                let window = &mut self.windows[at];
                let number = if from_end { window.missing.pop_back() } else { window.missing.pop_front() }?;
                let is_new = !exists(number);
                if is_new {
                    window.unfinished.insert(number);
                }
                if window.missing.is_empty() {
                    self.divided = None;
                }
                wanting.extend(entry(at, window));
                if is_new {
                    return Some(number);
                }
            }
        })
    }
}

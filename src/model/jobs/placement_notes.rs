//! `PlacementNote` tells users what the owner of an array has learnt from its tasks.
//!
//! The owner stores the notes in the record of the array. So they outlast the array, and waiting commands get them with its counts.

use crdts::CmRDT;
use serde::{Deserialize, Serialize};

use crate::id::Dot;
use crate::job::Job;
use crate::merging::Revised;
use crate::notes::OptionNames;

/// A node has run out of memory, and runs fewer tasks.
pub const OUT_OF_MEMORY: &str = "out_of_memory";
/// The advice that follows a note about [`OUT_OF_MEMORY`].
pub const RESERVE_MEMORY: &str = "reserve_memory";
/// Tasks wait now, although a node has room for them.
pub const AVOIDED_NODE: &str = "avoided_node";
pub const FAILING_NODE: &str = "failing_node";
pub const SLOW_NODE: &str = "slow_node";
/// A task that still runs has taken much longer than the others.
pub const SLOW_TASK: &str = "slow_task";

/// A fact that the cluster has learnt from the tasks of an array.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PlacementNote {
    /// One of `out_of_memory`, `reserve_memory`, `failing_node` and `slow_node`, which stay, or `avoided_node` and `slow_task`,
    /// which end with their cause. Later versions may add kinds.
    pub kind: String,
    /// The note, for people.
    pub text: String,
}

impl PlacementNote {
    pub fn new(kind: &str, text: String) -> Self {
        Self { kind: kind.to_owned(), text }
    }

    fn stays(&self) -> bool {
        [OUT_OF_MEMORY, RESERVE_MEMORY, FAILING_NODE, SLOW_NODE].contains(&self.kind.as_str())
    }
}

/// Returns the notes as a client with these options shows them. The advice about memory continues the note that it belongs to.
pub fn worded(notes: &[PlacementNote], options: &OptionNames) -> Vec<PlacementNote> {
    let (advice, mut facts): (Vec<_>, Vec<_>) = notes.iter().cloned().partition(|note| note.kind == RESERVE_MEMORY);
    if options.memory.is_some()
        && let Some(advice) = advice.first()
        && let Some(kills) = facts.iter_mut().find(|note| note.kind == OUT_OF_MEMORY)
    {
        kills.text = format!("{}. {}", kills.text, advice.text);
    }
    facts
}

impl Job {
    pub fn placement_notes(&self) -> &[PlacementNote] {
        self.placement_notes.as_ref().map_or(&[], |notes| &notes.value)
    }

    /// Stores the present notes of an array. Earlier notes of a lasting kind stay, because a new owner does not know them.
    pub fn set_placement_notes(&mut self, dot: Dot, mut notes: Vec<PlacementNote>) {
        for earlier in self.placement_notes().iter().filter(|note| note.stays()) {
            if notes.iter().all(|note| note.kind != earlier.kind) {
                notes.push(earlier.clone());
            }
        }
        notes.sort_by(|one, other| one.kind.cmp(&other.kind));
        if notes != self.placement_notes() && !self.is_final() {
            Revised::set(&mut self.placement_notes, notes);
            self.clock.apply(dot.into());
        }
    }
}

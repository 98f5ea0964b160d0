//! `Writers` names the entries of vector clocks, so that a label means the same in all clocks of one answer.

use std::collections::BTreeMap;

use crate::jobs::reason::Names;
use flockwork_model::id::{Actor, Clock};

#[derive(Debug)]
pub(super) struct Writers(Vec<(Actor, String)>);

impl Writers {
    /// Writers with one name, such as two starts of a node, are numbered.
    pub(super) fn of<'a>(clocks: impl Iterator<Item = &'a Clock>, names: Names<'_>) -> Self {
        let mut writers: Vec<Actor> = clocks.flat_map(|clock| clock.dots.keys().copied()).collect();
        writers.sort_by_key(|writer| (writer.generation, writer.node));
        writers.dedup();
        let mut uses: BTreeMap<String, u32> = BTreeMap::new();
        let mut labels = Vec::new();
        for writer in writers {
            let name = names.of(writer.node);
            let number = uses.entry(name.clone()).or_default();
            *number += 1;
            labels.push((writer, if *number == 1 { name } else { format!("{name}#{number}") }));
        }
        Self(labels)
    }

    pub(super) fn by_name(&self, clock: &Clock) -> BTreeMap<String, u64> {
        self.0.iter().filter_map(|(writer, label)| Some((label.clone(), *clock.dots.get(writer)?))).collect()
    }
}

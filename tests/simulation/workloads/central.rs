//! Schedules a workload as an ideal central scheduler with EASY backfilling does: in the order of arrival, on the fullest nodes.

use super::{GPUS, NODES, Row};

/// The jobs on one node, with their starts.
#[derive(Debug, Clone, Default)]
pub(super) struct Timeline<'a>(pub(super) Vec<(u64, &'a Row)>);

impl Timeline<'_> {
    /// The GPUs that are free at this time by the time limits.
    pub(super) fn free_at(&self, time: u64) -> u32 {
        GPUS.saturating_sub(
            self.0.iter().filter(|(start, row)| start + row.limit > time).map(|(_, row)| row.gpus).sum(),
        )
    }

    /// When so many GPUs are free at the latest.
    pub(super) fn fits_by(&self, now: u64, gpus: u32) -> u64 {
        self.0
            .iter()
            .map(|(start, row)| start + row.limit)
            .chain([now])
            .filter(|time| self.free_at(*time) >= gpus)
            .min()
            .unwrap_or(now)
    }
}

/// Returns the start of each row.
pub fn starts(rows: &[Row]) -> Vec<u64> {
    let (mut starts, mut nodes) = (vec![None; rows.len()], vec![Timeline::default(); NODES]);
    let mut events: std::collections::BTreeSet<u64> = rows.iter().map(|row| row.submit).collect();
    while let Some(now) = events.pop_first() {
        nodes.iter_mut().for_each(|node| node.0.retain(|(start, row)| start + row.seconds > now));
        // For each node, the time and the GPUs that are promised to the first waiting job.
        let mut promised = [None; NODES];
        for (row, start) in rows.iter().zip(&mut starts).filter(|(row, start)| row.submit <= now && start.is_none()) {
            let delays = |node: usize| {
                promised[node]
                    .is_some_and(|(time, gpus)| now + row.limit > time && nodes[node].free_at(time) < gpus + row.gpus)
            };
            let mut best: Vec<usize> = (0..NODES).filter(|node| !delays(*node)).collect();
            best.sort_by_key(|node| (nodes[*node].fits_by(now, row.gpus), nodes[*node].free_at(now).max(row.gpus)));
            let Some(best) = best.get(..row.nodes) else { continue };
            let time = nodes[best[row.nodes - 1]].fits_by(now, row.gpus);
            if time == now {
                best.iter().for_each(|node| nodes[*node].0.push((now, row)));
                *start = Some(now);
                events.insert(now + row.seconds);
            } else if promised == [None; NODES] {
                best.iter().for_each(|node| promised[*node] = Some((time, row.gpus)));
            }
        }
    }
    starts.into_iter().flatten().collect()
}

//! Sums up a replay as figures, and draws it.

use std::fmt::{self, Write};

use super::{GPUS, HOUR, NODES, Row};
use crate::world::World;

pub const HEADER: &str = "hours      mean wait  8 GPUs: mean  longest  last end  utilization";

/// Times are hours. A large job takes whole nodes.
#[derive(Debug, Clone, Copy)]
pub struct Figures {
    pub mean_wait: f64,
    pub mean_wait_of_large: f64,
    pub longest_wait_of_large: f64,
    pub last_end: f64,
    pub utilization: f64,
}

impl Figures {
    pub fn of(rows: &[Row], starts: &[u64]) -> Self {
        let (all, hours) = (|| rows.iter().zip(starts), |seconds: u64| seconds as f64 / HOUR as f64);
        let waits =
            |gpus: u32| all().filter(move |(row, _)| row.gpus >= gpus).map(|(row, start)| hours(start - row.submit));
        let mean = |gpus| waits(gpus).sum::<f64>() / waits(gpus).count().max(1) as f64;
        let last_end = hours(all().map(|(row, start)| start + row.seconds).max().unwrap_or(0));
        let used = hours(rows.iter().map(|row| row.seconds * u64::from(row.gpus) * row.nodes as u64).sum());
        Self {
            mean_wait: mean(0),
            mean_wait_of_large: mean(GPUS),
            longest_wait_of_large: waits(GPUS).fold(0.0, f64::max),
            last_end,
            utilization: used / (last_end * NODES as f64 * f64::from(GPUS)),
        }
    }
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { mean_wait, mean_wait_of_large, longest_wait_of_large, last_end, utilization } = self;
        write!(
            f,
            "{mean_wait:11.2}{mean_wait_of_large:14.2}{longest_wait_of_large:9.2}{last_end:10.2}{:12.0}%",
            utilization * 100.0
        )
    }
}

/// Returns SVG with one line for each GPU, and time from left to right.
pub fn chart(world: &World) -> Result<String, fmt::Error> {
    let x = |seconds: u64| 60 + seconds * 720 / world.now.as_secs();
    let mut svg = String::from(
        r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 800 320" font-family="sans-serif" font-size="13">"#,
    );
    writeln!(svg, r#"<rect width="800" height="320" fill="white"/>"#)?;
    for node in 0..NODES {
        writeln!(svg, r#"<text x="6" y="{}">node {}</text>"#, node * 72 + 44, node + 1)?;
        let mut free_from = [0; GPUS as usize];
        for run in world.ledger.runs.iter().filter(|run| run.node == node) {
            let Some((start, spec)) = run.started.zip(world.ledger.spec_of(run.job)) else { continue };
            let (start, end, gpus) =
                (start.as_secs(), run.ended.unwrap_or(world.now).as_secs(), spec.gpus.millis / 1_000);
            let colour = if spec.nodes.is_some() {
                "#7b3294"
            } else if gpus == GPUS {
                "#e08214"
            } else {
                "#92b8d8"
            };
            for (gpu, free) in free_from.iter_mut().enumerate().filter(|(_, free)| **free <= start).take(gpus as usize)
            {
                *free = end;
                let (y, width) = (8 + node * 72 + gpu * 8, (x(end) - x(start)).saturating_sub(1));
                writeln!(svg, r#"<rect x="{}" y="{y}" width="{width}" height="7" fill="{colour}"/>"#, x(start))?;
            }
        }
    }
    let hours = world.now.as_secs() / HOUR;
    for hour in (0..=hours).step_by(hours as usize / 8 + 1) {
        writeln!(svg, r#"<text x="{}" y="310" text-anchor="middle">{hour} h</text>"#, x(hour * HOUR))?;
    }
    Ok(svg + "</svg>\n")
}

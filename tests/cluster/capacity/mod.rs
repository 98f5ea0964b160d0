//! Tests where and when jobs run if they compete for nodes.

mod avoidance;
mod gpus;
mod memory;
mod oom_victims;
mod placement;
mod queues;
mod scheduling;
mod sharing;
mod unequal;

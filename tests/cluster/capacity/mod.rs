//! Tests where and when jobs run if they compete for nodes.

mod gpus;
mod placement;
mod queues;
mod scheduling;
mod sharing;

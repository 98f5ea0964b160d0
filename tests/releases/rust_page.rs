//! The code that `rust.md` of the previous release shows outside of its examples. `examples.py` compiles this file.

use flockwork::{GuardProgram, Handle, HandlerContext, Handlers, JobState, Node, NodeOptions, OnPartition, Spec};

fn command() -> Spec {
    Spec { command: vec!["date".into()], on_partition: OnPartition::Pause, ..Spec::default() }
}

async fn start_with_leases(options: NodeOptions, handlers: Handlers) {
    let guard = GuardProgram::Program("flockwork".into(), vec!["pod-guard".into()]);
    let _ = Node::builder(options).handlers(handlers).guard(guard).start().await;
}

fn plain_fields(spec: Spec, mut options: NodeOptions, other: NodeOptions) {
    let _ = (spec.checkpoint, &options.invite, &options.listen);
    options.store_timeout = other.store_timeout;
}

fn has_succeeded(state: JobState) -> bool {
    match state {
        JobState::Succeeded => true,
        _ => false,
    }
}

fn protect_writes(context: HandlerContext) {
    let _ = context.fence;
}

fn main() {
    let _ = (GuardProgram::default(), GuardProgram::ThisProgram, Handle::read_log);
    if std::env::args().nth(1).as_deref() == Some("pod-guard") {
        flockwork::io::executor::guard_main();
    }
}

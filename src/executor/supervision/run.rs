//! Leads one pod from its start to the end of its processes, for all drivers.

use std::sync::Arc;

use super::pod_deadlines::Cause;
use super::{ending, oom_kills, service_checks};
use crate::context::Core;
use crate::drivers::process::{self, Spawned};
use crate::drivers::{container, handler, workers};
use crate::files;
use crate::files::keep::When;
use crate::launch::hook_output;
use crate::output::log_tail_upload;
use crate::pod::Pod;
use crate::ranks;
use flockwork_io::crash_points::{self, CrashPoint};
use flockwork_model::pod::{PodEnd, PodEvent, PodReport, PodStart};
use flockwork_model::spec::Driver;

/// Supervises one pod from its start to its end. `begun` is the result of the start, if a sequence has made it already.
pub(crate) async fn run_pod(
    core: Arc<Core>,
    pod: Arc<Pod>,
    mut start: PodStart,
    begun: Option<Result<Spawned, PodEnd>>,
) {
    if start.submission.hook_of.is_some() && begun.is_none() {
        Box::pin(hook_output::add_to(&core, &mut start)).await;
    }
    let key = start.key;
    let spec = &start.submission.spec;
    let driver = spec.driver;
    let end = if begun.is_none() && pod.stop.is_cancelled() && pod.rank.is_none() {
        Cause::Stopped.before_start()
    } else {
        let running = async {
            if pod.rank.is_some() && pod.stop.is_cancelled() {
                return Cause::Stopped.before_start();
            }
            if spec.terminal
                && let Err(end) = pod.entrance.await_client(&pod.stop).await
            {
                return end;
            }
            let _reserved = workers::make_room(&core, &start).await;
            let end = match driver {
                Driver::Process => match begun {
                    None => workers::run(&core, &pod, &start).await,
                    Some(Ok(spawned)) => process::supervise(&core, &pod, &start, spawned).await,
                    Some(Err(end)) => end,
                },
                // This future is large, and would be copied for each pod of the other drivers.
                Driver::Container => Box::pin(container::run(&core, &pod, &start)).await,
                Driver::Handler => run_handler(&core, &pod, &start).await,
            };
            oom_kills::judge_end(&core, &pod, end)
        };
        let running = async {
            match &pod.rank {
                Some(rank) => Box::pin(ranks::run(&core, &pod, rank, &start, Box::pin(running))).await,
                None => running.await,
            }
        };
        let running = async {
            match pod.keep().when {
                When::PathRests(path) => {
                    Box::pin(files::checkpoint_path::save_beside(&core, &pod, key, path, Box::pin(running))).await
                }
                When::Told | When::Never => running.await,
            }
        };
        let report = |report: PodReport| {
            pod.session.report_start();
            core.registry.report(PodEvent::Reported { key, report });
        };
        tokio::select! {
            biased;
            end = running => end,
            never = files::live::keep_storing(&core, &pod, key) => never,
            never = log_tail_upload::keep_uploading(&pod.log, report) => never,
            never = service_checks::keep_checking(&pod, key, core.config.address, &spec.serve, report) => never,
        }
    };
    crash_points::pass(CrashPoint::Exit);
    ending::end_pod(core, pod, start, end).await;
}

async fn run_handler(core: &Core, pod: &Pod, start: &PodStart) -> PodEnd {
    let (config, tracker) = (&core.config, core.tasks.tracker());
    let host = handler::Host { handlers: &config.handlers, node: core.node_name(), grace: config.stop_grace, tracker };
    match process::read_checkpoint(core, start).await {
        Ok(saved) => handler::run(host, pod, start, saved.map(|blob| blob.bytes().clone())).await,
        Err(end) => end,
    }
}

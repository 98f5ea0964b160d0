//! Lists what programs may use of each layer.
//!
//! A release promises every item that is documented here. docs/internals/versions.md says how to add one.

/// The values that all other layers use: ids, time, settings, jobs and messages.
pub mod model {
    #[doc(inline)]
    #[expect(deprecated, reason = "exports the old name")]
    pub use flockwork_model::record;
    #[doc(hidden)]
    pub use flockwork_model::{activity, headline, output_order, packed, reach, sharing, tunnel};
    #[doc(inline)]
    pub use flockwork_model::{
        array, attempt, blob, config, dependency, export, features, file, flow, gpu, hook, id, invite, job, kind,
        later, member, part_time, ports, queue, report, request, resources, ring, roster, round, scale, schedule,
        service, shape, spec, time, trace, unknown, wire,
    };
}

/// The decisions of a node, as state machines that do no IO.
pub mod protocol {
    #[doc(hidden)]
    pub use flockwork_model::{previous_run, sequence_numbers, spreading};
    #[doc(inline)]
    pub use flockwork_protocol::snapshot;
    #[doc(hidden)]
    pub use flockwork_protocol::*;

    #[doc(hidden)]
    pub use crate::released::{reservations, scheduler};
}

/// Sockets, disks, clocks and processes.
#[cfg(feature = "node")]
pub mod io {
    #[doc(hidden)]
    pub use flockwork_executor::pod_api;
    #[doc(hidden)]
    pub use flockwork_io::{
        blob_exchange, crash_points, datagram, faults, gossip, inherited, private, reserved_ports, socket_user, store,
        transport, tunnel,
    };
    #[doc(inline)]
    pub use flockwork_io::{clock, credentials, gpus, https, keys, machine, telemetry};

    /// Starts, supervises and ends the pods of one node: processes, containers and async functions.
    pub mod executor {
        #[doc(inline)]
        pub use flockwork_executor::{
            DEFAULT_CACHE_LIMIT_BYTES, Executor, ExecutorConfig, FileReader, FileStore, GUARD_ARGUMENT, GuardProgram,
            HandlerContext, HandlerError, Handlers, JobInputs, LogWriter, MAX_PROCESSES_APART, ReportError, Reporter,
            TASKS_ARGUMENT, guard_main,
        };
    }
}

/// Starts and stops a node, and gives programs a handle to it.
#[cfg(feature = "node")]
pub mod node {
    #[doc(inline)]
    pub use flockwork_node::{Node, NodeBuilder, StartError, Stopped, Unreached, WaitError, files, handle};

    /// The options with which a node starts: settings, addresses and files.
    pub mod options {
        #[doc(inline)]
        pub use flockwork_io::node_options::{
            DEFAULT_CLUSTER_PORT, DEFAULT_HTTP_PORT, DEFAULT_LOG_LIMIT_BYTES, NodeOptions,
        };
    }
}

/// Serves the HTTP API, the metrics and the web console of one node.
#[cfg(feature = "node")]
pub mod api {
    #[doc(inline)]
    pub use flockwork_api::{ApiConfig, openapi, serve};
}

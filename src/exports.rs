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
        later, member, part_time, ports, queue, report, resources, ring, roster, round, scale, schedule, service,
        shape, spec, time, trace, unknown,
    };

    /// The requests that clients send to the cluster, and the answers.
    pub mod request {
        #[doc(inline)]
        pub use flockwork_model::released::Request;
        #[doc(inline)]
        #[expect(deprecated, reason = "exports the old names")]
        pub use flockwork_model::request::{Code, Cursor, Dependents, Draft, Filter, JobAnswer, NewJob, Refusal};
        #[doc(inline)]
        pub use flockwork_model::request::{
            EncodedJob, ErrorCode, Event, EventKind, Explanation, JobDraft, JobFilter, JobPage, JobSnapshot,
            JobToCreate, ListCursor, Listed, MAX_CACHE_KEYS, MAX_PATTERN_BYTES, MAX_QUEUES, NamePattern, NodeImpact,
            Receipt, RequestError, Response, SubmitOutcome, Submitted,
        };
    }

    /// The messages of version 0.3.0, which all later nodes read, and their size limits.
    pub mod wire {
        #[doc(inline)]
        pub use flockwork_model::released::{Frame, Message, UnknownFrame, UnreadableFrame};
        #[doc(inline)]
        pub use flockwork_model::wire::{
            BLOB_PART_BYTES, BlobPart, CallTicket, Credential, Hello, LogChunk, LogPiece, LogRequest,
            MAX_CHECK_RECORDS, MAX_COMPARE_PARTITIONS, MAX_DOWN_MEMBERS, MAX_EVENTS, MAX_FETCH_JOBS,
            MAX_FETCHED_RECORDS, MAX_FORGOTTEN_MEMBERS, MAX_KEPT_FILES, MAX_LIST_RECORDS, MAX_NODES,
            MAX_PROOF_STATEMENTS, MAX_PUSH_RECORDS, MAX_ROSTER_STATEMENTS, MAX_SUBMIT_JOBS, Probe, ProbeBody,
            RelayMessage, Stream, TYPICAL_RECORD_BYTES, at_most, at_most_shared, memory_for, shared,
        };
    }
}

/// The decisions of a node, as state machines that do no IO.
pub mod protocol {
    #[doc(hidden)]
    pub use flockwork_model::{previous_run, sequence_numbers, spreading};
    #[doc(inline)]
    pub use flockwork_protocol::snapshot;
    #[doc(hidden)]
    pub use flockwork_protocol::{
        arrays, autoscale, blobs, chunked_sorted_set, convergence, early_claims, event_log, failure_detector, handoff,
        heavy_records, heavy_requests, histogram, job_statistics, lifecycle, membership, ownership, pending_reason,
        pending_submits, pods, queues, quotas, records, reported_outcomes, review_batch, ring, schedules,
        unlisted_holders,
    };

    #[doc(hidden)]
    pub use crate::released::{
        agreement, client_requests, comparison, dependencies, effect, event_follower, long_polls, peer, replication,
        reservations, sabotage, scheduler, storage_queue,
    };
}

/// Sockets, disks, clocks and processes.
#[cfg(feature = "node")]
pub mod io {
    #[doc(hidden)]
    pub use flockwork_executor::pod_api;
    #[doc(inline)]
    pub use flockwork_io::{clock, credentials, gpus, https, keys, machine, telemetry};
    #[doc(hidden)]
    pub use flockwork_io::{
        crash_points, datagram, faults, gossip, inherited, private, reserved_ports, socket_user, store, tunnel,
    };

    #[doc(hidden)]
    pub use crate::released::blob_exchange;

    #[doc(hidden)]
    pub mod transport {
        pub use flockwork_io::released::Incoming;
        pub use flockwork_io::transport::{
            Count, GossipFrame, LinkEvent, LinkState, LinkStatus, Listener, RosterError, Traffic, Transport,
            TransportConfig, ask_who_listens,
        };
    }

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
    pub use flockwork_node::{Node, NodeBuilder, StartError, Stopped, Unreached, WaitError, files};

    /// Sends requests to a node in the same process.
    pub mod handle {
        #[doc(inline)]
        pub use flockwork_node::handle::Handle;
        #[doc(hidden)]
        pub use flockwork_node::{handle::ReplySender, released::Command};
    }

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

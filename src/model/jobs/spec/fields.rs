//! Classifies each field of a [`Spec`] for the features that treat fields differently.
//!
//! - A new field does not compile until it has a row in the table.
//! - A field is *set* if it differs from its default. Rules about single values stay with their features.

use std::sync::LazyLock;

use super::Spec;
use crate::later::LaterSpec;

/// The entries of `files_in` below this directory belong to one attempt. All others belong to its worker.
const ATTEMPT_INPUTS: &str = ".attempt/";

const YES: bool = true;
const NO: bool = false;

static DEFAULT: LazyLock<Spec> = LazyLock::new(Spec::default);

/// One row of the table.
#[derive(Debug, Clone, Copy)]
pub struct Field {
    pub name: &'static str,
    /// The feature level that a job needs if it sets the field. 0 also if another field implies the level, or if the field is a hint.
    pub level: u16,
    /// The success of a job can depend on the field, so it is a part of the cache key.
    pub decides_result: bool,
    /// Two jobs share a worker only if the field is equal.
    pub decides_process: bool,
    /// A hook takes the field from its job.
    pub reaches_hooks: bool,
    /// A job that sets the field may run on several nodes.
    pub allows_nodes: bool,
    /// Such a job may be claimed before a slot is free.
    pub allows_early_claim: bool,
    /// Its process needs no input from the node, and its end no search for the processes of another user.
    pub allows_sequence: bool,
    /// Nothing that the field adds must end with its attempt, or is found by the process or its directory.
    pub allows_worker: bool,
}

macro_rules! field {
    ($name:ident $level:literal $($column:ident)*) => {{
        let [result, process, hooks, nodes, early, sequence, worker] = [$($column),*];
        Field {
            name: stringify!($name),
            level: $level,
            decides_result: result,
            decides_process: process,
            reaches_hooks: hooks,
            allows_nodes: nodes,
            allows_early_claim: early,
            allows_sequence: sequence,
            allows_worker: worker,
        }
    }};
}

macro_rules! classify {
    (
        $($name:ident $level:literal $($column:ident)*;)*
        [later]
        $($later:ident $later_level:literal $($later_column:ident)*;)*
    ) => {
        #[doc(hidden)]
        impl Spec {
            /// Returns the first field that is set, among those for which `is_wanted` is true.
            pub fn first_set(&self, is_wanted: impl Fn(Field) -> bool) -> Option<Field> {
                // An error here means that the table lacks a field.
                let (Self { $($name,)* unknown: _ }, LaterSpec { $($later),* }) = (self, self.later());
                let default: &Self = &DEFAULT;
                $(
                    let field = const { field!($name $level $($column)*) };
                    if is_wanted(field) && *$name != default.$name {
                        return Some(field);
                    }
                )*
                $(
                    let field = const { field!($later $later_level $($later_column)*) };
                    if is_wanted(field) && *$later != default.later().$later {
                        return Some(field);
                    }
                )*
                None
            }

            /// Returns a spec with the fields for which `is_wanted` is true. Fields of newer versions stay.
            pub fn with_only(&self, is_wanted: fn(Field) -> bool) -> Self {
                let source = |field| if is_wanted(field) { self } else { &*DEFAULT };
                let mut spec = Self {
                    $($name: source(const { field!($name $level $($column)*) }).$name.clone(),)*
                    unknown: self.unknown.clone(),
                };
                $(
                    let value = &source(const { field!($later $later_level $($later_column)*) }).later().$later;
                    if *value != spec.later().$later {
                        spec.update_later(|later| later.$later.clone_from(value));
                    }
                )*
                spec
            }
        }
    };
}

classify! {
    //                        decides  decides  reaches  allows   early    allows   allows
    //                 level  result   process  hooks    nodes    claim    sequence worker
    after              1      NO       NO       NO       YES      YES      YES      YES;
    api                1      YES      YES      YES      YES      YES      YES      NO;
    array              1      YES      YES      NO       YES      YES      YES      NO;
    backoff            0      NO       YES      NO       YES      YES      YES      YES;
    cache              2      YES      YES      NO       YES      YES      YES      YES;
    command            0      YES      YES      NO       YES      YES      YES      YES;
    cpus               0      NO       YES      NO       YES      YES      YES      YES;
    cwd                0      YES      YES      YES      YES      YES      YES      YES;
    cwd_optional       0      YES      YES      NO       YES      YES      YES      YES;
    data               2      YES      YES      NO       YES      YES      YES      YES;
    delay              0      NO       NO       NO       YES      YES      YES      YES;
    driver             0      YES      YES      NO       YES      YES      NO       NO;
    durability         0      NO       YES      NO       YES      YES      YES      YES;
    env                0      YES      YES      YES      YES      YES      YES      YES;
    files_from         1      YES      YES      NO       YES      NO       NO       YES;
    files_in           1      YES      YES      YES      YES      NO       NO       YES;
    files_out          1      YES      YES      NO       YES      YES      YES      NO;
    gpus               1      YES      YES      NO       YES      YES      YES      YES;
    halt               0      NO       YES      NO       YES      YES      YES      YES;
    handler            0      YES      YES      NO       NO       YES      YES      YES;
    heartbeat_timeout  0      NO       NO       NO       YES      YES      YES      YES;
    hold               2      NO       YES      NO       YES      YES      YES      YES;
    image              0      YES      YES      NO       YES      NO       YES      YES;
    keep_output        0      YES      YES      NO       YES      YES      YES      YES;
    key                0      NO       NO       NO       YES      YES      YES      YES;
    launcher           0      YES      YES      NO       YES      YES      YES      YES;
    limits             0      YES      YES      NO       YES      YES      YES      YES;
    lost_after         2      NO       YES      NO       YES      YES      YES      YES;
    lost_limit         0      NO       YES      NO       YES      YES      YES      YES;
    memory             0      NO       YES      NO       YES      YES      YES      YES;
    name               0      NO       NO       NO       YES      YES      YES      YES;
    no_retry_on        0      NO       YES      NO       YES      YES      YES      YES;
    nodes              2      YES      YES      NO       YES      NO       YES      YES;
    on_end             2      NO       YES      NO       YES      YES      YES      YES;
    on_failure         2      NO       YES      NO       YES      YES      YES      YES;
    on_partition       0      NO       YES      NO       NO       NO       YES      NO;
    parallel           0      NO       YES      NO       YES      YES      YES      YES;
    payload            0      YES      YES      NO       YES      YES      YES      YES;
    preemptible        2      NO       YES      NO       YES      YES      YES      YES;
    priority           0      NO       NO       NO       YES      YES      YES      YES;
    pull               0      YES      YES      NO       YES      YES      YES      YES;
    queue              1      NO       YES      NO       YES      NO       YES      YES;
    queue_timeout      0      NO       NO       NO       YES      YES      YES      YES;
    require            0      YES      YES      NO       YES      YES      YES      YES;
    resources          1      YES      YES      NO       YES      YES      YES      YES;
    retries            0      NO       NO       NO       YES      YES      YES      YES;
    schedule           1      YES      YES      NO       YES      YES      YES      YES;
    secret_versions    0      YES      YES      NO       YES      YES      YES      YES;
    secrets            1      YES      YES      YES      YES      YES      YES      YES;
    serve              1      YES      YES      NO       YES      NO       YES      NO;
    slots              0      NO       YES      NO       YES      YES      YES      YES;
    stdin              0      YES      NO       NO       YES      YES      NO       YES;
    steps              2      YES      YES      NO       YES      YES      YES      YES;
    stop_grace         2      NO       YES      NO       YES      YES      YES      YES;
    submitted_by       0      YES      YES      NO       YES      YES      YES      YES;
    submitter_env      0      YES      YES      YES      YES      YES      YES      YES;
    terminal           2      YES      YES      NO       NO       YES      NO       NO;
    timeout            0      NO       NO       NO       YES      YES      YES      YES;
    token_id           0      YES      YES      NO       YES      YES      YES      YES;
    total_timeout      0      NO       NO       NO       YES      YES      YES      YES;
    ttl                0      NO       NO       NO       YES      YES      YES      YES;
    umask              0      YES      YES      NO       YES      YES      YES      YES;
    user               0      YES      YES      YES      YES      YES      NO       YES;
    [later]
    avoided_nodes      0      NO       NO       NO       YES      YES      YES      YES;
    checkpoint         7      YES      YES      NO       YES      NO       NO       NO;
    gpu_memory         3      YES      YES      NO       YES      YES      YES      YES;
    hook_scripts       4      NO       NO       NO       YES      YES      NO       YES;
    renews_cache       4      NO       NO       NO       YES      YES      YES      YES;
    resume             3      YES      YES      NO       YES      YES      NO       YES;
    source_groups      3      YES      YES      NO       YES      NO       NO       YES;
    submitter_jobs     0      NO       NO       NO       YES      YES      YES      YES;
    submitter_os_user  0      NO       NO       NO       YES      YES      YES      YES;
    sync               6      YES      YES      NO       YES      NO       NO       NO;
}

/// Whether an entry of `files_in` belongs to one attempt of a worker.
pub fn is_of_attempt(path: &str) -> bool {
    path.starts_with(ATTEMPT_INPUTS) && !path.ends_with('/')
}

impl Spec {
    /// Returns the part that the jobs of one worker have in common.
    #[doc(hidden)]
    pub fn of_worker(&self) -> Self {
        let mut spec = self.with_only(|field| field.decides_process);
        spec.files_in.retain(|path, _| !is_of_attempt(path));
        spec.data.retain(|path| !is_of_attempt(path));
        spec
    }
}

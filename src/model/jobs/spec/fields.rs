//! Classifies each field of a [`Spec`] for the features that treat fields differently.
//!
//! - A new field does not compile until it has a row in the table.
//! - A row ends with its feature level, as in `, since 9`, if nodes of the previous release do not know the field.
//! - A field is *set* if it differs from its default. Rules about single values stay with their features.

use std::sync::LazyLock;

use super::Spec;
use crate::unknown::UnknownFields;

/// The entries of `files_in` below this directory belong to one attempt. All others belong to its worker.
const ATTEMPT_INPUTS: &str = ".attempt/";

const YES: bool = true;
const NO: bool = false;

static DEFAULT: LazyLock<Spec> = LazyLock::new(Spec::default);

/// One row of the table.
#[derive(Debug, Clone, Copy)]
pub struct Field {
    pub name: &'static str,
    /// The feature level that a job needs if it sets the field. 0 if the row names none.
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
    ($name:ident $($column:ident)* $(, since $level:literal)?) => {{
        let [result, process, hooks, nodes, early, sequence, worker] = [$($column),*];
        Field {
            name: stringify!($name),
            level: [$($level,)? 0][0],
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
    ($($name:ident $($column:ident)* $(, since $level:literal)?;)*) => {
        impl Spec {
            /// Returns a spec in which each field has the default of its type.
            pub(super) fn with_empty_fields() -> Self {
                // An error here means that the table lacks a field.
                Self { $($name: Default::default(),)* unknown: UnknownFields::default() }
            }

            /// Returns the first field that is set, among those for which `is_wanted` is true.
            pub fn first_set(&self, is_wanted: impl Fn(Field) -> bool) -> Option<Field> {
                let default: &Self = &DEFAULT;
                $(
                    let field = const { field!($name $($column)* $(, since $level)?) };
                    if is_wanted(field) && self.$name != default.$name {
                        return Some(field);
                    }
                )*
                None
            }

            /// Returns a spec with the fields for which `is_wanted` is true. Fields of newer versions stay.
            pub fn with_only(&self, is_wanted: fn(Field) -> bool) -> Self {
                let source = |field| if is_wanted(field) { self } else { &*DEFAULT };
                Self {
                    $($name: source(const { field!($name $($column)* $(, since $level)?) }).$name.clone(),)*
                    unknown: self.unknown.clone(),
                }
            }
        }
    };
}

classify! {
    //                 decides  decides  reaches  allows   early    allows   allows
    //                 result   process  hooks    nodes    claim    sequence worker
    after              NO       NO       NO       YES      YES      YES      YES;
    api                YES      YES      YES      YES      YES      YES      NO;
    array              YES      YES      NO       YES      YES      YES      NO;
    avoided_nodes      NO       NO       NO       YES      YES      YES      YES;
    backoff            NO       YES      NO       YES      YES      YES      YES;
    cache              YES      YES      NO       YES      YES      YES      YES;
    checkpoint         YES      YES      NO       YES      NO       NO       NO;
    command            YES      YES      NO       YES      YES      YES      YES;
    cpus               NO       YES      NO       YES      YES      YES      YES;
    cwd                YES      YES      YES      YES      YES      YES      YES;
    cwd_optional       YES      YES      NO       YES      YES      YES      YES;
    cwd_origin         NO       YES      NO       YES      YES      YES      YES;
    data               YES      YES      NO       YES      YES      YES      YES;
    delay              NO       NO       NO       YES      YES      YES      YES;
    driver             YES      YES      NO       YES      YES      NO       NO;
    durability         NO       YES      NO       YES      YES      YES      YES;
    env                YES      YES      YES      YES      YES      YES      YES;
    files_from         YES      YES      NO       YES      NO       NO       YES;
    files_in           YES      YES      YES      YES      NO       NO       YES;
    files_out          YES      YES      NO       YES      YES      YES      NO;
    gpu_memory         YES      YES      NO       YES      YES      YES      YES;
    gpus               YES      YES      NO       YES      YES      YES      YES;
    halt               NO       YES      NO       YES      YES      YES      YES;
    handler            YES      YES      NO       NO       YES      YES      YES;
    heartbeat_timeout  NO       NO       NO       YES      YES      YES      YES;
    hold               NO       YES      NO       YES      YES      YES      YES;
    hook_scripts       NO       NO       NO       YES      YES      NO       YES;
    image              YES      YES      NO       YES      NO       YES      YES;
    keep_output        YES      YES      NO       YES      YES      YES      YES;
    key                NO       NO       NO       YES      YES      YES      YES;
    launcher           YES      YES      NO       YES      YES      YES      YES;
    limits             YES      YES      NO       YES      YES      YES      YES;
    lost_after         NO       YES      NO       YES      YES      YES      YES;
    lost_limit         NO       YES      NO       YES      YES      YES      YES;
    memory             NO       YES      NO       YES      YES      YES      YES;
    name               NO       NO       NO       YES      YES      YES      YES;
    no_retry_on        NO       YES      NO       YES      YES      YES      YES;
    nodes              YES      YES      NO       YES      NO       YES      YES;
    on_end             NO       YES      NO       YES      YES      YES      YES;
    on_failure         NO       YES      NO       YES      YES      YES      YES;
    on_partition       NO       YES      NO       NO       NO       YES      NO;
    parallel           NO       YES      NO       YES      YES      YES      YES;
    payload            YES      YES      NO       YES      YES      YES      YES;
    preemptible        NO       YES      NO       YES      YES      YES      YES;
    priority           NO       NO       NO       YES      YES      YES      YES;
    pull               YES      YES      NO       YES      YES      YES      YES;
    queue              NO       YES      NO       YES      NO       YES      YES;
    queue_timeout      NO       NO       NO       YES      YES      YES      YES;
    renews_cache       NO       NO       NO       YES      YES      YES      YES;
    require            YES      YES      NO       YES      YES      YES      YES;
    resources          YES      YES      NO       YES      YES      YES      YES;
    restart            YES      YES      NO       YES      NO       NO       NO, since 8;
    resume             YES      YES      NO       YES      YES      NO       YES;
    retries            NO       NO       NO       YES      YES      YES      YES;
    schedule           YES      YES      NO       YES      YES      YES      YES;
    secret_versions    YES      YES      NO       YES      YES      YES      YES;
    secrets            YES      YES      YES      YES      YES      YES      YES;
    serve              YES      YES      NO       YES      NO       YES      NO;
    slots              NO       YES      NO       YES      YES      YES      YES;
    software           YES      YES      NO       YES      NO       NO       YES;
    source_groups      YES      YES      NO       YES      NO       NO       YES;
    stdin              YES      NO       NO       YES      YES      NO       YES;
    steps              YES      YES      NO       YES      YES      YES      YES;
    stop_grace         NO       YES      NO       YES      YES      YES      YES;
    submitted_by       YES      YES      NO       YES      YES      YES      YES;
    submitted_from     NO       NO       NO       YES      YES      YES      YES;
    submitter_env      YES      YES      YES      YES      YES      YES      YES;
    submitter_jobs     NO       NO       NO       YES      YES      YES      YES;
    submitter_os_user  NO       NO       NO       YES      YES      YES      YES;
    sync               YES      YES      NO       YES      NO       NO       NO;
    terminal           YES      YES      NO       NO       YES      NO       NO;
    timeout            NO       NO       NO       YES      YES      YES      YES;
    token_id           YES      YES      NO       YES      YES      YES      YES;
    total_timeout      NO       NO       NO       YES      YES      YES      YES;
    ttl                NO       NO       NO       YES      YES      YES      YES;
    umask              YES      YES      NO       YES      YES      YES      YES;
    user               YES      YES      YES      YES      YES      NO       YES;
}

/// Whether an entry of `files_in` belongs to one attempt of a worker.
pub fn is_of_attempt(path: &str) -> bool {
    path.starts_with(ATTEMPT_INPUTS) && !path.ends_with('/')
}

impl Spec {
    /// Returns the part that the jobs of one worker have in common.
    pub fn of_worker(&self) -> Self {
        let mut spec = self.with_only(|field| field.decides_process);
        spec.files_in.retain(|path, _| !is_of_attempt(path));
        spec.data.retain(|path| !is_of_attempt(path));
        spec
    }
}

//! Lists the options of `sbatch` and `srun` that have no effect, and those that are refused.

use clap::{Arg, ArgAction, ArgMatches, Command, parser::ValueSource};
use flockwork_client::output::error::Failure;

/// Options that flockwork treats in the same way.
pub(super) struct OptionGroup {
    /// The reason for refusing the options. Without one they have no effect.
    refusal: Option<&'static str>,
    /// The options, as `LETTER,NAME`, or `NAME`. At the end, `=` stands for a value and `?` for an optional one.
    options: &'static str,
}

const fn without_effect(options: &'static str) -> OptionGroup {
    OptionGroup { refusal: None, options }
}

const fn refused(options: &'static str, reason: &'static str) -> OptionGroup {
    OptionGroup { refusal: Some(reason), options }
}

/// Options of both commands.
pub(super) const SHARED: &[OptionGroup] = &[
    without_effect(
        "A,account= q,qos= M,clusters= cluster-constraint= reservation= wckey= comment= extra= mcs-label= \
         acctg-freq= profile= mail-type= mail-user= nice? priority= time-min= kill-on-invalid-dep= k,no-kill? \
         oom-kill-step? exclusive? s,oversubscribe prefer= tmp= mem-update= contiguous spread-job \
         use-min-nodes switches= network= segment= consolidate-segments spread-segments m,distribution= hint= \
         B,extra-node-info= sockets-per-node= cores-per-socket= threads-per-core= ntasks-per-core= \
         ntasks-per-socket= S,core-spec= thread-spec= mem-bind= gpu-bind= tres-bind= gres-flags= cpu-freq= \
         gpu-freq= power= reboot delay-boot= resv-ports? propagate? get-user-env? v,verbose",
    ),
    refused("F,nodefile=", "flockwork chooses the nodes; --constraint limits its choice"),
    refused("bb= bbf=", "flockwork has no burst buffers"),
    refused("container= container-id= runtime=", "a script runs as a process; `flockwork submit --image` uses one"),
    refused("uid= gid=", "a script runs as the user of its token or node; see `flockwork submit --user`"),
    refused("tres-per-task= resources=", "ask with --cpus-per-task, --gpus-per-task, --gres or --licenses"),
];

/// Further options of `sbatch`.
pub(super) const OF_SBATCH: &[OptionGroup] = &[
    without_effect("batch= stepmgr wait-all-nodes="),
    refused("export-file=", "flockwork takes variables only from --export and from the environment"),
];

/// Further options of `srun`.
pub(super) const OF_SRUN: &[OptionGroup] = &[
    without_effect(
        "r,relative= T,threads= cpu-bind= cpu_bind= accel-bind= jobid= E,preserve-env X,disable-status \
         quit-on-interrupt slurmd-debug= msg-timeout= compress? send-libs? bcast-exclude=",
    ),
    refused("I,immediate?", "a job waits for its resources; `flockwork run --queue-timeout` limits the wait"),
    refused("bcast?", "all nodes need the same directories; `flockwork run --in` copies files"),
    refused("prolog= epilog= task-prolog= task-epilog=", "call that program from the command"),
    refused("het-group= Z,no-allocate", "all nodes of a job have the same resources"),
    refused("test-only", "only sbatch can test a request"),
];

/// Returns the argument for an entry of [`OptionGroup::options`].
fn argument(entry: &'static str) -> Arg {
    let name = name_of(entry);
    let arg = Arg::new(name).long(name).short(entry.split_once(',').and_then(|(letter, _)| letter.chars().next()));
    match entry.chars().last() {
        Some('=') => arg.num_args(1).allow_hyphen_values(true),
        Some('?') => arg.num_args(0..=1).require_equals(true),
        Some(_) | None => arg.action(ArgAction::SetTrue),
    }
}

fn name_of(entry: &'static str) -> &'static str {
    entry.split_once(',').map_or(entry, |(_, name)| name).trim_end_matches(['=', '?'])
}

/// Lets `command` read the options of `groups`.
pub(super) fn added_to(command: Command, groups: &[&OptionGroup]) -> Command {
    let entries = groups.iter().flat_map(|group| group.options.split_whitespace());
    command.args(entries.map(|entry| argument(entry).hide(true)))
}

/// Returns the names of the given options that have no effect. A refused option is an error.
pub(super) fn given(matches: &ArgMatches, groups: &[&OptionGroup]) -> Result<Vec<&'static str>, Failure> {
    let mut ignored = Vec::new();
    for group in groups {
        let names = group.options.split_whitespace().map(name_of);
        for name in names.filter(|name| matches.value_source(name) == Some(ValueSource::CommandLine)) {
            match group.refusal {
                Some(reason) => return Err(Failure::usage(format!("--{name} is not possible: {reason}"))),
                None => ignored.push(name),
            }
        }
    }
    Ok(ignored)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manual_lists_every_option() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/coming-from/slurm.md");
        let manual = std::fs::read_to_string(path).unwrap();
        let groups = SHARED.iter().chain(OF_SBATCH).chain(OF_SRUN);
        for name in groups.flat_map(|group| group.options.split_whitespace()).map(name_of) {
            assert!(manual.contains(&format!("`--{name}`")), "{name}");
        }
    }
}

//! Says why `flockwork parallel` refuses an option of GNU parallel, and what to use instead.

use clap::error::{ContextKind, ContextValue, ErrorKind};

/// The options, separated by spaces, and the reason. GNU parallel also accepts long names without their inner dashes.
const REFUSED: &[(&str, &str)] = &[
    (
        "-S --sshlogin --sshloginfile --slf",
        "the nodes of the cluster run the tasks, without ssh; leave out -j too, which here counts the tasks of all nodes",
    ),
    ("--onall --nonall", "`flockwork run --each-node -- CMD` runs a command once on each node"),
    (
        "--ssh --ssh-delay -M --controlmaster --filter-hosts --filter-host --hostgroups --hostgroup --hostgrp --hgrp --ctrl-c --no-ctrl-c",
        "the nodes of the cluster run the tasks, without ssh",
    ),
    ("--rsync-opts", "files travel through the cluster, without rsync"),
    (
        "--plus --rpl --parens --filter --group-by --shard --bin --regexp --regex --template --tmpl",
        "it needs Perl expressions; use a shell command such as `basename` or `sed`",
    ),
    (
        "--memfree --memsuspend --noswap",
        "--mem SIZE reserves memory for each task; without it, the cluster learns how many tasks fit",
    ),
    (
        "--load --limit --use-cpus-instead-of-cores --use-cores-instead-of-threads \
         --use-sockets-instead-of-threads",
        "the slots of each node limit its load; --cpus N reserves processors for each task",
    ),
    ("--number-of-cpus --number-of-cores --number-of-threads --number-of-sockets", "`flockwork nodes` shows the slots"),
    (
        "--semaphore --semaphore-name --id --semaphore-timeout --st --fg --bg --wait",
        "`flockwork submit --queue NAME` limits how many jobs run at once",
    ),
    (
        "--tty --open-tty --tmux --tmux-pane -p --interactive",
        "tasks have no terminal; --dry-run shows the commands, and --line-buffer the output",
    ),
    ("--sql --sql-master --sql-worker --sql-and-worker", "the cluster stores the tasks; use --results FILE.csv"),
    ("--pipe-part", "use --pipe with the file as standard input"),
    (
        "--round-robin --round --tee --cat --fifo --block-timeout --bt --remove-rec-sep --rrs",
        "--pipe gives each task one complete block as its standard input",
    ),
    ("--files --output-as-files", "use --results DIR"),
    (
        "--compress --compress-program --use-compress-program --decompress-program --use-decompress-program",
        "the nodes store the output; compress it in the command",
    ),
    (
        "--color --colour --color-failed --colour-failed --color-fail --colour-fail --cf --ctag --ctag-string \
         --latest-line --ll",
        "output is printed as it is; use --tag and --line-buffer",
    ),
    (
        "-s --max-chars -x --exit --show-limits --max-line-length-allowed",
        "-m, -X and --xargs fill a command up to 60,000 bytes; use -n for shorter ones",
    ),
    ("-i --replace", "use -I TEXT, or leave it out for {}"),
    ("-e --eof", "use -E TEXT"),
    ("-l --max-lines", "use -L N"),
    ("--retry-failed", "repeat the command with --resume-failed"),
    ("--term-seq", "a node ends a task with SIGTERM, and then with SIGKILL"),
    ("--total-jobs --total", "the progress bar counts the inputs that have arrived"),
    ("--record-env --session", "tasks get all exported variables and functions"),
    ("--shebang --hashbang --shebang-wrap", "call `flockwork parallel` from a shell script"),
    ("--shell-quote --shell_quote", "use `printf %q`, or -q"),
    ("--shell-completion", "use `flockwork completions SHELL`"),
    (
        "-V --version --min-version --citation --bibtex --embed --bug -D --debug",
        "this program is not GNU parallel; `flockwork version` prints its version",
    ),
    ("--tollef -g -B -H -T -U -W -Y", "GNU parallel has retired it"),
];

/// Returns the reason if `clap` has rejected an option of GNU parallel.
pub fn refusal(error: &clap::Error) -> Option<String> {
    let Some(ContextValue::String(typed)) = error.get(ContextKind::InvalidArg) else { return None };
    let typed = typed.split('=').next().filter(|_| error.kind() == ErrorKind::UnknownArgument)?;
    let is_typed = |option: &str| option.replace('-', "") == typed.replace('-', "");
    let (_, why) = REFUSED.iter().find(|(options, _)| options.split(' ').any(is_typed))?;
    Some(format!("{typed} is not supported: {why}"))
}

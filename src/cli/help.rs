//! The text below the options of every `--help`: examples first, then what else users need.
//!
//! - Every example can be pasted into a shell, with its comment. `tests/documentation/help.rs` runs all of them.
//! - Examples and tables have at most 80 columns.
//! - All other text is one line for each paragraph, because `clap` wraps it to the width of the terminal.

use flockwork_client::http::job_list::JOBS_PATH;

pub(crate) const TOP: &str = "\
Examples:
  flockwork up -d                           # start three nodes on this machine
  flockwork add --new-cluster ana@a ana@b   # or start a cluster over SSH
  flockwork run -- echo hello               # run a job and show its output
  flockwork run --sync -- ./train           # send this directory, get results
  flockwork submit --retries 3 -- ./job.sh  # submit a job and print its id
  flockwork ps                              # list the newest jobs
  flockwork demo                            # kill a node without losing a job
  flockwork node --seed a.example:7071      # join the cluster of another node

Exit codes:
  0    success
  1    the command failed, or not all jobs succeeded
  2    invalid command line or settings; nothing was done
  3    no such job or node
  4    a node refused the request
  5    no node answered
  6    accepted, but stored on fewer nodes than --durability asks for
  124  timed out
  125  the job succeeded, but its result is incomplete; or an internal error
  130  cancelled

`run` and `wait` exit with the exit code of the job, including 126 and 127, which mean the same as in a shell.

A flag overrides its environment variable, which overrides the settings file. `flockwork config show` prints all settings and their sources.";

pub(crate) const UP: &str = "\
Examples:
  flockwork up                      # three nodes, data in a temporary directory
  flockwork up -d                   # the same in the background
  flockwork up --nodes 5 --slots 2  # five nodes that run two jobs each at once
  flockwork up --nodes 1 --max 8    # add nodes while jobs wait
  flockwork up --dir ~/cluster      # keep the data for the next start
  flockwork up --enable-fault-injection  # see `flockwork cut --help`

While the cluster runs, your other commands find it without --addr, unless another node answers at the default address 127.0.0.1:7070.";

pub(crate) const DOWN: &str = "\
Examples:
  flockwork down        # stop the nodes of `flockwork up`, and wait for that
  flockwork down --yes  # also if nobody has fetched some files

Running jobs are stopped. The data stays if `up` was started with --dir; the next `up` with this directory continues with it.";

pub(crate) const DEMO: &str = "\
Examples:
  flockwork demo             # three nodes, 60 jobs, a kill, a cut and a heal
  flockwork demo --jobs 200  # more jobs

The exit code is 0 only if no acknowledged job was lost and every output is correct.";

pub(crate) const AUTOSCALE: &str = "\
Examples:
  flockwork autoscale                    # how many nodes are needed, and why
  flockwork autoscale --idle 1m -o json  # as the HTTP interface answers
  flockwork autoscale --min 3 --max 10 --hook ./scale.sh  # act on it

With --hook, the command runs until Ctrl-C. It calls `./scale.sh 6` if the jobs need 6 nodes. To remove a node, it waits until the node has drained and calls `./scale.sh 5 node-7`: the program must then stop the machine of node-7, and no other. A failed call is repeated.

Keep at least 3 nodes: if one of 2 fails, the other one has no majority and changes nothing.";

pub(crate) const NODE: &str = "\
Examples:
  flockwork node                      # only this machine can reach the node
  flockwork node --name b --http 127.0.0.1:7080 --listen 127.0.0.1:7081 \\
    --data-dir /tmp/b --seed 127.0.0.1:7071         # a second node beside it
  flockwork node --listen 10.0.0.5:7071  # machines can join with an invite
  flockwork node --gpus 0,1 --resource license=3  # what jobs can reserve
  flockwork node -o json              # print one line of JSON when ready
  flockwork node --idle-exit 10m --seed 10.0.0.5:7071  # leave when idle

All machines can run the same `flockwork node --seed HOST:7071`, also HOST, in any order. They need either --insecure or one invite from `flockwork invite --new-cluster HOST:7071` in FLOCKWORK_JOIN.

With --install, the node runs as a service, also after a reboot. `flockwork invite` prints the command that adds a machine. Nodes of one user on one machine need no invite.

The data directory remembers the options, so a plain `flockwork node` brings the node back as it was. A start with options keeps only the name, the addresses and the seeds. --insecure is never remembered.

With SIGTERM or Ctrl-C, the node leaves the cluster and ends. A second signal ends it at once. FLOCKWORK_LOG=debug writes a more detailed log.";

pub(crate) const RUN: &str = "\
Examples:
  flockwork run -- make test                    # Ctrl-C cancels the job
  flockwork run --sync -- ./train               # without a shared disk
  flockwork run --cpus 2 --mem 1GiB -- ./train  # reserve resources
  sort data.csv | flockwork run -i -- uniq -c   # pass standard input
  flockwork run --timeout 10m --retries 2 --backoff 5s -- ./flaky.sh
  flockwork run --require disk=ssd -- ./index   # on nodes with --label disk=ssd
  flockwork run --each-node -- uname -r         # once on each node
  flockwork run --nodes 2 -- hostname           # one job on two nodes at once
  flockwork run --in data.csv --out '*.bin' -- ./train  # send only some files
  flockwork run --dry-run -- echo hi            # print the spec, submit nothing

Press Ctrl-C twice within a second to leave the job running.

The exit code is that of the job; 128 plus the number of the signal that ended it; 124 if it timed out; or 130 if it was cancelled.";

pub(crate) const SUBMIT: &str = "\
Examples:
  flockwork submit -- ./nightly.sh              # print the id, do not wait
  ls *.wav | flockwork submit -a - --sync --wait -- flac {}
  flockwork submit --array 1-100%8 -- ./sim {}  # 100 tasks, 8 at once, one id
  ls *.wav | flockwork submit -a - -- flac {}   # one task for each line
  ls *.txt | flockwork submit -a - --stdin {} -- wc -w
  ls *.wav | flockwork submit -a - --in {} --out '*.flac' -- flac {}
  flockwork submit -a urls.txt --name 'get {#}' --wait -- curl -sO {}
  printf 'lr,seed\\n1,7\\n' | flockwork submit --table - -- ./train {lr} {seed}
  flockwork submit --key nightly-2026-11-21 -- ./nightly.sh  # once a night
  flockwork submit --cron '30 2 * * *' --time-zone Europe/Berlin -- ./backup
  flockwork submit -f flow.toml                 # steps in their order
  flockwork submit --file specs.ndjson          # specs as --dry-run prints them
  id=$(flockwork submit -- sleep 1) && flockwork wait $id
  flockwork submit --after $(flockwork submit -- ./import) -- ./report

Repeated submits with one --key and the same spec create one job. A job without --key gets a random key, so that the command can safely repeat a submit whose answer was lost.";

pub(crate) const PARALLEL: &str = "\
Examples:
  flockwork parallel gzip -k9 {} ::: *.csv
  ls *.wav | flockwork parallel --bar flac {} -o {.}.flac
  flockwork parallel -k --tag ./sim {1} {2} ::: a b ::: 1 2 3  # 6 tasks
  seq 100000 | flockwork parallel --pipe --block 200k wc -l
  flockwork parallel --joblog log --retries 3 ./flaky.sh {} :::: urls.txt
  flockwork parallel --joblog log --resume-failed ./flaky.sh {} :::: urls.txt

The exit code is the number of failed tasks, or 101 if more than 100 have failed.

The command runs in your shell, with your exported variables and functions, on any node. All nodes need the same files, for example in a shared directory. Ctrl-C and SIGTERM cancel the tasks. After SIGKILL they continue: `flockwork wait last` and `flockwork logs last` show how they end.";

pub(crate) const PS: &str = "\
Examples:
  flockwork ps                                  # the newest 50 jobs
  flockwork ps --state failed --all             # all failed jobs
  flockwork ps --state failed --since 16h       # last night's, with their users
  flockwork ps --name 'get *'                   # * and ? are wildcards
  flockwork ps --node node-2                    # jobs that node-2 runs or ran
  flockwork ps --mine -o wide                   # your jobs, with all columns
  flockwork ps --watch                          # again after each change
  flockwork logs $(flockwork ps -n 3 -o id)     # ids for other commands";

pub(crate) const QUEUE: &str = "\
Examples:
  flockwork submit --queue db=5 -- ./import     # at most 5 run at once
  flockwork submit --queue deploy -- ./deploy   # one after the other
  flockwork queue ls                            # how many run and wait
  flockwork ps --queue db                       # its jobs
  flockwork queue set db --limit 20             # whatever its jobs say
  flockwork queue set api --limit 9 --rate 10/1m  # and 10 starts a minute
  flockwork queue pause db
  flockwork queue resume db
  flockwork queue unset db                      # as its jobs say again";

pub(crate) const SERVICES: &str = "\
Examples:
  flockwork submit --serve web=8080 --check http:/healthz --restart -- ./server
  flockwork services                   # all services, with their addresses
  flockwork services web --watch       # again after each change
  flockwork services web -o id         # only addresses of healthy ones

A service is listed while its job runs. If the node of the job fails, the service disappears, and returns with the next attempt.";

pub(crate) const TRIGGER: &str = "\
Examples:
  flockwork trigger last   # prints the id of the run

A paused schedule begins no run, and its --overlap applies.";

pub(crate) const RM: &str = "\
Examples:
  flockwork rm last

This cannot be undone, so in a terminal it asks before it deletes unread results. An array or a flow includes its tasks and steps. \
Files that another job uses stay, and an upload over plain HTTP stays for a day.";

pub(crate) const DF: &str = "\
Examples:
  flockwork df
  flockwork df -o id   # the largest jobs

The sizes of users and jobs count one copy. `flockwork rm ID` frees space.";

pub(crate) const PAUSE: &str = "\
Examples:
  flockwork submit --cron '30 2 * * *' --name backup -- ./backup
  flockwork pause last     # no more runs; a running one continues
  flockwork resume last    # from the next planned time on
  flockwork resume $(flockwork submit --hold -- true)

Jobs and tasks that run continue. A schedule leaves out the times that pass during the pause. Time limits such as --total-timeout keep counting.";

pub(crate) const UPDATE: &str = "\
Examples:
  flockwork update last --timeout 12h      # also for the attempt that runs
  flockwork update last --priority 10 --total-timeout none
  flockwork update last --ttl 30days       # keep it longer, also after its end
  flockwork update --parallel 2 $(flockwork submit --hold --array 1-9 -- true)

The job keeps its id and its attempts. The change of an array applies to its tasks, and that of a flow to its steps. A time limit that has already passed ends the job.";

pub(crate) const USAGE: &str = "\
Examples:
  flockwork usage              # all jobs that the cluster still has
  flockwork usage --since 24h -o json

SHARE is the part of all recent use, which halves in a day. Among people with waiting jobs, the one with the smallest share goes first.";

pub(crate) const JOB: &str = "\
Examples:
  flockwork job last          # the job that was submitted last from here
  flockwork job 3f2a          # the unique beginning of an id is enough
  flockwork job last -o wide  # with its spec
  flockwork job last -o json";

pub(crate) const TOP_COMMAND: &str = "\
Examples:
  flockwork top                # refreshes itself on a terminal, until Ctrl-C
  flockwork top --node node-2
  flockwork top -o json

For a job, a CPU of 100% is one busy processor; for a node, it is the whole machine. GPU is the use of the job's whole GPUs, including that of other jobs which share them. The figures can be five seconds old.";

pub(crate) const EXEC: &str = "\
Examples:
  flockwork exec 3f2a -- ls -l
  flockwork exec -it 3f2a -- bash
  flockwork exec -i 3f2a -- tee notes.txt < notes.txt

The command has the user, directory, environment and limits of the job, and ends with it. The exit code is that of the command, or 255 if the connection is lost. With -it, ~. at the start of a line ends the connection.";

pub(crate) const PORT_FORWARD: &str = "\
Examples:
  flockwork port-forward 3f2a 8888       # prints the address on this machine
  flockwork port-forward 3f2a 9000:8888  # at 127.0.0.1:9000

The job must declare the port with --serve. It may listen on loopback only. Other OS users of this machine cannot use the address.";

pub(crate) const LOGS: &str = "\
Examples:
  flockwork logs last                    # the output so far
  flockwork logs -f 3f2a                 # follow until the job has ended
  flockwork logs 3f2a 90bc               # several jobs, one after the other
  flockwork logs -f --tail 5 last        # the last lines, and all later ones
  flockwork logs -t --since 10m last     # with times, only the last 10 minutes
  flockwork logs --stream stderr last
  flockwork logs --attempt all last      # all attempts, from the first
  flockwork logs -o jsonl last           # with stream, attempt and offset";

pub(crate) const FETCH: &str = "\
Any node has the files of --out and --sync, also after the node that ran the job
is gone. Without these options, the files come from that node.

Examples:
  flockwork fetch last                   # all files, into the current directory
  flockwork fetch last 'plots/*.png' --to results
  flockwork fetch last --to results      # of an array: the files of all tasks
  flockwork fetch last --follow          # wait, and download while tasks run

If tasks have files with the same name, each task gets a directory with its number.

The exit code is 1 if the work has not succeeded, or if you have edited a file since the submit.";

pub(crate) const RESULTS: &str = "\
Examples:
  id=$(flockwork submit --array 1-3 --wait -- true) && flockwork results $id
  flockwork results -o json $(flockwork submit --array 1-3 -- true)

Each task has a row with its input, state and time, and with the fields of its result. Without a result, the one JSON file that it has left (--out) counts. The row of a retried task comes from its retry.";

pub(crate) const WAIT: &str = "\
Examples:
  flockwork wait last                    # exit with the job's exit code
  flockwork wait 3f2a 90bc               # 0 if all succeeded, otherwise 1
  flockwork wait --timeout 10m last      # exits with 124 after the timeout";

pub(crate) const CANCEL: &str = "\
Examples:
  flockwork cancel last
  flockwork cancel --reason 'wrong input' 3f2a 90bc
  flockwork cancel --name 'get *' --yes         # all jobs with such a name
  flockwork cancel --state pending --yes        # all jobs that have not started";

pub(crate) const RETRY: &str = "\
Examples:
  flockwork retry 3f2a                          # print the id of the new job
  flockwork wait $(flockwork retry last)
  flockwork retry --name 'get *'                # all failed jobs of that name
  flockwork retry --flow 3f2a                   # also the steps after it";

pub(crate) const WHERE: &str = "\
Examples:
  flockwork where last      # its partition, owner, replicas and executor";

pub(crate) const EXPLAIN: &str = "\
Examples:
  flockwork explain last    # why it waits, and which nodes could run it";

pub(crate) const NODES: &str = "\
Examples:
  flockwork nodes
  flockwork nodes --addr 127.0.0.1:7080     # as this node sees them
  flockwork nodes -o wide                   # all columns, and who suspects whom
  flockwork nodes --watch                   # again after each change";

pub(crate) const DRAIN: &str = "\
Examples:
  flockwork drain node-2                 # wait until it has drained
  flockwork drain node-2 --deadline 10m  # exit code 1 if that takes longer
  flockwork drain node-2 --no-wait       # return at once
  flockwork drain node-2 --now           # its jobs continue elsewhere
  flockwork undrain node-2               # let it take jobs again";

pub(crate) const RESTART: &str = "\
Examples:
  flockwork restart node-2       # after a change of its settings file
  flockwork restart --all        # one node after the other
  flockwork restart --all --now  # do not wait for any job

The node checks its settings, and then executes its installed binary. Running processes go on. The restart waits for containers, terminals, warm workers, and jobs with --nodes or --on-partition pause.";

pub(crate) const UPGRADE: &str = "\
Examples:
  flockwork upgrade         # all nodes get the binary of this command
  flockwork upgrade node-2  # try it on one node first

All nodes check the binary, and then restart one after the other, as with `flockwork restart`. The command stops at the first failure, and that node goes back to its old binary. It is safe to repeat.";

pub(crate) const IMPACT: &str = "\
Examples:
  flockwork impact node-2           # its running jobs, and data only it has
  flockwork impact node-2 -o json   # `safe`: nothing would be lost or wait";

pub(crate) const ADD: &str = "\
Examples:
  flockwork add --new-cluster ana@a ana@b ana@c # from a laptop
  flockwork add ana@b.example ana@c.example     # both at once
  flockwork add root@10.0.0.4 -- --slots 4 --label disk=ssd
  flockwork add --ssh-option IdentityFile=key.pem ssh://ana@d.example:2222
  flockwork add --program target/packages pc pi # mixed processors

Each host gets this program, joins the cluster, and runs its node as a service that survives logout and reboot. Jobs there run as USER.

It is safe to repeat the command: it ends no job. The exit code is 0 only if the cluster sees the nodes of all hosts alive.";

pub(crate) const UNINSTALL: &str = "\
Examples:
  flockwork uninstall ana@d                     # the cluster stays
  flockwork uninstall --purge ana@a ana@b ana@c # all hosts, with their data

Each node first finishes its jobs and hands its data to the others. If you name all hosts, the command says what would be lost, and asks. It is safe to repeat the command.";

pub(crate) const CONSOLE: &str = "\
Examples:
  flockwork console
  BROWSER=firefox flockwork console

The console has the rights of your login, and works while this command runs. Its address contains a secret, so keep it to yourself.";

pub(crate) const INVITE: &str = "\
Examples:
  flockwork invite             # print the command that adds a machine
  flockwork invite --for 7days
  flockwork invite --new-cluster 10.0.0.1:7071,10.0.0.2:7071

An invite admits any number of machines until its end. Keep it secret: each machine that joins can run commands on all others. With --new-cluster, all nodes can start at once with the same invite, in FLOCKWORK_JOIN for instance.";

pub(crate) const REVOKE: &str = "\
Examples:
  flockwork revoke         # end all invites; nodes that have joined stay
  flockwork revoke node-3  # and remove this node for ever

Use this for a machine that was stolen. The other nodes close their connections to it, and its jobs run elsewhere. All tokens end, too, because the machine may know them. It also knows the secrets, so the command lists those to replace. To remove a healthy machine, use `drain` and `forget`.";

pub(crate) const EXPORT: &str = "\
Examples:
  flockwork export jobs.backup            # the cluster continues meanwhile
  flockwork export jobs.backup --partial  # save what the nodes in reach have

The file has the input files and checkpoints of the jobs, and the ended jobs and tasks that they need. It has no values of secrets and no tokens, but it has the values of --env and --stdin, and the variables that `parallel` and `sbatch` have inherited. So only you can read it.

If a job or a file cannot be read, the command fails and an earlier file stays. It needs the role admin.";

pub(crate) const IMPORT: &str = "\
Examples:
  flockwork import jobs.backup --dry-run  # check the file, and count its jobs
  flockwork import jobs.backup

Jobs keep their ids, their submitters and their OS users. Jobs that were running start again, from their checkpoints. Work that the old cluster did after the export is done again.

Jobs that the cluster still has stay as they are, so you can repeat an import. Set the secrets of the jobs first. The command needs the role admin.";

pub(crate) const LOGIN: &str = "\
Examples:
  flockwork login --ssh ana@a               # ana runs a node on a
  echo fwt_m2q9...@10.0.0.1:7070 | flockwork login  # as `token create` says
  flockwork run -- hostname
  flockwork logout                          # use the nodes of this machine

The token is stored in ~/.local/state/flockwork/login, which only you can read. Programs can set FLOCKWORK_TOKEN instead. It is sent only over HTTPS, and only to nodes of its cluster.

`logout` revokes a token that `add` or `login --ssh` has made. Any other token stays valid.";

pub(crate) fn curl_config() -> String {
    format!("\
Examples:
  flockwork curl-config > fw.curl
  curl -K fw.curl https://10.0.0.1:7070{JOBS_PATH}

The output contains your token and the keys of all nodes that run now. Run the command again after new nodes have joined.")
}

pub(crate) const FORGET: &str = "\
Examples:
  flockwork forget node-2           # its machine will not return

A node that is down keeps its place on the ring until --forget-after (1 day by default) has passed, because it may return with its data. `forget` gives its place to other nodes at once. If the node returns anyway, it joins like a new node. A node that is alive cannot be forgotten: drain it, then stop it.";

pub(crate) const CUT: &str = "\
Examples:
  flockwork up --nodes 5 --enable-fault-injection  # then, in another terminal:
  flockwork cut node-1 node-2       # two on one side, three on the other
  flockwork submit --addr 127.0.0.1:40001 -- sleep 60  # `cut` prints addresses
  flockwork heal                    # end the network partition
  flockwork merges                  # who was away, and what ran twice

All nodes must have been started with --enable-fault-injection, which is for tests only. Each node drops all messages to and from the other side. Clients still reach all nodes.";

pub(crate) const STATUS: &str = "\
Examples:
  flockwork status            # the web console shows the same sentence
  flockwork status -o json";

pub(crate) const MERGES: &str = "\
Examples:
  flockwork merges                  # after a network partition has healed
  flockwork merges -o json";

pub(crate) const DEBUG: &str = "\
Examples:
  flockwork debug                         # the verdict on the whole cluster
  flockwork debug --watch                 # again every second
  flockwork debug last                    # the vector clock of each copy
  flockwork debug --addr 127.0.0.1:7080   # as this node sees it

The verdict is converged, converging, split or stuck. Without a job, the exit code is 0 if the nodes in reach agree, also on one side of a split, and 1 otherwise.";

pub(crate) const EVENTS: &str = "\
Examples:
  flockwork events
  flockwork events -o jsonl   # for programs";

pub(crate) const TRACES: &str = "\
Examples:
  flockwork traces http://localhost:4318
  flockwork submit --restart -- flockwork traces http://otel.example:4318

The id of a job is also the id of its trace. At its start, the command also sends the newest 1,000 jobs that have ended.

Without URL, the command uses OTEL_EXPORTER_OTLP_TRACES_ENDPOINT, which includes the path, or else OTEL_EXPORTER_OTLP_ENDPOINT.";

pub(crate) const VERSION: &str = "\
Examples:
  flockwork version           # during an upgrade, the nodes differ";

pub(crate) const COMPLETIONS: &str = "\
Examples:
  source <(flockwork completions bash)      # in ~/.bashrc
  source <(flockwork completions zsh)       # in ~/.zshrc, after compinit
  flockwork completions fish | source       # in ~/.config/fish/config.fish";

pub(crate) const CONFIG: &str = "\
Examples:
  flockwork config show             # every setting, and where it comes from
  flockwork config show --slots 4   # the settings of `flockwork node --slots 4`
  flockwork config show > flockwork.toml   # for --config flockwork.toml";

pub(crate) const POD: &str = "\
Examples, in a job's script:
  flockwork pod progress 0.4 'second pass'
  flockwork pod checkpoint state.json    # returns when other nodes have it too
  test ! -e $FLOCKWORK_CHECKPOINT_FILE || cp $FLOCKWORK_CHECKPOINT_FILE .
  echo 42 | flockwork pod result -       # set the result of the job
  echo 42 > $FLOCKWORK_RESULT_FILE       # the same, read when the job ends
  flockwork pod heartbeat                # for --heartbeat-timeout

Without this program, send a POST request to $FLOCKWORK_POD_URL?kind=KIND with the header Authorization: Bearer $FLOCKWORK_POD_TOKEN. KIND is heartbeat, progress, checkpoint or result. The body for progress is {\"fraction\": 0.4, \"message\": \"...\"}.";

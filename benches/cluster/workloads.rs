//! Measures commands as users type them, with the default settings: arrays of tasks beside `xargs` and HyperQueue, and long
//! lists.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::ensure;
use serde_json::json;

use crate::nodes::{Nodes, expect};
use crate::peers::{self, HyperQueue};
use crate::table::{Spread, Table};

/// A Python program that uses 80 ms of processor time, including its start.
const COMPUTE: &str = "import time
while time.process_time() < 0.08: pass";

/// A task of the mixed workload. A third of them are Python programs, a third compile C, and a third read files.
/// HyperQueue passes the number of the task as a variable, the others as an argument.
const MIXED: &str = "case $((${1:-$HQ_TASK_ID} % 3)) in
0) exec python3 -c 'import json, decimal; json.dumps([str(decimal.Decimal(n).sqrt()) for n in range(5000)])' ;;
1) echo 'int f(int n) { return n < 2 ? n : f(n - 1) + f(n - 2); }' | cc -O2 -x c -c -o /dev/null - ;;
2) find /usr/include /usr/lib/python3* -type f | head -n 500 | xargs cat > /dev/null ;;
esac";

/// Commands that are run many times.
struct Workload {
    name: &'static str,
    tasks: usize,
    command: &'static [&'static str],
}

const WORKLOADS: [Workload; 3] = [
    Workload { name: "no-op tasks", tasks: 10_000, command: &["/bin/true"] },
    Workload { name: "Python tasks of 80 ms", tasks: 400, command: &["python3", "-c", COMPUTE] },
    Workload { name: "mixed tasks", tasks: 300, command: &["sh", "-c", MIXED, "sh"] },
];

/// Measures each workload in turn on one node, with xargs, on four nodes and with HyperQueue.
pub fn arrays(rounds: usize, table: &mut Table) -> anyhow::Result<()> {
    let hyperqueue = table.unless_skipped("HyperQueue", HyperQueue::start());
    for Workload { name, tasks, command } in WORKLOADS {
        let [mut of_xargs, mut of_one, mut of_four, mut of_wide_xargs, mut of_hyperqueue] = [const { Vec::new() }; 5];
        for _ in 0..rounds {
            of_one.push(run(1, tasks, command)?);
            of_xargs.push(peers::xargs(2, tasks, command)?);
            of_four.push(run(4, tasks, command)?);
            // Four nodes on two CPUs run eight tasks at a time.
            of_wide_xargs.push(peers::xargs(8, tasks, command)?);
            let rate = hyperqueue.as_ref().map(|hyperqueue| hyperqueue.rate(tasks, command));
            of_hyperqueue.extend(rate.and_then(|rate| table.unless_skipped("HyperQueue", rate)));
        }
        table.rates(&format!("{name}, 1 node"), &of_one, "xargs -P2", &of_xargs);
        table.rates(&format!("{name}, 4 nodes"), &of_four, "xargs -P8", &of_wide_xargs);
        table.rates_of_peer(&format!("{name}, HyperQueue"), &of_hyperqueue, "xargs -P2", &of_xargs);
    }
    Ok(())
}

/// Runs one very large array of commands that do nothing. HyperQueue then works on the same array for a tenth of that time.
pub fn large_array(tasks: usize, table: &mut Table) -> anyhow::Result<()> {
    let (command, name) = (["/bin/true"], format!("{tasks} no-op tasks"));
    let (of_xargs, of_one) = ([peers::xargs(2, tasks / 100, &command)?], run(1, tasks, &command)?);
    table.rates(&format!("{name}, 1 node"), &[of_one], "xargs -P2", &of_xargs);
    let time = Duration::from_secs_f64(tasks as f64 / of_one) / 10;
    let rate = HyperQueue::start().and_then(|hyperqueue| hyperqueue.rate_within(time, tasks, &command));
    let rate = table.unless_skipped("HyperQueue", rate);
    table.rates_of_peer(&format!("{name}, HyperQueue"), rate.as_slice(), "xargs -P2", &of_xargs);
    Ok(())
}

/// Runs an array on new nodes and waits for its end, as a user does. Returns the tasks per second.
///
/// The nodes end afterwards. Otherwise they would seal their records during the next measurement.
fn run(nodes: usize, tasks: usize, command: &[&str]) -> anyhow::Result<f64> {
    let nodes = Nodes::start(nodes, "")?;
    let begun = Instant::now();
    let mut submit = flockwork(&nodes);
    submit.args(["submit", "--array", &format!("1-{tasks}"), "--wait"]);
    output_of(submit.arg("--").args(command).arg("{}"))?;
    Ok(tasks as f64 / begun.elapsed().as_secs_f64())
}

/// Measures how long it takes to list all of 100,000 jobs, and to cancel 1,000 of them.
pub fn lists(rounds: usize, table: &mut Table) -> anyhow::Result<()> {
    for count in [1, 3] {
        let nodes = Nodes::start(count, "")?;
        let jobs = json!(vec![json!({"command": ["/bin/true"], "delay": "1d"}); 1_000]);
        for _ in 0..100 {
            let (status, answer) = nodes.connect(0)?.submit(&jobs)?;
            expect(status, &answer)?;
        }
        let (mut listing, mut cancelling) = (Vec::new(), Vec::new());
        for _ in 0..rounds {
            let begun = Instant::now();
            output_of(flockwork(&nodes).args(["ps", "--all"]))?;
            listing.push(begun.elapsed().as_secs_f64());
            let ids = output_of(flockwork(&nodes).args(["ps", "-q", "--state", "pending", "--limit", "1000"]))?;
            let begun = Instant::now();
            output_of(flockwork(&nodes).arg("cancel").args(ids.split_whitespace()))?;
            cancelling.push(begun.elapsed().as_secs_f64());
        }
        let nodes = if count == 1 { "1 node".to_owned() } else { format!("{count} nodes") };
        table.add_row(&format!("ps --all, {nodes}"), format!("{} s", Spread::of(&listing, 2)), "100,000 jobs");
        table.add_row(&format!("cancel, {nodes}"), format!("{} s", Spread::of(&cancelling, 2)), "1,000 jobs");
    }
    Ok(())
}

pub fn flockwork(nodes: &Nodes) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_flockwork"));
    command.env("FLOCKWORK_ADDR", nodes.http(0).to_string()).stdin(Stdio::null()).stderr(Stdio::null());
    command
}

/// Runs a command, and returns its output.
pub fn output_of(command: &mut Command) -> anyhow::Result<String> {
    let output = command.output()?;
    ensure!(output.status.success(), "flockwork failed: {}", output.status);
    Ok(String::from_utf8(output.stdout)?)
}

//! Runs MPI and PyTorch on machines with addresses and host names of their own.
//!
//! The test of PyTorch is too long for each change.
//! `tests/other_programs/mpi_and_torch/run.sh` installs PyTorch and starts it.

use std::path::Path;

use rustix::process::Signal;
use serde_json::Value;

use crate::cluster::{last_attempt, text};
use crate::docker::find;
use crate::members::networks::Network;
use crate::skip::skip;
use crate::{eventually, seconds};

/// Starts nodes on `count` machines.
/// The first one has a copy of `tests/other_programs/mpi_and_torch/FILE` in its home directory.
async fn network_with(count: usize, file: &str) -> Option<Network> {
    let mut network = Network::connect(count)?;
    network.found_with(&Vec::from_iter(1..count)).await;
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/other_programs/mpi_and_torch").join(file);
    std::fs::copy(source, network.machines.home(0).join(file)).unwrap();
    Some(network)
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn mpi_program_sums_over_two_nodes() {
    // `tests/other_programs/mpi_and_torch/mpi.sh` names other kinds of MPI.
    let named = std::env::var_os("MPI_BIN").map(|dir| Path::new(&dir).join("mpicc"));
    let Some(compiler) = named.or_else(|| find("mpicc")) else {
        return skip("the test of MPI needs libopenmpi-dev".to_owned());
    };
    let Some(network) = network_with(2, "sum.c").await else { return };
    let home = network.machines.home(0);
    let libraries = format!("-Wl,-rpath,{}", compiler.with_file_name("../lib").display());
    let compiled =
        std::process::Command::new(&compiler).args(["-o", "sum", "sum.c", &libraries]).current_dir(&home).status();
    assert!(compiled.unwrap().success());
    let bridge = "ip link add docker0 type veth peer name inner; ip address add 172.17.0.1/16 dev docker0; ip link set inner up; ip link set docker0 up";
    (0..2).for_each(|machine| network.machines.shell(machine, bridge));
    // Only root can create the machines.
    let variables = format!(
        "OMPI_ALLOW_RUN_AS_ROOT=1 OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1 PATH={}:{}:/usr/bin:/bin",
        compiler.parent().unwrap().display(),
        Path::new(env!("CARGO_BIN_EXE_flockwork")).parent().unwrap().display()
    );
    let (env, mpirun) = (variables.replace(' ', " -e "), &*format!("{variables} mpirun ./sum"));

    let sent = network.run(0, &format!("run -e {env} --nodes 2 --cpus 2 --in sum -- mpirun ./sum")).await;
    assert!(!sent.err.contains("started nothing"), "{sent:?}");
    assert_eq!(sent.success(), "4 processes on 2 hosts have the sum 10\n");

    // Each process has the variables of its own node, as for its GPUs, and those of the script.
    let script = format!("{variables} WORD=rank mpirun sh -c 'echo $WORD $FLOCKWORK_RANK' | sort");
    let shown = network.begin(0, &["run", "--nodes=2", "--launcher", "--", "sh", "-c", &script]).finish().await;
    assert_eq!(shown.success(), "rank 0\nrank 1\n");

    if compiler.with_file_name("ompi_info").exists() {
        let command = "mpirun --mca btl_tcp_if_exclude lo,docker0 ./sum";
        let excluding = network.run(0, &format!("run -e {env} --nodes 2 --in sum -- {command}")).await;
        assert_eq!(excluding.success(), "2 processes on 2 hosts have the sum 3\n");
    }

    let options = "slurm call sbatch -- -W -N2 -n3 -o out -e errors --wrap".split(' ');
    network.begin(0, &options.chain([mpirun]).collect::<Vec<_>>()).finish().await.success();
    assert_eq!(std::fs::read_to_string(home.join("out")).unwrap(), "3 processes on 2 hosts have the sum 6\n");

    let twice = network.begin(0, &["run", "--nodes=2", "--in=sum", "--", "sh", "-c", mpirun]).finish().await;
    assert!(twice.code != Some(0) && twice.err.contains("with --launcher"), "{twice:?}");

    let alone = network.run(0, "run --nodes 2 --launcher -- true").await;
    assert!(alone.err.contains("started nothing on the other nodes"), "{alone:?}");
}

#[tokio::test]
#[ignore = ".ci/long training"]
async fn training_continues_on_a_spare_node_with_the_same_loss() {
    let mut network = network_with(4, "train.py").await.expect("this user can create network namespaces");
    let torchrun = std::env::var("TORCHRUN").expect("TORCHRUN names the program");
    // With Python 3.11, torchrun 1.13 cannot parse the defaults of these two options.
    let submit = format!("submit --nodes 3 --in train.py -- {torchrun} --redirects=2 --tee=2 train.py");
    let last_line = async |network: &Network, via: usize, id: &str| {
        let waiting = network.begin(via, &["wait", id]).finish_within(seconds(600)).await;
        let logs = network.run(via, &format!("logs {id}")).await;
        assert_eq!(waiting.code, Some(0), "{waiting:?} {logs:?}");
        let loss = logs.out.lines().find(|line| line.starts_with("[0] loss")).map(str::to_owned);
        (loss.unwrap_or_else(|| panic!("{logs:?}")), logs.out)
    };
    let undisturbed = network.run(0, &submit).await.success();
    let (expected, _) = last_line(&network, 0, undisturbed.trim()).await;

    let id = network.run(0, &format!("{submit} --stall-at 35")).await.success().trim().to_owned();
    eventually("the first round stalls", seconds(600), async || {
        let logs = network.run(0, &format!("logs {id}")).await;
        if logs.out.contains("[0] stalls") { Ok(()) } else { Err(format!("{logs:?}")) }
    })
    .await;
    let job: Value = serde_json::from_str(&network.run(0, &format!("job {id} -o json")).await.success()).unwrap();
    let victim: usize = text(&last_attempt(&job)["ranks"][1]["node_name"]).trim_start_matches("host").parse().unwrap();
    network.end(victim, Signal::KILL).await;

    let (loss, output) = last_line(&network, (victim + 1) % 4, &id).await;
    assert!((0..3).all(|rank| output.contains(&format!("[{rank}] begins at step 30"))), "{output}");
    assert_eq!(loss, expected);
    println!("{output}");
}

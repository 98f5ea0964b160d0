//! Tests of the commands of Slurm against real nodes.
//! `tests/other_programs/slurm/run.sh` tests programs that use these commands.

use std::path::{Path, PathBuf};

use crate::cluster::Cluster;
use crate::program::{CommandResult, Running, program, program_at};

/// A directory for jobs, with the links of `flockwork slurm install` in it.
pub struct Site {
    dir: tempfile::TempDir,
}

impl Site {
    pub async fn new() -> Self {
        let site = Self { dir: tempfile::tempdir().unwrap() };
        let links = site.path("bin");
        Running::start(program(site.dir.path()), ["slurm", "install", links.to_str().unwrap()])
            .finish()
            .await
            .success();
        site
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn write(&self, name: &str, content: &str) {
        std::fs::write(self.path(name), content).unwrap();
    }

    pub fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
    }

    /// Copies files of `tests/cluster/compat/recipes` into the directory.
    pub fn copy_recipes(&self, names: &[&str]) {
        for name in names {
            let recipe = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster/compat/recipes").join(name);
            std::fs::copy(recipe, self.path(name)).unwrap();
        }
    }

    /// Runs a command of Slurm in the directory, against these nodes.
    pub async fn run(&self, cluster: &Cluster, via: &[usize], arguments: &[&str]) -> CommandResult {
        let mut command = program_at(self.path("bin").join(arguments[0]).as_os_str(), self.dir.path());
        let addresses: Vec<&str> = via.iter().map(|node| cluster.node(*node).http_addr()).collect();
        command.current_dir(self.dir.path()).env("FLOCKWORK_ADDR", addresses.join(",")).env("USER", "ana");
        Running::start(command, &arguments[1..]).finish().await
    }
}

#[tokio::test]
async fn script_sees_what_slurm_promises() {
    let cluster = Cluster::of(3).await;
    let site = Site::new().await;
    site.write(
        "job.sh",
        "#!/bin/sh\n#SBATCH --job-name=train -c 1 --time=5 --mem=64\n#SBATCH -o logs-%x.txt -e errors.txt\n\
         echo $1 $SLURM_JOB_ID $SLURM_JOB_NAME $SLURM_CPUS_PER_TASK $SLURM_MEM_PER_NODE $CHOICE $SLURM_SUBMIT_DIR\n\
         srun -n 2 -O sh -c 'echo process $SLURM_PROCID of $SLURM_NTASKS' | sort\n\
         echo bad >&2\n\
         sbatch --parsable --wrap 'echo from a job'\n\
         exit 3\n",
    );
    let mut submit = program_at(site.path("bin/sbatch").as_os_str(), site.dir.path());
    submit.current_dir(site.dir.path()).env("FLOCKWORK_ADDR", cluster.node(1).http_addr()).env("CHOICE", "{} of many");
    let submitted = Running::start(submit, ["job.sh", "argument"]).finish().await.success();
    let number = submitted.strip_prefix("Submitted batch job ").expect("sbatch prints the number").trim().to_owned();
    // The script was copied.
    std::fs::remove_file(site.path("job.sh")).unwrap();

    let id = cluster.flockwork(&[0], &["ps", "--name", "train", "-o", "id"]).await.success();
    assert_eq!(cluster.ended(0, id.trim()).await["exit_code"], 3);
    let output = site.read("logs-train.txt");
    let lines: Vec<&str> = output.lines().collect();
    let dir = site.dir.path().display();
    assert_eq!(lines[0], format!("argument {number} train 1 64 {{}} of many {dir}"), "{output}");
    assert_eq!(lines[1..3], ["process 0 of 2", "process 1 of 2"]);
    assert!(site.read("errors.txt").starts_with("bad"), "{}", site.read("errors.txt"));
    let next = cluster.flockwork(&[2], &["ps", "--name", "wrap", "-o", "id"]).await.success();
    assert_eq!(cluster.ended(2, next.trim()).await["state"], "succeeded");
    assert_eq!(site.read(&format!("slurm-{}.out", lines[3])), "from a job\n");

    site.write("words", "b\na\n");
    assert_eq!(site.run(&cluster, &[1], &["srun", "--input=words", "sort"]).await.success(), "a\nb\n");

    let fields = ["sacct", "-X", "-P", "-n", "-j", &number, "-o", "JobID,JobName,State,ExitCode,User"];
    let listed = site.run(&cluster, &[2], &fields).await.success();
    assert!(listed.starts_with(&format!("{number}|train|FAILED|3:0|")), "{listed}");
    assert_eq!(site.run(&cluster, &[0], &["squeue", "-h"]).await.success(), "");
    let all = site.run(&cluster, &[0], &["squeue", "-h", "-t", "all", "-o", "%i %t"]).await.success();
    assert!(all.contains(&format!("{number} F\n")), "{all}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn array_keeps_its_limit_while_a_node_is_killed() {
    const TASKS: usize = 50;
    let mut cluster = Cluster::of(3).await;
    let site = Site::new().await;
    // A killed node ends its tasks at once, so their marks are removed by the next attempt.
    let script = "m=running/$SLURM_ARRAY_TASK_ID; mkdir -p running; touch $m; ls running | wc -l >> counts; sleep 0.2; \
                  rm $m; echo $SLURM_ARRAY_JOB_ID $SLURM_ARRAY_TASK_ID of $SLURM_ARRAY_TASK_COUNT";
    let submit = ["sbatch", "--parsable", "--array=1-50%5", "-o", "out-%a", "--wrap", script];
    let number = site.run(&cluster, &[0, 1, 2], &submit).await.success().trim().to_owned();
    let id = cluster.flockwork(&[1], &["ps", "--name", "wrap", "-o", "id"]).await.success().trim().to_owned();
    cluster.job_where(1, &id, |job| job["tasks"]["succeeded"].as_u64() > Some(5)).await;
    let queue = site.run(&cluster, &[1], &["squeue", "-h", "-o", "%i %T"]).await.success();
    assert!(queue.contains(&format!("{number}_[")) && queue.contains("%5] PENDING"), "{queue}");
    cluster.kill(0).await;
    assert_eq!(cluster.ended(1, &id).await["state"], "succeeded");

    for task in 1..=TASKS {
        assert_eq!(site.read(&format!("out-{task}")), format!("{number} {task} of {TASKS}\n"));
    }
    let most = site.read("counts").lines().map(|line| line.trim().parse::<usize>().unwrap()).max();
    assert!(most <= Some(5), "{most:?} tasks ran at the same time");
    let states = site.run(&cluster, &[2], &["sacct", "-nP", "-j", &number, "-o", "JobID,State"]).await.success();
    assert_eq!(states.matches("|COMPLETED\n").count(), TASKS, "{states}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn dependencies_signals_and_cancel_work_by_number() {
    let cluster = Cluster::of(1).await;
    let site = Site::new().await;
    let sbatch = async |arguments: &[&str]| {
        let arguments = [&["sbatch", "--parsable"], arguments].concat();
        site.run(&cluster, &[0], &arguments).await.success().trim().to_owned()
    };
    let long = sbatch(&["--array=1-2", "--wrap", "sleep 600"]).await;
    let after = sbatch(&["-d", &format!("afterany:{long}"), "-o", "after.txt", "--wrap", "echo $SLURM_JOB_ID"]).await;
    let waiting = site.run(&cluster, &[0], &["squeue", "-h", "-j", &after, "-o", "%T"]).await.success();
    assert_eq!(waiting, "PENDING\n");
    site.run(&cluster, &[0], &["scancel", &format!("{long}_2")]).await.success();
    site.run(&cluster, &[0], &["scancel", &long]).await.success();
    // The trap is the only way in which the script ends with 0.
    let trap = "trap 'echo warned; exit 0' USR1; while :; do sleep 0.1; done";
    let warned = ["sbatch", "-W", "--time=0:8", "--signal=B:USR1@6", "-o", "trap.txt", "--wrap", trap];
    assert_eq!(site.run(&cluster, &[0], &warned).await.code, Some(0));
    assert_eq!(site.read("trap.txt"), "warned\n");
    assert_eq!(site.run(&cluster, &[0], &["sbatch", "-W", "--wrap", "exit 7"]).await.code, Some(7));
    assert_eq!(site.read("after.txt").trim(), after);

    for (arguments, message) in [
        (&["sbatch", "-N", "2", "-w", "a,b", "--wrap", "x"][..], "only a job on one node can name its node"),
        (&["sbatch", "--licenses=a", "--wrap", "x"], "no node has the resource or license `a`"),
        (&["sbatch", "--nodefile=f", "--wrap", "x"], "--nodefile is not possible"),
        (&["sbatch", "missing.sh"], "missing.sh"),
        (&["scancel", "12345"], "12345"),
        (&["sacct", "-o", "Nonsense"], "Nonsense"),
    ] {
        let refused = site.run(&cluster, &[0], arguments).await;
        let begin = format!("{}: error: ", arguments[0]);
        assert!(
            refused.code == Some(1) && refused.err.starts_with(&begin) && refused.err.contains(message),
            "{refused:?}"
        );
    }
    let noted = site.run(&cluster, &[0], &["sbatch", "--test-only", "-A", "team", "--tmp=1G", "--wrap", "x"]).await;
    assert!(noted.err.contains("note: without effect in flockwork: --account, --tmp\n"), "{noted:?}");
    let missing = Path::new("/dev/null/x");
    let failed = site
        .run(&cluster, &[0], &["sbatch", "-W", "-J", "lost", "-o", missing.to_str().unwrap(), "--wrap", "true"])
        .await;
    assert_eq!(failed.code, Some(1));
    let id = cluster.flockwork(&[0], &["ps", "--name", "lost", "-o", "id"]).await.success();
    let log = cluster.flockwork(&[0], &["logs", id.trim()]).await;
    assert!(log.err.contains("/dev/null/x on node node-0"), "{log:?}");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_that_requeues_itself_begins_again() {
    let cluster = Cluster::of(2).await;
    let site = Site::new().await;
    site.write(
        "job.sh",
        "#!/bin/sh\n#SBATCH -o log.txt --open-mode=append --job-name=again\n\
         echo start $SLURM_RESTART_COUNT\n[ $SLURM_RESTART_COUNT = 0 ] || exit 0\n\
         scontrol requeue 1 && exit 7\nscontrol requeue $SLURM_JOB_ID && sleep 60\n",
    );
    site.run(&cluster, &[0], &["sbatch", "job.sh"]).await.success();
    let id = cluster.flockwork(&[0], &["ps", "--name", "again", "-o", "id"]).await.success();
    let job = cluster.ended(1, id.trim()).await;
    assert_eq!(job["state"], "succeeded", "{job}");
    assert_eq!(job["attempts"][0]["phase"], "returned", "{job}");
    let log = site.read("log.txt");
    assert!(log.starts_with("start 0\n") && log.ends_with("start 1\n"), "{log}");
    assert!(log.contains("a job can only requeue itself"), "{log}");
}

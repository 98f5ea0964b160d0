//! Tests that a script of `sbatch` gets the resources, signals and variables of its job.

use crate::cluster::Cluster;
use crate::files::Desk;

/// Runs a shell script that has the commands of Slurm, beside nodes with these options.
async fn with_slurm(nodes: &[&str], script: &str) -> String {
    let cluster = Cluster::with(nodes.len(), |node| nodes[node].to_owned()).await;
    Desk::at(&cluster).shell(&format!("flockwork slurm install bin; PATH=$PWD/bin:$PATH\n{script}")).await.success()
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn steps_and_variables_follow_the_record() {
    let script = r#"cat > job <<'END'
#!/bin/bash
#SBATCH -c1 --mem=200M -G1 -o out
echo $SLURM_CPUS_PER_TASK $SLURM_MEM_PER_NODE $SLURM_GPUS
for name in ${!SLURM_*}; do [ $name = SLURM_JOB_ID ] || unset $name; done
srun -c2 --mem=300M -G2 printenv CUDA_VISIBLE_DEVICES 2>/dev/null
END
sbatch -WQ job || cat out
flockwork retry job --cpus 2 --mem 400MiB --gpus 2 --wait >&2; cat out"#;
    assert_eq!(with_slurm(&["--cpus 2 --gpus 3,5"], script).await, "1 200 1\n2 400 2\n3,5\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn signal_follows_the_time_limit_and_reaches_tasks_below_timeout() {
    let script = r#"echo 'trap "touch saved-$SLURM_PROCID; exit" TERM; touch up-$SLURM_PROCID; sleep 600 & wait' > task
        job=$(sbatch --parsable -N2 --time=600 --signal=TERM@3600 --wrap 'srun sh -c "trap : TERM; timeout 1h sh task; true"')
        until [ -e up-0 ] && [ -e up-1 ]; do sleep 0.1; done
        scontrol update JobId=$job TimeLimit=60
        flockwork wait wrap >&2; echo saved-*
        sbatch -WQ -J late --signal=B:KILL@3600 --wrap 'mkdir first || exec sleep 600; false' || true
        flockwork retry late --timeout 1h --wait >&2 || sacct -nP --name late -o ExitCode"#;
    assert_eq!(with_slurm(&["--cpus 2"; 2], script).await, "saved-0 saved-1\n1:0\n137:0\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn exclusive_job_gets_what_a_service_leaves() {
    let script = r#"flockwork submit --serve web=8080 --cpus 2 -- sleep 600 >&2
        until flockwork services -o json | grep -q web; do sleep 0.1; done
        sbatch -WQ --exclusive -o out --wrap 'echo $SLURM_CPUS_ON_NODE'; cat out"#;
    assert_eq!(with_slurm(&["--cpus 8 --slots 3"], script).await, "6\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn exclusive_job_gets_its_node() {
    let script = r#"sbatch -WQ --exclusive -n1 -o out --wrap 'echo $SLURM_CPUS_ON_NODE $SLURM_JOB_GPUS; srun -c8 echo ran'
        cat out; flockwork job wrap -o jsonl | grep -o '"slots":[0-9]*'
        srun --exclusive=user -i none printenv SLURM_JOB_CPUS_PER_NODE"#;
    assert_eq!(with_slurm(&["--cpus 8 --slots 3 --gpus 0,1"], script).await, "8 0,1\nran\n\"slots\":3\n1\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn number_of_an_array_ends_with_all_tasks_and_command_is_a_path() {
    let script = r#"printf '#!/bin/sh\nuntil [ $SLURM_ARRAY_TASK_ID = 2 -o -e go ]; do sleep 0.1; done\n' > job
        array=$(sbatch --parsable --array=1-2 job --input data/day1)
        states() { sacct -nP -j $1 -o JobIDRaw,State | sed "s/^$array|/array:/; s/^[0-9]*|//" | xargs; }
        until [ "$(states ${array}_1,${array}_2)" = 'RUNNING COMPLETED' ]; do sleep 0.1; done
        states $array; touch go; flockwork wait job >&2; states $array
        scontrol show job ${array}_1 | sed -n "s|^ *Command=$PWD/||p""#;
    assert_eq!(with_slurm(&["--slots 2"], script).await, "array:RUNNING COMPLETED\nCOMPLETED array:COMPLETED\njob\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn unset_reaches_other_nodes() {
    let script = r#"echo 'echo $FLOCKWORK_RANK ${MASTER_ADDR-none} ${MASTER_PORT+port}' > task
        sbatch -WQ -N2 -o out --wrap 'unset MASTER_ADDR; srun sh task; srun --export=NONE sh task'; sort out"#;
    assert_eq!(with_slurm(&["--cpus 2"; 2], script).await, "0 none\n0 none port\n1 none\n1 none port\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn plain_step_is_told_of_all_cpus_of_its_job() {
    let script = r#"for size in --cpus-per-gpu=3 --mincpus=5; do
            sbatch -WQ -G2 $size -o out --wrap 'for step in "" "-n1 -G1" -c2; do srun $step printenv SLURM_CPUS_ON_NODE; done'
            xargs < out
        done"#;
    assert_eq!(with_slurm(&["--cpus 8 --gpus 0,1"], script).await, "6 3 2\n5 1 2\n");
}

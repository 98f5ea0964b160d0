//! Tests that programs, scripts and tables mean in a job what they mean on the machine of their user.

use crate::cluster::Cluster;
use crate::files::Desk;
use crate::{eventually, seconds};

async fn on_nodes(count: usize, script: &str) -> String {
    let cluster = Cluster::with(count, |_| "--cpus 4".to_owned()).await;
    Desk::at(&cluster).shell(script).await.success()
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn temporary_file_is_an_output_if_its_pattern_matches_nothing_else() {
    let script = "touch main; flockwork run --project --out a --out b -- sh -c 'echo own > a; echo tmp | tee $TMPDIR/a > $TMPDIR/b'
        flockwork fetch last >&2; cat a b";
    assert_eq!(on_nodes(1, script).await, "own\ntmp\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn threads_follow_the_cpus_except_in_stand_ins() {
    let script =
        "for how in run 'run --cpus 1.5' 'run --cpus 1 -e OMP_NUM_THREADS=3' 'slurm call srun -- -c2 --export=NONE'; do
        flockwork $how /bin/sh -c 'echo ${OMP_NUM_THREADS-none}'; done";
    assert_eq!(on_nodes(1, script).await, "none\n2\n3\nnone\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn hooks_get_their_scripts() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let script = r#"touch input; printf '#!/bin/sh\necho $1 $(ls) >> %s/mail\n' "$PWD" > notify; chmod +x notify
        flockwork submit --in input --on-failure './notify job' -- false
        flockwork submit --own-dir --array 1-2 --on-end 'sh notify array' -- true
        printf 'on_end = "./notify flow"\n[steps.a]\nrun = "true"\nfiles_in = ["input"]\n[steps.b]\nrun = "true"\n' > f.toml
        flockwork submit -f f.toml"#;
    desk.shell(script).await.success();
    eventually("all hooks have run", seconds(60), async || {
        let mail = desk.shell("sort mail").await.out;
        if mail == "array notify\nflow notify\njob notify\n" { Ok(()) } else { Err(mail) }
    })
    .await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn tasks_on_other_nodes_inherit_from_the_script() {
    let script = r#"cat > job <<'END'
#!/bin/bash
umask 077; ulimit -Ss 4000; export SCRATCH=$TMPDIR/data
work() { echo $(umask) $(ulimit -Ss) ${SCRATCH#$TMPDIR} $FLOCKWORK_RANK; }; export -f work
srun bash -c 'test $TMPDIR -ef $FLOCKWORK_TMPDIR && work'
END
flockwork slurm call sbatch -- -W -N2 -o out job >&2; sort out"#;
    assert_eq!(on_nodes(2, script).await, "0077 4000 /data 0\n0077 4000 /data 1\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn sweep_with_a_long_row_gives_its_results_and_numbered_files() {
    let script = r#"printf 'n,text\n1,a\n2,%0140000d\n3,c\n' 0 > t.csv; cat > fit <<'END'
echo "{\"loss\": $1}" > result.json
case $1.$FLOCKWORK_ATTEMPT in
1.1) printf '{"loss": -Infinity%70000s}' '' > $FLOCKWORK_RESULT_FILE ;;
3.1) echo '{"loss": "stale"}' > $FLOCKWORK_RESULT_FILE; exit 1 ;;
esac
END
id=$(flockwork submit --table t.csv --in fit --out result.json --retries 1 --wait -- sh fit {n})
flockwork results $id | cut -d, -f7; flockwork run --files-from runs=$id -- sh -c 'echo runs/*/*'"#;
    assert_eq!(
        on_nodes(1, script).await,
        "loss\n-Infinity\n2\n3\nruns/1/result.json runs/2/result.json runs/3/result.json\n"
    );
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn equal_results_of_a_table_stay_apart() {
    let script = r"id=$(printf 'n\n1\n2\n' | flockwork submit --table - --own-dir --out r -- touch r {n})
        flockwork run --files-from runs=$id -- sh -c 'echo runs/*/*'";
    assert_eq!(on_nodes(1, script).await, "runs/1/r runs/2/r\n");
}

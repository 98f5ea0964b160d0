//! Tests what users can learn later about a job: its commit, its inputs, and the versions of the code in a sweep.

use super::examples::output_of;
use crate::cluster::Cluster;
use crate::compat::upgrades::{PREVIOUS, program_of};
use crate::files::Desk;

/// Creates a repository with one commit. `origin ID` prints what `job` says of the commit, with `HEAD` for the present one.
const REPOSITORY: &str = r#"git init -q; commit() { git add -A; git -c user.name=a -c user.email=a@example.org commit -qm work; }
    echo true > job.sh; commit
    origin() { flockwork job $1 | sed -n "s/$(git rev-parse --short=12 HEAD)/HEAD/; s/^commit *//p"; }"#;

/// Submits the sweep `$first`, whose second row fails, and repairs it as `$retry` with another script.
const REPAIRED_SWEEP: &str = r#"printf 'k,key\n1,geheim\n2,geheim\n' > rows.csv; echo 3.13 > .python-version
    echo '[ $1 = 1 ] && echo 5 > $FLOCKWORK_RESULT_FILE' > train.sh; cp train.sh ../first.sh
    first=$(flockwork submit --name sweep --sync --table rows.csv --wait -- sh train.sh {k} | cut -c1-12)
    echo 'echo 5 > $FLOCKWORK_RESULT_FILE' > train.sh
    retry=$(flockwork retry sweep --sync --wait | cut -c1-12)
    table() { flockwork results $1 | cut -d, -f$2 | sed "s/$first/FIRST/; s/$retry/RETRY/"; }"#;

#[tokio::test]
#[ignore = ".ci/run"]
async fn job_shows_its_commit_and_never_an_unseen_clean() {
    let script = format!(
        "{REPOSITORY}; submit() {{ flockwork submit --own-dir \"$@\" -- true; }}
        origin $(submit); flockwork job last | grep -c \"^from *$PWD$\"
        touch new.sh; origin $(submit)
        echo false > job.sh; origin $(submit --array 1-2 --wait).2
        flockwork job last.2 -o json | grep -c submitted_from || true
        commit; git config filter.own.clean 'touch ../ran; cat'; echo '* filter=own' > .git/info/attributes; touch -d yesterday job.sh
        origin $(submit); test ! -e ../ran"
    );
    let expected = "HEAD, clean\n1\nHEAD, with untracked files\nHEAD, with uncommitted changes\n0\nHEAD, not checked for changes\n";
    assert_eq!(output_of(&script).await, expected);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn commit_counts_neither_for_the_key_nor_for_the_cache() {
    let script = format!(
        "{REPOSITORY}; keyed() {{ flockwork submit --own-dir --key k -- true; }}
        cached() {{ flockwork run --own-dir --cache -- cat /proc/sys/kernel/random/uuid; }}
        before=$(keyed; cached); echo false > job.sh; commit; test \"$before\" = \"$(keyed; cached)\"; origin last"
    );
    assert_eq!(output_of(&script).await, "HEAD, clean\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn retry_has_the_commit_of_the_files_that_it_runs() {
    let script = format!(
        "{REPOSITORY}; old=$(git rev-parse --short=12 HEAD)
        sent=$(flockwork submit --sync --array 1 --wait -- sh job.sh); shared=$(flockwork submit --wait -- sh job.sh)
        echo : > job.sh; commit; retry() {{ echo \"[$(origin $(flockwork retry --wait \"$@\") | sed s/$old/OLD/)]\"; }}
        retry $sent.1; retry $sent --sync; retry $sent --in job.sh; retry $shared; mkdir other; cd other; retry $shared"
    );
    assert_eq!(output_of(&script).await, "[OLD, clean]\n[HEAD, clean]\n[]\n[HEAD, clean]\n[]\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn results_tell_versions_apart_and_lead_to_the_first_script() {
    let script = format!(
        "{REPAIRED_SWEEP}; table sweep 1,7,8
        flockwork fetch $first --inputs --to ../old; cmp ../old/train.sh ../first.sh
        flockwork fetch sweep --inputs --to ../new train.sh; cmp ../new/train.sh train.sh
        flockwork fetch $first --inputs || echo $?; cmp ../new/train.sh train.sh
        flockwork retry --wait $retry.2 >&2; table sweep 7
        flockwork retry --wait $first.1 --sync >&2; table sweep 7"
    );
    let files = "../old/.python-version\n../old/train.sh\n../new/train.sh\n";
    let expected = format!("task,code,result\n1,FIRST,5\n2,RETRY,5\n{files}2\ncode\nFIRST\nRETRY\nresult\n5\n5\n");
    assert_eq!(output_of(&script).await, expected);
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn commands_agree_on_a_repaired_sweep() {
    let script = format!(
        "{REPAIRED_SWEEP}; for id in sweep $first; do flockwork job $id | sed -n 's/, final//; s/^\\(state\\|in all\\) *//p'; done
        flockwork status | grep '^failed' | tr -s ' '
        flockwork ps | awk 'NR > 1 {{ print $2, $3, $4 }}'"
    );
    let of_job = "succeeded\n2 of 2 tasks succeeded\nfailed, repaired\n2 of 2 tasks succeeded\n";
    assert_eq!(output_of(&script).await, format!("{of_job}failed 0\nsucceeded 2/2 tasks\nrepaired 2/2 tasks\n"));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn colleague_gets_the_revealed_cells_and_no_inputs() {
    let script = format!(
        "{REPAIRED_SWEEP}; shared=$(flockwork submit --own-dir --table rows.csv --tasks-per-job 2 --hold -- echo {{k}})
        export FLOCKWORK_TOKEN=$(flockwork token create bea --role read -o id)
        table $first 1-4,6-; flockwork job $shared -o json | grep -c '^ *\"(hidden)\"'
        (flockwork job $first -o json; flockwork ps $first -o json) | grep -c geheim || true
        flockwork fetch $first --inputs --to ../old 2>&1 | grep -c 'only for its submitter'
        flockwork results sweep 2>&1 | grep -c \"name .sweep., but $retry of \""
    );
    let table = "task,k,state,reused,code,result\n1,1,succeeded,false,FIRST,5\n2,2,succeeded,false,RETRY,5\n";
    assert_eq!(output_of(&script).await, format!("{table}2\n0\n1\n1\n"));
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn inputs_are_those_of_the_task_and_stay_until_rm() {
    let script = r#"mkdir corpus; echo c > corpus/c; echo a > a; echo b > b; echo typed > typed; chmod +x a
        id=$(printf 'a\nb\n' | flockwork submit -a - --in {} --data corpus --stdin typed --wait -- cat {})
        rm -r corpus a b; flockwork fetch $id.1 --inputs --to one; test -x one/a; cat one/flockwork-stdin
        flockwork fetch $id --inputs --to all | wc -l
        flockwork rm $id >&2; flockwork fetch $id --inputs --to gone 2>&1 | grep -c 'were removed'
        flockwork fetch $(flockwork submit -- true) --inputs --to none 2>&1 | grep -c 'was sent no such files'"#;
    assert_eq!(output_of(script).await, "one/a\none/corpus/c\none/flockwork-stdin\ntyped\n4\n1\n1\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn unknown_name_says_when_jobs_expire() {
    let cluster = Cluster::with(1, |_| "--retention 3days".to_owned()).await;
    let run = Desk::at(&cluster).shell("flockwork results sweep").await;
    assert!(run.code == Some(2) && run.err.contains("may have expired: jobs are deleted 3days after"), "{run:?}");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn previous_release_takes_submits_and_retries_from_a_repository() {
    let cluster = Cluster::of_program(1, &program_of(PREVIOUS), "--slots 2").await;
    let script = format!("{REPOSITORY}; {REPAIRED_SWEEP}; origin sweep; table sweep 1,4; flockwork ps | wc -l");
    let expected = "HEAD, with untracked files\ntask,state\n1,succeeded\n2,succeeded\n3\n";
    assert_eq!(Desk::at(&cluster).shell(&script).await.success(), expected);
}

//! Jobs that bring their project.

use std::fs;

use reqwest::Method;
use serde_json::{Value, json};

use crate::cluster::{Cluster, send_request};
use crate::files::Desk;

/// Lists the files of a job.
const LIST: &str = "sh -c 'find . -type f | LC_ALL=C sort | xargs'";

fn write(desk: &Desk<'_>, files: &[(&str, &str)]) {
    for (name, content) in files {
        fs::create_dir_all(desk.path(name).parent().unwrap()).unwrap();
        fs::write(desk.path(name), content).unwrap();
    }
}

#[tokio::test]
async fn project_arrives_without_ignored_and_local_files() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let rules = [(".gitignore", "\u{feff}*.log\r\n/build/\r\nkept.bin\r\n"), (".flockworkignore", "notes\n!kept.bin")];
    write(&desk, &[&rules[..], &[("src/.gitignore", "!wanted.log\ngenerated")]].concat());
    let sent = ["generated", "kept.bin", "src/build/a", "src/wanted.log"];
    let ignored = ["a.log", "build/a", "notes/a", "src/b.log", "src/generated"];
    let local = [".env", "src/.env.local", "env/pyvenv.cfg", "src/__pycache__/a.pyc", "target/CACHEDIR.TAG"];
    sent.iter().chain(&ignored).chain(&local).for_each(|name| write(&desk, &[(name, name)]));
    let run = desk.shell(&format!("flockwork run --project -- {LIST}")).await;
    assert!(run.err.contains("the project has 7 files"), "{run:?}");
    assert!(run.err.contains("left out of the project: .env, a.log, build/, env/, notes/, target/, src/"), "{run:?}");
    let expected =
        "./.flockworkignore ./.gitignore ./generated ./kept.bin ./src/.gitignore ./src/build/a ./src/wanted.log\n";
    assert_eq!(run.success(), expected);

    // Only in a repository, the rules of the directories above count.
    let in_src = format!("cd src; flockwork run --project -- {LIST}");
    assert_eq!(desk.shell(&in_src).await.success(), "./.gitignore ./b.log ./build/a ./wanted.log\n");
    write(&desk, &[(".git/info/exclude", "a")]);
    assert_eq!(desk.shell(&in_src).await.success(), "./.gitignore ./wanted.log\n");

    let spec = desk.shell("VIRTUAL_ENV=/venv flockwork run --project --dry-run -- true").await.success();
    let spec: Value = serde_json::from_str(&spec).unwrap();
    assert_eq!([&spec["submitter_env"], &spec["cwd"]], [&Value::Null; 2], "{spec}");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn credentials_stay_at_home_also_behind_links() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let secret =
        ".envrc .env.prod .pypirc .npmrc .git-credentials id_rsa a/id_ed25519 .kube/config .docker/config.json";
    secret.split(' ').for_each(|name| write(&desk, &[(&format!("p/{name}"), "")]));
    write(&desk, &[("p/main.py", ""), ("outside/.ssh/work", ""), ("outside/.cache/set", "")]);
    let links = "ln -s ../outside/.ssh keys; ln -s ../outside/.ssh/work key; ln -s ../outside/.cache data";
    let run = desk.shell(&format!("cd p; {links}; flockwork run --project -- {LIST}")).await;
    assert_eq!(run.success(), "./data/set ./main.py\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn fetched_file_can_be_brought_back() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    write(&desk, &[(".flockworkignore", "")]);
    let train = "flockwork run --project --out model.txt --out runs -- sh -c 'mkdir runs; touch model.txt runs/a'";
    desk.shell(&format!("{train}; flockwork fetch last")).await.success();
    let list = format!("flockwork run --project -- {LIST}");
    let run = desk.shell(&list).await;
    assert!(run.err.contains("wrote them: model.txt, runs/a (to send one, add `!NAME` to"), "{run:?}");
    assert_eq!(run.success(), "./.flockworkignore\n");
    write(&desk, &[(".flockworkignore", "!model.txt\n!runs/")]);
    assert_eq!(desk.shell(&list).await.success(), "./.flockworkignore ./model.txt ./runs/a\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn only_changed_pieces_are_sent_again() {
    let cluster = Cluster::of(2).await;
    let desk = Desk::at(&cluster);
    let mut large: Vec<u8> = (0..1_200_000_u32).flat_map(u32::to_le_bytes).collect();
    fs::write(desk.path("large"), &large).unwrap();
    write(&desk, &[("a", "same"), ("b", "same"), ("empty", "")]);
    let run = async |sent: &str| {
        let run = desk.shell("cksum *; flockwork run --project -- sh -c 'cksum *'").await;
        assert!(if sent.is_empty() { !run.err.contains("the project has") } else { run.err.contains(sent) }, "{run:?}");
        let sums = run.success();
        let (here, there) = sums.split_at(sums.len() / 2);
        assert_eq!(here, there);
    };
    run("sent 4.6MiB: a, empty, large\n").await;
    run("").await;
    write(&desk, &[("b", "other")]);
    run("sent 5B: b\n").await;
    large.push(1);
    fs::write(desk.path("large"), &large).unwrap();
    run("sent 591.5KiB: large\n").await;
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn only_stored_whole_pieces_are_joined() {
    let cluster = Cluster::of(1).await;
    let upload = cluster.request(0, Method::POST, "/v1/files").header("Content-Type", "application/octet-stream");
    let (small, job) =
        (send_request(upload.body("small")).await.1["id"].clone(), json!(cluster.shell(0, "true").await));
    let ask = async |route: &str, pieces: Value| {
        send_request(cluster.request(0, Method::POST, &format!("/v1/pieces/{route}")).json(&json!({"pieces": pieces})))
            .await
    };
    let unknown = json!("0".repeat(32));
    let (status, answer) = ask("missing", json!([job, small, unknown])).await;
    assert_eq!((status, &answer["missing"]), (200, &json!([job, unknown])));
    assert_eq!(ask("missing", json!(vec![&small; 10_001])).await.0, 413);
    for (pieces, status) in [(json!([small, small]), 422), (json!([]), 422), (json!([unknown, small]), 404)] {
        assert_eq!(ask("join", pieces).await.0, status);
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn large_project_is_refused_with_its_largest_parts() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    write(&desk, &[("main.py", ""), ("runs/1/model", "")]);
    fs::File::options().write(true).open(desk.path("runs/1/model")).unwrap().set_len(2 << 30).unwrap();
    let refused = desk.shell("flockwork submit --project -- true").await;
    assert_eq!(refused.code, Some(2), "{refused:?}");
    assert!(
        refused.err.contains("may have 1000000 files, 1GiB; the largest parts are runs/ (1 file, 2GiB)"),
        "{refused:?}"
    );
    let refused = desk
        .shell("mkdir many; mv runs/1/model many; (cd many; seq 10050 | xargs touch); flockwork run --project -- true")
        .await;
    assert!(refused.err.contains("the largest parts are many/ (10051 files, 2GiB)"), "{refused:?}");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn project_works_with_each_source_of_jobs() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let flow = "[steps.a]\nrun = './show'\nfiles_in = ['src', 'tag=other']\ndata = ['big']\n\n\
                [steps.b]\nrun = './show'\nafter = ['a']\n";
    let show = "#!/bin/sh\ncat tag src/a; test -e big && cat big; test ! -e flow.toml || echo -n +flow; echo";
    write(&desk, &[("show", show), ("tag", "T"), ("other", "O"), ("src/a", "A"), ("big", "B"), ("flow.toml", flow)]);
    write(&desk, &[("job.json", r#"{"command": ["./show"]}"#)]);
    desk.shell("chmod +x show").await.success();
    for (script, expected) in [
        ("flockwork run --project --data big --in tag=other -- ./show", "OAB+flow\n"),
        ("flockwork run --in . --data big -- ./show", "TAB+flow\n"),
        ("flockwork submit --project -f job.json --wait >/dev/null; flockwork logs last", "TAB+flow\n"),
        ("for id in $(flockwork submit --project -f flow.toml --wait); do flockwork logs $id; done", "OAB\nTA\n"),
        ("flockwork submit --project --array 1 --wait -- ./show >/dev/null; flockwork logs last.1", "TAB+flow\n"),
        ("flockwork parallel --project --data big 'test $PWD != {} && ./show' ::: $PWD", "TAB+flow\n"),
        ("seq 30000 | flockwork parallel --project --pipe 'cat tag; wc -l'", "T30000\n"),
        (
            "flockwork submit --project --cron '0 0 1 1 *' -- ./show >/dev/null; flockwork logs -f $(flockwork trigger last -o id)",
            "TAB+flow\n",
        ),
    ] {
        assert_eq!(desk.shell(script).await.success(), expected, "{script}");
    }
    for (options, error) in [
        ("--project --in .", "both fill the working directory"),
        ("--project --cwd /tmp", "--cwd"),
        ("--data .", "--data: the working directory"),
        ("--data src --in src/a", "is a path of --data"),
        ("--data none", "--data: cannot read none"),
    ] {
        let refused = desk.shell(&format!("flockwork run {options} -- true")).await;
        assert!(refused.code == Some(2) && refused.err.contains(error), "{options}: {refused:?}");
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn retry_sends_todays_files_only_if_asked() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let script = "cat big; echo saved | flockwork pod checkpoint -; [ $1 = 1 ]";
    write(&desk, &[("job.sh", script), ("big", "old\n"), ("lib", "1\n")]);
    let program = std::path::Path::new(env!("CARGO_BIN_EXE_flockwork")).parent().unwrap().display();
    let submit =
        format!("flockwork submit --project --data big -e PATH={program}:$PATH --array 1-2 --wait -- sh job.sh {{}}");
    assert_eq!(desk.shell(&submit).await.code, Some(1));
    write(&desk, &[("job.sh", "cat big lib"), ("big", "new\n")]);
    let retry = async |options: &str| {
        let waited = "flockwork wait last >/dev/null 2>&1 || true; flockwork logs last.2 2>/dev/null || true";
        let run = desk.shell(&format!("flockwork retry last {options} >/dev/null; {waited}")).await;
        (run.err.clone(), run.success())
    };
    let (notes, output) = retry("").await;
    assert!(
        notes.contains("the old copy of the project, big; to send the current files, use `retry --project`"),
        "{notes}"
    );
    assert!(notes.contains("starts from the beginning: `retry --resume`"), "{notes}");
    assert_eq!(output, "old\n");
    let (notes, output) = retry("--project").await;
    assert!(notes.contains("the old copy of big; to send the current files, use `retry --in PATH`"), "{notes}");
    assert_eq!(output, "old\n1\n");
    write(&desk, &[("lib", "2\n"), ("job.sh", "false")]);
    assert_eq!(retry("--in big --in lib").await.1, "new\n2\n");
    let job: Value = serde_json::from_str(&desk.shell("flockwork job last -o json").await.success()).unwrap();
    assert_eq!((&job["spec"]["data"], &job["spec"]["array"]["range"]), (&json!(["big"]), &json!("2")), "{job}");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn collected_results_do_not_change_the_project() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    write(&desk, &[("job.sh", "mkdir out; echo [$1] > out/a.json"), ("params.csv", "n\n1\n2\n")]);
    let submit = "flockwork submit --project --table params.csv --out out --out job.sh";
    let project = async || {
        let spec = desk.shell(&format!("{submit} --dry-run -- sh job.sh {{n}}")).await.success();
        serde_json::from_str::<Value>(&spec).unwrap()["files_in"]["./"]["id"].as_str().unwrap().to_owned()
    };
    let before = project().await;
    let collect = "flockwork results last > results.csv; flockwork fetch last; echo 3 >> params.csv";
    for _ in 0..2 {
        desk.shell(&format!("{submit} --wait -- sh job.sh {{n}}; {collect}")).await.success();
        assert_eq!(project().await, before);
    }
    // A file that `fetch` has replaced, or that the user has changed, belongs to the user.
    desk.shell("flockwork run --project --out job.sh -- sh -c 'echo >> job.sh'; flockwork fetch last").await.success();
    desk.shell("echo mine >> results.csv").await.success();
    assert_eq!(
        desk.shell(&format!("flockwork run --project -- {LIST}")).await.success(),
        "./job.sh ./params.csv ./results.csv\n"
    );
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn ignored_file_in_a_new_directory_stays_at_home_with_an_old_git() {
    let cluster = Cluster::of(1).await;
    let script = r#"git init -q; echo secret >.gitignore; mkdir new ../bin; touch new/code new/secret
        echo '#!/bin/sh
            case $* in *version) echo git version 2.31.0;; *--directory) ;; *) exec $GIT "$@"; esac' >../bin/git
        chmod +x ../bin/git; GIT=$(command -v git) PATH=$PWD/../bin:$PATH flockwork run --project ls new"#;
    assert_eq!(Desk::at(&cluster).shell(script).await.success(), "code\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn make_is_refused_if_it_would_miss_a_change_of_data() {
    let cluster = Cluster::of(1).await;
    let desk = Desk::at(&cluster);
    let project =
        r"mkdir set; echo 1 >set/in; echo 1 >other; printf 'out: ./set/in\n\tcat set/in other >out\n' >Makefile";
    desk.shell(project).await.success();
    let refused = desk.shell("flockwork run --sync --data set -- make").await;
    assert!(refused.code == Some(2) && refused.err.contains("make would miss a change of `set"), "{refused:?}");
    let script = "flockwork run --sync --data other -- make >&2; echo 2 >set/in
        flockwork run --sync --data set -- make -B >&2; cat out";
    assert_eq!(desk.shell(script).await.success(), "2\n1\n");
}

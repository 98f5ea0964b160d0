//! Tests `flockwork add` with real programs on the hosts: sshd, cron and systemd.

use std::os::unix::fs::MetadataExt;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::eventually;
use crate::program::{CommandResult, Running, program};
use crate::ssh_hosts::{FIRST_NODE, Hosts, Init, PATIENCE};

/// Runs `flockwork add`, and returns its exit code and the results of the hosts.
async fn add(hosts: &Hosts, arguments: &[&str]) -> (Option<i32>, Vec<Value>) {
    let result = hosts.flockwork(&[&["add", "-o", "json"], arguments].concat()).await;
    let answer: Value = serde_json::from_str(&result.out).unwrap_or_else(|_| panic!("{result:?}"));
    (result.code, answer["hosts"].as_array().unwrap().clone())
}

/// Adds one host, and returns its result.
async fn added(hosts: &Hosts, arguments: &[&str]) -> Value {
    let (code, mut results) = add(hosts, arguments).await;
    assert_eq!(code, Some(0), "{results:#?}");
    results.remove(0)
}

#[track_caller]
fn assert_fails(result: &CommandResult, code: i32, texts: &[&str]) {
    let output = format!("{}{}", result.out, result.err);
    assert!(result.code == Some(code) && texts.iter().all(|text| output.contains(text)), "{texts:?}: {result:?}");
}

/// Returns the member of a host's result, as the first node sees it.
async fn member(hosts: &Hosts, result: &Value) -> Value {
    hosts.nodes().await.into_iter().find(|node| node["id"] == result["node"]).unwrap()
}

/// Waits until the cluster sees a later start of a member, and returns it.
async fn restarted(hosts: &Hosts, before: &Value) -> Value {
    eventually("the node starts again", PATIENCE, async || {
        let now = member(hosts, &json!({ "node": before["id"] })).await;
        if now["generation"] != before["generation"] && now["state"] == "alive" {
            Ok(now)
        } else {
            Err(now.to_string())
        }
    })
    .await
}

/// Runs shell code as a job on the node with the label `host=LABEL`, and returns its output.
async fn run_on(hosts: &Hosts, label: &str, code: &str) -> String {
    hosts.flockwork(&["run", "--require", &format!("host={label}"), "--", "sh", "-c", code]).await.success()
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn each_host_gets_its_result_over_one_connection() {
    let Some(mut hosts) = Hosts::boot(&[Init::Cron, Init::None]).await else { return };
    let shared = ["--cluster", "lab", "--partitions", "64", "--replicas", "2", "--forget-after", "3h"];
    hosts.start_first_node(&[&["--listen", FIRST_NODE][..], &shared].concat()).await;

    // The host h2 does not exist.
    let (code, results) = add(&hosts, &["ana@h0", "root@h1", "ana@h2", "--", "--slots", "5"]).await;
    let words: Vec<&Value> = results.iter().map(|result| &result["result"]).collect();
    assert_eq!(json!([code, words]), json!([1, ["added", "added", "failed"]]), "{results:#?}");
    for result in &results[..2] {
        let node = member(&hosts, result).await;
        assert_eq!(json!([node["state"], node["slots"]["total"], result["service"]]), json!(["alive", 5, "detached"]));
    }
    assert_eq!(json!([results[0]["survives_reboot"], results[0]["warnings"]]), json!([true, []]));
    assert_eq!(results[1]["survives_reboot"], false);
    assert!(results[1]["warnings"][0].as_str().unwrap().contains("will not start after a reboot"), "{results:#?}");
    assert!(results[2]["error"].as_str().unwrap().contains("10.78.0.12"), "{results:#?}");

    let calls = hosts.ssh_calls();
    // `ssh -G` only prints the settings for a host.
    let connections = calls.iter().filter(|call| !call.contains("-G -- ")).count();
    assert!(connections == 3 && !calls.concat().contains("fwi_"), "{calls:?}");
    let arguments = hosts.ssh("root@h0", "cat /proc/[0-9]*/cmdline").await.out;
    assert!(arguments.contains("--slots") && !arguments.contains("fwi_"), "{arguments}");
    let users =
        hosts.flockwork(&["run", "--each-node", "--", "sh", "-c", "echo $(id -un)@$(uname -n)"]).await.success();
    assert!(users.contains("ana@h0") && users.contains("root@h1"), "{users}");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn repeating_ends_no_job_and_cron_brings_the_node_back() {
    let Some(mut hosts) = Hosts::boot(&[Init::Cron]).await else { return };
    hosts.start_first_node(&["--listen", FIRST_NODE]).await;
    hosts.ssh("ana@h0", "echo '0 0 1 1 * true' | crontab -").await.success();
    let first = added(&hosts, &["ana@h0", "--", "--label", "host=a", "--only-when", "test \"$HOME\" != '%h; x'"]).await;
    let before = member(&hosts, &first).await;
    let program_inode = || hosts.path("h0/home/ana/.local/bin/flockwork").metadata().unwrap().ino();
    let inode = program_inode();
    let waits = "echo >>/tmp/starts; until test -e /tmp/end; do sleep 0.1; done";
    let job = hosts.flockwork(&["submit", "--require", "host=a", "--", "sh", "-c", waits]).await.success();
    eventually("the job runs", PATIENCE, async || hosts.path("h0/tmp/starts").metadata().map_err(|e| e.to_string()))
        .await;

    let same = hosts.flockwork(&["add", "ana@h0"]).await.success();
    let name = first["name"].as_str().unwrap();
    assert_eq!(same, format!("ana@h0: already runs as {name} (background process and crontab)\n"));
    let changed = added(&hosts, &["ana@h0", "--", "--label", "host=b"]).await;
    assert!(changed["warnings"][0].as_str().unwrap().contains("still runs with the old options"), "{changed}");
    let line = "flockwork add ana@h0 -- --label=host=b '--only-when=test ";
    assert!(changed["warnings"][1].as_str().unwrap().contains(line), "{changed}");
    assert_fails(&hosts.flockwork(&["add", "ana@h0", "--", "--slots", "0"]).await, 1, &["slots"]);

    hosts.write("h0/tmp/end", "");
    hosts.flockwork(&["wait", job.trim()]).await.success();
    assert_eq!(hosts.read("h0/tmp/starts"), "\n");
    assert_eq!((&member(&hosts, &first).await["generation"], program_inode()), (&before["generation"], inode));
    let crontab = hosts.read("h0/var/spool/cron/crontabs/ana");
    assert!(crontab.contains("0 0 1 1 * true\n") && crontab.matches("@reboot").count() == 1, "{crontab}");

    hosts.reboot(0).await;
    let rebooted = restarted(&hosts, &before).await;
    assert_eq!(run_on(&hosts, "b", "command -v flockwork").await, "/home/ana/.local/bin/flockwork\n");

    hosts.ssh("ana@h0", "kill -KILL $(cat .local/share/flockwork/node/node.lock)").await.success();
    restarted(&hosts, &rebooted).await;
    hosts.ssh("ana@h0", "pid=.local/share/flockwork/service/pid; kill $(cat $pid) && flock $pid true").await.success();
    let again = added(&hosts, &["ana@h0"]).await;
    assert_eq!(json!([again["result"], again["node"]]), json!(["added", first["node"]]));

    // The node is still stopping when the command is repeated, because its job ignores SIGTERM.
    let slow = "trap '' TERM; test -e /tmp/slow && exit; echo >/tmp/slow; sleep 600";
    hosts.flockwork(&["submit", "--require", "host=b", "--", "sh", "-c", slow]).await.success();
    eventually("the job runs", PATIENCE, async || hosts.path("h0/tmp/slow").metadata().map_err(|e| e.to_string()))
        .await;
    hosts.ssh("ana@h0", "kill $(cat .local/share/flockwork/service/pid)").await.success();
    assert_eq!(added(&hosts, &["ana@h0", "--", "--label", "host=c"]).await["result"], "added");
    assert_eq!(run_on(&hosts, "c", "echo back").await, "back\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn systemd_runs_the_nodes_of_root_and_of_a_lingering_user() {
    let Some(mut hosts) = Hosts::boot(&[Init::Systemd, Init::Systemd]).await else { return };
    hosts.start_first_node(&["--listen", FIRST_NODE]).await;

    hosts.write("h0/etc/systemd/system/flockwork.service", "[Service]\nExecStart=/bin/true\n");
    assert_fails(&hosts.flockwork(&["add", "root@h0"]).await, 1, &["has a service in /etc/systemd/system"]);
    hosts.ssh("root@h0", "rm /etc/systemd/system/flockwork.service").await.success();
    // This port belongs to sshd.
    assert_fails(&hosts.flockwork(&["add", "root@h0", "--", "--http", ":22"]).await, 1, &["in use"]);
    let state = hosts.ssh("root@h0", "systemctl is-enabled flockwork || systemctl is-active flockwork").await;
    assert!(state.code != Some(0) && !state.out.contains("activating"), "{state:?}");

    // Without polkit, only root can let a user linger.
    hosts.ssh("root@h1", "loginctl enable-linger ana").await.success();
    let mut members = Vec::new();
    for (host, service, verify) in [
        ("root@h0", "systemd_system", "systemd-analyze verify /etc/systemd/system/flockwork.service"),
        ("ana@h1", "systemd_user", "systemd-analyze --user verify .config/systemd/user/flockwork.service"),
    ] {
        let result = added(&hosts, &[host, "--", "--label", &format!("host={service}")]).await;
        assert_eq!(json!([result["service"], result["survives_reboot"]]), json!([service, true]), "{result}");
        let verified = hosts.ssh(host, verify).await;
        assert!(verified.code == Some(0) && verified.err.is_empty(), "{verified:?}");
        let before = member(&hosts, &result).await;
        assert_eq!(added(&hosts, &[host]).await["result"], "already_running");
        assert_eq!(member(&hosts, &result).await["generation"], before["generation"]);
        members.push((service, before));
    }
    for (host, (service, before)) in members.iter().enumerate() {
        hosts.reboot(host).await;
        restarted(&hosts, before).await;
        assert!(run_on(&hosts, service, "cat /proc/self/cgroup").await.contains("flockwork.service"));
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn new_cluster_under_systemd_outlasts_a_reboot_of_its_first_host() {
    let Some(mut hosts) = Hosts::boot(&[Init::Systemd, Init::Cron]).await else { return };
    let (code, results) = add(&hosts, &["--new-cluster", "root@h0", "bob@h1"]).await;
    assert_eq!(json!([code, results[0]["service"]]), json!([0, "systemd_system"]), "{results:#?}");
    assert_eq!(hosts.read("prompts").lines().count(), 1);
    let before = member(&hosts, &results[0]).await;
    hosts.reboot(0).await;
    assert_eq!(restarted(&hosts, &before).await["addresses"], before["addresses"]);
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn user_who_cannot_linger_gets_a_process_that_outlasts_the_logout_or_a_refusal() {
    let Some(mut hosts) = Hosts::boot(&[Init::Systemd]).await else { return };
    hosts.start_first_node(&["--listen", FIRST_NODE]).await;
    hosts.write("h0/etc/systemd/logind.conf", "[Login]\nKillUserProcesses=yes\n");
    hosts.reboot(0).await;
    assert_fails(&hosts.flockwork(&["add", "ana@h0"]).await, 1, &["end at the logout", "enable-linger ana"]);

    hosts.write("h0/etc/systemd/logind.conf", "[Login]\nKillUserProcesses=no\n");
    hosts.reboot(0).await;
    assert_eq!(added(&hosts, &["ana@h0", "--", "--label", "host=a"]).await["service"], "detached");
    assert_eq!(run_on(&hosts, "a", "id -un").await, "ana\n");
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn password_is_asked_once_and_a_node_of_another_cluster_stays() {
    let Some(mut hosts) = Hosts::boot(&[Init::None]).await else { return };
    hosts.start_first_node(&["--listen", FIRST_NODE]).await;
    let result = added(&hosts, &["bob@h0"]).await;
    assert_eq!(hosts.read("prompts").lines().count(), 1);

    // Both names mean one host. The node of bob has the ports.
    let (code, results) = add(&hosts, &["bob@10.78.0.10", "ana@h0"]).await;
    assert_eq!(json!([code, results[0]["node"], results[1]["result"]]), json!([1, result["node"], "failed"]));
    assert!(results[1]["error"].as_str().unwrap().contains("in use"), "{results:#?}");
    assert_eq!(hosts.read("prompts").lines().count(), 2);
    assert!(!hosts.path("h0/var/spool/cron/crontabs/ana").exists());

    let settings = hosts.read("h0/home/bob/.local/share/flockwork/service/settings.json");
    let other = hosts.flockwork(&["invite", "--new-cluster", "10.78.0.1:7081"]).await.success();
    hosts.start_first_node(&["--listen", "10.78.0.1:7081", "--data-dir", "other", "--join", other.trim()]).await;
    assert_fails(&hosts.flockwork(&["add", "bob@h0"]).await, 1, &["a node of another cluster runs there"]);
    assert_eq!(hosts.read("h0/home/bob/.local/share/flockwork/service/settings.json"), settings);
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn program_that_cannot_run_is_refused_and_leaves_no_file() {
    let Some(mut hosts) = Hosts::boot(&[Init::None]).await else { return };
    hosts.start_first_node(&["--listen", FIRST_NODE]).await;
    let header = std::fs::read("/bin/true").unwrap()[..20].to_vec();
    let for_s390x = [&header[..18], &[22, 0]].concat();
    for (content, texts) in [
        (for_s390x, &["the program is for s390x", "--program"][..]),
        ([&header, &b"\0GLIBC_2.999\0"[..]].concat(), &["needs glibc 2.999", "packaging/build"]),
        (header, &["does not run there", "packaging/build"]),
        (std::fs::read("/bin/true").unwrap(), &["it is not flockwork"]),
    ] {
        hosts.write("program", content);
        assert_fails(&hosts.flockwork(&["add", "--program", "program", "root@h0"]).await, 1, texts);
        assert_eq!(hosts.path("h0/local/bin").read_dir().unwrap().count(), 0);
    }
    hosts.write("h0/local/bin/flockwork", "#!/bin/sh\necho flockwork 99.0.0\n");
    assert_fails(&hosts.flockwork(&["add", "root@h0"]).await, 1, &["99.0.0, which is newer"]);
    assert!(hosts.read("h0/local/bin/flockwork").contains("99.0.0"));
}

/// Makes a directory of packages, and an `ssh` whose host `ARCH-LIBC` stores the program that it gets and hangs up.
const MIXED_HOSTS: &str = r#"
mkdir bin packages got
cat >bin/ssh <<'END'
#!/bin/sh
until [ "$1" = -- ]; do shift; done
echo "flockwork-add: Linux,${2%-*},$(echo "${2#*-}" | sed 's/^2/glibc 2/'),"
read -r size && echo 'flockwork-add: receiving' && head -c "$size" >"got/$2"
END
chmod 755 bin/ssh
binary() { printf '\177ELF\2\1'; head -c 12 /dev/zero; printf "$1"'\0%s\0' "$2"; }
archive() { mkdir -p $1/bin; cat >$1/bin/flockwork; tar -czf packages/$1.tar.gz $1/bin/flockwork; }
binary '\76' GLIBC_2.34 >new
binary '\76' GLIBC_2.28 | archive flockwork-0.10.0-x86_64
binary '\267' GLIBC_2.28 | archive flockwork-0.10.0-aarch64
binary '\267' stale | archive flockwork-0.9.0-aarch64
binary '\76' static >packages/flockwork-static
binary '\26' foreign >packages/other-program
cp packages/flockwork-0.10.0-aarch64.tar.gz 'renamed (1).tar.gz'
touch packages/flockwork_0.10.0_amd64.deb packages/flockwork-0.10.0-x86_64-image.tar
head -c 60 packages/flockwork-0.10.0-x86_64.tar.gz >flockwork-0.10.0-x86_64.tar.gz
"#;

#[tokio::test]
#[ignore = ".ci/run"]
async fn mixed_hosts_get_the_program_that_fits_or_the_command_that_builds_it() {
    let home = TempDir::new().unwrap();
    let dir = home.path();
    assert!(std::process::Command::new("sh").args(["-ec", MIXED_HOSTS]).current_dir(dir).status().unwrap().success());
    let found = async |arguments: &[&str]| {
        let mut command = program(dir);
        command.env("PATH", format!("{}/bin:/usr/bin:/bin", dir.display())).current_dir(dir);
        command.args(["add", "--new-cluster"]);
        Running::start(command, arguments).finish().await
    };
    let served = [
        ("x86_64-2.36", "new"),
        ("x86_64-2.28", "flockwork-0.10.0-x86_64/bin/flockwork"),
        ("aarch64-2.31", "flockwork-0.10.0-aarch64/bin/flockwork"),
        ("x86_64-musl", "packages/flockwork-static"),
        ("x86_64-", "packages/flockwork-static"),
    ];
    let result = found(&[&["--program=new", "--program=packages"][..], &served.map(|(host, _)| host)].concat()).await;
    for (host, file) in served {
        let expected = std::fs::read(dir.join(file)).unwrap();
        assert_eq!(std::fs::read(dir.join("got").join(host)).ok(), Some(expected), "{host}: {result:?}");
    }
    for (path, host, code, texts) in [
        ("new", "aarch64-2.31", 1, ["is for x86_64", "`packaging/build aarch64`"]),
        ("new", "x86_64-2.28", 1, ["needs glibc 2.34", "`packaging/build x86_64`"]),
        ("packages", "aarch64-musl", 1, ["ignoring packages/flockwork-0.9.0", "musl && packaging/build aarch64`"]),
        ("packages", "s390x-2.36", 1, ["aarch64 and x86_64", "cargo build"]),
        ("renamed (1).tar.gz", "x86_64-2.36", 1, ["is for aarch64", "packaging/build"]),
        ("flockwork-0.10.0-aarch64", "x86_64-2.36", 1, ["is for aarch64", "packaging/build"]),
        ("bin", "x86_64-2.36", 2, ["--program bin", "no binary"]),
        ("flockwork-0.10.0-x86_64.tar.gz", "x86_64-2.36", 2, ["--program flockwork-", "cannot unpack"]),
    ] {
        assert_fails(&found(&["--program", path, host]).await, code, &texts);
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn host_runs_the_binary_of_an_archive() {
    let Some(mut hosts) = Hosts::boot(&[Init::None]).await else { return };
    hosts.start_first_node(&["--listen", FIRST_NODE]).await;
    let pack = r#"name=flockwork-1.0.0-$(uname -m); mkdir -p packages $name/bin; strip -o $name/bin/flockwork "$0"
        tar -c $name | gzip -1 >packages/$name.tar.gz"#;
    let mut packing = std::process::Command::new("sh");
    packing.args(["-ec", pack, env!("CARGO_BIN_EXE_flockwork")]).current_dir(hosts.path(""));
    assert!(packing.status().unwrap().success());
    let result = added(&hosts, &["--program", "packages", "ana@h0"]).await;
    let architecture = hosts.ssh("root@h0", "uname -m").await.success();
    assert_eq!(member(&hosts, &result).await["labels"]["arch"], architecture.trim());
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn cluster_that_hosts_cannot_join_is_refused_before_any_login() {
    let Some(mut hosts) = Hosts::boot(&[]).await else { return };
    assert_fails(&hosts.flockwork(&["add", "h0"]).await, 5, &["start the first node"]);
    hosts.start_first_node(&[]).await;
    assert_fails(&hosts.flockwork(&["add", "h0"]).await, 4, &["listens on 127.0.0.1:7071", "--listen ADDRESS:7071"]);
    hosts.start_first_node(&["--listen", FIRST_NODE, "--insecure", "--data-dir", "insecure"]).await;
    assert_fails(&hosts.flockwork(&["add", "h0"]).await, 4, &["without --insecure", "--seed"]);
    assert_eq!(hosts.ssh_calls(), [""; 0]);
}

#[tokio::test]
async fn invalid_arguments_are_usage_errors() {
    let home = TempDir::new().unwrap();
    for (arguments, text) in [
        (&["ana@-v"][..], "USER@HOST"),
        (&["a b"], "USER@HOST"),
        (&["ana@b:22"], "ssh://"),
        (&["b", "b"], "named twice"),
        (&["b", "--", "--slot", "4"], "--slot"),
        (&["b", "--", "--slots", "many"], "whole number"),
        (&["b", "--", "c"], "write the hosts before"),
        (&["b", "--", "--join", "-"], "--join"),
        (&["b", "--", "--insecure"], "--insecure"),
        (&["b", "c", "--", "--name=x"], "same name"),
        (&["b", "--program", "/dev/null"], "no file"),
    ] {
        // Without `ssh` and without a node, a command that is wrongly accepted does nothing.
        let mut command = program(home.path());
        command.env("PATH", home.path()).env("FLOCKWORK_ADDR", "127.0.0.1:0").arg("add");
        assert_fails(&Running::start(command, arguments).finish().await, 2, &[text]);
    }
}

#[tokio::test]
#[ignore = ".ci/long"]
async fn installed_and_added_hosts_outlast_a_reboot_and_an_upgrade_from_a_laptop() {
    let Some(mut hosts) = Hosts::boot(&[Init::Systemd, Init::Systemd, Init::Cron]).await else { return };
    // Without its symbols, the binary has less than half the size.
    let stripped = std::process::Command::new("strip")
        .arg("-o")
        .arg(hosts.path("old"))
        .arg(env!("CARGO_BIN_EXE_flockwork"))
        .status();
    assert!(stripped.unwrap().success());
    let old = std::fs::read(hosts.path("old")).unwrap();
    hosts.write("h0/root/flockwork", &old);
    hosts.write("new", [&old[..], b"new"].concat());
    hosts.write("h2/root/.profile", "echo hello; PATH=$PATH:/opt/tools; export HTTPS_PROXY=proxy.example");
    hosts.ssh("root@h1", "loginctl enable-linger ana").await.success();
    hosts
        .ssh("root@h0", "./flockwork node --install --listen 10.78.0.10:7071 --http 10.78.0.10:7070 --label host=0")
        .await
        .success();
    let token = hosts.ssh("root@h0", "flockwork token create me --role admin -o id").await.success();
    hosts.flockwork(&["login", token.trim()]).await.success();
    added(&hosts, &["--program", "old", "ana@h1", "--", "--label", "host=1"]).await;
    added(&hosts, &["--program", "old", "root@h2", "--", "--label", "host=2", "--inherit-env", "HTTPS_PROXY"]).await;
    let before = hosts.nodes().await;
    for host in 0..3 {
        hosts.reboot(host).await;
        restarted(&hosts, before.iter().find(|node| node["labels"]["host"] == host.to_string().as_str()).unwrap())
            .await;
    }
    let variables = run_on(&hosts, "2", "echo $PATH $HTTPS_PROXY").await;
    assert!(variables.contains("/opt/tools") && variables.ends_with(" proxy.example\n"), "{variables}");

    let mut jobs = Vec::new();
    for host in ["host=0", "host=1", "host=2"] {
        let script = "until tail -c 3 $FLOCKWORK_PROGRAM | grep -q new; do sleep 0.5; done; echo $FLOCKWORK_ATTEMPT";
        jobs.push(
            hosts.flockwork(&["submit", "--own-dir", "--require", host, "--", "sh", "-c", script]).await.success(),
        );
    }
    for expected in ["its job runs on", "unchanged"] {
        let printed = hosts.flockwork(&["upgrade", "--binary", "new"]).await.success();
        assert_eq!(printed.matches(expected).count(), 3, "{printed}");
    }
    for job in jobs {
        assert_eq!(hosts.flockwork(&["logs", "-f", job.trim()]).await.success(), "1\n");
    }

    let changed = added(&hosts, &["--program", "new", "ana@h1", "--", "--label", "host=other"]).await;
    hosts.flockwork(&["restart", changed["name"].as_str().unwrap()]).await.success();
    run_on(&hosts, "other", "true").await;
    hosts
        .ssh("root@h2", "flockwork node --uninstall && ! pgrep flockwork && ! crontab -l | grep flockwork")
        .await
        .success();
    hosts
        .ssh("ana@h1", ".local/bin/flockwork node --uninstall && ! systemctl --user is-enabled flockwork")
        .await
        .success();
}

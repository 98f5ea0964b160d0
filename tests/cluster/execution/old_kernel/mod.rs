//! Tests nodes and commands while seccomp refuses each system call that is younger than Linux 4.18.

use std::process::Command;

use libc::{BPF_ABS, BPF_JEQ, BPF_JGE, BPF_JMP, BPF_LD, BPF_RET, BPF_W, ENOSYS, EPERM};

use crate::cluster::Cluster;
use crate::files::Desk;
use crate::processes::{long_sleep, wait_for_one, wait_until_gone};
use crate::seconds;
use crate::skip::skip;

const HERE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/execution/old_kernel");

/// Refuses the calls for the thread of this test, and for all processes that it starts.
fn refuse_young_calls(error: i32) {
    let step = |code: u32, k, jf| libc::sock_filter { code: code as u16, jt: 0, jf, k };
    let refuse = |error: i32| step(BPF_RET, libc::SECCOMP_RET_ERRNO | error.cast_unsigned(), 0);
    let mut steps = [
        step(BPF_LD | BPF_W | BPF_ABS, 0, 0),
        // After any other error, glibc 2.34 and later start no thread in any program.
        step(BPF_JMP | BPF_JEQ, libc::SYS_clone3 as u32, 1),
        refuse(ENOSYS),
        // This is the first call after Linux 4.18, on all architectures.
        step(BPF_JMP | BPF_JGE, libc::SYS_pidfd_send_signal as u32, 1),
        refuse(error),
        step(BPF_RET, libc::SECCOMP_RET_ALLOW, 0),
    ];
    let program = libc::sock_fprog { len: steps.len() as u16, filter: steps.as_mut_ptr() };
    if !rustix::process::geteuid().is_root() {
        rustix::thread::set_no_new_privs(true).unwrap();
    }
    let mode = libc::c_ulong::from(libc::SECCOMP_MODE_FILTER);
    #[expect(unsafe_code, reason = "rustix cannot install a filter")]
    // SAFETY: the kernel copies the program, which lives until the call returns.
    let outcome = unsafe { libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program) };
    assert_eq!(outcome, 0);
    let pidfd = rustix::process::pidfd_open(rustix::process::getpid(), rustix::process::PidfdFlags::empty());
    assert_eq!(pidfd.unwrap_err().raw_os_error(), error);
}

async fn run_usual_jobs(error: i32) {
    refuse_young_calls(error);
    let mut cluster = Cluster::with(1, |_| "--slots 4".to_owned()).await;
    let is_root = rustix::process::geteuid().is_root();
    assert_eq!(cluster.node(0).log().contains("needs Landlock"), is_root);
    Desk::at(&cluster).shell(&format!("sh {HERE}/jobs.sh")).await.success();
    if is_root {
        Desk::at(&cluster).shell(&format!("sh {HERE}/jobs.sh --user isolated")).await.success();
    } else {
        skip("jobs of other OS users need root");
    }

    // `timeout` leaves the process group of the job.
    let sleep = long_sleep();
    let script = format!("timeout 600 sleep {sleep} & wait");
    let id = cluster.shell(0, &script).await;
    wait_for_one(&sleep, seconds(60)).await;
    cluster.cancel(0, &id, "not needed").await;
    wait_until_gone(&sleep, seconds(60)).await;
    cluster.shell(0, &script).await;
    wait_for_one(&sleep, seconds(60)).await;
    cluster.kill(0).await;
    wait_until_gone(&sleep, seconds(60)).await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn usual_jobs_run_on_linux_4_18() {
    run_usual_jobs(ENOSYS).await;
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn usual_jobs_run_in_an_old_container() {
    run_usual_jobs(EPERM).await;
}

#[test]
#[ignore = ".ci/long old-kernel"]
fn listed_tests_pass_on_linux_4_18() {
    refuse_young_calls(ENOSYS);
    let list = std::fs::read_to_string(format!("{HERE}/tests.txt")).unwrap();
    let names: Vec<&str> = list.lines().collect();
    let mut tests = Command::new(std::env::current_exe().unwrap());
    tests.args(["--include-ignored", "--exact"]).args(&names).stderr(std::process::Stdio::inherit());
    let report = String::from_utf8(tests.output().unwrap().stdout).unwrap();
    // The count also finds a test that was renamed.
    assert!(report.contains(&format!("test result: ok. {} passed", names.len())), "{report}");
}

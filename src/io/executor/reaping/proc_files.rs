//! Reads the files that describe a process in `/proc`.

use std::fs;

use rustix::process::Pid;

/// Returns the text of `/proc/PID/FILE`, or `None` if the process has ended. A process chooses its own name, so the file can
/// contain bytes that are not UTF-8.
pub(crate) fn read(process: Pid, file: &str) -> Option<String> {
    let bytes = fs::read(format!("/proc/{}/{file}", process.as_raw_nonzero())).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_is_read_although_the_name_is_not_utf8() {
        let status = std::thread::spawn(|| {
            rustix::thread::set_name(c"\xff").unwrap();
            read(rustix::thread::gettid(), "status")
        });
        assert!(status.join().unwrap().unwrap().contains("Uid:"));
    }
}

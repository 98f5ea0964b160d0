//! Gives the lines on standard error a priority, if they go to the journal of systemd.

use std::io::{self, Write};
use std::sync::LazyLock;

pub use tracing::Level;
use tracing::Metadata;
use tracing_subscriber::fmt::MakeWriter;

/// Processes inherit the variable also if their standard error goes elsewhere. So it names the device and the inode.
static IS_JOURNAL: LazyLock<bool> = LazyLock::new(|| {
    std::env::var("JOURNAL_STREAM").is_ok_and(|named| {
        rustix::fs::fstat(io::stderr()).is_ok_and(|stream| named == format!("{}:{}", stream.st_dev, stream.st_ino))
    })
});

/// Standard error, for text of one level. Each write must have whole lines.
#[derive(Debug, Clone, Copy)]
pub struct Stderr(pub Level);

impl Write for Stderr {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        let mut stderr = io::stderr().lock();
        if *IS_JOURNAL {
            // The priorities of syslog. The journal removes them from the text.
            let priority: &[u8] = match self.0 {
                Level::ERROR => b"<3>",
                Level::WARN => b"<4>",
                Level::INFO => b"<6>",
                _ => b"<7>",
            };
            for line in lines.split_inclusive(|byte| *byte == b'\n') {
                stderr.write_all(&[priority, line].concat())?;
            }
        } else {
            stderr.write_all(lines)?;
        }
        Ok(lines.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

impl MakeWriter<'_> for Stderr {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        *self
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Self {
        Self(*event.level())
    }
}

//! Measures beanstalkd, a work queue. With the option `-f0` it syncs each job before it answers.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::Instant;

use anyhow::ensure;
use tempfile::TempDir;

use super::{JOB, Server, free_addr, rate};
use crate::nodes::{WAIT_TIMEOUT, memory_of};

/// A running beanstalkd.
pub struct Beanstalkd {
    server: Server,
    addr: SocketAddr,
    _dir: TempDir,
}

/// A connection that submits jobs.
pub struct Puts(BufReader<TcpStream>);

impl Beanstalkd {
    pub fn start() -> anyhow::Result<Self> {
        let (dir, addr) = (TempDir::new()?, free_addr()?);
        let mut command = Command::new("beanstalkd");
        command.args(["-l", "127.0.0.1", "-p", &addr.port().to_string(), "-f0", "-b"]).arg(dir.path());
        Ok(Self { server: Server::start(&mut command, addr)?, addr, _dir: dir })
    }

    pub fn connect(&self) -> anyhow::Result<Puts> {
        let stream = TcpStream::connect(self.addr)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        Ok(Puts(BufReader::new(stream)))
    }

    /// Returns the durable puts per second over this number of connections.
    pub fn rate(&self, connections: usize, seconds: f64) -> anyhow::Result<f64> {
        rate(connections, seconds, || self.connect(), Puts::put)
    }

    /// Stores this number of jobs, and returns the bytes of memory that each takes.
    pub fn memory_of_a_job(self, jobs: usize) -> anyhow::Result<f64> {
        let (mut puts, empty) = (self.connect()?, memory_of(&self.server.0)?);
        (0..jobs).try_for_each(|_| puts.put().map(drop))?;
        Ok((memory_of(&self.server.0)? - empty) / jobs as f64)
    }
}

impl Puts {
    /// Submits a job and waits for the answer. Returns the seconds that this took.
    pub fn put(&mut self) -> anyhow::Result<f64> {
        let begun = Instant::now();
        let job = [format!("put 0 0 60 {}\r\n", JOB.len()).as_bytes(), JOB, b"\r\n"].concat();
        self.0.get_mut().write_all(&job)?;
        let mut line = String::new();
        self.0.read_line(&mut line)?;
        ensure!(line.starts_with("INSERTED"), "beanstalkd answered {line:?}");
        Ok(begun.elapsed().as_secs_f64())
    }
}

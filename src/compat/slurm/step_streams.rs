//! Connects the tasks of a step to the standard input, output and error of `srun`, or to files.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::process::Stdio;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use flockwork_client::output::error::Failure;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::batch::{open_input, open_output};
use super::file_names::FileNameValues;
use super::options::SrunArgs;

/// The size of a piece of input, and the length at which a line of output is written without its end.
const PIECE_BYTES: usize = 64 << 10;

/// How many pieces of input one task may be behind another one.
const MAX_QUEUED_PIECES: usize = 1_024;

/// How long a process that outlives its task may be silent before its output is closed.
const SILENCE_AFTER_END: Duration = Duration::from_millis(200);

/// The streams of all tasks of a step.
pub(super) struct Streams<'a> {
    args: &'a SrunArgs,
    tasks: u32,
    /// Tasks with one file share its position, so that they do not overwrite the output of each other.
    files: BTreeMap<String, File>,
    inputs: Vec<File>,
    copies: Vec<JoinHandle<()>>,
    tasks_ended: CancellationToken,
}

impl<'a> Streams<'a> {
    pub(super) fn new(args: &'a SrunArgs, tasks: u32) -> Self {
        let tasks_ended = CancellationToken::new();
        Self { args, tasks, files: BTreeMap::new(), inputs: Vec::new(), copies: Vec::new(), tasks_ended }
    }

    /// Starts the task with the number `names.process`. The inner error is that of the program.
    pub(super) fn spawn(
        &mut self,
        mut command: Command,
        names: &FileNameValues,
    ) -> Result<std::io::Result<Child>, Failure> {
        let flags = &self.args.flags;
        let stdout = self.destination(flags.output.as_deref(), names, &std::io::stdout())?;
        let stderr = self.destination(
            flags.error.as_ref().or(flags.output.as_ref()).map(String::as_str),
            names,
            &std::io::stderr(),
        )?;
        // Whole lines are copied, so that the lines of tasks do not mix.
        if self.args.label || self.tasks > 1 && !self.args.unbuffered {
            command.stdout(Stdio::piped()).stderr(Stdio::piped());
        } else {
            command.stdout(stdout.try_clone()?).stderr(stderr.try_clone()?);
        }
        let mut child = match command.stdin(self.source(names)?).spawn() {
            Ok(child) => child,
            Err(error) => return Ok(Err(error)),
        };
        let width = (self.tasks - 1).to_string().len();
        let label = if self.args.label { format!("{:width$}: ", names.process) } else { String::new() };
        if let (Some(output), Some(errors)) = (child.stdout.take(), child.stderr.take()) {
            self.copies.push(tokio::spawn(copy_lines(output, stdout, label.clone(), self.tasks_ended.clone())));
            self.copies.push(tokio::spawn(copy_lines(errors, stderr, label, self.tasks_ended.clone())));
        }
        if let Some(input) = child.stdin.take() {
            self.inputs.push(input.into_owned_fd()?.into());
        }
        Ok(Ok(child))
    }

    fn source(&self, names: &FileNameValues) -> Result<Stdio, Failure> {
        let input = self.args.flags.input.as_deref().unwrap_or("all");
        Ok(match input.parse::<u32>() {
            Ok(task) if task == names.process => Stdio::inherit(),
            Ok(_) => Stdio::null(),
            Err(_) if input == "all" && self.tasks == 1 => Stdio::inherit(),
            Err(_) if input == "all" => Stdio::piped(),
            Err(_) => open_input(&names.fill(input), &names.node)?.into(),
        })
    }

    fn destination(&mut self, pattern: Option<&str>, names: &FileNameValues, own: &dyn AsFd) -> Result<File, Failure> {
        let name = match pattern.map(|pattern| (pattern, pattern.parse::<u32>())) {
            // A number selects the only task whose output is shown.
            Some((_, Ok(task))) if task < self.tasks && task != names.process => names.fill("none"),
            Some((_, Ok(task))) if task == names.process => return Ok(own.as_fd().try_clone_to_owned()?.into()),
            None | Some(("all", _)) => return Ok(own.as_fd().try_clone_to_owned()?.into()),
            Some((pattern, _)) => names.fill(pattern),
        };
        if !self.files.contains_key(&name) {
            self.files.insert(name.clone(), open_output(&name, &names.node, self.args.flags.appends())?);
        }
        Ok(self.files[&name].try_clone()?)
    }

    /// Gives each started task all of this process's standard input. The threads end with this process.
    pub(super) fn broadcast_input(&mut self) {
        let start_writer = |mut input: File| {
            let (queue, pieces) = mpsc::sync_channel::<Arc<[u8]>>(MAX_QUEUED_PIECES);
            std::thread::spawn(move || pieces.iter().try_for_each(|piece| input.write_all(&piece)));
            queue
        };
        let mut queues: Vec<_> = self.inputs.drain(..).map(start_writer).collect();
        std::thread::spawn(move || {
            let mut buffer = vec![0; PIECE_BYTES];
            while !queues.is_empty() {
                match std::io::stdin().read(&mut buffer) {
                    Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                    Ok(0) | Err(_) => break,
                    Ok(length) => {
                        let piece: Arc<[u8]> = buffer[..length].into();
                        queues.retain(|queue| queue.send(Arc::clone(&piece)).is_ok());
                    }
                }
            }
        });
    }

    /// Writes the rest of the output, after all tasks have ended.
    pub(super) async fn finish(self) {
        self.tasks_ended.cancel();
        futures_util::future::join_all(self.copies).await;
    }
}

/// Copies lines, with `label` before each. If the destination fails, the task's next write fails too.
async fn copy_lines(from: impl AsyncRead + Unpin, mut to: File, label: String, tasks_ended: CancellationToken) {
    let mut from = BufReader::with_capacity(PIECE_BYTES, from);
    let mut lines = Vec::new();
    loop {
        let start = lines.len();
        lines.extend_from_slice(label.as_bytes());
        let silence = async {
            tasks_ended.cancelled().await;
            tokio::time::sleep(SILENCE_AFTER_END).await;
        };
        let mut limited = (&mut from).take(PIECE_BYTES as u64);
        let is_open = tokio::select! {
            biased;
            read = limited.read_until(b'\n', &mut lines) => read.is_ok_and(|length| length > 0),
            () = silence => false,
        };
        if lines.len() == start + label.len() {
            lines.truncate(start);
        } else if !label.is_empty() && !lines.ends_with(b"\n") {
            lines.push(b'\n');
        }
        // One write takes all lines that have arrived.
        if is_open && from.buffer().contains(&b'\n') {
            continue;
        }
        if to.write_all(&lines).is_err() || !is_open {
            return;
        }
        lines.clear();
    }
}

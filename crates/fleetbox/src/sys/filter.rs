//! Pipes a stream through one of the host's decompression programs, such as `xz -d`. Only an unoptimized build does
//! this, because its built-in decoders are much slower.
//!
//! One socket serves as both the program's standard input and its standard output. The socket is non-blocking, so a
//! single thread can alternate between writing input and reading output without deadlocking on a full buffer.

use std::io::{self, BufRead, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rustix::event::{PollFd, PollFlags, poll};

const PROGRAM_DIRS: [&str; 3] = ["/usr/bin", "/bin", "/opt/homebrew/bin"];

/// Returns a reader for the output of `command_line` when it is fed `input`. In an optimized build, or if the program
/// cannot be started, returns `input` untouched as the error, so that the caller can decode it instead.
pub(crate) fn through_program<'a, R: BufRead + 'a>(
    command_line: &str,
    input: R,
) -> Result<Box<dyn Read + 'a>, R> {
    if !cfg!(unoptimised) {
        return Err(input);
    }
    match spawn_program(command_line) {
        Some((child, socket)) => Ok(Box::new(FilterProgram { child, socket, input: Some(input) })),
        None => Err(input),
    }
}

/// Starts the program, and returns it with our end of its socket.
fn spawn_program(command_line: &str) -> Option<(Child, UnixStream)> {
    let (program, arguments) = command_line.split_once(' ')?;
    let (ours, theirs) = UnixStream::pair().ok()?;
    ours.set_nonblocking(true).ok()?;
    let executable = PROGRAM_DIRS
        .iter()
        .map(|dir| format!("{dir}/{program}"))
        .find(|path| Path::new(path).exists())?;

    #[expect(clippy::disallowed_methods, reason = "a filter that ends with its socket")]
    let mut command = Command::new(executable);
    command.args(arguments.split(' ')).env_clear().stderr(Stdio::piped());
    command.stdin(OwnedFd::from(theirs.try_clone().ok()?)).stdout(OwnedFd::from(theirs));
    let child = command.spawn().ok()?;
    Some((child, ours))
}

/// A running program whose output can be read. Dropping this kills the program.
struct FilterProgram<R> {
    child: Child,
    socket: UnixStream,
    /// `None` once the input is exhausted, or the program has stopped accepting it.
    input: Option<R>,
}

impl<R: BufRead> FilterProgram<R> {
    /// Writes as much input as the socket accepts without blocking.
    fn feed(&mut self) -> io::Result<()> {
        while let Some(input) = &mut self.input {
            match self.socket.write(input.fill_buf()?) {
                Ok(count @ 1..) => input.consume(count),
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => break,
                _ => {
                    // The input has ended or the write failed. Send end-of-file, so that the program finishes.
                    self.input = None;
                    drop(self.socket.shutdown(std::net::Shutdown::Write));
                }
            }
        }
        Ok(())
    }
}

impl<R: BufRead> Read for FilterProgram<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            self.feed()?;
            match self.socket.read(buffer) {
                Ok(count) if count > 0 || buffer.is_empty() => return Ok(count),
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
                // End-of-file, or an error. A program that exits with unread input resets the socket, and its exit
                // status says more than that error.
                _ => break,
            }
            // There is no output yet. The program may need more input first, so also wake up when it can take some.
            let writable = if self.input.is_some() { PollFlags::OUT } else { PollFlags::empty() };
            poll(&mut [PollFd::new(&self.socket, PollFlags::IN | writable)], None)?;
        }

        // The output has ended. Only the exit status shows whether it was complete.
        let error_output = match self.child.stderr.take() {
            Some(stderr) => io::read_to_string(stderr)?,
            None => String::new(),
        };
        if self.child.wait()?.success() {
            Ok(0)
        } else {
            Err(io::Error::new(io::ErrorKind::InvalidData, error_output.trim()))
        }
    }
}

impl<R> Drop for FilterProgram<R> {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

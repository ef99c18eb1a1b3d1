//! Pipes a stream through one of the host's decompression programs. Only an unoptimized build does that, because its own
//! decoders are much slower.

use std::io::{self, BufRead, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rustix::event::{PollFd, PollFlags, poll};

/// Gives the input back if no program is to be used.
pub(crate) fn by_program<'a, R: BufRead + 'a>(
    line: &str,
    input: R,
) -> Result<Box<dyn Read + 'a>, R> {
    let start = || {
        let (program, arguments) = line.split_once(' ').filter(|_| cfg!(unoptimised))?;
        let (socket, theirs) = UnixStream::pair().ok()?;
        socket.set_nonblocking(true).ok()?;
        #[expect(clippy::disallowed_methods, reason = "a filter that ends with its socket")]
        let mut command = Command::new(
            ["/usr/bin", "/bin", "/opt/homebrew/bin"]
                .iter()
                .map(|dir| format!("{dir}/{program}"))
                .find(|path| Path::new(path).exists())?,
        );
        command.args(arguments.split(' ')).env_clear().stderr(Stdio::piped());
        command.stdin(OwnedFd::from(theirs.try_clone().ok()?)).stdout(OwnedFd::from(theirs));
        Some((command.spawn().ok()?, socket))
    };
    match start() {
        Some((child, socket)) => Ok(Box::new(FilterProgram { child, socket, input: Some(input) })),
        None => Err(input),
    }
}

struct FilterProgram<R> {
    child: Child,
    socket: UnixStream,
    input: Option<R>,
}

impl<R: BufRead> FilterProgram<R> {
    /// Writes as much as the program takes now.
    fn feed(&mut self) -> io::Result<()> {
        while let Some(input) = &mut self.input {
            match self.socket.write(input.fill_buf()?) {
                Ok(count @ 1..) => input.consume(count),
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => break,
                _ => {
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
                _ => break,
            }
            let room = if self.input.is_some() { PollFlags::OUT } else { PollFlags::empty() };
            poll(&mut [PollFd::new(&self.socket, PollFlags::IN | room)], None)?;
        }
        let said =
            self.child.stderr.take().map(io::read_to_string).transpose()?.unwrap_or_default();
        if self.child.wait()?.success() {
            Ok(0)
        } else {
            Err(io::Error::new(io::ErrorKind::InvalidData, said.trim()))
        }
    }
}

impl<R> Drop for FilterProgram<R> {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

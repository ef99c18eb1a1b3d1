//! Use fleetbox from synchronous code. Call [`Block::block`] wherever you would otherwise write `.await`.
//!
//! ```no_run
//! use fleetbox::Vm;
//! use fleetbox::blocking::Block;
//! use fleetbox::wait::port;
//!
//! fn main() -> fleetbox::Result<()> {
//!     let vm = Vm::builder("web").memory_mib(1024).start().block()?;
//!     vm.command("apt-get").args(["install", "-y", "nginx"]).sudo().run().block()?;
//!     vm.wait(port(80)).block()?;
//!     println!("{}", vm.ssh("uname -a").block()?);
//!     vm.destroy().block()
//! }
//! ```
//!
//! In tests, use a plain `fn` under `#[fleetbox::test]`, or
//! [`Test::run_blocking`](crate::testing::Test::run_blocking).

use std::future::IntoFuture;

use crate::base::background;

/// Blocks the calling thread on any future. Background work, such as driving connections, runs on a thread that starts
/// on first use and lives until the process exits.
///
/// ```no_run
/// # fn example() -> fleetbox::Result<()> {
/// use fleetbox::blocking::Block;
///
/// let vm = fleetbox::Vm::start("web").block()?;
/// println!("{}", vm.ssh("uname -r").block()?);
/// # Ok(())
/// # }
/// ```
pub trait Block: IntoFuture + Sized {
    /// Runs the future to completion and returns its output.
    ///
    /// # Panics
    /// Panics if called from an async context, where blocking would stall other tasks; use `.await` there. Also panics
    /// if the background thread cannot be started.
    fn block(self) -> Self::Output {
        background::runtime().block_on(self.into_future())
    }
}

// This one trait is the whole synchronous API. A set of blocking types would be a second implementation, or a generated
// one that drifts from the async API.
impl<F: IntoFuture> Block for F {}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn any_future_is_run_and_what_it_spawns_goes_on() {
        let (sender, receiver) = std::sync::mpsc::channel();
        let answer = async move {
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_millis(10)).await;
                sender.send(7).unwrap();
            });
            6
        };
        assert_eq!(answer.block(), 6);
        assert_eq!(receiver.recv_timeout(Duration::from_secs(10)), Ok(7));
    }
}

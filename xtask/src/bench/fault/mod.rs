//! The benchmarks of fault tests, one in each file. The shell scripts beside them take samples and print them.

pub(super) mod checker;
pub(super) mod client;
pub(super) mod hosts;

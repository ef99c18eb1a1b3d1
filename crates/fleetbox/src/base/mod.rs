//! Owns what every other directory uses: errors, progress, variables, timeouts and text.

pub(crate) mod absent;
pub(crate) mod background;
pub(crate) mod backoff;
pub(crate) mod base64;
pub(crate) mod codec;
pub(crate) mod digest;
pub(crate) mod env;
pub(crate) mod erased;
pub(crate) mod error;
pub(crate) mod http;
pub(crate) mod mutex;
pub(crate) mod outcome;
pub(crate) mod padding;
pub(crate) mod progress;
#[cfg(test)]
pub(crate) mod released;
#[cfg(test)]
pub(crate) mod skip;
pub(crate) mod splitmix;
pub(crate) mod text;
pub(crate) mod timeouts;
pub(crate) mod timings;
pub(crate) mod untrusted;
pub(crate) mod words;
pub(crate) mod work;

pub(crate) use fleetbox_value as value;

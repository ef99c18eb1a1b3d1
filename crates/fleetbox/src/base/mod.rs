//! The lowest layer of the library: small building blocks that all other layers use.
//!
//! - Reporting: an operation sends `progress` events while it runs, which `timings` can time. It ends with a result
//!   from `outcome`, or with an `error`. Text from a guest goes through `untrusted` before anyone sees it.
//! - Settings: `env` reads environment variables, and `timeouts` lists the shared time limits and `backoff` delays.
//! - Concurrency: `background` runs async tasks that must outlive the caller's runtime, `work` runs blocking work that
//!   can be cancelled, and `mutex` ignores poisoning.
//! - Formats: `codec` frames messages, `http` is a minimal client, `base64` puts bytes into JSON, and `words` gives
//!   enum variants stable names.
//! - The rest are small functions, wrappers that reduce compile time (`erased`), and support for tests (`released` and
//!   `skip`).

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

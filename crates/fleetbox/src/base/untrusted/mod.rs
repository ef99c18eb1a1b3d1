//! Makes text from guests, images and remote hosts safe to show.
//!
//! `console` escapes or removes terminal control sequences, and `guest_text` wraps bytes so that they cannot be used as
//! a path. Before text reaches an error, a log or a failure page (the HTML report of a failed test), `credentials`
//! hides the passwords and tokens in URLs. On failure pages, `secrets` also masks the secrets that were given to
//! guests.

pub(crate) mod console;
pub(crate) mod credentials;
pub(crate) mod guest_text;
pub(crate) mod secrets;

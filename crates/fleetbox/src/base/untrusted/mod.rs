//! Makes text from guests, images and remote hosts safe to show.
//!
//! `console` escapes or removes terminal control sequences, and `guest_text` wraps bytes so that they cannot be used as
//! a path. Before text reaches an error, a log or a failure page, `credentials` hides the passwords and tokens in URLs.
//! `secrets` masks the secrets that were given to guests on failure pages.

pub(crate) mod console;
pub(crate) mod credentials;
pub(crate) mod guest_text;
pub(crate) mod secrets;

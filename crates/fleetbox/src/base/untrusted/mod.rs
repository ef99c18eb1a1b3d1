//! Owns making text safe that comes from guests, images and other hosts.

pub(crate) mod console;
pub(crate) mod credentials;
pub(crate) mod guest_text;
pub(crate) mod secrets;

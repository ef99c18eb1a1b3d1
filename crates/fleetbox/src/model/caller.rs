//! Defines wrapper types that keep the caller's own paths apart from anything that an *engine* has returned. An engine
//! manages one host's VMs, and may run on a remote host.
//!
//! A remote host is untrusted, and specs, records and image references all come back from it. If such a value could be
//! opened as a local path, the host could make the caller upload any file.

use std::ops::Deref;

use super::spec::VmSpec;

/// A value that the calling program passed to the public API. Only the paths in such a value are uploaded to a remote
/// host.
///
/// It must never implement `Deserialize` or `DerefMut`, so that no reply can produce or change one.
#[derive(Debug, Clone, Default)]
pub(crate) struct FromCaller<T>(T);

impl<T> FromCaller<T> {
    /// Marks a value as the caller's own. Use this only for arguments of the public API.
    pub(crate) fn argument(value: T) -> Self {
        Self(value)
    }
}

impl<T> Deref for FromCaller<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

/// The caller's options applied to a spec without an image or any other path. A VM's real spec can also contain paths
/// from a snapshot or a record, which the remote host controls. This one cannot.
pub(crate) type CallerSpec = FromCaller<VmSpec>;

/// An image reference that only the engine resolves. It is not a string, so it cannot be passed where a caller names a
/// file.
#[derive(Debug, Clone)]
pub(crate) struct EngineImage(String);

impl EngineImage {
    pub(crate) fn new(reference: String) -> Self {
        Self(reference)
    }

    /// The text to put into a request to the engine.
    pub(crate) fn for_request(&self) -> String {
        self.0.clone()
    }
}

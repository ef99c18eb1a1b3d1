//! Decides which host paths a guest may read.
//!
//! The decision is made one path component at a time, starting at the root, just as the guest's kernel looks up a path.
//! A file inherits the [`Access`] of its directory, unless the [`Scope`] lists it as shared or hidden.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// The suffix of the files to which insta, a snapshot testing library, appends proposed changes to inline snapshots.
/// The host's files are hidden, so that the guest's start empty and only its new lines are brought back.
pub(crate) const INLINE_PROPOSALS: &str = ".pending-snap";

/// The symbolic links that the guest has read, and whose targets exist on the host but not in the guest.
pub(super) type UnsharedLinks = Arc<Mutex<BTreeSet<PathBuf>>>;

/// The host paths that a guest may read. All of them are absolute and free of symbolic links.
#[derive(Debug, Clone, Default)]
pub(crate) struct Scope {
    /// Files and whole directories.
    pub shared: Vec<PathBuf>,
    /// Exceptions, such as a state directory inside the workspace. A shared path below one of these is still visible.
    pub hidden: Vec<PathBuf>,
    /// Whether the guest also sees the rest of the host's root file system, as far as every user may read it.
    pub has_host_root: bool,
}

/// How much of a path the guest sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    /// Everything. The files appear to belong to the guest's login user.
    Shared,
    /// Only what the permission bits let every user of the host read. This is used with `--host-root`.
    Public,
    /// The directory appears to contain only the entries that lead to shared paths, such as `me` in `/home`.
    Passage,
}

impl Scope {
    pub(super) fn access_to_root(&self) -> Access {
        if self.has_host_root { Access::Public } else { Access::Passage }
    }

    /// The access to `path`, given the access to its directory. Returns `None` if the guest does not see it.
    pub(super) fn access(&self, parent: Access, path: &Path) -> Option<Access> {
        if self.shared.iter().any(|shared| shared == path) {
            return Some(Access::Shared);
        }
        let is_hidden = self.hidden.iter().any(|hidden| hidden == path)
            || path.as_os_str().as_encoded_bytes().ends_with(INLINE_PROPOSALS.as_bytes());
        if parent != Access::Passage && !is_hidden {
            return Some(parent);
        }
        // The path itself is not visible, but the guest may have to pass through it to reach a shared one.
        let leads_to_shared = self.shared.iter().any(|shared| shared.starts_with(path));
        leads_to_shared.then_some(Access::Passage)
    }

    /// The entries of a directory whose access is [`Access::Passage`].
    #[cfg_attr(
        not(target_os = "linux"),
        expect(dead_code, reason = "only Linux has the file server")
    )]
    pub(super) fn names_towards_shared(&self, dir: &Path) -> Vec<OsString> {
        let below = self.shared.iter().filter_map(|shared| shared.strip_prefix(dir).ok());
        let mut names: Vec<_> =
            below.filter_map(|rest| rest.iter().next()).map(OsStr::to_owned).collect();
        names.sort();
        names.dedup();
        names
    }

    /// Whether `path` leads to the same file in the guest as on the host. For that, the guest must see the file, and
    /// also each symbolic link among the path's components.
    pub(crate) fn resolves_in_guest(&self, path: &Path) -> bool {
        let Ok(target) = path.canonicalize() else { return false };
        let mut links = path.ancestors().filter(|ancestor| ancestor.is_symlink());
        self.is_visible(&target) && links.all(|link| self.is_link_visible(link))
    }

    /// Whether the guest sees the link itself. Canonicalizing the link would follow it, so only its directory is.
    fn is_link_visible(&self, link: &Path) -> bool {
        let Some(dir) = link.parent() else { return false };
        let Ok(dir) = dir.canonicalize() else { return false };
        link.file_name().is_some_and(|name| self.is_visible(&dir.join(name)))
    }

    /// Whether the guest sees this canonical path, regardless of its permission bits.
    pub(crate) fn is_visible(&self, path: &Path) -> bool {
        let mut ancestors: Vec<_> = path.ancestors().collect();
        // The last one is the root, whose access is known.
        ancestors.pop();

        let mut access = self.access_to_root();
        for ancestor in ancestors.into_iter().rev() {
            let Some(next) = self.access(access, ancestor) else { return false };
            access = next;
        }
        matches!(access, Access::Shared | Access::Public)
    }
}

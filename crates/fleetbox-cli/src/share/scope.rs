//! Decides which host paths a guest may read.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

/// insta appends its inline proposals to such files. The guest's start empty, so that only its own lines come back.
pub(crate) const INLINE_PROPOSALS: &str = ".pending-snap";

/// The host paths that a guest may read. All of them are absolute and free of symbolic links.
#[derive(Debug, Clone, Default)]
pub(crate) struct Scope {
    /// Files and whole directories.
    pub shared: Vec<PathBuf>,
    /// Exceptions, such as a state directory inside the workspace. A shared path below one of these is still visible.
    pub hidden: Vec<PathBuf>,
    /// Whether the guest also sees everything else that any user of this host may read.
    pub has_host_root: bool,
}

/// How much of a path the guest sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    /// All of it, owned by the guest's login user.
    Shared,
    /// What its permissions allow to every user.
    Public,
    /// A directory that only contains the way to shared paths.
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
        self.shared.iter().any(|shared| shared.starts_with(path)).then_some(Access::Passage)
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

    /// Whether `path` leads to the same file in the guest. It may contain links, which the guest must then see as well.
    pub(crate) fn resolves_in_guest(&self, path: &Path) -> bool {
        let shows_link = |link: &Path| {
            let dir = link.parent().and_then(|dir| dir.canonicalize().ok());
            dir.zip(link.file_name()).is_some_and(|(dir, name)| self.is_visible(&dir.join(name)))
        };
        path.canonicalize().is_ok_and(|real| self.is_visible(&real))
            && path.ancestors().filter(|step| step.is_symlink()).all(shows_link)
    }

    /// Whether the guest sees this canonical path, apart from its permissions.
    pub(crate) fn is_visible(&self, path: &Path) -> bool {
        let mut way: Vec<_> = path.ancestors().collect();
        way.pop();
        let access = way
            .into_iter()
            .rev()
            .try_fold(self.access_to_root(), |parent, step| self.access(parent, step));
        matches!(access, Some(Access::Shared | Access::Public))
    }
}

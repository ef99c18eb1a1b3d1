//! Copies files between the host and a VM.
//!
//! The public methods differ only in their limits and in how they treat the destination, so all of them call
//! [`copy_in`] or [`copy_out`]. Those also let the CLI copy as root, whereas `GuestUser::Own` is the login user.
//! `ssh/copy/` does the transfer, and checks what the guest sends.

use std::path::Path;

use super::Vm;
use crate::api::inputs::InputRecorder;
use crate::base::error::Result;
use crate::ssh::copy::{self, CopyLimits, CopyPlacement, CopyReport, GuestUser};

impl Vm {
    /// Copies a file or directory from the host into the guest. If `guest` is an existing directory, the copy is placed
    /// in it under its own name. Otherwise `guest` is the name of the copy, and its parent directory must exist. Modes
    /// and timestamps are preserved, but ownership is not. To update an earlier copy of a directory, use
    /// [`Vm::copy_to_exact`].
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidPath`](crate::ErrorKind::InvalidPath) if `guest` is relative or `host` is missing (checked
    ///   up front).
    /// - [`ErrorKind::Copy`](crate::ErrorKind::Copy) if the guest refuses the copy.
    pub async fn copy_to(&self, host: impl AsRef<Path>, guest: &str) -> Result<()> {
        copy_in(self, host.as_ref(), guest, GuestUser::Own, CopyPlacement::LikeCp).await
    }

    /// Copies a file or directory from the guest to the host, following the same rules as [`Vm::copy_to`] and the
    /// default [`CopyLimits`].
    ///
    /// A hostile guest cannot write outside the destination, regardless of what earlier copies left there. Symlinks
    /// that point outside it are skipped and listed in the report. The umask is applied to file modes, and setuid,
    /// setgid and sticky bits are cleared.
    ///
    /// # Errors
    /// Same as [`Vm::copy_to`]. Also returns [`ErrorKind::Copy`](crate::ErrorKind::Copy) if the guest exceeds the
    /// limits. A partially copied directory is left in place.
    pub async fn copy_from(&self, guest: &str, host: impl AsRef<Path>) -> Result<CopyReport> {
        self.copy_from_within(guest, host, CopyLimits::default()).await
    }

    /// Like [`Vm::copy_to`], but the copy is always at `guest` itself, and missing parent directories are created.
    /// Repeating it replaces the files of the earlier copy. Files that exist only in the destination are kept.
    ///
    /// # Errors
    /// Same as [`Vm::copy_to`]. It refuses `/`, a symbolic link, a file onto a directory, and a directory onto a file.
    pub async fn copy_to_exact(&self, host: impl AsRef<Path>, guest: &str) -> Result<()> {
        copy_in(self, host.as_ref(), guest, GuestUser::Own, CopyPlacement::Exact).await
    }

    /// Like [`Vm::copy_from`], with the destination rules of [`Vm::copy_to_exact`].
    pub async fn copy_from_exact(&self, guest: &str, host: impl AsRef<Path>) -> Result<CopyReport> {
        self.copy_from_exact_within(guest, host, CopyLimits::default()).await
    }

    /// Like [`Vm::copy_from_exact`], with custom limits.
    pub async fn copy_from_exact_within(
        &self,
        guest: &str,
        host: impl AsRef<Path>,
        limits: CopyLimits,
    ) -> Result<CopyReport> {
        copy_out(self, guest, host.as_ref(), limits, GuestUser::Own, CopyPlacement::Exact).await
    }

    /// Like [`Vm::copy_from`], with custom limits.
    ///
    /// ```no_run
    /// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
    /// let limits = fleetbox::CopyLimits::default().bytes(1 << 30);
    /// let report = vm.copy_from_within("/etc", "etc", limits).await?;
    /// for link in &report.left_out {
    ///     println!("{} -> {} was left out", link.path, link.target);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Same as [`Vm::copy_from`]. Also returns [`ErrorKind::TimedOut`](crate::ErrorKind::TimedOut) if the timeout in
    /// `limits` expires.
    pub async fn copy_from_within(
        &self,
        guest: &str,
        host: impl AsRef<Path>,
        limits: CopyLimits,
    ) -> Result<CopyReport> {
        copy_out(self, guest, host.as_ref(), limits, GuestUser::Own, CopyPlacement::LikeCp).await
    }
}

/// Implements all variants of [`Vm::copy_to`], and those of the CLI. During a setup (a test's preparation, which is
/// cached as a snapshot), the source is recorded as an input, so that a change to it invalidates that snapshot.
pub async fn copy_in(
    vm: &Vm,
    host: &Path,
    guest: &str,
    user: GuestUser,
    placement: CopyPlacement,
) -> Result<()> {
    InputRecorder::note_copy(vm, host);
    copy::copy_to(vm.session(), host, guest, user, placement).await.map_err(|e| vm.label_error(e))
}

/// Implements all variants of [`Vm::copy_from`], and those of the CLI.
pub async fn copy_out(
    vm: &Vm,
    guest: &str,
    host: &Path,
    limits: CopyLimits,
    user: GuestUser,
    placement: CopyPlacement,
) -> Result<CopyReport> {
    copy::copy_from(vm.session(), guest, host, limits, user, placement)
        .await
        .map_err(|e| vm.label_error(e))
}

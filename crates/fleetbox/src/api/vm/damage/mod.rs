//! Damages a file in a guest as a failing disk would, to test whether a program notices.
//!
//! A Python program in the guest (`guest/damage/`) chooses the file and the position, and `program` talks to it. Damage
//! takes two steps. [`FileDamage::prepare`] starts the program, which remembers the files' content if it will have to
//! bring an old block back. [`PreparedDamage::apply`] then tells it to do the damage.
//!
//! The program writes most kinds of damage through the guest's file system. Only a read error needs the host, which
//! makes one sector of the virtual disk fail.
//!
//! Changing the virtual disk from the host would not work for the other kinds: the guest's page cache would hide the
//! damage, a write-back could undo it, and the file's blocks would have to be mapped to sectors.

mod program;

use std::fmt;
use std::str::FromStr;

use self::program::{DamageProgram, DamagedPlace, DiskSector};
use super::Vm;
use crate::api::fault::FaultGuard;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::untrusted::console::harmless;
use crate::base::words::{Worded, words};
use crate::guest;
use crate::model::disk::ROOT;

const PATTERN_BYTES_MAX: usize = 4096;
/// The first of about a thousand numbers that the guest program can recognize in a file. A test that stores these
/// numbers lets a bit flip aim at its data. See [`PreparedDamage::prefer_test_values`].
pub(crate) const RECOGNIZABLE_VALUES: u32 = 96_000;

words! {
    /// What happens to a damaged file. A block is 4 KiB.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    #[non_exhaustive]
    pub enum DamageKind {
        /// One bit is inverted.
        FlipBit = "flip-bit",
        /// One block becomes zeros.
        ZeroBlock = "zero-block",
        /// One block reverts to its earlier content, as if the disk had dropped the writes to it.
        OldBlock = "old-block",
        /// The file is cut short.
        Truncate = "truncate",
        /// Reading one block fails until the fault is healed. This requires QEMU, and ext4 or XFS directly on a disk or
        /// partition. A disk can have one such fault at a time.
        ReadError = "read-error",
    }

    /// Returns the name used in plans and on the command line.
    pub fn as_str;
}

impl DamageKind {
    /// Returns every kind.
    pub fn all() -> impl Iterator<Item = Self> {
        [Self::FlipBit, Self::ZeroBlock, Self::OldBlock, Self::Truncate, Self::ReadError]
            .into_iter()
    }

    /// Fails if the VM's backend cannot do this kind of damage.
    pub(crate) fn check_backend(self, vm: &Vm) -> Result<()> {
        // Every backend with a real guest has `disk_fill`. This excludes the fake backend, whose commands run on the
        // host and would damage the host's files.
        vm.require_capability("damage a file", |can| can.disk_fill)?;
        if self == Self::ReadError {
            // Only QEMU can fail a single sector. It is also the only backend with `disk_loss`, which stands in here.
            vm.require_capability("fail the reads of a block", |can| can.disk_loss)?;
        }
        Ok(())
    }
}

impl FromStr for DamageKind {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        Self::of_word(text).ok_or_else(|| {
            let names: Vec<_> = Self::all().map(Self::as_str).collect();
            Error::refused(
                format!("{text:?} is not a kind of damage"),
                format!("use {}", names.join(", ")),
            )
        })
    }
}

/// Damage to one of a guest's files, returned by [`Vm::damage`].
///
/// ```no_run
/// # use fleetbox::DamageKind;
/// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
/// let damaged = vm.damage("/var/lib/store/*.log", DamageKind::FlipBit).apply().await?;
/// assert!(vm.ssh("store verify").await.is_err(), "unnoticed: {damaged}");
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
#[must_use = "nothing happens until it is applied"]
pub struct FileDamage {
    vm: Vm,
    pattern: String,
    kind: DamageKind,
    seed: u64,
}

/// Damage that is ready to be applied, returned by [`FileDamage::prepare`].
#[derive(Debug)]
#[must_use = "nothing is damaged until it is applied"]
pub struct PreparedDamage {
    damage: FileDamage,
    program: DamageProgram,
    /// The names of the VM's disks, in the order in which the program got their device paths.
    disks: Vec<String>,
}

/// What was damaged. `Display` describes it in a line.
#[derive(Debug)]
#[must_use = "a read error is healed when this is dropped"]
#[non_exhaustive]
pub struct DamagedFile {
    /// The file's path in the guest, with control characters escaped.
    pub path: String,
    /// The kind of damage.
    pub kind: DamageKind,
    /// The offset of the damaged byte or block, or the new length of a truncated file.
    pub offset: u64,
    /// The fault behind a read error. The other kinds of damage are permanent.
    pub fault: Option<FaultGuard>,
}

impl Vm {
    /// Describes damage to one of the files that `pattern` matches. The pattern may contain `*`, `?`, `[…]` and `**`,
    /// and a directory stands for all files below it. A relative pattern starts in the login user's home.
    ///
    /// The damage avoids holes and runs of zeros. It reaches both the page cache and the disk, so it also syncs the
    /// file. The modification time stays the same. Only this VM's own disks change, never an image or an existing
    /// snapshot.
    pub fn damage(&self, pattern: impl Into<String>, kind: DamageKind) -> FileDamage {
        FileDamage { vm: self.clone(), pattern: pattern.into(), kind, seed: 0 }
    }
}

impl FileDamage {
    /// Selects the file and the position to damage. The default, 0, is the middle of the largest file's data.
    /// Successive seeds cycle through the 16 largest files, at a different position each time. The same seed and the
    /// same files give the same damage.
    pub fn seed(mut self, seed: u64) -> Self {
        self.seed = seed;
        self
    }

    /// Damages the file. [`DamageKind::OldBlock`] waits for up to a minute until a block changes, and then undoes that.
    ///
    /// # Errors
    /// In these cases, nothing is damaged:
    /// - [`ErrorKind::NotFound`] if no matching file has suitable data.
    /// - [`ErrorKind::Unsupported`] if the file is not on one of the VM's own disks, or a read error cannot be
    ///   injected.
    /// - [`ErrorKind::Conflict`] if a program has mapped the block of a read error, which then stays cached.
    pub async fn apply(self) -> Result<DamagedFile> {
        let mut prepared = self.prepare().await?;
        prepared.wait_for_change().await?;
        prepared.apply().await
    }

    /// Remembers the files' present content, which [`DamageKind::OldBlock`] later brings back. Up to 16 MiB are kept,
    /// from the ends of the most recently modified files. The guest must not reboot in between.
    ///
    /// # Errors
    /// Same as [`FileDamage::apply`].
    pub async fn prepare(self) -> Result<PreparedDamage> {
        check_pattern(&self.pattern)?;
        self.kind.check_backend(&self.vm)?;

        let mut command = self.vm.python(&guest::faults::DAMAGE);
        command.prefer_agent().args([self.kind.as_str(), &self.pattern, &self.seed.to_string()]);

        // The program only knows device paths, and names a disk by its position among these arguments.
        let mut disks = vec![ROOT.to_owned()];
        command.arg(self.vm.disk(ROOT).path()?);
        for placed in self.vm.current_record().await?.attached_disks() {
            disks.push(placed.name.to_string());
            command.arg(placed.disk.guest_path());
        }

        let mut program =
            DamageProgram::start(&mut command).await.map_err(|e| self.wrap_error(e))?;
        program.call::<()>("prepare").await.map_err(|e| self.wrap_error(e))?;
        Ok(PreparedDamage { damage: self, program, disks })
    }

    fn wrap_error(&self, error: Error) -> Error {
        self.vm.label_error(error.within(format!("cannot damage {:?}", self.pattern)))
    }
}

impl PreparedDamage {
    /// Damages the file.
    ///
    /// # Errors
    /// Same as [`FileDamage::apply`].
    pub async fn apply(mut self) -> Result<DamagedFile> {
        Box::pin(self.inject()).await.map_err(|e| self.damage.wrap_error(e))
    }

    /// For [`DamageKind::OldBlock`], waits until a block differs from its remembered content. Otherwise returns at
    /// once.
    pub(crate) async fn wait_for_change(&mut self) -> Result<()> {
        self.program.call("wait_for_change").await.map_err(|e| self.damage.wrap_error(e))
    }

    /// Makes a bit flip with an even seed hit one of the [`RECOGNIZABLE_VALUES`], if the files contain any. A random
    /// bit often belongs to a length or an index, whose damage a program notices even without a checksum. Odd seeds
    /// still flip a bit anywhere in the data.
    pub(crate) async fn prefer_test_values(&mut self) -> Result<()> {
        self.program.call("prefer_test_values").await.map_err(|e| self.damage.wrap_error(e))
    }

    /// The number of files that the seed chooses from.
    pub(crate) async fn count_files(mut self) -> Result<u64> {
        self.program.call("count").await.map_err(|e| self.damage.wrap_error(e))
    }

    /// Fails if the files are on a file system on which no read error can be placed, such as btrfs.
    pub(crate) async fn check_read_errors(&mut self) -> Result<()> {
        self.program.call("locate_all").await
    }

    async fn inject(&mut self) -> Result<DamagedFile> {
        let DamagedPlace { path, offset, place } = self.program.call("apply").await?;
        let kind = self.damage.kind;
        // For a read error, the program has changed nothing. It has only located the block on a disk.
        let fault = match kind {
            DamageKind::ReadError => Some(self.fail_sector(place).await?),
            _ => None,
        };

        // The path comes from the guest, and must fit on one line.
        let path = harmless(path.as_bytes()).replace('\n', "\\n");
        Ok(DamagedFile { path, kind, offset, fault })
    }

    /// Makes reads of the sector that the program has located fail.
    async fn fail_sector(&mut self, place: Option<DiskSector>) -> Result<FaultGuard> {
        let place = match place {
            Some(place) if place.disk < self.disks.len() => place,
            _ => return Err(Error::new(ErrorKind::CommandFailed, "the guest named no valid disk")),
        };
        let disk = self.damage.vm.disk(&self.disks[place.disk]);
        let guard = disk.bad_sector(place.sector).apply().await?;

        // While the block is in the guest's page cache, reading it never reaches the disk. The program evicts it, and
        // confirms that a read now fails. If it cannot, heal the fault, because an error promises that nothing is
        // damaged.
        if let Err(error) = self.program.call::<()>("evict").await {
            guard.heal().await?;
            return Err(error);
        }
        Ok(guard)
    }
}

impl fmt::Display for DamagedFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { path, offset, .. } = self;
        match self.kind {
            DamageKind::FlipBit => write!(f, "flipped a bit at byte {offset} of {path}"),
            DamageKind::ZeroBlock => write!(f, "zeroed the block at byte {offset} of {path}"),
            DamageKind::OldBlock => {
                write!(f, "restored older content in the block at byte {offset} of {path}")
            }
            DamageKind::Truncate => write!(f, "truncated {path} to {offset} bytes"),
            DamageKind::ReadError => {
                write!(f, "made the block at byte {offset} of {path} unreadable")
            }
        }
    }
}

pub(crate) fn check_pattern(pattern: &str) -> Result<()> {
    if pattern.is_empty() || pattern.contains('\0') || pattern.len() > PATTERN_BYTES_MAX {
        return Err(Error::refused(
            "the pattern of the files to damage is empty, contains NUL or exceeds 4 KiB",
            "use a pattern such as '/var/lib/store/*.log'",
        ));
    }
    Ok(())
}

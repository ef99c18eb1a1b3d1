//! Defines the layout of the state directory. Other modules get their paths from here, and only name the entries of
//! their own caches.
//!
//! Each kind of directory has a type, with one method for each of its files:
//!
//! ```text
//! ~/.fleetbox/          Paths
//!   cache/
//!     golden/KEY/       SnapshotPaths
//!   clusters/CLUSTER/   ClusterPaths
//!     VM/               MemberPaths and AddedPaths
//!   snapshots/NAME/     SnapshotPaths
//!     VM/               SavedPaths and AddedPaths
//! ```
//!
//! The methods only compute paths, except that `Paths::open` checks the state directory, and `Paths::prepare_root` and
//! `Paths::prepare` create directories.
//!
//! A *member* is one VM of a cluster, and the *holder* is the background process that runs a cluster's VMs. A *caller*
//! is the test or command that asks for VMs, possibly from another host.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::owner::Handover;
use super::whole::make_private_dir;
use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::model::crash::CrashModel;
use crate::model::record::VmId;
use crate::model::request::LogKind;
use crate::model::spec::Name;

/// Turns each line `method = "name",` into a method that returns the path `name` inside the type's directory.
macro_rules! paths {
    ($owner:ident.$dir:ident: $($(#[$doc:meta])* $path:ident = $name:literal,)+) => {
        impl $owner {
            $($(#[$doc])* pub(crate) fn $path(&self) -> PathBuf { self.$dir.join($name) })+
        }
    };
}

/// Defines a type that wraps a directory's path, and gives it methods as `paths!` does.
macro_rules! directory {
    ($(#[$meta:meta])* $owner:ident: $($paths:tt)+) => {
        $(#[$meta])*
        #[derive(Debug, Clone)]
        pub(crate) struct $owner {
            dir: PathBuf,
        }

        impl $owner {
            /// Applies this layout to any directory, such as one that is still being filled under a temporary name.
            pub(crate) fn at(dir: PathBuf) -> Self {
                Self { dir }
            }

            pub(crate) fn dir(&self) -> &Path {
                &self.dir
            }
        }

        paths! { $owner.dir: $($paths)+ }
    };
}

/// The state directory, and the paths below it.
#[derive(Debug, Clone)]
pub(crate) struct Paths {
    root: PathBuf,
    /// Set by [`Paths::open`]. Under sudo, dropping the last clone gives the files that root created to the invoking
    /// user.
    _handover: Option<Arc<Handover>>,
}

paths! { Paths.root:
    images = "cache/images",
    kernels = "cache/kernels",
    /// Downloaded VMMs, and the files that a download needs.
    vmms = "cache/monitors",
    /// The files that remote callers have uploaded, each named by its digest.
    blobs = "cache/blobs",
    /// The kernel modules from callers' build trees and packages.
    modules = "cache/modules",
    /// The sockets of the keepers, the processes that keep SSH connections open between CLI commands.
    keepers = "cache/keepers",
    /// A caller's locks and notes about remote hosts.
    hosts = "cache/hosts",
    /// The digests of callers' kernels and disk files, so that unchanged files are not read again.
    digests = "cache/digests",
    keys = "keys",
    /// The lock that is held while one of this installation's SSH keys is generated.
    key_lock = "keys/lock",
    /// The lock that is held briefly while a VM is created, because its name must be unique across all clusters.
    names_lock = "names.lock",
    /// The named snapshots.
    snapshots = "snapshots",
    /// The golden snapshots, which cache the first boot of a VM configuration so that later starts can skip it. Each is
    /// named by a hash of everything that it depends on.
    goldens = "cache/golden",
    /// The locks and notes of cached test setups. The VMs of a setup are stored as a snapshot.
    setups = "cache/setups",
    /// What this caller remembers about the input files of its setups, on whichever host they run.
    setup_memos = "cache/setup-memos",
    /// One lock for each snapshot that a crash test or fault search has created for its own use, named after the
    /// snapshot.
    searches = "cache/searches",
    /// The layers of derived images. Each is in a directory named by its key.
    layers = "cache/layers",
    /// The names of derived images.
    derived = "cache/derived",
    /// The bundles of failed tests, unless the caller names another directory.
    bundles = "bundles",
    /// The lock that is held briefly while memory is reserved.
    memory_lock = "memory.lock",
    /// The memory reservations of VMs, and the queue of starts that wait for memory.
    memory = "memory",
    clusters = "clusters",
}

impl Paths {
    /// The state directory: `FLEETBOX_HOME`, or else `~/.fleetbox`. Under sudo, `~` is the invoking user's home.
    pub(crate) fn from_env() -> Result<Self> {
        match env::path(env::HOME) {
            Some(root) => Self::at(&root),
            None => Self::at(&crate::sys::user::home()?.join(".fleetbox")),
        }
    }

    /// Checks that the state directory is safe to use: it must not belong to another user, or be writable by others.
    ///
    /// Under sudo, the files that root creates in it are given to the invoking user when the last clone of the result
    /// is dropped.
    pub(crate) fn open(&self) -> Result<Self> {
        // In a setuid executable, a less privileged caller controls the environment, and so chooses this directory.
        if crate::sys::system::process::gained_privileges_on_exec() {
            return Err(Error::new(
                ErrorKind::HostUnsupported,
                "this executable grants privileges that its caller does not have",
            )
            .hint("remove its setuid bit (chmod u-s) or its capabilities (setcap -r); fleetbox needs neither"));
        }
        super::permissions::check(&self.root)?;

        let handover = Arc::new(Handover::new(&self.root));
        Ok(Self { root: self.root.clone(), _handover: Some(handover) })
    }

    pub(crate) fn at(root: &Path) -> Result<Self> {
        let root = std::path::absolute(root).map_err(|e| Error::io("resolve", root, e))?;
        Ok(Self { root, _handover: None })
    }

    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    /// The directories that a CI job should cache.
    pub(crate) fn worth_caching(&self) -> Vec<PathBuf> {
        vec![
            self.keys(),
            self.images(),
            self.kernels(),
            self.vmms(),
            self.layers(),
            self.derived(),
            self.goldens(),
            self.setups(),
            self.snapshots(),
        ]
    }

    pub(crate) fn vmm(&self, file: &str) -> PathBuf {
        self.vmms().join(file)
    }

    pub(crate) fn snapshot(&self, name: &Name) -> SnapshotPaths {
        SnapshotPaths { dir: self.snapshots().join(name) }
    }

    pub(crate) fn golden(&self, key: &str) -> SnapshotPaths {
        SnapshotPaths { dir: self.goldens().join(key) }
    }

    /// The lock that is held while this golden snapshot is created.
    pub(crate) fn golden_lock(&self, key: &str) -> PathBuf {
        self.goldens().join(format!("{key}.lock"))
    }

    /// The installation's private key of this kind, in the format that `ssh -i` reads. The public key is beside it.
    pub(crate) fn key(&self, kind: &str) -> PathBuf {
        self.keys().join(format!("id_{kind}"))
    }

    /// The memory reservation of one VM.
    pub(crate) fn memory_of(&self, cluster: &Name, vm: &Name) -> PathBuf {
        self.memory().join(format!("{cluster}.{vm}"))
    }

    /// The queue entry of a start that is waiting for memory. Its name begins with a dot, which no cluster's name does,
    /// so it cannot be mistaken for a reservation. The number is padded so that the files sort in queue order.
    pub(crate) fn memory_turn(&self, number: u64) -> PathBuf {
        self.memory().join(format!("{MEMORY_TURN_PREFIX}{number:020}"))
    }

    pub(crate) fn cluster(&self, cluster: &Name) -> ClusterPaths {
        ClusterPaths { dir: self.clusters().join(cluster) }
    }

    pub(crate) fn member(&self, vm: &VmId) -> MemberPaths {
        self.cluster(&vm.cluster).member(&vm.name)
    }

    pub(crate) fn log(&self, vm: &VmId, log: LogKind) -> PathBuf {
        match log {
            LogKind::Console => self.member(vm).console(),
            LogKind::EarlierConsoles => self.member(vm).earlier_consoles(),
            LogKind::Vmm => self.member(vm).vmm_log(),
            LogKind::Holder => self.cluster(&vm.cluster).holder_log(),
        }
    }

    /// Creates the state directory, with access for its owner only.
    pub(crate) fn prepare_root(&self) -> Result<()> {
        make_private_dir(&self.root)?;
        // Check again. If the directory was missing when `open` checked it, another user may have created it since.
        super::permissions::check(&self.root)
    }

    /// Creates the state directory and the directory of `cluster`.
    pub(crate) fn prepare(&self, cluster: &Name) -> Result<ClusterPaths> {
        self.prepare_root()?;
        let paths = self.cluster(cluster);
        for dir in [&self.clusters(), paths.dir()] {
            make_private_dir(dir)?;
        }
        Ok(paths)
    }
}

const MEMORY_TURN_PREFIX: &str = ".turn-";

/// The inverse of [`Paths::memory_of`]: returns the cluster and the VM in a file name, or `None` for any other file.
pub(crate) fn parse_reservation_name(file_name: &str) -> Option<(Name, Name)> {
    let (cluster, vm) = file_name.split_once('.')?;
    Some((Name::new(cluster).ok()?, Name::new(vm).ok()?))
}

/// The inverse of [`Paths::memory_turn`]: returns the number in a file name, or `None` for any other file.
pub(crate) fn parse_turn_number(file_name: &str) -> Option<u64> {
    file_name.strip_prefix(MEMORY_TURN_PREFIX)?.parse().ok()
}

directory! {
    /// The directory of one cluster. Each member has a subdirectory in it. Every other name in it contains a dot, which
    /// a VM's name never does, so the two cannot collide.
    ClusterPaths:
    /// The lock that is held while members are created, started or removed.
    lock = "cluster.lock",
    /// The lock that the holder holds as long as it runs.
    holder_lock = "holder.lock",
    socket = "holder.sock",
    holder_log = "holder.log",
    /// The cluster's timeline, with the newest entry last.
    timeline = "timeline.jsonl",
    /// The previous timeline file, after a rotation.
    old_timeline = "timeline.old.jsonl",
}

impl ClusterPaths {
    /// The cluster's name, which is the name of its directory.
    pub(crate) fn name(&self) -> Result<Name> {
        Name::new(&self.dir.file_name().unwrap_or_default().to_string_lossy())
    }

    /// The lock that is held briefly while a cluster chooses a host subnet. All clusters of the state directory share
    /// it.
    pub(crate) fn subnets_lock(&self) -> PathBuf {
        // This directory is STATE_DIR/clusters/CLUSTER.
        let state_dir = self.dir.ancestors().nth(2).unwrap_or(&self.dir);
        state_dir.join("subnets.lock")
    }

    /// The prefix of the label on this cluster's network interfaces on the host. The holder appends its pid.
    pub(crate) fn link_label(&self) -> String {
        format!("fleetbox {} of ", self.dir.display())
    }

    pub(crate) fn member(&self, vm: &Name) -> MemberPaths {
        MemberPaths { dir: self.dir.join(vm) }
    }
}

directory! {
    /// The directory of one VM.
    MemberPaths:
    /// The VM's record. A VM exists if this file exists.
    config = "config.json",
    disk = "disk.qcow2",
    seed = "seed.img",
    /// The output of the guest's serial console since the last boot.
    console = "console.log",
    earlier_consoles = "earlier-consoles.log",
    /// Marks a VM whose first boot has failed.
    first_boot_failed = "never.up",
    /// How many seconds the host had spent suspended when fleetbox last connected to the guest. If that total has grown
    /// by the next connection, the guest's clock has fallen behind, and is set.
    host_slept = "host-slept",
    /// The log of the VMM.
    vmm_log = "vmm.log",
    /// The directory in which the VMM writes requested files, before they are moved to their destination.
    scratch = "scratch",
    /// The variables of the guest's firmware, if it has any.
    firmware_variables = "firmware.fd",
    /// The directory with the kernel that the guest installed, if it differs from the image's kernel.
    own_kernel = "kernel",
    /// The directory with the state of the VM's TPM.
    tpm = "tpm",
    /// A test that is paused at this VM holds a shared lock on this file. Removing the file resumes the test.
    breakpoint = "breakpoint.lock",
    known_hosts = "known_hosts",
    /// Marks a member that is created together with others, until all of them are up. The starting process holds a lock
    /// on this file. If that process dies, the member is removed.
    unfinished = "unfinished.lock",
}

directory! {
    /// The files that have the same names in a VM's directory and in a snapshot of it. Most contain something that the
    /// caller added to the image: a kernel, an initrd or an extra disk.
    AddedPaths:
    kernel = "given-kernel",
    /// The release string of the caller's kernel.
    release = "given-release",
    initrd = "given-initrd",
    /// The record of the kernel and module builds that the VM was given. VMs of earlier releases have none.
    code = "given-code.json",
    /// The guest's cloud-init instance ID. VMs of earlier releases have none.
    instance = "instance.json",
}

impl AddedPaths {
    /// The overlay of an extra disk, on top of `layers_below` layers. In a snapshot, it becomes a layer itself. The
    /// number in the name lets it keep that name beside the next overlay.
    pub(crate) fn overlay(&self, disk: &Name, layers_below: u16) -> PathBuf {
        self.dir.join(format!("disk-{disk}.{layers_below}.qcow2"))
    }

    /// The copy of the file or image that an extra disk was made from.
    pub(crate) fn base(&self, disk: &Name) -> PathBuf {
        self.dir.join(format!("disk-{disk}.raw"))
    }

    /// A temporary overlay, which is only needed while the VM is being saved.
    pub(crate) fn spare(&self, disk: &Name) -> PathBuf {
        self.dir.join(format!("disk-{disk}.spare.qcow2"))
    }

    /// A disk that several members share. It is one level up, in their cluster's directory.
    pub(crate) fn shared(&self, disk: &Name) -> PathBuf {
        self.dir().with_file_name(format!("shared-{disk}.raw"))
    }
}

impl MemberPaths {
    pub(crate) fn added(&self) -> AddedPaths {
        AddedPaths::at(self.dir.clone())
    }

    /// The state directory that the member is in.
    pub(crate) fn state_dir(&self) -> &Path {
        // This directory is STATE_DIR/clusters/CLUSTER/VM.
        self.dir.ancestors().nth(3).unwrap_or(&self.dir)
    }

    /// A read-only layer below the VM's disk.
    pub(crate) fn layer(&self, layer: &str) -> PathBuf {
        self.dir.join(layer)
    }

    /// The drive of the fixture at this index.
    pub(crate) fn fixture(&self, index: usize) -> PathBuf {
        self.dir.join(fixture_name(index))
    }
}

fn fixture_name(index: usize) -> String {
    format!("fixture-{index}.img")
}

directory! {
    /// The directory of one snapshot.
    SnapshotPaths:
    /// The snapshot's record. A snapshot exists if this file exists.
    record = "snapshot.json",
    /// An empty file whose modification time shows when the snapshot was last used.
    used = "used",
    /// The failing state of a crash test that began at this snapshot.
    finding = "finding.json",
}

impl SnapshotPaths {
    /// The state directory that the snapshot is in.
    pub(crate) fn state_dir(&self) -> &Path {
        // This directory is either STATE_DIR/cache/golden/KEY or STATE_DIR/snapshots/NAME.
        let is_golden = self.dir.parent().is_some_and(|parent| parent.ends_with("cache/golden"));
        let depth = if is_golden { 3 } else { 2 };
        self.dir.ancestors().nth(depth).unwrap_or(&self.dir)
    }

    /// A recording of disk writes, for a crash test that began at this snapshot. The workload has one recording for
    /// each crash model (a policy for when the guest's kernel writes data back). The recordings of recoveries and
    /// faults are numbered instead.
    pub(crate) fn writes(&self, model: CrashModel, number: Option<u32>) -> PathBuf {
        match (model, number) {
            (_, Some(number)) => self.dir.join(format!("writes-{number}.log")),
            // Stored findings of earlier releases use this name, so it has no suffix.
            (CrashModel::Lazy, None) => self.dir.join("writes.log"),
            (_, None) => self.dir.join(format!("writes-{model}.log")),
        }
    }

    /// A marker file which shows that this golden snapshot's disk can also serve as the root disk for lean boots with
    /// this key. A lean boot skips cloud-init, so it needs a disk that is already provisioned.
    pub(crate) fn root_mark(&self, key: &str) -> PathBuf {
        self.dir.join(format!("{key}.root"))
    }

    pub(crate) fn member(&self, vm: &Name) -> SavedPaths {
        SavedPaths::at(self.dir.join(vm))
    }
}

directory! {
    /// The directory of one VM in a snapshot.
    SavedPaths:
    /// The guest's memory. It is locked while it is in use.
    memory = "memory",
    /// The rest of the VM's saved state, apart from its memory and disks.
    device = "device",
    /// A temporary disk, which is only needed while the VM is being saved.
    spare = "spare.qcow2",
    /// Temporary TPM state, which is only needed while the VM is being saved.
    spare_tpm = "spare-tpm",
    vmm_log = "vmm.log",
}

impl SavedPaths {
    pub(crate) fn added(&self) -> AddedPaths {
        AddedPaths::at(self.dir.clone())
    }

    pub(crate) fn layer(&self, layer: &str) -> PathBuf {
        self.dir.join(layer)
    }

    pub(crate) fn fixture(&self, index: usize) -> PathBuf {
        self.dir.join(fixture_name(index))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_root_that_another_user_made_since_the_first_check_is_refused() {
        let base = tempfile::tempdir().unwrap();
        let paths = Paths::at(&base.path().join("home")).unwrap();
        std::fs::create_dir(paths.root()).unwrap();
        std::fs::set_permissions(paths.root(), std::fs::Permissions::from_mode(0o777)).unwrap();
        let error = paths.prepare(&Name::new("web").unwrap()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::StateRoot);
        assert!(!paths.clusters().exists());
    }

    #[test]
    fn directories_are_private() {
        let base = tempfile::tempdir().unwrap();
        let paths = Paths::at(&base.path().join("home")).unwrap();
        let cluster = paths.prepare(&Name::new("web").unwrap()).unwrap();
        let mode = cluster.dir().metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o700);
    }
}

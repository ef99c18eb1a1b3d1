//! Owns every name on disk below the state directory. No other file may spell such a name. It must not read or write the
//! files, but makes the private directories.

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

/// Defines a method for each path that has a fixed name below the directory of the type.
macro_rules! paths {
    ($owner:ident.$dir:ident: $($(#[$doc:meta])* $path:ident = $name:literal,)+) => {
        impl $owner {
            $($(#[$doc])* pub(crate) fn $path(&self) -> PathBuf { self.$dir.join($name) })+
        }
    };
}

/// Defines the type of a directory, with a method for each path that has a fixed name below it.
macro_rules! directory {
    ($(#[$meta:meta])* $owner:ident: $($paths:tt)+) => {
        $(#[$meta])*
        #[derive(Debug, Clone)]
        pub(crate) struct $owner {
            dir: PathBuf,
        }

        impl $owner {
            /// These paths below any directory, such as one under a temporary name that is still being filled.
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
    _handover: Option<Arc<Handover>>,
}

paths! { Paths.root:
    images = "cache/images",
    kernels = "cache/kernels",
    /// Downloaded VMMs, and the files that a download needs.
    vmms = "cache/monitors",
    /// The files that callers on other hosts have sent, each named by its digest.
    blobs = "cache/blobs",
    /// The modules of callers' build trees and packages.
    modules = "cache/modules",
    /// The sockets of the processes that keep connections to guests.
    keepers = "cache/keepers",
    /// A caller's locks and notes about remote hosts.
    hosts = "cache/hosts",
    /// The digests of callers' kernels and disk files, so that unchanged files are not read again.
    digests = "cache/digests",
    keys = "keys",
    /// The lock that is held while a key of the installation is made.
    key_lock = "keys/lock",
    /// The lock that is held for the instant in which a VM is created, because its name must be unique among all
    /// clusters.
    names_lock = "names.lock",
    /// The snapshots that have a name.
    snapshots = "snapshots",
    /// The snapshots of golden snapshots, which warm starts make for themselves. Each is named by the hash of what it
    /// depends on.
    goldens = "cache/golden",
    /// The locks and notes of the setups of tests. Their VMs are snapshots.
    setups = "cache/setups",
    /// What this caller remembers about the input files of its setups, on whichever host they run.
    setup_memos = "cache/setup-memos",
    /// A lock for each snapshot that a search has made for itself, under the snapshot's name.
    searches = "cache/searches",
    /// The layers of derived images. Each is in a directory named by its key.
    layers = "cache/layers",
    /// The names of derived images.
    derived = "cache/derived",
    /// The bundles of failed tests, unless the caller names another directory.
    bundles = "bundles",
    /// The lock that is held for the instant in which memory is given out.
    memory_lock = "memory.lock",
    /// The memory reservations of VMs, and the queue of starts that wait for memory.
    memory = "memory",
    clusters = "clusters",
}

impl Paths {
    /// The state directory of this process's user, or under sudo of the invoking one: `FLEETBOX_HOME`, or else `~/.fleetbox`.
    pub(crate) fn from_env() -> Result<Self> {
        match env::path(env::HOME) {
            Some(root) => Self::at(&root),
            None => Self::at(&crate::sys::user::home()?.join(".fleetbox")),
        }
    }

    /// Refuses a state directory that belongs to another user, or that others can write to. Under sudo the invoking user gets
    /// the files that root made there when the last clone of the result is dropped.
    pub(crate) fn open(&self) -> Result<Self> {
        if crate::sys::system::process::has_rights_of_its_file() {
            return Err(Error::new(
                ErrorKind::HostUnsupported,
                "this executable grants privileges that its caller does not have",
            )
            .hint("remove its setuid bit (chmod u-s) or its capabilities (setcap -r); fleetbox needs neither"));
        }
        super::permissions::check(&self.root)?;
        Ok(Self { _handover: Some(Arc::new(Handover::new(&self.root))), ..self.clone() })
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

    /// The lock that is held while this golden snapshot is made.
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

    /// The file of a start that waits for memory. It begins with a dot, which no cluster's name does. The files sort by
    /// their number.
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

    /// Makes the state directory for its owner only.
    pub(crate) fn prepare_root(&self) -> Result<()> {
        make_private_dir(&self.root)?;
        // Another user may have made it since the first check, if it was missing then.
        super::permissions::check(&self.root)
    }

    /// Does the same as [`Paths::prepare_root`], and makes the directory of `cluster`.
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

/// The cluster and the VM in the file name of a [`Paths::memory_of`], or `None` for other files.
pub(crate) fn parse_reservation_name(file_name: &str) -> Option<(Name, Name)> {
    let (cluster, vm) = file_name.split_once('.')?;
    Some((Name::new(cluster).ok()?, Name::new(vm).ok()?))
}

/// The number in the file name of a [`Paths::memory_turn`], or `None` for other files.
pub(crate) fn parse_turn_number(file_name: &str) -> Option<u64> {
    file_name.strip_prefix(MEMORY_TURN_PREFIX)?.parse().ok()
}

directory! {
    /// The directory of one cluster.
    ClusterPaths:
    /// The lock that is held while members are created, started or removed. Every file name in this directory has a
    /// dot, which no VM's name has.
    lock = "cluster.lock",
    /// The lock that the holder holds as long as it runs.
    holder_lock = "holder.lock",
    socket = "holder.sock",
    holder_log = "holder.log",
    /// The timeline of the cluster. The newest entry is the last.
    timeline = "timeline.jsonl",
    /// The older part of the timeline.
    old_timeline = "timeline.old.jsonl",
}

impl ClusterPaths {
    /// The cluster's name, which is the name of its directory.
    pub(crate) fn name(&self) -> Result<Name> {
        Name::new(&self.dir.file_name().unwrap_or_default().to_string_lossy())
    }

    /// The lock that is held for the instant in which a cluster of this state directory takes a subnet of the host.
    pub(crate) fn subnets_lock(&self) -> PathBuf {
        let root = self.dir.ancestors().nth(2).unwrap_or(&self.dir);
        root.join("subnets.lock")
    }

    /// The beginning of the label on the host's network links that belong to this cluster. The holder's part follows
    /// it.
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
    never_up = "never.up",
    /// The seconds that the host had slept when the guest was last dialled.
    host_slept = "host-slept",
    /// The log of the VMM.
    vmm_log = "vmm.log",
    /// The directory in which the VMM writes files on request, before they are moved to their place.
    scratch = "scratch",
    /// The variables of the guest's firmware, if it has any.
    firmware_variables = "firmware.fd",
    /// The directory with the kernel that the guest installed, if it is not that of the image.
    own_kernel = "kernel",
    /// The directory with the state of the VM's TPM.
    tpm = "tpm",
    /// A test that stands still at the VM has a share of this file, and goes on when the file is gone.
    breakpoint = "breakpoint.lock",
    known_hosts = "known_hosts",
    /// Marks a member that is made together with others, until all of them are up. The process that starts them has a
    /// lock on it; if it dies, the member goes.
    unfinished = "unfinished.lock",
}

directory! {
    /// The files that have the same names in a VM and in a snapshot. Most hold what a caller has added to the VM.
    AddedPaths:
    kernel = "given-kernel",
    /// The release of that kernel, as text.
    release = "given-release",
    initrd = "given-initrd",
    /// A [`GivenCode`](crate::model::given_code::GivenCode). VMs of earlier releases have none.
    code = "given-code.json",
    /// The guest's cloud-init instance. VMs of earlier releases have none.
    instance = "instance.json",
}

impl AddedPaths {
    /// The overlay of an extra disk that has so many layers below it. In a snapshot it is a layer itself.
    pub(crate) fn overlay(&self, disk: &Name, below: u16) -> PathBuf {
        self.dir.join(format!("disk-{disk}.{below}.qcow2"))
    }

    /// The copy of the file or image that an extra disk was made from.
    pub(crate) fn base(&self, disk: &Name) -> PathBuf {
        self.dir.join(format!("disk-{disk}.raw"))
    }

    /// An overlay that is only needed while the VM is saved.
    pub(crate) fn spare(&self, disk: &Name) -> PathBuf {
        self.dir.join(format!("disk-{disk}.spare.qcow2"))
    }

    /// A disk that members share. It is in the directory of their cluster.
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
        self.dir.ancestors().nth(3).unwrap_or(&self.dir)
    }

    /// A layer below the disk.
    pub(crate) fn layer(&self, layer: &str) -> PathBuf {
        self.dir.join(layer)
    }

    /// The drive of the fixture with this number.
    pub(crate) fn fixture(&self, place: usize) -> PathBuf {
        self.dir.join(fixture_name(place))
    }
}

fn fixture_name(place: usize) -> String {
    format!("fixture-{place}.img")
}

directory! {
    /// The directory of one snapshot.
    SnapshotPaths:
    /// The snapshot's record. A snapshot exists if this file exists.
    record = "snapshot.json",
    /// An empty file whose modification time is that of the snapshot's last use.
    used = "used",
    /// The failing state of a crash test that began at this snapshot.
    finding = "finding.json",
}

impl SnapshotPaths {
    /// The state directory that the snapshot is in.
    pub(crate) fn state_dir(&self) -> &Path {
        let is_golden = self.dir.parent().is_some_and(|parent| parent.ends_with("cache/golden"));
        self.dir.ancestors().nth(if is_golden { 3 } else { 2 }).unwrap_or(&self.dir)
    }

    /// A recording of a crash test that began at this snapshot.
    pub(crate) fn writes(&self, model: CrashModel, number: Option<u32>) -> PathBuf {
        match (model, number) {
            (_, Some(number)) => self.dir.join(format!("writes-{number}.log")),
            (CrashModel::Lazy, None) => self.dir.join("writes.log"),
            (_, None) => self.dir.join(format!("writes-{model}.log")),
        }
    }

    /// Marks a golden snapshot whose disk is the provisioned root with that key.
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
    /// The rest of the VM's state.
    device = "device",
    /// A disk that is only needed while the VM is saved.
    spare = "spare.qcow2",
    /// The same for the state of a TPM.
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

    pub(crate) fn fixture(&self, place: usize) -> PathBuf {
        self.dir.join(fixture_name(place))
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

//! Lets `fleetbox doctor` test a holder and VMMs on this host. They run as in a real start, but the VM has no
//! operating system, and its files are in a temporary directory so that nothing is left behind.
//!
//! The *holder* is the process that runs a cluster's network and VMMs. It stays alive while a connection, or *hold*, is
//! open.

use tempfile::TempDir;

use super::plan::PlannedStart;
use super::spawn;
use crate::base::error::{Error, Result};
use crate::control::client::{Client, Hold};
use crate::control::message::{HolderStatus, MemberAction};
use crate::disk::kernel;
use crate::engine::choose::network::{best_kind, named_kind};
use crate::engine::choose::select::Choice;
use crate::engine::prepare::disk;
use crate::model::machine::{Backend, NetworkKind};
use crate::model::plan::{Boot, BootPlan};
use crate::model::record::VmRecord;
use crate::model::spec::{Name, VmSpec};
use crate::store::paths::{ClusterPaths, Paths};
use crate::store::whole::{make_private_dir, write_atomic};

const MEMORY_MIB: u32 = 128;
/// The content of the VM's image and of its *seed*, the drive from which cloud-init would configure a guest.
const SECTOR: [u8; 512] = [0; 512];

/// A dedicated holder in a temporary cluster directory.
///
/// Both `end` and a drop make the holder exit, but neither waits for that before it removes the directory.
pub(crate) struct Probe {
    paths: Paths,
    cluster: ClusterPaths,
    client: Client,
    network: NetworkKind,
    _hold: Hold,
    _dir: TempDir,
}

impl Probe {
    pub(crate) async fn start(paths: &Paths) -> Result<(Self, HolderStatus)> {
        let paths = paths.open()?;
        make_private_dir(paths.root())?;
        let dir = tempfile::Builder::new()
            .prefix(".probe-")
            .tempdir_in(paths.root())
            .map_err(|e| Error::io("create a directory in", paths.root(), e))?;
        let cluster = ClusterPaths::at(dir.path().to_owned());
        // No caller asks for a kind of network here (`None`), but `FLEETBOX_NETWORK` may name one.
        let network = named_kind(None)?.unwrap_or_else(best_kind);
        let hold = spawn::holder(&cluster, network).await?;
        let client = Client::new(cluster.socket());
        let status = client.status().await?;
        Ok((Self { paths, cluster, client, network, _hold: hold, _dir: dir }, status))
    }

    /// Starts the chosen VMM in its sandbox with an idle VM, and then kills it.
    pub(crate) async fn vmm(&self, choice: Choice) -> Result<()> {
        let spec = VmSpec { cpus: 1, memory_mib: MEMORY_MIB, disk_gib: 1, ..VmSpec::default() };
        // `described` makes a record for a VM that does not exist, with placeholders for its name, image and keys.
        let mut record = VmRecord::described(&spec, choice.backend)?;
        record.name = Name::new(&choice.backend.to_string())?;
        let member = self.cluster.member(&record.name);
        make_private_dir(member.dir())?;
        record.image_path = member.dir().join("image.raw");
        write_atomic(&record.image_path, &SECTOR)?;
        write_atomic(&member.seed(), &SECTOR)?;
        disk::create_for(&record, &member.disk())?;
        // With nothing to boot, QEMU runs its own BIOS, which shows whether it can find its data files.
        let mut boot = Boot::Nothing;
        // cloud-hypervisor has no built-in firmware, so it gets a kernel that only idles.
        if choice.backend == Backend::CloudHypervisor {
            let kernel = member.dir().join("kernel");
            write_atomic(&kernel, &kernel::idle(spec.arch))?;
            boot = Boot::Kernel { kernel, initrd: None, cmdline: String::new() };
        }
        // A plain start has no device servers, such as a TPM, and is not retried under emulation.
        let start = PlannedStart::plain(Choice { network: self.network, ..choice }, boot);
        let state_dir = self.paths.root().to_owned();
        // `keeps_kernel` stops the holder from searching the dummy disk for a newer kernel.
        let plan = BootPlan { state_dir, keeps_kernel: true, ..start.plan(&record, &member)? };
        // The probe's own hold only keeps the holder alive. The VM needs a hold in its name, or the holder would kill
        // it as unused as soon as it has booted.
        let _hold = self.client.hold(Some(&record.name)).await?;
        self.client.boot(plan).await?;
        self.client.act(&record.name, MemberAction::POWER_CUT).await
    }

    pub(crate) async fn end(self) -> Result<()> {
        self.client.close().await
    }
}

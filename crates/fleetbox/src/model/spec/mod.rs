//! Owns the settings that a caller can give a VM, such as names, sizes and the architecture, and their checks. It must
//! not do any I/O: every check here is pure.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::disk::{self, Disk};
use super::egress::Egress;
use super::fixture::{self, FixtureSpec};
use super::hardware::{self, Hardware};
use super::kernel::{KernelSpec, MODULES};
use super::machine::Capability;
use super::mount::{self, LiveMount};
use super::nic::{self, Nic};
use super::user_data::UserData;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::words::words;

/// The image used when none is specified.
pub const DEFAULT_IMAGE: &str = "debian-12";
/// Default number of virtual CPUs.
pub const DEFAULT_CPUS: u32 = 2;
/// Default memory in MiB.
pub const DEFAULT_MEMORY_MIB: u32 = 4096;
/// Default disk size in GiB.
pub const DEFAULT_DISK_GIB: u32 = 20;
/// The user account created in every guest. It has passwordless sudo.
pub const DEFAULT_USER: &str = "fleetbox";

/// The maximum length of a name in bytes, which is that of a host name label (RFC 1123).
const NAME_LENGTH_MAX: usize = 63;
/// The maximum number of virtual CPUs.
pub const CPUS_MAX: u32 = 255;
/// The minimum memory in MiB.
pub const MEMORY_MIB_MIN: u32 = 128;
/// The maximum memory in MiB.
pub const MEMORY_MIB_MAX: u32 = 4 * 1024 * 1024;
/// The maximum size of all certificates together, which fits into a seed with room to spare.
pub(crate) const CA_BYTES_MAX: usize = 256 * 1024;
/// The maximum disk size in GiB.
pub const DISK_GIB_MAX: u32 = 64 * 1024;

/// The name of a VM or a cluster: a host name label of lowercase letters, digits and inner hyphens.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct Name(String);

impl Name {
    pub(crate) fn new(name: &str) -> Result<Self> {
        let problem = if name.is_empty() {
            "is empty"
        } else if name.len() > NAME_LENGTH_MAX {
            "is longer than 63 characters"
        } else if name.starts_with('-') || name.ends_with('-') {
            "begins or ends with a hyphen"
        } else if !name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-') {
            "contains characters that are not allowed in a host name"
        } else {
            return Ok(Self(name.to_owned()));
        };
        // `escape_debug` keeps control bytes of a hostile name away from terminals.
        let shown: String = name.chars().take(80).collect();
        Err(Error::new(
            ErrorKind::InvalidName,
            format!("the name \"{}\" {problem}", shown.escape_debug()),
        )
        .hint("use 1 to 63 lowercase letters, digits and inner hyphens, such as web or node-1"))
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    /// The VM's name without a trailing `-<digits>`: the cluster where the VM probably is, and where it is created
    /// unless the caller names another. `store::place` finds the cluster that really has it.
    pub(crate) fn likely_cluster(&self) -> Name {
        match self.0.rsplit_once('-') {
            Some((prefix, digits))
                if !prefix.is_empty()
                    && !digits.is_empty()
                    && digits.bytes().all(|b| b.is_ascii_digit()) =>
            {
                // "a--1" would leave "a-", which is not a valid name: the cluster then has the VM's own name.
                Name::new(prefix).unwrap_or_else(|_| self.clone())
            }
            _ => self.clone(),
        }
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::borrow::Borrow<str> for Name {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl AsRef<std::path::Path> for Name {
    fn as_ref(&self) -> &std::path::Path {
        self.0.as_ref()
    }
}

impl TryFrom<String> for Name {
    type Error = String;
    fn try_from(name: String) -> Result<Self, String> {
        Name::new(&name).map_err(|e| e.to_string())
    }
}

impl From<Name> for String {
    fn from(name: Name) -> String {
        name.0
    }
}

words! {
    /// The processor architecture of a guest.
    ///
    /// ```
    /// use fleetbox::Arch;
    /// assert_eq!("arm64".parse::<Arch>().unwrap(), Arch::Aarch64);
    /// ```
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
    #[serde(rename_all = "lowercase")]
    #[non_exhaustive]
    pub enum Arch {
        /// 64-bit x86, Debian's `amd64`.
        #[serde(rename = "x86_64")]
        X86_64 = "x86_64",
        /// 64-bit Arm, Debian's `arm64`.
        Aarch64 = "aarch64",
    }

    /// The name that QEMU and the kernel use: `x86_64` or `aarch64`.
    pub fn as_str;
}

impl Arch {
    /// Returns the host's architecture. On any host other than aarch64 this is x86-64, which is emulated if necessary.
    #[must_use]
    pub fn host() -> Self {
        if cfg!(target_arch = "aarch64") { Arch::Aarch64 } else { Arch::X86_64 }
    }

    /// The name that Debian uses: `amd64` or `arm64`.
    #[must_use]
    pub fn debian(self) -> &'static str {
        match self {
            Arch::X86_64 => "amd64",
            Arch::Aarch64 => "arm64",
        }
    }
}

impl FromStr for Arch {
    type Err = Error;
    fn from_str(text: &str) -> Result<Self> {
        match text {
            "x86_64" | "amd64" => Ok(Arch::X86_64),
            "aarch64" | "arm64" => Ok(Arch::Aarch64),
            _ => Err(Error::refused(
                format!("unknown architecture \"{}\"", text.escape_debug()),
                "use x86_64 or aarch64",
            )),
        }
    }
}

/// The checked settings of one VM. They are frozen into the VM's record when the VM is created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "independent options, each set by name")]
pub(crate) struct VmSpec {
    pub image: String,
    pub arch: Arch,
    pub cpus: u32,
    pub memory_mib: u32,
    pub disk_gib: u32,
    pub nested_virt: bool,
    pub durable: bool,
    /// The fixtures, in the order of their drives.
    pub fixtures: Vec<FixtureSpec>,
    /// The ports of the host's loopback that the guest reaches, sorted and without duplicates.
    pub host_ports: Vec<u16>,
    /// Whether the guest may send with a MAC or IPv4 address that is not its own.
    pub allow_foreign_senders: bool,
    /// The destinations outside the cluster that the guest reaches, unless a fault of the network sets others.
    #[serde(default)]
    pub egress: Egress,
    /// The NICs besides the first one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nics: Vec<Nic>,
    /// The size of the largest packet that the guest sends by its first NIC, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u32>,
    /// How many NICs can be attached while the VM runs.
    #[serde(default, skip_serializing_if = "is_default")]
    pub nic_slots: u8,
    /// The capabilities that the caller named, besides those that follow from the other settings.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub needs: BTreeSet<Capability>,
    /// Certificates in PEM form that the guest trusts besides those of its distribution.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ca_certificates: Vec<String>,
    /// The URL of the proxy that the guest's programs use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub kernel: KernelSpec,
    /// The extra disks that the VM is created with.
    #[serde(default, skip_serializing_if = "is_default")]
    pub disks: Vec<Disk>,
    /// How many slots for disks the VM has besides those that these disks take.
    #[serde(default, skip_serializing_if = "is_default")]
    pub disk_slots: u8,
    #[serde(default, skip_serializing_if = "is_default")]
    pub hardware: Box<Hardware>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub user_data: Box<UserData>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub mounts: Vec<LiveMount>,
    /// Whether the VM goes without the guest agent and its control NIC.
    #[serde(default, skip_serializing_if = "is_default")]
    pub no_agent: bool,
}

impl Default for VmSpec {
    fn default() -> Self {
        Self {
            image: DEFAULT_IMAGE.to_owned(),
            arch: Arch::host(),
            cpus: DEFAULT_CPUS,
            memory_mib: DEFAULT_MEMORY_MIB,
            disk_gib: DEFAULT_DISK_GIB,
            nested_virt: false,
            durable: false,
            fixtures: Vec::new(),
            host_ports: Vec::new(),
            allow_foreign_senders: false,
            egress: Egress::default(),
            nics: Vec::new(),
            mtu: None,
            nic_slots: 0,
            needs: BTreeSet::new(),
            ca_certificates: Vec::new(),
            proxy: None,
            kernel: KernelSpec::default(),
            disks: Vec::new(),
            disk_slots: 0,
            hardware: Box::default(),
            user_data: Box::default(),
            mounts: Vec::new(),
            no_agent: false,
        }
    }
}

impl VmSpec {
    /// Whether the caller supplies the kernel, its initrd or its modules.
    pub(crate) fn has_own_kernel_code(&self) -> bool {
        self.kernel.files().next().is_some()
            || self.kernel.extends_image
            || self.modules().is_some()
    }

    /// The capabilities that the VM's backend must have.
    pub(crate) fn needed(&self) -> BTreeSet<Capability> {
        let implied = [
            (self.durable, Capability::DiskLoss),
            (self.nic_slots > 0, Capability::HotPlug),
            (self.all_disk_slots() > 0, Capability::Disks),
            (self.hardware.is_special(), Capability::Hardware),
            (self.hardware.gdb, Capability::Debug),
            (self.user_data.password.is_some(), Capability::Console),
            (!self.mounts.is_empty(), Capability::Mounts),
        ];
        let implied = implied.into_iter().filter_map(|(is, need)| is.then_some(need));
        self.needs.iter().copied().chain(implied).collect()
    }

    /// The number of the VM's slots for disks, whether they are free or not.
    pub(crate) fn all_disk_slots(&self) -> u8 {
        let taken: usize = self.disks.iter().map(Disk::controllers).sum();
        u8::try_from(taken).unwrap_or(u8::MAX).saturating_add(self.disk_slots)
    }

    /// What keeps this machine from being saved while it has those disks, if anything does.
    pub(crate) fn unsavable<'a>(
        &self,
        mut disks: impl Iterator<Item = &'a Disk>,
    ) -> Option<&'static str> {
        let reasons = [
            // The memory of a restored VM is one private mapping of an ordinary file.
            (!self.mounts.is_empty(), "a live mount"),
            (self.hardware.numa_nodes.is_some(), "NUMA nodes"),
            (self.hardware.hugepages, "huge pages"),
            // A restored guest gets the host's time.
            (self.hardware.rtc_base_s.is_some(), "a custom real-time clock"),
        ];
        let reason = reasons.into_iter().find_map(|(has, what)| has.then_some(what));
        reason.or_else(|| disks.find_map(Disk::unsavable))
    }

    /// The host's directory with the modules of the caller's kernel.
    pub(crate) fn modules(&self) -> Option<&PathBuf> {
        self.fixtures.iter().find(|fixture| fixture.guest == MODULES).map(|fixture| &fixture.host)
    }

    /// The indices of the fixtures that the guest mounts.
    pub(crate) fn mounted_fixtures(&self) -> impl Iterator<Item = usize> {
        let fixtures = self.fixtures.iter().enumerate();
        fixtures.filter(|(_, fixture)| !fixture.is_blank()).map(|(place, _)| place)
    }

    /// This spec without the settings that only concern the network around the VM or the choice of its backend.
    pub(crate) fn machine(&self) -> Self {
        Self {
            host_ports: Vec::new(),
            allow_foreign_senders: false,
            egress: Egress::default(),
            needs: BTreeSet::new(),
            ..self.clone()
        }
    }

    /// Refuses values that no host supports, before any work.
    pub(crate) fn check(&self) -> Result<()> {
        check_range("cpus", self.cpus, 1, CPUS_MAX)?;
        check_range("memory_mib", self.memory_mib, MEMORY_MIB_MIN, MEMORY_MIB_MAX)?;
        check_range("disk_gib", self.disk_gib, 1, DISK_GIB_MAX)?;
        if self.image.trim().is_empty() {
            return Err(Error::refused(
                "the image name is empty",
                "omit it to use debian-12, or specify an alias, a URL or a path",
            ));
        }
        if self.host_ports.contains(&0) {
            return Err(Error::refused(
                "host_port = 0 is not a port",
                "use the port that the service listens on, from 1 to 65535",
            ));
        }
        if self.ca_certificates.iter().map(String::len).sum::<usize>() > CA_BYTES_MAX {
            return Err(Error::refused(
                "the certificates exceed 256 KiB in total",
                "pass only your network's CA certificates, not a whole bundle",
            ));
        }
        if self.ca_certificates.iter().any(|text| !text.contains("-----BEGIN CERTIFICATE-----")) {
            return Err(Error::refused(
                "a CA certificate file contains no PEM certificate",
                "convert it: openssl x509 -inform der -in FILE -out FILE.pem",
            ));
        }
        let is_url = |url: &String| {
            ["http://", "https://"].iter().any(|scheme| url.starts_with(scheme))
                && url.bytes().all(|b| b.is_ascii_graphic() && !b"\"'\\`$#".contains(&b))
        };
        if self.proxy.as_ref().is_some_and(|url| !is_url(url)) {
            return Err(Error::refused(
                "the proxy URL is invalid",
                "write it as http://proxy.example.org:3128",
            ));
        }
        nic::check_slots(self.nic_slots)?;
        nic::check_mtu(self.mtu)?;
        nic::check(&self.nics)?;
        fixture::check(&self.fixtures)?;
        self.check_additions()
    }

    /// Checks what the caller adds to the stock VM.
    fn check_additions(&self) -> Result<()> {
        disk::check(&self.disks)?;
        if usize::from(self.all_disk_slots()) > disk::SLOTS_MAX {
            let message = format!("a VM can have at most {} disk slots", disk::SLOTS_MAX);
            return Err(Error::refused(message, "each disk uses one slot, or two with multipath"));
        }
        self.kernel.check()?;
        self.user_data.check()?;
        mount::check(&self.mounts, &self.fixtures)?;
        hardware::check(self)
    }
}

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The path from the root. One that has no such form is kept as it is, and is refused when it is used.
pub(crate) fn absolute(path: PathBuf) -> PathBuf {
    std::path::absolute(&path).unwrap_or(path)
}

fn check_range(what: &str, value: u32, min: u32, max: u32) -> Result<()> {
    if (min..=max).contains(&value) {
        return Ok(());
    }
    Err(Error::refused(
        format!("{what} = {value} is out of range"),
        format!("set {what} to a value from {min} to {max}"),
    ))
}

/// The VM label for a service name, which may contain capitals, underscores and dots.
pub fn label_of(service: &str) -> String {
    service.to_ascii_lowercase().replace(['_', '.'], "-").trim_matches('-').to_owned()
}

#[cfg(test)]
mod tests;

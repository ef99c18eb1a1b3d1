//! Defines [`VmSpec`], the settings that a caller gives a VM, along with their defaults and limits, VM names, and
//! architectures.
//!
//! [`VmSpec::check`] rejects invalid settings before any work begins. It validates the simple values itself, and
//! delegates disks, NICs, fixtures and the other parts to their own modules. Nothing here does I/O, so the checks that
//! depend on the host happen later, in the engine, which manages that host's VMs.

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

/// The maximum length of a name in bytes, which is the limit for a host name label (RFC 1123).
const NAME_LENGTH_MAX: usize = 63;
/// The maximum number of virtual CPUs.
pub const CPUS_MAX: u32 = 255;
/// The minimum memory in MiB.
pub const MEMORY_MIB_MIN: u32 = 128;
/// The maximum memory in MiB.
pub const MEMORY_MIB_MAX: u32 = 4 * 1024 * 1024;
/// The maximum total size of a VM's CA certificates. This fits into the cloud-init seed with room to spare.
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

    /// Guesses a VM's cluster by removing a trailing `-<digits>` from its name, so that `web-1` gives `web`.
    ///
    /// A new VM is created in that cluster unless the caller names another. `store::place` finds the cluster that
    /// really contains an existing VM.
    pub(crate) fn likely_cluster(&self) -> Name {
        // The prefix may not be a valid name ("a--1" would leave "a-"). The cluster then has the VM's own name.
        if let Some((prefix, digits)) = self.0.rsplit_once('-')
            && !digits.is_empty()
            && digits.bytes().all(|b| b.is_ascii_digit())
            && let Ok(cluster) = Name::new(prefix)
        {
            return cluster;
        }
        self.clone()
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
    /// Whether the disk loses its unflushed writes in a power cut, as a real disk does.
    pub durable: bool,
    /// The *fixtures*, read-only copies of host directories, in the order of their drives.
    pub fixtures: Vec<FixtureSpec>,
    /// The host loopback ports that are exposed to the guest, sorted and without duplicates.
    pub host_ports: Vec<u16>,
    /// Whether the guest may send with a MAC or IPv4 address that is not its own.
    pub allow_foreign_senders: bool,
    /// The policy for outbound traffic. An egress fault can override it.
    #[serde(default)]
    pub egress: Egress,
    /// The extra NICs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nics: Vec<Nic>,
    /// The MTU of the main NIC in bytes, if it is not the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u32>,
    /// How many NICs can be attached while the VM runs.
    #[serde(default, skip_serializing_if = "is_default")]
    pub nic_slots: u8,
    /// The capabilities that the caller requires explicitly. [`VmSpec::needed`] adds the implied ones.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub needs: BTreeSet<Capability>,
    /// PEM certificates that the guest trusts in addition to its distribution's certificates.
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
    /// The number of spare disk slots, in addition to the slots that `disks` occupy.
    #[serde(default, skip_serializing_if = "is_default")]
    pub disk_slots: u8,
    #[serde(default, skip_serializing_if = "is_default")]
    pub hardware: Box<Hardware>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub user_data: Box<UserData>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub mounts: Vec<LiveMount>,
    /// Whether to omit the guest agent and its control NIC.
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
            // The password is set in order to log in on the console.
            (self.user_data.password.is_some(), Capability::Console),
            (!self.mounts.is_empty(), Capability::Mounts),
        ];

        let mut needed = self.needs.clone();
        for (is_used, capability) in implied {
            if is_used {
                needed.insert(capability);
            }
        }
        needed
    }

    /// Returns the total number of slots for extra disks, both occupied and spare.
    pub(crate) fn all_disk_slots(&self) -> u8 {
        let occupied: usize = self.disks.iter().map(Disk::controllers).sum();
        u8::try_from(occupied).unwrap_or(u8::MAX).saturating_add(self.disk_slots)
    }

    /// Names the feature that prevents a snapshot of this VM, or returns `None` if it can be saved. The extra disks are
    /// an argument, because a running VM may have attached or detached some since it was created with `self.disks`.
    pub(crate) fn unsavable<'a>(
        &self,
        mut disks: impl Iterator<Item = &'a Disk>,
    ) -> Option<&'static str> {
        // These three conflict with the way memory is restored, as a single private mapping of an ordinary file.
        if !self.mounts.is_empty() {
            return Some("a live mount");
        }
        if self.hardware.numa_nodes.is_some() {
            return Some("NUMA nodes");
        }
        if self.hardware.hugepages {
            return Some("huge pages");
        }

        // A restored guest gets the host's time, which would override the custom clock.
        if self.hardware.rtc_base_s.is_some() {
            return Some("a custom real-time clock");
        }
        disks.find_map(Disk::unsavable)
    }

    /// Returns the host directory that contains the caller's kernel modules.
    pub(crate) fn modules(&self) -> Option<&PathBuf> {
        self.fixtures.iter().find(|fixture| fixture.guest == MODULES).map(|fixture| &fixture.host)
    }

    /// Yields the indices of the fixtures that the guest mounts. That excludes blank ones: the empty drives with which
    /// a shared snapshot is saved, so that each VM restored from it can put its own fixtures in their place.
    pub(crate) fn mounted_fixtures(&self) -> impl Iterator<Item = usize> {
        let fixtures = self.fixtures.iter().enumerate();
        fixtures.filter(|(_, fixture)| !fixture.is_blank()).map(|(index, _)| index)
    }

    /// Returns only the settings that shape the VM itself, which a VM restored from a snapshot must share with the
    /// saved one. The settings for the surrounding network and for the choice of backend are cleared.
    pub(crate) fn machine(&self) -> Self {
        Self {
            host_ports: Vec::new(),
            allow_foreign_senders: false,
            egress: Egress::default(),
            needs: BTreeSet::new(),
            ..self.clone()
        }
    }

    /// Rejects settings that no host could support.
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
        if self.proxy.as_deref().is_some_and(|url| !is_valid_proxy_url(url)) {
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

    /// Validates the extra disks, kernel settings, user data, live mounts and hardware settings.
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

/// Whether `url` is an HTTP or HTTPS URL of printable ASCII, without quotes, backslashes, `$` or `#`. It is written
/// unquoted into the guest's `/etc/environment`.
fn is_valid_proxy_url(url: &str) -> bool {
    let is_http = url.starts_with("http://") || url.starts_with("https://");
    is_http && url.bytes().all(|b| b.is_ascii_graphic() && !b"\"'\\`$#".contains(&b))
}

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Makes a path absolute. If that fails, as for an empty path, the path is returned unchanged and is rejected when it
/// is used.
pub(crate) fn absolute(path: PathBuf) -> PathBuf {
    std::path::absolute(&path).unwrap_or(path)
}

fn check_range(setting: &str, value: u32, min: u32, max: u32) -> Result<()> {
    if (min..=max).contains(&value) {
        return Ok(());
    }
    Err(Error::refused(
        format!("{setting} = {value} is out of range"),
        format!("set {setting} to a value from {min} to {max}"),
    ))
}

/// The VM label for a service name, which may contain capitals, underscores and dots.
pub fn label_of(service: &str) -> String {
    service.to_ascii_lowercase().replace(['_', '.'], "-").trim_matches('-').to_owned()
}

#[cfg(test)]
mod tests;

//! Defines the options that customize a stock VM: its kernel, extra storage, hardware and first boot.
//!
//! They are part of `VmOptions`. Options such as `--file` and `--user-data` read their host file while they are parsed.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args as ClapArgs, ValueHint};
use fleetbox::__private::value::{PathPair, Refused};
use fleetbox::Firmware;

/// `--file` reads at most this much. The library's own limit is lower, so a file that is cut off here is not accepted.
const FILE_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, ClapArgs)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag of the command line")]
pub(crate) struct Additions {
    /// Kernel to boot: a bzImage, vmlinux, Image, build tree or .deb [default: the image's kernel]
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, help_heading = "Kernel")]
    pub kernel: Option<PathBuf>,
    /// Initrd to boot with [default: the image's initrd, or a small one with the modules that `--kernel` needs]
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, help_heading = "Kernel")]
    pub initrd: Option<PathBuf>,
    /// Modules to add to /lib/modules/RELEASE: a directory, a .ko file or a .deb
    #[arg(long, value_name = "DIR", value_hint = ValueHint::AnyPath, help_heading = "Kernel")]
    pub modules: Option<PathBuf>,
    /// Append arguments to the kernel command line (repeatable)
    #[arg(long, value_name = "ARGS", help_heading = "Kernel")]
    pub kernel_args: Vec<String>,
    /// Boot in seconds by skipping systemd and cloud-init
    #[arg(long, help_heading = "Kernel")]
    pub lean: bool,
    /// Start a gdb server on the host's loopback interface and boot with `nokaslr`. Any local user can connect
    #[arg(long, help_heading = "Kernel")]
    pub gdb: bool,
    /// Keep the VM running if it fails to boot, so that you can use `console` and `dump`
    #[arg(long, help_heading = "Kernel")]
    pub keep_failed: bool,
    /// Add an extra disk: NAME:SIZE, NAME:file=PATH (raw or qcow2) or NAME:image=IMAGE (repeatable). Comma-separated
    /// options may follow: bus=virtio|scsi|nvme, serial=TEXT, wwn=HEX, blocks=512/4096, rotational, no-discard,
    /// read-only, durable, shared, multipath
    #[arg(long, value_name = "DISK", help_heading = "Storage")]
    pub add_disk: Vec<String>,
    /// Reserve slots for hot-plugging disks with `disk attach`
    #[arg(long, value_name = "N", value_parser = super::value::slots, help_heading = "Storage")]
    pub disk_slots: Option<u8>,
    /// Share a live host directory with the guest; append `:ro` for read-only access (requires virtiofsd; repeatable)
    #[arg(long, value_name = "HOST:GUEST", value_parser = PathPair::mount, value_hint = ValueHint::DirPath, help_heading = "Storage")]
    pub mount: Vec<PathPair>,
    /// Boot through firmware and the image's boot loader [default: direct kernel boot]
    #[arg(long, value_parser = firmware(), help_heading = "Hardware")]
    pub firmware: Option<Firmware>,
    /// Add a TPM 2.0 device (requires swtpm)
    #[arg(long, help_heading = "Hardware")]
    pub tpm: bool,
    /// Add an OEM string to the SMBIOS tables (repeatable)
    #[arg(long, value_name = "TEXT", help_heading = "Hardware")]
    pub smbios_string: Vec<String>,
    /// Set the real-time clock to this UTC time on every start, such as 2038-01-19T03:10:00
    #[arg(long, value_name = "DATE", value_parser = date, help_heading = "Hardware")]
    pub rtc_base: Option<SystemTime>,
    /// QEMU CPU model
    #[arg(long, value_name = "MODEL", help_heading = "Hardware")]
    pub cpu_model: Option<String>,
    /// Sockets, cores per socket and threads per core, such as 2,2,1
    #[arg(long, value_name = "S,C,T", value_parser = topology, conflicts_with = "cpus", help_heading = "Hardware")]
    pub cpu_topology: Option<[u32; 3]>,
    /// Split CPUs and memory evenly across this many NUMA nodes
    #[arg(long, value_name = "N", help_heading = "Hardware")]
    pub numa_nodes: Option<u32>,
    /// Back guest memory with huge pages reserved on the host
    #[arg(long, help_heading = "Hardware")]
    pub hugepages: bool,
    /// Use QEMU and pass it this argument (unsupported; repeatable)
    #[arg(long, value_name = "ARG", allow_hyphen_values = true, help_heading = "Hardware")]
    pub qemu_arg: Vec<String>,
    /// Use cloud-hypervisor and pass it this argument (unsupported; repeatable)
    #[arg(
        long,
        value_name = "ARG",
        allow_hyphen_values = true,
        conflicts_with = "qemu_arg",
        help_heading = "Hardware"
    )]
    pub cloud_hypervisor_arg: Vec<String>,
    /// Add cloud-init user data: a cloud-config, a script or any other format that cloud-init accepts (repeatable)
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, value_parser = read_user_data, help_heading = "First boot")]
    pub user_data: Vec<String>,
    /// Vendor data for cloud-init
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, value_parser = read_user_data, help_heading = "First boot")]
    pub vendor_data: Option<String>,
    /// Time zone, such as Europe/Lisbon
    #[arg(long, value_name = "ZONE", help_heading = "First boot")]
    pub timezone: Option<String>,
    /// Locale, such as `de_DE.UTF-8`
    #[arg(long, help_heading = "First boot")]
    pub locale: Option<String>,
    /// Comma-separated packages to install
    #[arg(long, value_name = "NAMES", value_delimiter = ',', help_heading = "First boot")]
    pub packages: Vec<String>,
    /// Copy a small host file into the guest (repeatable)
    #[arg(long, value_name = "HOST:GUEST", value_parser = file, value_hint = ValueHint::FilePath, help_heading = "First boot")]
    pub file: Vec<(String, Vec<u8>)>,
    /// Run a shell command as root during the first boot (repeatable)
    #[arg(long, value_name = "COMMAND", help_heading = "First boot")]
    pub run_once: Vec<String>,
    /// Set the guest user's password, for logging in with `console`
    #[arg(long, value_name = "PASSWORD", help_heading = "First boot")]
    pub console_login: Option<String>,
}

fn firmware() -> impl TypedValueParser<Value = Firmware> {
    PossibleValuesParser::new(["uefi", "secure-boot", "bios"]).try_map(|word| word.parse())
}

fn date(text: &str) -> Result<SystemTime, Refused> {
    humantime::parse_rfc3339_weak(text)
        .map_err(|_| Refused::new("not a date", "use the format 2038-01-19T03:10:00"))
}

fn topology(text: &str) -> Result<[u32; 3], Refused> {
    let invalid =
        || Refused::new("not three numbers", "use the format SOCKETS,CORES,THREADS, such as 2,2,1");
    let mut numbers = Vec::new();
    for part in text.split(',') {
        numbers.push(part.parse::<u32>().map_err(|_| invalid())?);
    }
    numbers.try_into().map_err(|_| invalid())
}

/// Parses `HOST:GUEST`. Returns the guest path and the content of the host file.
fn file(text: &str) -> Result<(String, Vec<u8>), Refused> {
    let PathPair { host, guest, .. } = PathPair::file(text)?;
    Ok((guest, read_file(host.as_ref())?))
}

/// clap needs a parser that takes a `&str` of any lifetime, which the library's generic function cannot be.
fn read_user_data(path: &str) -> Result<String, fleetbox::Error> {
    fleetbox::read_user_data(path)
}

/// Reads a host file. Under sudo, it is opened with the rights of the user who called sudo.
fn read_file(path: &Path) -> Result<Vec<u8>, Refused> {
    let unreadable =
        |error: std::io::Error| Refused::new(format!("not readable: {error}"), "check the path");
    let file = fleetbox::__private::open_as_invoking(path).map_err(unreadable)?;
    let mut bytes = Vec::new();
    file.take(FILE_BYTES_MAX).read_to_end(&mut bytes).map_err(unreadable)?;
    Ok(bytes)
}

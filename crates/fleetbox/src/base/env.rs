//! Owns every environment variable that fleetbox reads. No other file may name one. It must not cache the values,
//! because tests and callers may change them between calls.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use crate::base::erased::sort::Sort;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::untrusted::credentials::without_credentials;
use crate::base::value::{self, Refused};

/// The directory of all state. Default: `~/.fleetbox`.
pub const HOME: &str = "FLEETBOX_HOME";
/// The address of the engine that runs VMs. Default: this process, on the state directory.
pub const HOST: &str = "FLEETBOX_HOST";
/// The command that is sent to a host that has none, or a directory of static ones.
pub(crate) const HOST_COMMAND: &str = "FLEETBOX_HOST_COMMAND";
/// How long the stream to another host may be silent, and then how long it may be lost.
pub(crate) const HOST_GRACE: &str = "FLEETBOX_HOST_GRACE";
/// The executable that runs as holder. Default: the running one.
pub(crate) const HOLDER: &str = "FLEETBOX_HOLDER";
/// A signed executable that runs as the VMM of Virtualization.framework. Default: a copy of the running one.
pub(crate) const HELPER: &str = "FLEETBOX_HELPER";
/// Forbids downloads, unless it is empty, `0` or `false`.
pub(crate) const OFFLINE: &str = "FLEETBOX_OFFLINE";
/// Forbids replacing a pinned image that is no longer published.
pub(crate) const PINNED_ONLY: &str = "FLEETBOX_PINNED_ONLY";
/// The backend to use: `cloud-hypervisor`, `qemu`, `vz` or, with the unstable feature, `fake`.
pub(crate) const BACKEND: &str = "FLEETBOX_BACKEND";
/// The cloud-hypervisor program to use, instead of the one on `PATH` or the pinned release.
pub(crate) const CLOUD_HYPERVISOR: &str = "FLEETBOX_CLOUD_HYPERVISOR";
/// The firmware with which cloud-hypervisor boots images whose kernel fleetbox cannot read.
pub(crate) const CLOUD_HYPERVISOR_FIRMWARE: &str = "FLEETBOX_CLOUD_HYPERVISOR_FIRMWARE";
/// The tool that fetches container images: `docker`, `podman` or `skopeo`. Default: the first that works.
pub(crate) const CONTAINER_TOOL: &str = "FLEETBOX_CONTAINER_TOOL";
/// The QEMU for guests of the host's architecture, instead of the one on `PATH`.
pub(crate) const QEMU: &str = "FLEETBOX_QEMU";
/// Backends that a test run must have, separated by commas. If one is missing, tests fail instead of being skipped.
pub(crate) const REQUIRE: &str = "FLEETBOX_REQUIRE";
/// The time limit for the body of a test that does not set its own.
pub(crate) const TEST_TIMEOUT: &str = "FLEETBOX_TEST_TIMEOUT";
/// `failed` leaves the VMs of failed tests running.
pub(crate) const KEEP: &str = "FLEETBOX_KEEP";
/// How commands and copies reach a guest by default: `ssh` or `agent`.
pub const VIA: &str = "FLEETBOX_VIA";
/// Where tests stand still for a person.
pub(crate) const PAUSE: &str = "FLEETBOX_PAUSE";
/// Turns the warnings about tests that have probably checked nothing into failures.
pub const STRICT: &str = "FLEETBOX_STRICT";
/// Runs each setup again, once in this test run.
pub(crate) const RERUN_SETUPS: &str = "FLEETBOX_RERUN_SETUPS";
/// Processes with the same value belong to one test run.
pub(crate) const RUN_ID: &str = "FLEETBOX_RUN_ID";
/// The same, set by cargo-nextest.
pub(crate) const NEXTEST_RUN_ID: &str = "NEXTEST_RUN_ID";
/// Makes tests print each command.
pub(crate) const TRACE: &str = "FLEETBOX_TRACE";
/// The finding whose state alone a crash test checks.
pub(crate) const REPLAY: &str = "FLEETBOX_REPLAY";
/// Set in a guest, and never read on the host: the file with the marks for a crash test's check.
pub(crate) const GUEST_MARKS: &str = "FLEETBOX_MARKS";
/// Set in a guest for the commands of a fault test: the member's label, its number from 1, and its address.
pub(crate) const GUEST_MEMBER: &str = "FLEETBOX_MEMBER";
pub(crate) const GUEST_NUMBER: &str = "FLEETBOX_NUMBER";
pub(crate) const GUEST_ADDRESS: &str = "FLEETBOX_ADDRESS";
/// The same for the addresses of all members.
pub(crate) const GUEST_ADDRESSES: &str = "FLEETBOX_ADDRESSES";
/// Makes tests prepare their VMs, and leave out their bodies.
pub const WARM: &str = "FLEETBOX_WARM";
/// The pattern for the names of coverage profiles.
pub(crate) const LLVM_PROFILE_FILE: &str = "LLVM_PROFILE_FILE";
/// Services for continuous integration set this.
pub(crate) const CI: &str = "CI";
/// The kind of the terminal.
pub(crate) const TERM: &str = "TERM";
/// Where failed tests leave their bundles. Default: `fleetbox` in cargo's target directory.
pub(crate) const BUNDLE_DIR: &str = "FLEETBOX_BUNDLE_DIR";
/// The package whose tests cargo runs.
pub(crate) const CARGO_PACKAGE: &str = "CARGO_PKG_NAME";
/// The directory of the project, set by GitLab's runner.
pub(crate) const CI_PROJECT_DIR: &str = "CI_PROJECT_DIR";
/// This variable is set by cargo-nextest in the tests that it runs.
pub(crate) const NEXTEST: &str = "NEXTEST";
/// How long a guest may take until it answers: a time.
pub(crate) const BOOT_TIMEOUT: &str = "FLEETBOX_BOOT_TIMEOUT";
/// Its former name.
const IP_WAIT_TIMEOUT: &str = "FLEETBOX_IP_WAIT_TIMEOUT";
/// How long a guest may stand still before its connections are given up: a time.
pub(crate) const GUEST_SILENCE: &str = "FLEETBOX_GUEST_SILENCE";
/// The memory for all VMs of the state directory together, a size, or `unlimited`. A number alone is MiB.
pub(crate) const MEMORY_MIB: &str = "FLEETBOX_MEMORY_MIB";
/// The kind of network that new clusters get: `kernel` or `switch`. Without it they get the kernel's, if the host allows
/// that.
pub(crate) const NETWORK: &str = "FLEETBOX_NETWORK";
/// `off` runs holders and VMMs without namespaces, as on a host that forbids them.
pub(crate) const NAMESPACES: &str = "FLEETBOX_NAMESPACES";
/// A base URL that replaces the scheme and host of every URL in the catalog.
pub(crate) const MIRROR: &str = "FLEETBOX_MIRROR";
/// The maximum size of all snapshots and image layers together. A number alone is GiB. The least recently used ones are
/// removed.
pub(crate) const CACHE_GIB: &str = "FLEETBOX_CACHE_GIB";
/// Lets a VMM that crashes write a core file, which has its guest's memory, unless it is empty, `0` or `false`.
const VMM_CORE: &str = "FLEETBOX_MONITOR_CORE";
/// More files and directories that VMMs may read, separated by colons.
const VMM_FILES: &str = "FLEETBOX_MONITOR_FILES";
/// The egress policy of new VMs that are given none: `allow` or `deny`.
const EGRESS: &str = "FLEETBOX_EGRESS";
/// `deny` fails every start that would emulate its guest.
const EMULATION: &str = "FLEETBOX_EMULATION";
/// `off` boots emulated guests without address space randomization.
const ASLR: &str = "FLEETBOX_ASLR";
/// Lets guests cache the files of live mounts, unless it is empty, `0` or `false`.
const MOUNT_CACHE: &str = "FLEETBOX_MOUNT_CACHE";
/// Gives a switch the datagram sockets of macOS, unless it is empty, `0` or `false`.
const DATAGRAM_PORTS: &str = "FLEETBOX_DATAGRAM_PORTS";
/// In a build with `unstable-fake`, makes the faults of plans silently do nothing, to test that this is noticed.
const INERT_FAULTS: &str = "TEST_INERT_FAULTS";
/// The one-time token that the process which starts a holder passes to it.
pub(crate) const HOLDER_TOKEN: &str = "FLEETBOX_HOLDER_TOKEN";
/// The directories of programs, separated by colons.
pub(crate) const SEARCH_PATH: &str = "PATH";
/// The directory for large temporary files.
pub(crate) const TEMPORARY_DIR: &str = "TMPDIR";

/// What `fleetbox test` and `fleetbox fault search` set for their commands.
pub mod variables {
    /// The labels of the VMs.
    pub const VMS: &str = "FLEETBOX_VMS";
    /// The cluster's name.
    pub const CLUSTER: &str = "FLEETBOX_CLUSTER";
    /// The path of an OpenSSH configuration.
    pub const SSH_CONFIG: &str = "FLEETBOX_SSH_CONFIG";
    /// The path of an Ansible inventory.
    pub const INVENTORY: &str = "FLEETBOX_INVENTORY";
    /// A temporary directory.
    pub const TEST_DIR: &str = "FLEETBOX_TEST_DIR";
    /// In a setup, the socket to which programs report what they read.
    pub const SETUP_SOCKET: &str = "FLEETBOX_SETUP_SOCKET";
    /// In a teardown, why the test failed.
    pub const FAILURE: &str = "FLEETBOX_FAILURE";
    /// In a teardown, the path of the failure page.
    pub const FAILURE_PAGE: &str = "FLEETBOX_FAILURE_PAGE";
    /// In a search's workload, the number of the operation.
    pub const OPERATION: &str = "FLEETBOX_OPERATION";
    /// In a search's check, the file that lists the acknowledged operations.
    pub const ACKNOWLEDGED: &str = "FLEETBOX_ACKNOWLEDGED";
    /// In the check of a search or a fault test, the file with the history in Jepsen's format.
    pub const HISTORY: &str = "FLEETBOX_HISTORY";
    /// In a search or a fault test, the name of the cluster that was forked. It stands for the fork.
    pub const ORIGINAL: &str = "FLEETBOX_ORIGINAL";

    /// The variable for a property of one VM, such as `FLEETBOX_VM_NODE_1_ADDRESS`.
    #[must_use]
    pub fn of_vm(label: &str, property: &str) -> String {
        format!("FLEETBOX_VM_{}_{property}", label.to_uppercase().replace('-', "_"))
    }
}

pub(crate) fn os(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|v| !v.is_empty())
}

/// A variable that a setup depends on. An empty value differs from none.
pub(crate) fn of_setup(name: &str) -> Option<OsString> {
    std::env::var_os(name)
}

pub(crate) fn are_faults_inert() -> bool {
    cfg!(feature = "unstable-fake") && is_on(INERT_FAULTS)
}

/// The names of all variables.
pub(crate) fn names() -> impl Iterator<Item = String> {
    std::env::vars_os().filter_map(|(name, _)| name.into_string().ok())
}

pub(crate) fn text(name: &str) -> Result<Option<String>> {
    os(name)
        .map(|v| {
            v.into_string().map_err(|_| {
                Error::new(ErrorKind::InvalidSetting, format!("{name} is not valid UTF-8"))
            })
        })
        .transpose()
}

pub(crate) fn path(name: &str) -> Option<PathBuf> {
    os(name).map(PathBuf::from)
}

/// Whether a test that has probably checked nothing fails.
#[must_use]
pub fn is_strict() -> bool {
    is_on(STRICT)
}

pub(crate) fn offline() -> bool {
    is_on(OFFLINE)
}

/// Whether namespaces must not be used, although the host may allow them.
pub(crate) fn without_namespaces() -> bool {
    os(NAMESPACES).is_some_and(|value| value == "off")
}

/// Whether emulated guests boot without address space randomization.
pub(crate) fn without_aslr() -> bool {
    os(ASLR).is_some_and(|value| value == "off")
}

/// Whether guests may cache the files of live mounts.
pub(crate) fn mount_cache() -> bool {
    is_on(MOUNT_CACHE)
}

/// Whether a switch has the sockets of macOS on any host.
pub(crate) fn datagram_ports() -> bool {
    is_on(DATAGRAM_PORTS)
}

/// Whether VMMs may leave core files.
pub(crate) fn vmm_core_files() -> bool {
    is_on(VMM_CORE)
}

/// Files that VMMs may read, in addition to those that fleetbox knows they need. Relative paths are ignored.
pub(crate) fn vmm_files() -> Vec<PathBuf> {
    let named = os(VMM_FILES).unwrap_or_default();
    std::env::split_paths(&named).filter(|path| path.is_absolute()).collect()
}

pub(crate) fn is_on(name: &str) -> bool {
    os(name).is_some_and(|v| v != "0" && v != "false")
}

/// How long a guest may take to answer, from [`BOOT_TIMEOUT`].
pub(crate) fn boot_timeout() -> Result<Option<Duration>> {
    duration(if os(BOOT_TIMEOUT).is_some() { BOOT_TIMEOUT } else { IP_WAIT_TIMEOUT })
}

/// How long a guest may stand still, from [`GUEST_SILENCE`].
pub(crate) fn guest_silence() -> Result<Option<Duration>> {
    duration(GUEST_SILENCE)
}

/// Whether a new VM that is given no policy has no way out.
pub(crate) fn denies_egress() -> Result<bool> {
    is_denied(EGRESS)
}

/// Whether every guest must run with hardware virtualization.
pub(crate) fn denies_emulation() -> Result<bool> {
    is_denied(EMULATION)
}

fn is_denied(name: &'static str) -> Result<bool> {
    match text(name)?.as_deref() {
        None | Some("allow") => Ok(false),
        Some("deny") => Ok(true),
        Some(value) => Err(Error::new(
            ErrorKind::InvalidSetting,
            format!("{name} cannot be \"{}\"", value.escape_debug()),
        )
        .hint("set it to allow or deny")),
    }
}

/// Whether the VMs of a failed test are left running.
pub(crate) fn keep_failed() -> Result<bool> {
    match text(KEEP)?.as_deref() {
        None | Some("no") => Ok(false),
        Some("failed") => Ok(true),
        Some(value) => Err(Error::new(
            ErrorKind::InvalidSetting,
            format!("{KEEP} cannot be \"{}\"", value.escape_debug()),
        )
        .hint("set it to failed or no")),
    }
}

/// The words that give an engine on another host those settings that describe the tests, not this host.
pub(crate) fn for_engine() -> Vec<String> {
    let set = [
        BACKEND,
        NETWORK,
        ASLR,
        OFFLINE,
        PINNED_ONLY,
        BOOT_TIMEOUT,
        IP_WAIT_TIMEOUT,
        GUEST_SILENCE,
    ]
    .into_iter()
    .filter_map(|name| Some(format!("{name}={}", text(name).ok()??)));
    ["env".to_owned()].into_iter().chain(set).collect()
}

pub(crate) fn user_name() -> String {
    text("USER").ok().flatten().unwrap_or_else(|| rustix::process::getuid().as_raw().to_string())
}

pub(crate) fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Identifies the CI job; empty outside of CI. On GitHub, only the runner tells the jobs of a matrix apart.
pub(crate) fn ci_job() -> Vec<String> {
    let names = [
        "GITHUB_RUN_ID",
        "GITHUB_RUN_ATTEMPT",
        "GITHUB_JOB",
        "RUNNER_NAME",
        "CI_JOB_ID",
        "BUILDKITE_JOB_ID",
        "CIRCLE_WORKFLOW_JOB_ID",
        "BUILD_TAG",
    ];
    names.iter().filter_map(|name| text(name).ok()?).collect()
}

/// What the CI system or the test runner calls this run.
pub(crate) fn run_id() -> String {
    ["GITHUB_RUN_ID", "CI_JOB_ID", "NEXTEST_RUN_ID"]
        .iter()
        .find_map(|name| text(name).ok()?)
        .unwrap_or_else(host_name)
}

/// The variables that a holder gets from the process that starts it: the owner of the files, the library path of a
/// test's executable, the settings of VMMs, and the proxy through which guests may have to go. A holder outlives that
/// process and needs no other secrets, so it gets no others.
pub(crate) fn for_holder() -> Vec<(String, OsString)> {
    const PASSED: [&str; 21] = [
        DATAGRAM_PORTS,
        MOUNT_CACHE,
        ASLR,
        LLVM_PROFILE_FILE,
        HOME,
        NAMESPACES,
        "SUDO_UID",
        "SUDO_GID",
        "LD_LIBRARY_PATH",
        "DYLD_LIBRARY_PATH",
        "DYLD_FALLBACK_LIBRARY_PATH",
        SEARCH_PATH,
        TEMPORARY_DIR,
        VMM_CORE,
        VMM_FILES,
        "https_proxy",
        "HTTPS_PROXY",
        "all_proxy",
        "ALL_PROXY",
        "no_proxy",
        "NO_PROXY",
    ];
    PASSED.iter().filter_map(|name| Some(((*name).to_owned(), os(name)?))).collect()
}

/// The settings whose values may appear in reports. Any other variable may be a secret.
const REPORTABLE: [&str; 32] = [
    BOOT_TIMEOUT,
    CONTAINER_TOOL,
    DATAGRAM_PORTS,
    MOUNT_CACHE,
    ASLR,
    EGRESS,
    EMULATION,
    PAUSE,
    TRACE,
    REPLAY,
    WARM,
    HOME,
    HOLDER,
    OFFLINE,
    PINNED_ONLY,
    BACKEND,
    CLOUD_HYPERVISOR,
    CLOUD_HYPERVISOR_FIRMWARE,
    QEMU,
    REQUIRE,
    TEST_TIMEOUT,
    GUEST_SILENCE,
    KEEP,
    BUNDLE_DIR,
    IP_WAIT_TIMEOUT,
    MEMORY_MIB,
    NETWORK,
    NAMESPACES,
    MIRROR,
    CACHE_GIB,
    VMM_CORE,
    VMM_FILES,
];

/// A setting that is needed to reproduce a run.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Setting {
    pub name: String,
    /// The value, without the credentials of URLs. `None` if the variable is not in [`REPORTABLE`], because it may be a
    /// secret.
    pub value: Option<String>,
}

/// All variables of fleetbox that are set, sorted by name.
pub(crate) fn settings() -> Vec<Setting> {
    settings_from(std::env::vars_os())
}

fn settings_from(variables: impl Iterator<Item = (OsString, OsString)>) -> Vec<Setting> {
    let mut settings: Vec<Setting> = variables
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value)))
        .filter(|(name, _)| name.starts_with("FLEETBOX_") && name != HOLDER_TOKEN)
        .map(|(name, value)| {
            let told = REPORTABLE.contains(&name.as_str());
            let value = value.into_string().ok().filter(|_| told);
            Setting { name, value: value.map(|v| without_credentials(&v).into_owned()) }
        })
        .collect();
    settings.order_by(|one, other| one.name.cmp(&other.name));
    settings
}

/// The variable's value as `parse` reads it, or `None` if the variable is not set.
fn parse_variable<T>(
    name: &str,
    hint: &str,
    parse: impl FnOnce(&str) -> std::result::Result<T, Refused>,
) -> Result<Option<T>> {
    let Some(value) = text(name)? else { return Ok(None) };
    parse(&value).map(Some).map_err(|refused| {
        let what = format!("{name}={} is {refused}", value.escape_debug());
        Error::new(ErrorKind::InvalidSetting, what).hint(hint)
    })
}

/// The time that the variable sets, if it is set.
pub(crate) fn duration(name: &str) -> Result<Option<Duration>> {
    parse_variable(
        name,
        "use a duration such as 300, 5m or 1m30s (default unit: seconds)",
        value::time,
    )
}

/// The maximum size of all snapshots and image layers together, in bytes, from [`CACHE_GIB`].
pub(crate) fn cache_bytes() -> Result<Option<u64>> {
    let hint = "use a size such as 20G (default unit: GiB), or unset the variable";
    parse_variable(CACHE_GIB, hint, |text| value::bytes(text, value::GIB))
}

/// The memory that all VMs of the state directory may have together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MemoryLimit {
    Mib(u64),
    /// There is no limit, and no start waits for memory.
    Unlimited,
}

/// The limit from [`MEMORY_MIB`]. If it is not set, the host's available memory is the limit.
pub(crate) fn memory_limit() -> Result<Option<MemoryLimit>> {
    let hint = "use a size such as 8G (default unit: MiB), or `unlimited`";
    parse_variable(MEMORY_MIB, hint, parse_memory_limit)
}

fn parse_memory_limit(text: &str) -> std::result::Result<MemoryLimit, Refused> {
    if text == "unlimited" {
        return Ok(MemoryLimit::Unlimited);
    }
    value::whole(text, value::MIB, 1, u32::MAX).map(|mib| MemoryLimit::Mib(mib.into()))
}

/// The proxy for URLs of `scheme`, from the usual variables. curl ignores `HTTP_PROXY` in capitals, because under CGI a
/// client can set it. fleetbox does not run under CGI, so it accepts both spellings.
pub(crate) fn proxy(scheme: &str) -> Result<Option<String>> {
    for name in [format!("{scheme}_proxy"), "all_proxy".to_owned()] {
        for spelling in [name.clone(), name.to_uppercase()] {
            if let Some(value) = text(&spelling)? {
                return Ok(Some(value));
            }
        }
    }
    Ok(None)
}

/// The hosts that are reached without a proxy, separated by commas.
pub(crate) fn no_proxy() -> Result<Option<String>> {
    Ok(text("no_proxy")?.or(text("NO_PROXY")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_told_without_secrets() {
        let variables = [
            ("FLEETBOX_MIRROR", "https://me:word@mirror/x"),
            ("FLEETBOX_REGISTRY_PASSWORD", "word"),
            ("FLEETBOX_HOLDER_TOKEN", "word"),
            ("AWS_SECRET_ACCESS_KEY", "word"),
            ("https_proxy", "http://me:word@proxy"),
            ("FLEETBOX_BACKEND", "qemu"),
        ];
        let told = settings_from(variables.map(|(n, v)| (n.into(), v.into())).into_iter());
        let told: Vec<(&str, Option<&str>)> =
            told.iter().map(|setting| (setting.name.as_str(), setting.value.as_deref())).collect();
        assert_eq!(
            told,
            [
                ("FLEETBOX_BACKEND", Some("qemu")),
                ("FLEETBOX_MIRROR", Some("https://***@mirror/x")),
                ("FLEETBOX_REGISTRY_PASSWORD", None),
            ]
        );
    }

    #[test]
    fn a_memory_limit_is_a_size_or_none() {
        for (text, mib) in [("5500", 5500), ("4G", 4096), ("1.5G", 1536)] {
            assert_eq!(parse_memory_limit(text), Ok(MemoryLimit::Mib(mib)));
        }
        assert_eq!(parse_memory_limit("unlimited"), Ok(MemoryLimit::Unlimited));
        for bad in ["0", "-1", "+1", "1.5", " 5", "99999999999999999999", "Unlimited"] {
            assert!(parse_memory_limit(bad).is_err(), "{bad:?}");
        }
    }
}

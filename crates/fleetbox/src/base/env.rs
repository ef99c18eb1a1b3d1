//! Names and reads the environment variables that fleetbox uses. `cargo xtask tidy` rejects their names in other files.
//!
//! Values are never cached, because tests and callers may change them between calls. An empty variable counts as unset.
//! A variable that turns something on does so with any value except `0` and `false` (see [`is_on`]).

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use crate::base::erased::sort::Sort;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::untrusted::credentials::without_credentials;
use crate::base::value::{self, Refused};

/// The state directory. Default: `~/.fleetbox`.
pub const HOME: &str = "FLEETBOX_HOME";
/// The address of the engine that runs VMs. Default: an engine in this process, which uses the local state directory.
pub const HOST: &str = "FLEETBOX_HOST";
/// The `fleetbox` binary to upload to an SSH host that lacks one, or a directory of static binaries.
pub(crate) const HOST_COMMAND: &str = "FLEETBOX_HOST_COMMAND";
/// How long the connection to a remote host may be silent, and how long fleetbox then tries to reconnect.
pub(crate) const HOST_GRACE: &str = "FLEETBOX_HOST_GRACE";
/// The executable to run as the holder. Default: the current executable.
pub(crate) const HOLDER: &str = "FLEETBOX_HOLDER";
/// A signed executable to run as the VMM for Virtualization.framework. Default: a copy of the current executable.
pub(crate) const HELPER: &str = "FLEETBOX_HELPER";
/// Forbids downloads.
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
/// The points at which tests pause until the user resumes them.
pub(crate) const PAUSE: &str = "FLEETBOX_PAUSE";
/// Turns the warnings about tests that have probably checked nothing into failures.
pub const STRICT: &str = "FLEETBOX_STRICT";
/// Runs each setup again, once in this test run.
pub(crate) const RERUN_SETUPS: &str = "FLEETBOX_RERUN_SETUPS";
/// Processes with the same value belong to one test run.
pub(crate) const RUN_ID: &str = "FLEETBOX_RUN_ID";
/// Like [`RUN_ID`], but set by cargo-nextest.
pub(crate) const NEXTEST_RUN_ID: &str = "NEXTEST_RUN_ID";
/// Makes tests print each command.
pub(crate) const TRACE: &str = "FLEETBOX_TRACE";
/// A finding to replay. The crash test then checks only that finding's disk state.
pub(crate) const REPLAY: &str = "FLEETBOX_REPLAY";
/// Set in a guest, and never read on the host: the file with the marks for a crash test's check.
pub(crate) const GUEST_MARKS: &str = "FLEETBOX_MARKS";
/// Set in a guest for the commands of a fault test: the member's label, its number from 1, and its address.
pub(crate) const GUEST_MEMBER: &str = "FLEETBOX_MEMBER";
pub(crate) const GUEST_NUMBER: &str = "FLEETBOX_NUMBER";
pub(crate) const GUEST_ADDRESS: &str = "FLEETBOX_ADDRESS";
/// Set in a guest for the commands of a fault test: the addresses of all members.
pub(crate) const GUEST_ADDRESSES: &str = "FLEETBOX_ADDRESSES";
/// Makes tests prepare their VMs, but skip their bodies.
pub const WARM: &str = "FLEETBOX_WARM";
/// The pattern for the names of coverage profiles.
pub(crate) const LLVM_PROFILE_FILE: &str = "LLVM_PROFILE_FILE";
/// Set by continuous integration services.
pub(crate) const CI: &str = "CI";
/// The terminal type.
pub(crate) const TERM: &str = "TERM";
/// Where failed tests leave their bundles. Default: `fleetbox` in cargo's target directory.
pub(crate) const BUNDLE_DIR: &str = "FLEETBOX_BUNDLE_DIR";
/// The package whose tests cargo runs.
pub(crate) const CARGO_PACKAGE: &str = "CARGO_PKG_NAME";
/// The directory of the project, set by GitLab's runner.
pub(crate) const CI_PROJECT_DIR: &str = "CI_PROJECT_DIR";
/// Set by cargo-nextest in the tests that it runs.
pub(crate) const NEXTEST: &str = "NEXTEST";
/// How long to wait for a booting guest to respond.
pub(crate) const BOOT_TIMEOUT: &str = "FLEETBOX_BOOT_TIMEOUT";
/// The deprecated name of [`BOOT_TIMEOUT`].
const IP_WAIT_TIMEOUT: &str = "FLEETBOX_IP_WAIT_TIMEOUT";
/// How long a guest may stall before its connections time out.
pub(crate) const GUEST_SILENCE: &str = "FLEETBOX_GUEST_SILENCE";
/// The memory limit for all VMs of the state directory together: a size (default unit: MiB), or `unlimited`.
pub(crate) const MEMORY_MIB: &str = "FLEETBOX_MEMORY_MIB";
/// The kind of network for new clusters: `kernel` or `switch`. Default: `kernel`, if the host allows it.
pub(crate) const NETWORK: &str = "FLEETBOX_NETWORK";
/// `off` runs holders and VMMs without namespaces, as on a host that forbids them.
pub(crate) const NAMESPACES: &str = "FLEETBOX_NAMESPACES";
/// A base URL that replaces the scheme and host of every URL in the catalog.
pub(crate) const MIRROR: &str = "FLEETBOX_MIRROR";
/// The size limit for all snapshots and image layers (default unit: GiB). The least recently used are removed first.
pub(crate) const CACHE_GIB: &str = "FLEETBOX_CACHE_GIB";
/// Lets a crashing VMM write a core file, which contains its guest's memory.
const VMM_CORE: &str = "FLEETBOX_MONITOR_CORE";
/// More files and directories that VMMs may read, separated by colons.
const VMM_FILES: &str = "FLEETBOX_MONITOR_FILES";
/// The default egress policy of new VMs: `allow` or `deny`.
const EGRESS: &str = "FLEETBOX_EGRESS";
/// `deny` fails every start that would emulate its guest.
const EMULATION: &str = "FLEETBOX_EMULATION";
/// `off` boots emulated guests without address space randomization.
const ASLR: &str = "FLEETBOX_ASLR";
/// Lets guests cache the files of live mounts.
const MOUNT_CACHE: &str = "FLEETBOX_MOUNT_CACHE";
/// Makes the switch use datagram sockets, as it does on macOS, so that they can be tested on Linux.
const DATAGRAM_PORTS: &str = "FLEETBOX_DATAGRAM_PORTS";
/// In a build with `unstable-fake`, makes planned faults silently do nothing, to test that fleetbox notices this.
const INERT_FAULTS: &str = "TEST_INERT_FAULTS";
/// The one-time token that a holder receives from the process that starts it.
pub(crate) const HOLDER_TOKEN: &str = "FLEETBOX_HOLDER_TOKEN";
/// The directories of programs, separated by colons.
pub(crate) const SEARCH_PATH: &str = "PATH";
/// The directory for large temporary files.
pub(crate) const TEMPORARY_DIR: &str = "TMPDIR";

/// The variables that `fleetbox test` and `fleetbox fault search` set for the commands that they run.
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
    /// In a search or a fault test, the name of the cluster that was forked. Calls that use this name reach the fork.
    pub const ORIGINAL: &str = "FLEETBOX_ORIGINAL";

    /// The variable for a property of one VM, such as `FLEETBOX_VM_NODE_1_ADDRESS`.
    #[must_use]
    pub fn of_vm(label: &str, property: &str) -> String {
        format!("FLEETBOX_VM_{}_{property}", label.to_uppercase().replace('-', "_"))
    }
}

/// The variable's raw value, or `None` if it is unset or empty.
pub(crate) fn os(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

/// Reads a variable that a test's setup depends on. Unlike [`os`], this distinguishes an empty value from an unset one.
pub(crate) fn os_or_empty(name: &str) -> Option<OsString> {
    std::env::var_os(name)
}

pub(crate) fn are_faults_inert() -> bool {
    cfg!(feature = "unstable-fake") && is_on(INERT_FAULTS)
}

/// The names of all variables in the environment, except names that are not valid UTF-8.
pub(crate) fn names() -> impl Iterator<Item = String> {
    std::env::vars_os().filter_map(|(name, _)| name.into_string().ok())
}

pub(crate) fn text(name: &str) -> Result<Option<String>> {
    let Some(value) = os(name) else { return Ok(None) };
    match value.into_string() {
        Ok(text) => Ok(Some(text)),
        Err(_) => Err(Error::new(ErrorKind::InvalidSetting, format!("{name} is not valid UTF-8"))),
    }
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

/// Whether the switch uses datagram sockets even on Linux.
pub(crate) fn datagram_ports() -> bool {
    is_on(DATAGRAM_PORTS)
}

/// Whether VMMs may leave core files.
pub(crate) fn vmm_core_files() -> bool {
    is_on(VMM_CORE)
}

/// Files that VMMs may read, in addition to those that fleetbox knows they need. Relative paths are ignored.
pub(crate) fn vmm_files() -> Vec<PathBuf> {
    let list = os(VMM_FILES).unwrap_or_default();
    std::env::split_paths(&list).filter(|path| path.is_absolute()).collect()
}

/// Whether the variable is set to anything except `0`, `false` or the empty string.
pub(crate) fn is_on(name: &str) -> bool {
    os(name).is_some_and(|value| value != "0" && value != "false")
}

/// How long to wait for a booting guest, from [`BOOT_TIMEOUT`] or its deprecated name.
pub(crate) fn boot_timeout() -> Result<Option<Duration>> {
    duration(if os(BOOT_TIMEOUT).is_some() { BOOT_TIMEOUT } else { IP_WAIT_TIMEOUT })
}

/// How long a guest may stall, from [`GUEST_SILENCE`].
pub(crate) fn guest_silence() -> Result<Option<Duration>> {
    duration(GUEST_SILENCE)
}

/// Whether outbound traffic is blocked for new VMs that have no egress policy of their own.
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

/// Returns an `env NAME=VALUE…` prefix for the command that starts an engine on a remote host. It passes on the
/// settings that describe the tests, but not the settings that describe this host.
pub(crate) fn for_engine() -> Vec<String> {
    const PASSED: [&str; 8] = [
        BACKEND,
        NETWORK,
        ASLR,
        OFFLINE,
        PINNED_ONLY,
        BOOT_TIMEOUT,
        IP_WAIT_TIMEOUT,
        GUEST_SILENCE,
    ];
    let mut command = vec!["env".to_owned()];
    for name in PASSED {
        if let Ok(Some(value)) = text(name) {
            command.push(format!("{name}={value}"));
        }
    }
    command
}

/// The user's login name, or else the numeric user ID.
pub(crate) fn user_name() -> String {
    match text("USER") {
        Ok(Some(name)) => name,
        _ => rustix::process::getuid().as_raw().to_string(),
    }
}

pub(crate) fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Values that together identify the CI job, or none outside CI. On GitHub, only the runner's name distinguishes the
/// jobs of a matrix.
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

/// The ID that the CI system or the test runner has given this run, or else the host name.
pub(crate) fn run_id() -> String {
    ["GITHUB_RUN_ID", "CI_JOB_ID", "NEXTEST_RUN_ID"]
        .iter()
        .find_map(|name| text(name).ok()?)
        .unwrap_or_else(host_name)
}

/// The environment of a new holder: the owner of the files, the library path of a test's executable, the VMM settings,
/// and the proxy for guest traffic. A holder outlives the process that starts it, and needs none of that process's
/// other secrets, so it inherits only these variables.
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
    let mut variables = Vec::new();
    for name in PASSED {
        if let Some(value) = os(name) {
            variables.push((name.to_owned(), value));
        }
    }
    variables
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
    /// The value, with credentials in URLs hidden. `None` unless the variable is in [`REPORTABLE`].
    pub value: Option<String>,
}

/// All `FLEETBOX_` variables that are set, sorted by name, in a form that is safe to put in a report.
pub(crate) fn settings() -> Vec<Setting> {
    settings_from(std::env::vars_os())
}

fn settings_from(variables: impl Iterator<Item = (OsString, OsString)>) -> Vec<Setting> {
    let mut settings: Vec<Setting> = Vec::new();
    for (name, value) in variables {
        let Ok(name) = name.into_string() else { continue };
        if !name.starts_with("FLEETBOX_") || name == HOLDER_TOKEN {
            continue;
        }
        let value = match value.to_str() {
            Some(value) if REPORTABLE.contains(&name.as_str()) => {
                Some(without_credentials(value).into_owned())
            }
            _ => None,
        };
        settings.push(Setting { name, value });
    }
    settings.order_by(|one, other| one.name.cmp(&other.name));
    settings
}

/// Parses the variable's value, or returns `None` if it is not set. `hint` is attached to the error for an invalid
/// value.
fn parse_variable<T>(
    name: &str,
    hint: &str,
    parse: impl FnOnce(&str) -> std::result::Result<T, Refused>,
) -> Result<Option<T>> {
    let Some(value) = text(name)? else { return Ok(None) };
    parse(&value).map(Some).map_err(|refused| {
        let message = format!("{name}={} is {refused}", value.escape_debug());
        Error::new(ErrorKind::InvalidSetting, message).hint(hint)
    })
}

/// Parses the variable as a duration, if it is set.
pub(crate) fn duration(name: &str) -> Result<Option<Duration>> {
    let hint = "use a duration such as 300, 5m or 1m30s (default unit: seconds)";
    parse_variable(name, hint, value::time)
}

/// The maximum size of all snapshots and image layers together, in bytes, from [`CACHE_GIB`].
pub(crate) fn cache_bytes() -> Result<Option<u64>> {
    let hint = "use a size such as 20G (default unit: GiB), or unset the variable";
    parse_variable(CACHE_GIB, hint, |text| value::bytes(text, value::GIB))
}

/// How much memory all VMs of the state directory may use together.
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

/// The proxy for URLs of `scheme`, from variables such as `https_proxy` and `all_proxy`.
pub(crate) fn proxy(scheme: &str) -> Result<Option<String>> {
    for name in [format!("{scheme}_proxy"), "all_proxy".to_owned()] {
        // curl ignores `HTTP_PROXY` in capitals, because under CGI a client can set it. fleetbox does not run under
        // CGI, so it accepts both spellings.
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

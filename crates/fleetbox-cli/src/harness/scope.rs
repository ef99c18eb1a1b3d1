//! Runs the host command of a test, a setup or a teardown, and gives it access to the test's VMs.
//!
//! A [`CommandScope`] provides three things. Environment variables describe the VMs. A temporary directory contains an
//! SSH configuration, an Ansible inventory and the socket for *nested calls* (the `fleetbox` commands that the command
//! runs). A process group lets everything that the command leaves running be killed afterwards.
//!
//! A *setup* prepares the VMs once, and its result is cached as a snapshot until something that it reads changes. So a
//! setup's reads are recorded, which in Python programs is done by an injected *tracker*.

use std::ffi::{OsStr, OsString};
use std::fs::{File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use fleetbox::__private::{
    HOME, HOST, InputRecorder, PartSender, STRICT, SetupEnvironment, SetupRead, VIA, new_error,
    state_dir, unmet, via_of,
};
use fleetbox::testing::Requirement;
use fleetbox::{Cluster, ErrorKind, Result, Via};
use tempfile::TempDir;
use tokio::net::UnixListener;
use tokio::process::Command;
use tokio::sync::watch;

use super::guard::GroupGuard;
use super::inventory::inventory;
use super::protocol::SOCKET;
use super::reads::{ANSIBLE_MISMATCH, CommandReads, PYTHON_TRACKER};
use super::server::ServedTest;
use super::{server, variables};
use crate::args::test::InventoryGroup;

const SSH_CONFIG: &str = "ssh_config";
const INVENTORY: &str = "inventory.json";
/// A command can explain its failure in this file.
const FAILURE_FILE: &str = "failure";
const FAILURE_BYTES_MAX: u64 = 16 << 10;
/// How long the nested calls that outlive a command get to close their sessions on a remote host.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A shell reports a death by signal as this plus the signal's number.
const SIGNAL_EXIT_BASE: i32 = 128;

#[derive(Default, Clone)]
pub(crate) struct ScopeOptions {
    /// Whether the command runs inside the cluster's network namespace (`--in-network`).
    pub in_network: bool,
    /// Whether a success that `CommandScope::doubt` distrusts counts as a failure (`--strict`).
    pub is_strict: bool,
    /// The groups in the Ansible inventory.
    pub groups: Vec<InventoryGroup>,
    /// Receives the requests of a test framework, such as pytest, that runs several tests on these VMs.
    pub parts: Option<PartSender>,
    /// The variables to set or remove for the command.
    pub environment: SetupEnvironment,
    /// A fault search runs the command on forks of the cluster with this name. A nested call that uses the name is
    /// redirected to the fork, because the original has no faults and would always pass.
    pub original: Option<String>,
}

/// The temporary directory and the process group for host commands. Both are gone once this is closed or dropped.
pub(crate) struct CommandScope {
    test: Arc<ServedTest>,
    options: ScopeOptions,
    listener: UnixListener,
    /// The helper process that leads the process group, and kills it even if this process dies.
    guard: GroupGuard,
    directory: TempDir,
}

fn is_remote() -> bool {
    std::env::var_os(HOST).is_some_and(|host| !host.is_empty())
}

/// Rejects `--in-network` where it is known not to work, so that the error comes before any VM has started.
pub(crate) fn check_network_access(in_network: bool) -> Result<()> {
    if in_network && (is_remote() || std::env::consts::OS != "linux") {
        let message = "--in-network only works with local VMs on Linux".to_owned();
        let hint = "forward single ports with `fleetbox port`, or run the client in a guest";
        return Err(new_error(ErrorKind::Unsupported, message, Some(hint)));
    }
    if in_network && let Some(reason) = unmet(Requirement::HostCommand) {
        let hint = "`fleetbox doctor` shows how to allow namespaces; or forward single ports with `fleetbox port`";
        return Err(new_error(
            ErrorKind::Unsupported,
            format!("cannot use --in-network: {reason}"),
            Some(hint),
        ));
    }
    Ok(())
}

impl CommandScope {
    pub(crate) async fn open(cluster: &Cluster, mut options: ScopeOptions) -> Result<Self> {
        let directory = private_directory()?;
        let listener = UnixListener::bind(directory.path().join(SOCKET))?;
        let guard = GroupGuard::start(directory.path()).await?;

        // The recorder collects a setup's inputs, so the VMs only have one while a setup is preparing them.
        let recorder = cluster.vms().first().and_then(InputRecorder::of);
        let test = Arc::new(ServedTest {
            cluster: cluster.clone(),
            reads: recorder.map(CommandReads::new),
            parts: options.parts.take(),
            contact_count: AtomicU64::default(),
            refusal: OnceLock::new(),
            connections: watch::Sender::new(()),
        });
        let scope = Self { test, options, listener, guard, directory };
        scope.write_files()?;
        Ok(scope)
    }

    /// The path of a file in the temporary directory.
    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Fills the temporary directory with a link to this executable, the SSH configuration and the inventory.
    fn write_files(&self) -> Result<()> {
        let fleetbox = std::env::current_exe()?;
        std::fs::create_dir(self.file("bin"))?;
        std::os::unix::fs::symlink(&fleetbox, self.file("bin/fleetbox"))?;

        let mut config = String::new();
        for vm in &self.test.cluster {
            // With its label as a second name in the `Host` line, `ssh db` reaches the VM too.
            let with_label = format!("Host {} ", vm.label());
            config.push_str(&vm.ssh_config(&fleetbox)?.replacen("Host ", &with_label, 1));
        }
        std::fs::write(self.file(SSH_CONFIG), config)?;

        let inventory =
            inventory(&self.test.cluster, &self.options.groups, &self.file(SSH_CONFIG))?;
        Ok(std::fs::write(self.file(INVENTORY), inventory.to_string())?)
    }

    /// Prepares a command for a program in this scope. It inherits this process's standard streams.
    pub(crate) async fn program(&self, program: &OsStr) -> Result<Command> {
        let mut command = if self.options.in_network {
            Command::from(self.test.cluster.host_command(program).await?)
        } else {
            Command::new(program)
        };
        command.process_group(self.guard.group.as_raw_pid());

        for (name, value) in &self.options.environment.0 {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        self.describe_vms(&mut command);
        self.configure_nested_calls(&mut command);
        Ok(command)
    }

    /// Sets the variables from which a command learns about the test's VMs.
    fn describe_vms(&self, command: &mut Command) {
        let mut labels = Vec::new();
        for vm in &self.test.cluster {
            command.env(variables::of_vm(vm.label(), "NAME"), vm.name());
            command.env(variables::of_vm(vm.label(), "ADDRESS"), vm.address().to_string());
            labels.push(vm.label().to_owned());
        }
        command.env(variables::VMS, labels.join(" "));
        command.env(variables::CLUSTER, self.test.cluster.name());
        command.env(variables::ORIGINAL, self.options.original.as_deref().unwrap_or_default());
        command.env(variables::SSH_CONFIG, self.file(SSH_CONFIG));
        command.env(variables::INVENTORY, self.file(INVENTORY));
        command.env(variables::TEST_DIR, self.directory.path());
    }

    /// Sets the variables that make nested calls use the same settings as the test.
    fn configure_nested_calls(&self, command: &mut Command) {
        // Pass on the test's `--via`, which chooses between SSH and the guest agent. The default is only passed on if
        // it has to override an inherited value.
        let via = self.test.cluster.iter().next().map_or_default(|vm| via_of(&vm));
        if via != Via::default() || std::env::var_os(VIA).is_some() {
            command.env(VIA, via.as_str());
        }
        if self.options.is_strict {
            command.env(STRICT, "1");
            command.env(ANSIBLE_MISMATCH, "error");
        }

        // Nested calls must find this same executable and state directory, whatever their working directory or HOME is.
        let mut path = OsString::from(self.file("bin"));
        path.push(":");
        path.push(self.options.environment.get("PATH").unwrap_or_else(search_path));
        command.env("PATH", path);
        if let Some(home) = state_dir() {
            command.env(HOME, home);
        }
    }

    /// Prepares a shell command such as a setup or teardown. Standard input and output are reserved for the test's main
    /// command, so this one gets no input, and its output goes to standard error.
    pub(crate) async fn shell(&self, line: &str) -> Result<Command> {
        let mut command = self.program("sh".as_ref()).await?;
        command.args(["-ec", line]).stdin(Stdio::null()).stdout(io::stderr());
        Ok(command)
    }

    /// Analyzes a setup's shell command, and records what it is going to read as inputs of the setup.
    pub(crate) fn record_command(&self, line: &str) -> Result<()> {
        let directory = std::env::current_dir()?;
        self.test.with_reads(|reads| reads.add_command(line, &directory));
        Ok(())
    }

    /// Runs a setup's shell command, in an environment that makes nested calls and Python programs report their reads.
    pub(crate) async fn run_setup(&self, line: &str) -> Result<u8> {
        // Python imports `sitecustomize` from PYTHONPATH at startup, which installs the tracker in every interpreter.
        std::fs::create_dir(self.file("python"))?;
        std::fs::write(self.file("python/sitecustomize.py"), PYTHON_TRACKER)?;
        let mut python_path = OsString::from(self.file("python"));
        if let Some(inherited) = self.options.environment.get("PYTHONPATH")
            && !inherited.is_empty()
        {
            python_path.push(":");
            python_path.push(inherited);
        }

        let mut command = self.shell(line).await?;
        command.env("PYTHONPATH", python_path).env(variables::SETUP_SOCKET, self.file(SOCKET));
        let code = self.run(&mut command).await?;

        self.test.with_reads(CommandReads::finish);
        // This would fail the setup in strict mode, so a strict test must not reuse its snapshot.
        if self.doubt().is_some() {
            self.test.with_reads(|reads| reads.add(SetupRead::Strictness));
        }
        Ok(code)
    }

    /// Returns a reason to distrust the command's success, if there is one. The text completes "the command ...".
    pub(crate) fn doubt(&self) -> Option<String> {
        if let Some(refusal) = self.test.refusal.get() {
            return Some(format!(
                "succeeded although one of its fleetbox calls was refused: {refusal}"
            ));
        }
        // Inside the cluster's network, a command can reach the VMs without any nested call.
        let is_idle =
            !self.options.in_network && self.test.contact_count.load(Ordering::Relaxed) == 0;
        is_idle.then(|| "never contacted its VMs".to_owned())
    }

    /// Runs the command while answering its nested calls. Returns its exit code as a shell would.
    pub(crate) async fn run(&self, command: &mut Command) -> Result<u8> {
        let mut child = command.spawn().map_err(|error| {
            let program = command.as_std().get_program().display();
            new_error(ErrorKind::Io, format!("cannot run {program}: {error}"), None)
        })?;
        let ended = async {
            let status = child.wait().await;
            // ssh exits without waiting for its proxy command, which is a nested call. If that call were killed before
            // it has closed its session, the remote host would keep waiting for it to reconnect.
            if is_remote() {
                _ = tokio::time::timeout(DISCONNECT_TIMEOUT, self.test.connections.closed()).await;
            }
            status
        };
        let status = tokio::select! {
            status = ended => status?,
            error = server::serve(&self.listener, &self.test) => return Err(error.into()),
        };

        let code = status.code().or(status.signal().map(|number| SIGNAL_EXIT_BASE + number));
        Ok(code.and_then(|code| code.try_into().ok()).unwrap_or(u8::MAX))
    }

    /// Kills whatever the commands have left running, and removes the temporary directory.
    pub(crate) async fn close(self) -> Result<()> {
        Ok(self.guard.finish().await?)
    }

    /// Closes the scope, and turns a command's exit code into a result. `name` is what the error calls the command.
    pub(crate) async fn conclude(self, name: &str, code: u8) -> Result<()> {
        let explanation = read_explanation(&self.file(FAILURE_FILE));
        self.close().await?;
        if code == 0 {
            return Ok(());
        }
        let message = explanation.unwrap_or_else(|| format!("{name} exited with code {code}"));
        Err(new_error(ErrorKind::CommandFailed, message, None))
    }
}

/// `PATH`, or what `execvp` uses without it.
pub(crate) fn search_path() -> OsString {
    std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into())
}

/// Creates a temporary directory that only this user can enter, and whose path is short enough for a socket.
fn private_directory() -> io::Result<TempDir> {
    // A socket path is limited to about 100 bytes, and build tools set very long temporary directories.
    const PARENT_BYTES_MAX: usize = 70;
    let parent = std::env::temp_dir();
    let fits = parent.is_absolute() && parent.as_os_str().len() <= PARENT_BYTES_MAX;
    tempfile::Builder::new()
        .prefix("fleetbox-test-")
        .permissions(Permissions::from_mode(0o700))
        .tempdir_in(if fits { &parent } else { Path::new("/tmp") })
}

/// Returns the text that the command has written to [`FAILURE_FILE`], if any, with control characters escaped.
fn read_explanation(path: &Path) -> Option<String> {
    let mut bytes = Vec::new();
    File::open(path).ok()?.take(FAILURE_BYTES_MAX).read_to_end(&mut bytes).ok()?;
    let text = fleetbox::harmless(bytes.trim_ascii());
    (!text.is_empty()).then_some(text)
}

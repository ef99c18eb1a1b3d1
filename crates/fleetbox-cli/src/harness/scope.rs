//! Runs host commands with a cluster described in their environment.

use std::ffi::{OsStr, OsString};
use std::fs::{File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use fleetbox::__private::{HOME, HOST, new_error};
use fleetbox::{Cluster, ErrorKind, Result};
use serde_json::{Map, json};
use tempfile::TempDir;
use tokio::net::UnixListener;
use tokio::process::Command;

use super::guard::GroupGuard;
use super::protocol::SOCKET;
use super::{server, variables};

const SSH_CONFIG: &str = "ssh_config";
const INVENTORY: &str = "inventory.json";
/// A command can explain its failure in this file.
const FAILURE: &str = "failure";
const FAILURE_BYTES_MAX: u64 = 16 << 10;

/// A temporary directory and a process group. Both are gone once this is closed or dropped.
pub(crate) struct CommandScope {
    cluster: Cluster,
    in_network: bool,
    listener: UnixListener,
    guard: GroupGuard,
    directory: TempDir,
}

/// Refuses `--in-network` before any VM starts, as far as that is possible.
pub(crate) fn check_network_access(in_network: bool) -> Result<()> {
    let is_remote = std::env::var_os(HOST).is_some_and(|host| !host.is_empty());
    if in_network && (is_remote || std::env::consts::OS != "linux") {
        let message = "--in-network only works with local VMs on Linux".to_owned();
        let hint = "forward single ports with `fleetbox port`, or run the client in a guest";
        return Err(new_error(ErrorKind::Unsupported, message, Some(hint)));
    }
    Ok(())
}

impl CommandScope {
    pub(crate) async fn open(cluster: &Cluster, in_network: bool) -> Result<Self> {
        let directory = private_directory()?;
        let listener = UnixListener::bind(directory.path().join(SOCKET))?;
        let guard = GroupGuard::start(directory.path()).await?;
        let scope = Self { cluster: cluster.clone(), in_network, listener, guard, directory };
        scope.write_files()?;
        Ok(scope)
    }

    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn write_files(&self) -> Result<()> {
        let fleetbox = std::env::current_exe()?;
        std::fs::create_dir(self.file("bin"))?;
        std::os::unix::fs::symlink(&fleetbox, self.file("bin/fleetbox"))?;
        let mut config = String::new();
        let mut hosts = Map::new();
        for vm in &self.cluster {
            let with_label = format!("Host {} ", vm.label());
            config.push_str(&vm.ssh_config(&fleetbox)?.replacen("Host ", &with_label, 1));
            // Ansible shares connections by host name, so a label could lead it to the VM of another test.
            hosts.insert(vm.label().to_owned(), json!({ "ansible_host": vm.name() }));
        }
        std::fs::write(self.file(SSH_CONFIG), config)?;
        let ssh_args =
            format!("-F {}", crate::render::shell_word(self.file(SSH_CONFIG).as_os_str()));
        let inventory =
            json!({ "all": { "hosts": hosts, "vars": { "ansible_ssh_common_args": ssh_args } } });
        Ok(std::fs::write(self.file(INVENTORY), inventory.to_string())?)
    }

    /// Prepares a program that inherits this process's standard streams.
    pub(crate) async fn program(&self, program: &OsStr) -> Result<Command> {
        let mut command = if self.in_network {
            Command::from(self.cluster.host_command(program).await?)
        } else {
            Command::new(program)
        };
        command.process_group(self.guard.group.as_raw_pid());
        let mut labels = Vec::new();
        for vm in &self.cluster {
            command.env(variables::of_vm(vm.label(), "NAME"), vm.name());
            command.env(variables::of_vm(vm.label(), "ADDRESS"), vm.address().to_string());
            labels.push(vm.label().to_owned());
        }
        command.env(variables::VMS, labels.join(" "));
        command.env(variables::CLUSTER, self.cluster.name());
        command.env(variables::SSH_CONFIG, self.file(SSH_CONFIG));
        command.env(variables::INVENTORY, self.file(INVENTORY));
        command.env(variables::TEST_DIR, self.directory.path());

        // Nested calls must find this very build and state directory, whatever their working directory is.
        let mut path = OsString::from(self.file("bin"));
        path.push(":");
        path.push(search_path());
        command.env("PATH", path);
        if let Some(home) = std::env::var_os(HOME).filter(|home| !home.is_empty()) {
            command.env(HOME, std::path::absolute(home)?);
        }
        Ok(command)
    }

    /// Prepares a shell command. Standard input and output belong to the main command, so it gets neither.
    pub(crate) async fn shell(&self, line: &str) -> Result<Command> {
        let mut command = self.program("sh".as_ref()).await?;
        command.args(["-ec", line]).stdin(Stdio::null()).stdout(io::stderr());
        Ok(command)
    }

    /// Runs the command while answering its nested calls. Returns its exit code as a shell would.
    pub(crate) async fn run(&self, command: &mut Command) -> Result<u8> {
        let mut child = command.spawn().map_err(|error| {
            let program = command.as_std().get_program().display();
            new_error(ErrorKind::Io, format!("cannot run {program}: {error}"), None)
        })?;
        let status = tokio::select! {
            status = child.wait() => status?,
            error = server::serve(&self.listener, &self.cluster) => return Err(error.into()),
        };
        let code = status.code().or(status.signal().map(|number| 128 + number));
        Ok(code.and_then(|code| code.try_into().ok()).unwrap_or(u8::MAX))
    }

    pub(crate) async fn close(self) -> Result<()> {
        Ok(self.guard.finish().await?)
    }

    /// Closes the scope, and turns the exit code of `what` into a result.
    pub(crate) async fn conclude(self, what: &str, code: u8) -> Result<()> {
        let explanation = read_explanation(&self.file(FAILURE));
        self.close().await?;
        if code == 0 {
            return Ok(());
        }
        let message = explanation.unwrap_or_else(|| format!("{what} exited with code {code}"));
        Err(new_error(ErrorKind::CommandFailed, message, None))
    }
}

/// `PATH`, or what `execvp` uses without it.
pub(crate) fn search_path() -> OsString {
    std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into())
}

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

fn read_explanation(path: &Path) -> Option<String> {
    let mut bytes = Vec::new();
    File::open(path).ok()?.take(FAILURE_BYTES_MAX).read_to_end(&mut bytes).ok()?;
    let text = fleetbox::harmless(bytes.trim_ascii());
    (!text.is_empty()).then_some(text)
}

//! Tests rsync, paramiko and Ansible with the configuration that `ssh-config` prints. The same checks run against the
//! fake guest and a real one.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::home::Home;
use crate::process::{self, FLEETBOX, Ran, has_tool};

/// Debian's Python, which has the packages that Debian installs. Another one may come first in PATH.
const PYTHON: &str = "/usr/bin/python3";

/// Runs a command, and sends and fetches a file. The words are the configuration's path and the VM's name.
const PARAMIKO: &str = r#"
import sys
import paramiko

class Patient(paramiko.Transport):
    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.handshake_timeout = 300


path, name = sys.argv[1:]
config = paramiko.SSHConfig.from_path(path).lookup(name)
client = paramiko.SSHClient()
client.load_host_keys(config["userknownhostsfile"])
client.connect(
    name,
    username=config["user"],
    key_filename=config["identityfile"],
    sock=paramiko.ProxyCommand(config["proxycommand"]),
    allow_agent=False,
    transport_factory=Patient,
    banner_timeout=300,
    auth_timeout=300,
    look_for_keys=False,
)
stdin, stdout, _ = client.exec_command("cat; hostname; exit 5")
stdin.write("in\n")
stdin.channel.shutdown_write()
assert stdout.read().decode() == f"in\n{name}\n"
assert stdout.channel.recv_exit_status() == 5
sftp = client.open_sftp()
sftp.put(path, "copy")
sftp.get("copy", path + "-back")
assert open(path).read() == open(path + "-back").read()
client.close()
"#;

/// A VM, and a directory with its configuration for SSH.
struct Target {
    name: String,
    dir: tempfile::TempDir,
}

impl Target {
    fn new(name: &str, config: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("ssh_config"), config).unwrap();
        Self { name: name.to_owned(), dir }
    }

    fn config(&self) -> PathBuf {
        self.dir.path().join("ssh_config")
    }

    /// Runs the program in a home of its own, where some clients keep files.
    fn run(&self, program: &str, words: &[&str]) -> String {
        let mut command = Command::new(program);
        command.args(words).env("HOME", self.dir.path()).current_dir(self.dir.path());
        command.env("ANSIBLE_TIMEOUT", "300");
        Ran::from(command.output().unwrap()).ok()
    }

    fn rsync(&self) {
        let source = self.dir.path().join("source");
        std::fs::create_dir_all(source.join("sub dir")).unwrap();
        std::fs::write(source.join("sub dir/file"), "content\n").unwrap();
        let shell = format!("ssh -F {}", self.config().display());
        let remote = format!("{}:copied/", self.name);
        self.run("rsync", &["-a", "-e", &shell, "source/", &remote]);
        self.run("rsync", &["-a", "-e", &shell, &remote, "back/"]);
        let back = std::fs::read_to_string(self.dir.path().join("back/sub dir/file")).unwrap();
        assert_eq!(back, "content\n");
    }

    fn paramiko(&self) {
        let config = self.config();
        self.run(PYTHON, &["-c", PARAMIKO, config.to_str().unwrap(), &self.name]);
    }

    fn ansible(&self) {
        let hosts = format!("{},", self.name);
        let arguments = format!("-F {}", self.config().display());
        let common = ["-i", &hosts, &self.name, "--ssh-common-args", &arguments, "-m"];
        let pong = self.run("ansible", &[&common[..], &["ping"]].concat());
        assert!(pong.contains("SUCCESS") && pong.contains("pong"), "{pong}");
        let words = ["copy", "-a", "content=written dest=by-ansible mode=0600"];
        let copied = self.run("ansible", &[&common[..], &words].concat());
        assert!(copied.contains("CHANGED"), "{copied}");
    }
}

/// Whether the client is here. Each is part of the packages that `./check` installs.
fn has(client: &str) -> bool {
    if client != "paramiko" {
        return has_tool(client);
    }
    let is_here = Path::new("/usr/lib/python3/dist-packages/paramiko").is_dir();
    if !is_here {
        process::missing(client);
    }
    is_here
}

#[test]
fn other_clients_get_into_a_fake_guest() {
    let home = Home::new();
    home.up("web");
    let target = Target::new("web", &home.ok(["ssh-config"]));
    if has("rsync") {
        target.rsync();
    }
    // The fake guest has this host's SFTP server.
    let has_sftp = Path::new("/usr/lib/openssh/sftp-server").exists();
    if has_sftp && has("paramiko") {
        target.paramiko();
    }
    if has("ansible") {
        target.ansible();
    }
    home.ok(["rm", "-f", "web"]);
    home.assert_no_process_within(crate::home::GONE);
}

mod slow {
    use super::*;

    /// The image has no rsync, which needs itself on both sides.
    #[test]
    fn paramiko_and_ansible_get_into_a_real_guest() {
        if crate::real::image().is_none() || !has("paramiko") || !has("ansible") {
            return;
        }
        let name = format!("clients-{}", std::process::id());
        let fleetbox =
            |words: &[&str]| Ran::from(Command::new(FLEETBOX).args(words).output().unwrap());
        fleetbox(&["up", &name, "--warm", "--memory", "1G", "--backend", "qemu"]).ok();
        let target = Target::new(&name, &fleetbox(&["ssh-config", &name]).ok());
        let tried = std::panic::catch_unwind(|| {
            target.paramiko();
            target.ansible();
        });
        fleetbox(&["rm", "-f", &name]).ok();
        tried.unwrap();
    }
}

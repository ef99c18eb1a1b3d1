//! Runs the VMM of a fleetbox VM without fleetbox, as the peer for starts.
//!
//! For a fair comparison, the plain VMM must run the same virtual hardware. So its command line is taken from the
//! `vmm.log` of a running fleetbox VM, the *model*. Only the arguments that refer to the model's files or to file
//! descriptors of its holder are replaced.

use std::io::Read;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use fleetbox::Vm;

use super::context::BenchContext;
use crate::failure::{Failure, Outcome};
use crate::{fs, process};

/// The first and the longest pause between two attempts to log in. They are like the library's.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(20);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);
const GREETING_TIMEOUT: Duration = Duration::from_secs(2);
/// Even emulated guests boot faster than this.
const BOOT_TIMEOUT: Duration = Duration::from_mins(10);
const SSH_PORT: u16 = 22;

/// The tap that [`BOOT_SCRIPT`] creates.
pub(super) const NAMESPACE_TAP: &str = "bare0";
/// Creates the tap, runs the VMM, and prints `up` once a command has run in the guest. It polls in the same way as
/// [`PlainVm::wait_for_first_command`]. The arguments are the SSH configuration, the guest's name in it, its address,
/// and then the VMM's command line.
const BOOT_SCRIPT: &str = "
config=$1 guest=$2 address=$3; shift 3
ip tuntap add dev bare0 mode tap && ip address add 10.213.77.1/24 dev bare0 && ip link set bare0 up || exit 1
\"$@\" </dev/null >/dev/null &
until timeout 2 bash -c \"read -r -n 4 word </dev/tcp/$address/22\" 2>/dev/null &&
    ssh -o BatchMode=yes -F \"$config\" \"$guest\" uname >/dev/null 2>&1; do
    kill -0 $! || exit 2
    sleep 0.1
done
echo up
kill -9 $!
";

/// Everything that is needed to run a copy of a fleetbox VM without fleetbox.
pub(super) struct PlainVm {
    /// The VMM's program, followed by its arguments.
    pub(super) arguments: Vec<String>,
    disk: PathBuf,
    ssh_config: PathBuf,
    known_hosts: PathBuf,
    /// The guest's name in `ssh_config` and `known_hosts`.
    name: String,
    address: String,
}

/// What the plain VMM uses in place of the model's files and tap.
struct Replacements<'a> {
    disk: &'a Path,
    seed: &'a Path,
    console: &'a Path,
    tap: &'a str,
}

/// A running VMM. Dropping it kills the process.
pub(super) struct VmmProcess(pub(super) Child);

impl Drop for VmmProcess {
    fn drop(&mut self) {
        // An error means that the VMM has ended already.
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

impl PlainVm {
    /// Copies the arguments and files of a running VM, for a VMM that will use `tap`.
    pub(super) fn copy_from(context: &BenchContext, model: &Vm, tap: &str) -> Outcome<Self> {
        let model_file = |name: &str| model.console_path().with_file_name(name);
        let own_file = |name: &str| context.temp_path(&format!("bare-{}-{name}", model.name()));
        let vmm_log = fs::read_text(&model_file("vmm.log"))?;

        let seed = own_file("seed.img");
        fs::copy(&model_file("seed.img"), &seed)?;
        let known_hosts = own_file("known_hosts");
        fs::copy(&model_file("known_hosts"), &known_hosts)?;

        let address = model.address().to_string();
        let model_ssh_config = model.ssh_config(Path::new("fleetbox"))?;
        let ssh_config = own_file("ssh_config");
        fs::write(&ssh_config, direct_ssh_config(&model_ssh_config, &known_hosts, &address))?;

        let disk = own_file("disk.qcow2");
        let console = own_file("console.log");
        let replacements = Replacements { disk: &disk, seed: &seed, console: &console, tap };
        let command_line = vmm_log.lines().next().unwrap_or_default();
        let arguments = rewrite_arguments(&split_command_line(command_line), &replacements);

        let name = model.name().to_owned();
        Ok(Self { arguments, disk, ssh_config, known_hosts, name, address })
    }

    /// Sets the host key that the guest's sshd must present.
    pub(super) fn expect_host_key(&self, host_key: &str) -> Outcome<()> {
        fs::write(&self.known_hosts, format!("{} {host_key}\n", self.name))
    }

    /// Creates a new disk on top of `image`, and returns the command that runs the VMM.
    pub(super) fn command(&self, image: &Path) -> Outcome<Command> {
        let Some((program, arguments)) = self.arguments.split_first() else {
            return Err(Failure::new("the VMM's log does not begin with its command line"));
        };
        let mut create_disk = process::command("qemu-img");
        create_disk.args(["create", "-q", "-f", "qcow2", "-F", "raw", "-b"]);
        create_disk.args([image, &self.disk]).arg("20G");
        process::run(&mut create_disk)?;

        let mut vmm = process::command(program);
        vmm.args(arguments).stdout(Stdio::null()).stderr(Stdio::inherit());
        Ok(vmm)
    }

    /// Boots the VM in a network namespace of its own, which needs no root. Returns the time until its first command
    /// has run.
    pub(super) fn boot_in_namespace(&self, image: &Path) -> Outcome<Duration> {
        let vmm = self.command(image)?;
        let mut unshare = process::command("unshare");
        unshare.args(["--user", "--map-root-user", "--net", "--pid", "--fork", "--kill-child"]);
        unshare.args(["sh", "-c", BOOT_SCRIPT, "sh"]);
        unshare.arg(&self.ssh_config).args([&self.name, &self.address]);
        unshare.arg(vmm.get_program()).args(vmm.get_args()).stderr(Stdio::inherit());

        let began = Instant::now();
        let output = unshare.output().map_err(Failure::context("cannot run unshare"))?;
        let took = began.elapsed();
        if output.stdout.starts_with(b"up") {
            return Ok(took);
        }
        Err(Failure::new(format!("the plain VMM ended with {}", output.status)))
    }

    /// Polls until `uname` has run in the guest over SSH.
    pub(super) fn wait_for_first_command(
        &self,
        context: &BenchContext,
        vmm: &mut VmmProcess,
    ) -> Outcome<()> {
        let began = Instant::now();
        let mut interval = POLL_INTERVAL_MIN;
        loop {
            // Only the wait for sshd's greeting has a timeout. The login has none, because a slow login that had to
            // start again would make the peer look slower than it is.
            let has_greeted = self.read_greeting().is_ok_and(|start| &start == b"SSH-");
            if has_greeted && self.run_uname().is_ok() {
                return Ok(());
            }
            if let Ok(Some(status)) = vmm.0.try_wait() {
                return Err(Failure::new(format!("plain QEMU ended with {status}")));
            }
            if began.elapsed() > BOOT_TIMEOUT {
                return Err(Failure::new("the guest of plain QEMU did not come up"));
            }
            context.sleep(interval)?;
            interval = (interval * 2).min(POLL_INTERVAL_MAX);
        }
    }

    /// Returns the first four bytes that the guest sends on its SSH port.
    fn read_greeting(&self) -> std::io::Result<[u8; 4]> {
        let mut stream = TcpStream::connect((self.address.as_str(), SSH_PORT))?;
        stream.set_read_timeout(Some(GREETING_TIMEOUT))?;
        let mut start = [0; 4];
        stream.read_exact(&mut start)?;
        Ok(start)
    }

    fn run_uname(&self) -> Outcome<()> {
        let mut ssh = process::command("ssh");
        ssh.args(["-o", "BatchMode=yes", "-F"]).arg(&self.ssh_config).args([&self.name, "uname"]);
        process::run(&mut ssh)?;
        Ok(())
    }
}

/// Splits a VMM's logged command line into arguments.
///
/// The log separates them with spaces and has no quotes. Only the kernel command line contains spaces itself, and it
/// extends to the next word that begins with a hyphen.
fn split_command_line(line: &str) -> Vec<String> {
    let mut arguments = Vec::new();
    let mut words = line.split(' ').peekable();
    while let Some(word) = words.next() {
        arguments.push(word.to_owned());
        if matches!(word, "-append" | "--cmdline")
            && let Some(first) = words.next()
        {
            let mut kernel_words = vec![first];
            while let Some(word) = words.next_if(|word| !word.starts_with('-')) {
                kernel_words.push(word);
            }
            arguments.push(kernel_words.join(" "));
        }
    }
    arguments
}

/// Applies [`rewrite_value`] to the values of each option. An option that loses all of its values is removed too.
fn rewrite_arguments(arguments: &[String], replacements: &Replacements) -> Vec<String> {
    let mut rewritten = Vec::new();
    // Each chunk is an option with its values. cloud-hypervisor's options can have several.
    for chunk in arguments.chunk_by(|_, next| !next.starts_with('-')) {
        let option = &chunk[0];
        let old_values = &chunk[1..];
        let new_values: Vec<String> =
            old_values.iter().filter_map(|value| rewrite_value(value, replacements)).collect();
        if old_values.is_empty() || !new_values.is_empty() {
            rewritten.push(option.clone());
            rewritten.extend(new_values);
        }
    }
    rewritten
}

/// Rewrites the value of a QEMU or cloud-hypervisor option. Returns `None` if only fleetbox can use it.
fn rewrite_value(value: &str, replacements: &Replacements) -> Option<String> {
    let Replacements { disk, seed, console, tap } = replacements;

    // QEMU's options.
    if value.contains("node-name=file0,") {
        return Some(replace_path(value, "filename=", disk));
    }
    if value.contains("node-name=seed0,") {
        return Some(replace_path(value, "filename=", seed));
    }
    if value.contains("id=console0,") {
        return Some(format!("file,id=console0,path={}", console.display()));
    }
    if value.contains(",id=control0,") {
        // Nothing uses the control NIC, but QEMU cannot restore a snapshot without it.
        return Some("tap,id=control0,script=no,downscript=no,vhost=off".to_owned());
    }
    if value.starts_with("tap,") || value.starts_with("dgram,") {
        return Some(format!("tap,id=net0,ifname={tap},script=no,downscript=no,vhost=off"));
    }

    // cloud-hypervisor's options.
    if value.starts_with("path=") && value.contains("id=disk0") {
        return Some(replace_path(value, "path=", disk));
    }
    if value.starts_with("path=") && value.contains("id=seed0") {
        return Some(replace_path(value, "path=", seed));
    }
    if value.starts_with("file=") {
        return Some(replace_path(value, "file=", console));
    }
    if value.starts_with("fd=[") {
        // This is a NIC. Only the main one is kept.
        if !value.contains("id=net0") {
            return None;
        }
        return Some(format!("tap={tap}{}", from_first_comma(value)));
    }

    // The sockets and pipes over which the holder controls either VMM.
    if value.contains("qmp0") || value.starts_with("fd=") {
        return None;
    }
    Some(value.to_owned())
}

/// Replaces the path after `key` in a comma-separated list of `key=value` pairs.
fn replace_path(list: &str, key: &str, path: &Path) -> String {
    let path_start = list.find(key).map_or(0, |key_start| key_start + key.len());
    let (before, rest) = list.split_at(path_start);
    format!("{before}{}{}", path.display(), from_first_comma(rest))
}

/// Returns the text from its first comma on, or nothing if it has no comma.
fn from_first_comma(text: &str) -> &str {
    text.find(',').map_or("", |comma| &text[comma..])
}

/// Changes fleetbox's SSH configuration so that it connects directly to `address`, instead of through `fleetbox proxy`.
fn direct_ssh_config(config: &str, known_hosts: &Path, address: &str) -> String {
    let mut direct = String::new();
    for line in config.lines() {
        let line = match line.split_whitespace().next() {
            Some("ProxyCommand" | "ProxyUseFdpass") => continue,
            Some("HostName") => format!("  HostName {address}"),
            Some("UserKnownHostsFile") => {
                format!("  UserKnownHostsFile \"{}\"", known_hosts.display())
            }
            _ => line.to_owned(),
        };
        direct.push_str(&line);
        direct.push('\n');
    }
    direct
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn our_files_and_fds_are_replaced_and_the_machine_is_not() {
        for (line, expected) in [
            (
                "/bin/qemu -nodefaults -append root=/dev/vda1 console=ttyS0 quiet -machine q35,hpet=off \
                 -blockdev driver=file,filename=/x/disk.qcow2,node-name=file0,discard=unmap \
                 -blockdev driver=qcow2,node-name=disk0,file=file0 -chardev stdio,id=console0,signal=off \
                 -netdev tap,id=net0,fd=10,vhost=off -chardev socket,id=qmp0,fd=11 -mon chardev=qmp0",
                "/bin/qemu|-nodefaults|-append|root=/dev/vda1 console=ttyS0 quiet|-machine|q35,hpet=off|\
                 -blockdev|driver=file,filename=/d,node-name=file0,discard=unmap|\
                 -blockdev|driver=qcow2,node-name=disk0,file=file0|-chardev|file,id=console0,path=/c|\
                 -netdev|tap,id=net0,ifname=t,script=no,downscript=no,vhost=off",
            ),
            (
                "/bin/ch --api-socket fd=11 --event-monitor fd=12 --kernel /k --cmdline console=ttyS0 root=/dev/vda1 \
                 --cpus boot=2,nested=off --disk path=/x/disk.qcow2,image_type=qcow2,id=disk0 path=/x/seed.img,readonly=on,id=seed0 \
                 --net fd=[10],mac=52:54:00:00:00:01,id=net0 --serial file=/x/c.log --console off",
                "/bin/ch|--kernel|/k|--cmdline|console=ttyS0 root=/dev/vda1|--cpus|boot=2,nested=off|--disk|\
                 path=/d,image_type=qcow2,id=disk0|path=/s,readonly=on,id=seed0|--net|\
                 tap=t,mac=52:54:00:00:00:01,id=net0|--serial|file=/c|--console|off",
            ),
        ] {
            let [disk, seed, console] = ["/d", "/s", "/c"].map(Path::new);
            let replacements = Replacements { disk, seed, console, tap: "t" };
            let rewritten = rewrite_arguments(&split_command_line(line), &replacements);
            assert_eq!(rewritten.join("|"), expected);
        }
    }

    #[test]
    fn the_configuration_leads_to_the_address() {
        let config = "Host web\n  HostName web\n  User f\n  UserKnownHostsFile \"/x\"\n  ProxyCommand fleetbox proxy web %p\n  ProxyUseFdpass yes\n";
        let expected = "Host web\n  HostName 10.0.0.1\n  User f\n  UserKnownHostsFile \"/k\"\n";
        assert_eq!(direct_ssh_config(config, Path::new("/k"), "10.0.0.1"), expected);
    }
}

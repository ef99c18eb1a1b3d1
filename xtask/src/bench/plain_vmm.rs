//! Owns what a start is compared with: a VMM alone, with the arguments and files of a fleetbox machine, on a tap made
//! by hand.

use std::io::Read;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use fleetbox::Vm;

use super::context::BenchContext;
use crate::failure::{Failure, Outcome};
use crate::process;

/// The first and the longest pause between two attempts to log in, like the library's.
const POLL_FIRST: Duration = Duration::from_millis(20);
const POLL_LAST: Duration = Duration::from_millis(250);
const GREETING_WAIT: Duration = Duration::from_secs(2);
/// The time limit of a boot; even emulated guests are faster.
const BOOT_LIMIT: Duration = Duration::from_mins(10);
const SSH_PORT: u16 = 22;

/// The tap that [`SCRIPT`] makes.
pub(super) const NAMESPACE_TAP: &str = "bare0";
/// Creates the tap, runs the given VMM on it, and waits for the first output of the guest. `$1` is the OpenSSH
/// client's configuration, `$2` the guest's name in it, `$3` its address. The login starts when the guest's sshd sends
/// its greeting, and has no time limit, so that a slow login does not have to start again.
const SCRIPT: &str = "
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

/// What is needed to run a fleetbox machine again without fleetbox.
pub(super) struct PlainVm {
    arguments: Vec<String>,
    disk: PathBuf,
    config: PathBuf,
    known_hosts: PathBuf,
    host: String,
    address: String,
}

/// A running VMM. Dropping this value ends it.
pub(super) struct VmmProcess(pub(super) Child);

impl Drop for VmmProcess {
    fn drop(&mut self) {
        // An error means that the VMM has ended already.
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

impl PlainVm {
    /// Copies the arguments and files of a running machine, for a VMM on that tap.
    pub(super) fn copy_from(stage: &BenchContext, vm: &Vm, tap: &str) -> Outcome<Self> {
        let console = vm.console_path();
        let member = console.parent().unwrap_or(&console);
        let log = member.join("vmm.log");
        let text = std::fs::read_to_string(&log).map_err(Failure::io("read", &log))?;
        let file = |what: &str| stage.file(&format!("bare-{}-{what}", vm.name()));
        let kept = |name: &str| -> Outcome<PathBuf> {
            let to = file(name);
            std::fs::copy(member.join(name), &to).map_err(Failure::io("copy", &to))?;
            Ok(to)
        };
        let (seed, known_hosts, disk) =
            (kept("seed.img")?, kept("known_hosts")?, file("disk.qcow2"));
        let (config, address) = (file("ssh_config"), vm.address().to_string());
        let text_of_config =
            direct_ssh_config(&vm.ssh_config(Path::new("fleetbox"))?, &known_hosts, &address);
        std::fs::write(&config, text_of_config).map_err(Failure::io("write", &config))?;
        let arguments = split_command_line(text.lines().next().unwrap_or_default());
        let arguments = rewrite_arguments(&arguments, [&disk, &seed, &file("console.log")], tap);
        Ok(Self { arguments, disk, config, known_hosts, host: vm.name().to_owned(), address })
    }

    /// Changes the arguments; `None` removes one.
    pub(super) fn with_arguments(mut self, change: impl Fn(&str) -> Option<String>) -> Self {
        self.arguments = self.arguments.iter().filter_map(|argument| change(argument)).collect();
        self
    }

    /// Sets the host key that the guest's sshd must have.
    pub(super) fn expect_host_key(&self, host_key: &str) -> Outcome<()> {
        std::fs::write(&self.known_hosts, format!("{} {host_key}\n", self.host))
            .map_err(Failure::io("write", &self.known_hosts))
    }

    /// The command for the VMM, with a new disk on the image.
    pub(super) fn command(&self, image: &Path) -> Outcome<Command> {
        let Some((program, arguments)) = self.arguments.split_first() else {
            return Err(Failure::new("the monitor's log does not begin with its command line"));
        };
        let mut create = process::command("qemu-img");
        create.args(["create", "-q", "-f", "qcow2", "-F", "raw", "-b"]);
        process::run(create.args([image, &self.disk]).arg("20G"))?;
        let mut vmm = process::command(program);
        vmm.args(arguments).stdout(Stdio::null()).stderr(Stdio::inherit());
        Ok(vmm)
    }

    /// Boots the machine in a network namespace of its own, which needs no root, and waits for its first output.
    pub(super) fn boot_in_namespace(&self, image: &Path) -> Outcome<Duration> {
        let vmm = self.command(image)?;
        let mut apart = process::command("unshare");
        apart.args(["--user", "--map-root-user", "--net", "--pid", "--fork", "--kill-child"]);
        apart.args(["sh", "-c", SCRIPT, "sh"]).arg(&self.config).args([&self.host, &self.address]);
        apart.arg(vmm.get_program()).args(vmm.get_args()).stderr(Stdio::inherit());
        let began = Instant::now();
        let output = apart.output().map_err(Failure::context("cannot run unshare"))?;
        let took = began.elapsed();
        if output.stdout.starts_with(b"up") {
            return Ok(took);
        }
        Err(Failure::new(format!("the bare monitor ended with {}", output.status)))
    }

    /// Waits for the machine's first output.
    pub(super) fn wait(&self, stage: &BenchContext, vmm: &mut VmmProcess) -> Outcome<()> {
        let began = Instant::now();
        let mut pause = POLL_FIRST;
        loop {
            if self.sshd_answers() && process::run(&mut self.ssh("uname")).is_ok() {
                return Ok(());
            }
            if let Ok(Some(status)) = vmm.0.try_wait() {
                return Err(Failure::new(format!("bare QEMU ended with {status}")));
            }
            if began.elapsed() > BOOT_LIMIT {
                return Err(Failure::new("the guest of bare QEMU did not come up"));
            }
            stage.pause(pause)?;
            pause = (pause * 2).min(POLL_LAST);
        }
    }

    /// Whether the guest's sshd sends its greeting.
    fn sshd_answers(&self) -> bool {
        let look = || -> std::io::Result<bool> {
            let mut stream = TcpStream::connect((self.address.as_str(), SSH_PORT))?;
            stream.set_read_timeout(Some(GREETING_WAIT))?;
            let mut word = [0; 4];
            stream.read_exact(&mut word)?;
            Ok(&word == b"SSH-")
        };
        look().unwrap_or(false)
    }

    /// The command that runs a shell command line in the guest. It has no time limit, so that a slow login does not
    /// have to start again.
    fn ssh(&self, line: &str) -> Command {
        let mut ssh = process::command("ssh");
        ssh.args(["-o", "BatchMode=yes", "-F"]);
        ssh.arg(&self.config).arg(&self.host).arg(line);
        ssh
    }
}

/// Splits a VMM's command line at its spaces. Only the kernel's command line contains spaces itself.
fn split_command_line(line: &str) -> Vec<String> {
    let mut arguments: Vec<String> = Vec::new();
    let mut in_cmdline = false;
    for word in line.split(' ') {
        in_cmdline &= !word.starts_with('-');
        match arguments.last_mut() {
            Some(cmdline) if in_cmdline => {
                cmdline.push(' ');
                cmdline.push_str(word);
            }
            last => {
                in_cmdline = last.is_some_and(|it| *it == "-append" || *it == "--cmdline");
                arguments.push(word.to_owned());
            }
        }
    }
    arguments
}

/// The arguments with another disk, seed and console and with that tap, without the options that only fleetbox can use.
fn rewrite_arguments(arguments: &[String], files: [&Path; 3], tap: &str) -> Vec<String> {
    let mut kept = Vec::new();
    for option in arguments.chunk_by(|_, next| !next.starts_with('-')) {
        let values = option[1..].iter().filter_map(|value| rewrite_value(value, files, tap));
        let values: Vec<String> = values.collect();
        if option.len() == 1 || !values.is_empty() {
            kept.push(option[0].clone());
            kept.extend(values);
        }
    }
    kept
}

/// A value of QEMU or cloud-hypervisor; `None` if it is not needed without fleetbox.
fn rewrite_value(value: &str, [disk, seed, console]: [&Path; 3], tap: &str) -> Option<String> {
    let rest = |from: usize| value[from..].find(',').map_or("", |at| &value[from + at..]);
    let file = |key: &str, path: &Path| {
        let begin = value.find(key).map_or(0, |at| at + key.len());
        format!("{}{}{}", &value[..begin], path.display(), rest(begin))
    };
    let is_drive = |id: &str| value.starts_with("path=") && value.contains(id);
    Some(match value {
        _ if value.contains("node-name=file0,") => file("filename=", disk),
        _ if value.contains("node-name=seed0,") => file("filename=", seed),
        _ if value.contains("id=console0,") => {
            format!("file,id=console0,path={}", console.display())
        }
        // A snapshot needs its control NIC on QEMU, but nothing uses it.
        _ if value.contains(",id=control0,") => {
            "tap,id=control0,script=no,downscript=no,vhost=off".to_owned()
        }
        _ if value.starts_with("fd=[") && !value.contains("id=net0") => return None,
        _ if value.starts_with("tap,") || value.starts_with("dgram,") => {
            format!("tap,id=net0,ifname={tap},script=no,downscript=no,vhost=off")
        }
        _ if is_drive("id=disk0") => file("path=", disk),
        _ if is_drive("id=seed0") => file("path=", seed),
        _ if value.starts_with("file=") => file("file=", console),
        _ if value.starts_with("fd=[") => format!("tap={tap}{}", rest(0)),
        _ if value.contains("qmp0") || value.starts_with("fd=") => return None,
        _ => value.to_owned(),
    })
}

/// The OpenSSH client's configuration, changed to a direct connection to the address.
fn direct_ssh_config(config: &str, known_hosts: &Path, address: &str) -> String {
    let changed = |line: &str| match line.split_whitespace().next() {
        Some("ProxyCommand" | "ProxyUseFdpass") => None,
        Some("HostName") => Some(format!("  HostName {address}\n")),
        Some("UserKnownHostsFile") => {
            Some(format!("  UserKnownHostsFile \"{}\"\n", known_hosts.display()))
        }
        _ => Some(format!("{line}\n")),
    };
    config.lines().filter_map(changed).collect()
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
            let files = ["/d", "/s", "/c"].map(Path::new);
            assert_eq!(
                rewrite_arguments(&split_command_line(line), files, "t").join("|"),
                expected
            );
        }
    }

    #[test]
    fn the_configuration_leads_to_the_address() {
        let config = "Host web\n  HostName web\n  User f\n  UserKnownHostsFile \"/x\"\n  ProxyCommand fleetbox proxy web %p\n  ProxyUseFdpass yes\n";
        let expected = "Host web\n  HostName 10.0.0.1\n  User f\n  UserKnownHostsFile \"/k\"\n";
        assert_eq!(direct_ssh_config(config, Path::new("/k"), "10.0.0.1"), expected);
    }
}

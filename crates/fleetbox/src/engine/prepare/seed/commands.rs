//! Owns the commands that a guest runs at each boot, after its user and its SSH keys are made. Each asks the guest what it
//! has, never which distribution it is. The network may or may not be up by then.

use serde_json::{Value, json};

use super::{MOUNT_PROGRAM, SeedSpec, network_config};
use crate::guest;
use crate::model::address;
use crate::model::vz::REBOOT_MARK;
use crate::ssh::PYTHON;

/// Turns off LLMNR, the second way in which systemd-resolved asks for short names: each other member would answer it
/// with a link-local IPv6 address, which `getent hosts` prefers to the IPv4 address of the cluster's name server. Only
/// the first boot needs the restart.
const NO_LLMNR: &str = r"dir=/etc/systemd/resolved.conf.d
systemctl is-active -q systemd-resolved && [ ! -e $dir/fleetbox.conf ] || exit 0
mkdir -p $dir && printf '[Resolve]\nLLMNR=no\n' >$dir/fleetbox.conf && systemctl restart systemd-resolved";

/// Adds the default route of IPv6 through `$0` if it is missing. Without netplan, older versions of cloud-init write `::/0`
/// as `::/64`.
const ROUTE6: &str =
    r#"[ -n "$(ip -6 route show default)" ] || ip -6 route add default via "$0" || true"#;

/// Puts `$0` in the place of the line by which cloud-init leads the guest's name to one of two loopback addresses.
/// `waiter.py` knows the mark. At each boot cloud-init writes the file again, and leaves out the space before a comment.
const OWN_NAME: &str = r#"sed -Ei '/^127\.0\.1\.1\s/d; /^127\.0\.0\.1\s+(\S+)\.fleetbox\.internal\s+\1\s*$/d; /# this machine$/d' /etc/hosts
echo "$0 # this machine" >>/etc/hosts"#;

/// Makes `$0` the machine-id, and moves the journal, whose directory has the id as its name.
const MACHINE_ID: &str = r#"old=$(cat /etc/machine-id)
[ "$old" != "$0" ] || exit 0
echo "$0" >/etc/machine-id
dbus=/var/lib/dbus/machine-id
[ ! -f $dbus ] || [ -L $dbus ] || echo "$0" >$dbus
for dir in /var/log/journal /run/log/journal; do
    [ -z "$old" ] || [ ! -d "$dir/$old" ] || mv "$dir/$old" "$dir/$0"
done
systemctl try-restart systemd-journald || true"#;

/// Masks the units that hold the boot back until a time server answers. sshd may come after them, and the guest has the
/// host's time anyway. A unit that is only stopped would start again with the next one that needs `sysinit.target`.
/// A user who tests these units keeps them with a file, which also works in a firmware boot.
const NO_TIME_WAIT: &str = r#"[ ! -e /etc/fleetbox/keep-time-wait ] && cd /etc/systemd/system || exit 0
for link in *.wants/systemd-time-wait-sync.service *.wants/chrony-wait.service; do
    unit=${link#*/}
    [ -L "$link" ] && [ ! -L "$unit" ] || continue
    systemctl -q mask --now "$unit"
    systemctl reset-failed "$unit" 2>/dev/null || true
done"#;

/// Lets a guest with a virtio console (device 3) write `$0` there as the last thing before a reboot (systemd-shutdown(8)).
const MARK_REBOOTS: &str = r#"grep -qsx 0x0003 /sys/bus/virtio/devices/*/device || exit 0
hook=/lib/systemd/system-shutdown/fleetbox
mkdir -p ${hook%/*} &&
    printf '#!/bin/sh\n[ "$1" != reboot ] || { sync; echo "%s" >/dev/hvc0; }\n' "$0" >$hook && chmod 755 $hook || true"#;

/// Trusts the certificates if cloud-init has not: before 22.1 it knows the key only as `ca-certs`, which newer versions
/// deprecate. Each line is an argument, since Linux takes none above 128 KiB.
const CERTIFICATES: &str = r#"cd /usr/local/share/ca-certificates 2>/dev/null || exit 0
for file in cloud-init-* /usr/share/ca-certificates/cloud-init-*; do [ ! -e "$file" ] || exit 0; done
printf '%s\n' "$0" "$@" >cloud-init-fleetbox.crt && update-ca-certificates"#;

/// Turns on address space randomization if only the boot was to be without it. The image's own setting still counts.
const LATE_ASLR: &str = r"read -r line </proc/cmdline
case $line in *fleetbox.aslr=late*) ;; *) exit 0 ;; esac
echo 2 >/proc/sys/kernel/randomize_va_space && /lib/systemd/systemd-sysctl --prefix=/kernel/randomize_va_space || true";

const NIC_NAMES: &str = include_str!("nic_names.sh");
const NIC_NAME_POLICY: &str = include_str!("nic_name_policy.sh");
const LOG_CRASHES: &str = concat!(
    include_str!("log_crashes.sh"),
    "log_crashes\n/lib/systemd/systemd-sysctl --prefix=/debug/exception-trace --prefix=/kernel/printk_ratelimit \
     --prefix=/kernel/hung_task_warnings || true"
);

/// The value of `bootcmd`.
pub(super) fn of(spec: &SeedSpec<'_>) -> Vec<Value> {
    let shell = |script, arguments: &[&str]| json!([&["sh", "-c", script], arguments].concat());
    let mut commands = Vec::new();
    if !spec.mounts.is_empty() {
        let mut mount = vec![MOUNT_PROGRAM];
        mount.extend(spec.mounts.iter().flat_map(|m| [m.serial.as_str(), m.path.as_str()]));
        commands.push(shell(PYTHON, &mount));
    }
    let (gateway6, network) = (address::GATEWAY6.to_string(), network_config(spec));
    let mut nics = vec![gateway6.as_str()];
    for (id, nic) in network["ethernets"].as_object().into_iter().flatten() {
        nics.extend([id, nic["match"]["macaddress"].as_str().unwrap_or_default()]);
        if !nic["mtu"].is_null() {
            commands.push(shell(NIC_NAME_POLICY, &[id]));
        }
    }
    commands.extend([
        shell(LOG_CRASHES, &[]),
        shell(NIC_NAMES, &nics),
        shell(ROUTE6, &[&gateway6]),
        shell(NO_LLMNR, &[]),
        shell(NO_TIME_WAIT, &[]),
        shell(MARK_REBOOTS, &[REBOOT_MARK]),
    ]);
    if !spec.ca_certificates.is_empty() {
        let lines: Vec<_> = spec.ca_certificates.iter().flat_map(|text| text.lines()).collect();
        commands.push(shell(CERTIFICATES, &lines));
    }
    if spec.is_labelled {
        let line = format!("{} {1}.{2} {1}", spec.address, spec.hostname, address::DOMAIN);
        commands.push(shell(OWN_NAME, &[&line]));
    }
    commands.extend(spec.machine_id.map(|id| shell(MACHINE_ID, &[id])));
    if !spec.user_data.packages.is_empty() && !spec.is_restored {
        commands.push(shell(guest::WRAP_APT, &["sh", guest::APT, "for-cloud-init"]));
    }
    commands.push(shell(LATE_ASLR, &[]));
    // cloud-init writes the host key once and does not flush it. After a power cut soon after the first boot the key would
    // be an empty file, and no sshd would start again.
    commands.push(json!(["sync"]));
    commands
}

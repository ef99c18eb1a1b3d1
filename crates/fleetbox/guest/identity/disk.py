"""Writes a VM's identity into the files of its guest, and leaves everything else in those files as it is.

The identity is the host name, the machine ID, the pinned host key and the addresses of the NICs. The *stamp* is a file
that says which identity the disk has now, so that its values can be told from those that a test has set.

The snapshot helper contains this file, and uses it when a fork starts. A boot runs it if the stamp is not the VM's own:
after a fork has lost its power early, has been booted from a snapshot's disk, or has got a new MAC address.
"""

import glob
import json
import os
import re
import subprocess
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Dict, List, Optional

    # engine/prepare/seed/identity.rs builds the stamp of a seed.
    Stamp = Dict[str, Any]

STAMP_FILE = "/var/lib/fleetbox/identity.json"
HOSTNAME_FILE = "/etc/hostname"
HOSTS_FILE = "/etc/hosts"
HOST_KEY_FILE = "/etc/ssh/ssh_host_%s_key"
MACHINE_ID_FILE = "/etc/machine-id"
DBUS_MACHINE_ID_FILE = "/var/lib/dbus/machine-id"
JOURNAL_DIRS = ["/var/log/journal/", "/run/log/journal/"]
NETWORK_FILES = [
    "/etc/netplan/*",
    "/etc/network/interfaces",
    "/etc/network/interfaces.d/*",
    "/etc/systemd/network/*",
    "/run/systemd/network/*",
    "/etc/NetworkManager/system-connections/*",
    "/run/NetworkManager/system-connections/*",
    "/etc/sysconfig/network-scripts/ifcfg-*",
    "/etc/udev/rules.d/70-persistent-net.rules",
]
# Marks the line of /etc/hosts that maps a test VM's label to its address in the cluster.
HOSTS_MARK = "# this machine"

# These patterns match the text before a MAC address that selects a NIC. Elsewhere the same address may mean another VM,
# such as a static neighbour, and must stay.
NETWORKD_MATCH_SECTION = r"^\s*\[Match\](?:(?!^\s*\[)[\s\S])*?"
# Only this setting means the address that the NIC has at the moment. The others mean its permanent address.
CURRENT_MAC_SETTING = NETWORKD_MATCH_SECTION + r"^\s*MACAddress\s*=\s*"
ANY_MAC_SETTING = "|".join(
    [
        NETWORKD_MATCH_SECTION + r"^\s*(?:Permanent)?MACAddress\s*=\s*",
        # netplan
        r"\bmatch[\"']?:(?:(?!macaddress)[\s\S])*macaddress[\s\"':]+",
        # NetworkManager, and ifcfg files
        r"^\s*(?:mac-address|HWADDR)\s*=[\s\"']*",
        # udev
        r"ATTR\{address\}==\"",
    ]
)


def read(path: str) -> str:
    # A user's file may have any encoding, and must keep its bytes.
    with open(path, encoding="utf-8", errors="surrogateescape", newline="") as file:
        return file.read()


def write(path: str, text: str, mode_if_new: int = 0o644) -> None:
    """Replaces the file as a whole, and keeps its owner, mode and SELinux label."""
    if os.path.islink(path):
        path = os.path.realpath(path)
    content = text.encode("utf-8", "surrogateescape")
    new = path + ".fleetbox"
    try:
        with open(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
            file.write(content)
            file.flush()
            # This starts writing the data without waiting for it. Otherwise XFS could store the rename long before the
            # data, and a power cut would leave an empty file.
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    except OSError as error:
        raise OSError(error.errno, error.strerror, path) from None
    try:
        old = os.stat(path)
    except FileNotFoundError:
        os.chmod(new, mode_if_new)
    else:
        os.chown(new, old.st_uid, old.st_gid)
        os.chmod(new, old.st_mode & 0o7777)
        if os.path.exists("/sys/fs/selinux/enforce"):
            os.setxattr(new, "security.selinux", os.getxattr(path, "security.selinux"))
    try:
        os.rename(new, path)
    except OSError as error:
        os.unlink(new)
        raise OSError(error.errno, error.strerror, path) from None


def load_stamp() -> "Stamp":
    """The stamp is empty in a guest that an earlier release has configured."""
    try:
        stamp = json.loads(read(STAMP_FILE))
    except (OSError, ValueError):
        return {}
    return stamp if isinstance(stamp, dict) else {}


def store_stamp(stamp: "Stamp") -> None:
    # boot.sh compares the text, so this must be the form in which the host writes it.
    write(STAMP_FILE, json.dumps(stamp, sort_keys=True, separators=(",", ":")) + "\n")


def set_host_key(private: str, public: str) -> bool:
    """Returns whether the disk had another key."""
    path = HOST_KEY_FILE % ("ecdsa" if public.startswith("ecdsa-") else "ed25519")
    if os.path.exists(path) and read(path) == private:
        return False
    write(path, private, 0o600)
    write(path + ".pub", public + "\n")
    return True


def set_names(stamp: "Stamp", hostname: str, fqdn: str, named_address: "Optional[str]") -> None:
    """Renames the guest, unless its VM has the same name as before: then a name that the guest has chosen stays."""
    is_renamed = stamp.get("hostname") != hostname
    if is_renamed:
        write(HOSTNAME_FILE, hostname + "\n")
        with open("/proc/sys/kernel/hostname", "w") as file:
            file.write(hostname)
    if is_renamed or stamp.get("named_address") != named_address:
        write(HOSTS_FILE, renamed_hosts(read(HOSTS_FILE), hostname, fqdn, named_address))
    stamp.update(hostname=hostname, fqdn=fqdn, named_address=named_address)


def renamed_hosts(hosts: str, hostname: str, fqdn: str, named_address: "Optional[str]") -> str:
    """Replaces the line of /etc/hosts that has the VM's previous name. Aliases that were added to that line stay."""
    domain = fqdn[len(hostname) :]
    lines = []
    for line in hosts.splitlines(True):
        words = line.split("#")[0].split()
        has_vm_names = len(words) >= 3 and words[1] == words[2] + domain
        # A test may list its other VMs in the same form, but not with a loopback address.
        if has_vm_names and (words[0].startswith("127.") or HOSTS_MARK in line):
            names = " ".join([fqdn, hostname, *words[3:]])
            line = "%s %s %s\n" % (named_address, names, HOSTS_MARK) if named_address else "127.0.1.1 %s\n" % names
        lines.append(line)
    return "".join(lines)


def set_machine_id(new: "Optional[str]") -> bool:
    """Returns whether the disk had another ID. journald goes on using that one until it is restarted."""
    old = read(MACHINE_ID_FILE).strip()
    if new is None or old == new:
        return False
    write(MACHINE_ID_FILE, new + "\n")
    if os.path.exists(DBUS_MACHINE_ID_FILE) and not os.path.islink(DBUS_MACHINE_ID_FILE):
        write(DBUS_MACHINE_ID_FILE, new + "\n")
    for journals in JOURNAL_DIRS:
        if old and os.path.isdir(journals + old):
            os.rename(journals + old, journals + new)
            # Until its restart journald rotates by the old name, as after a step of the clock. It would make that
            # directory again, and journalctl reads only the new one.
            os.symlink(new, journals + old)
    return True


def replace_addresses(text: str, addresses: "Dict[str, str]", macs: "Dict[str, str]", mac_setting: str) -> str:
    """Replaces IP addresses anywhere, and MAC addresses after `mac_setting`. The keys are the old values."""
    # Each kind is replaced in one pass, because one NIC's new address may be another one's old address.
    if macs:
        pattern = "(%s)(%s)\\b" % (mac_setting, "|".join(macs))
        text = re.sub(pattern, lambda found: found.group(1) + macs[found.group(2).lower()], text, flags=re.I | re.M)
    if addresses:
        wholes = [
            (r"(?<![\d.])%s(?![\d.])" if "." in old else r"(?<![\w:])%s(?![\w:])") % re.escape(old) for old in addresses
        ]
        text = re.sub("|".join(wholes), lambda found: addresses[found.group(0)], text)
    return text


def update_network_files(addresses: "Dict[str, str]", macs: "Dict[str, str]", mac_setting: str) -> "List[str]":
    """Returns the paths of the files that have changed."""
    changed = []
    for pattern in NETWORK_FILES:
        for path in filter(os.path.isfile, glob.glob(pattern)):
            old = read(path)
            new = replace_addresses(old, addresses, macs, mac_setting)
            if new != old:
                write(path, new)
                changed.append(path)
    return changed


def update_network_at_boot(stored: "Stamp", wanted: "Stamp") -> None:
    addresses: "Dict[str, str]" = {}
    macs: "Dict[str, str]" = {}
    for old, new in zip(stored["nics"], wanted["nics"]):
        addresses.update(zip(old["addresses"], new["addresses"]))
        macs.update((mac, new["macs"][0]) for mac in old["macs"])
    changed = update_network_files(addresses, macs, ANY_MAC_SETTING)
    # netplan has translated its files before any unit ran. The other programs read theirs later.
    if any(path.startswith("/etc/netplan/") for path in changed):
        # If a test has broken the configuration, that is no failure of this program.
        subprocess.run("netplan generate", shell=True, check=False)


def apply_at_boot(wanted: "Stamp", private_host_key: str) -> None:
    """Changes what differs between the two stamps. The network must not be up yet."""
    stored = load_stamp()
    try:
        if stored["host_key"] != wanted["host_key"]:
            set_host_key(private_host_key, wanted["host_key"])
        set_names(stored, wanted["hostname"], wanted["fqdn"], wanted["named_address"])
        if stored["nics"] != wanted["nics"]:
            update_network_at_boot(stored, wanted)
        is_new_machine = stored["machine_id"] != wanted["machine_id"] and set_machine_id(wanted["machine_id"])
        if is_new_machine and os.path.isdir("/run/systemd/system"):
            subprocess.run(["systemctl", "try-restart", "systemd-journald"], check=False)
        store_stamp(wanted)
    except OSError as error:
        # engine/diagnose/cause.rs looks for this text on the console.
        sys.exit("fleetbox: cannot set this VM's identity: %s" % error)

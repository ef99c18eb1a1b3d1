"""compare.py IMAGE: compares fleetbox's guests with the same image under plain QEMU and a minimal cloud-init seed.

It makes the same changes in that reference, in a booted VM and in a fork, and looks at each before and after a reboot.
It fails for every difference that docs/src/guest-differences.md does not list.
"""

import concurrent.futures
import difflib
import fnmatch
import json
import re
import shlex
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

HERE = Path(__file__).parent
PAGE = HERE.parents[3] / "docs/src/guest-differences.md"
CHANGE = "sudo sh -c " + shlex.quote((HERE / "change.sh").read_text())
STATE = "sudo python3 -c " + shlex.quote((HERE / "state.py").read_text())
BOOT_SECONDS = 900
GOLDEN_MAC = "52:54:00:0a:d5:0a"
# Evidence that change.sh has had its effect, and that state.py sees it. `None` stands for a missing item.
CHANGED = {
    "hostname": "db1",
    "content /etc/hosts": "127.0.1.1 db1.example.test db1",
    "user fleetbox": "password $6$salt$hash",
    "user alice": "2000",
    "file /etc/sudoers.d/90-cloud-init-users": None,
    "file /etc/ssh/ssh_host_rsa_key": None,
    "file /etc/ssh/ssh_host_ecdsa_key": "-r--------",
    "sysctl vm.swappiness": "7",
    "mount /srv/scratch": "noexec",
    "unit site.service": "active",
    "unit fstrim.timer": None,
}
USER_DATA = """#cloud-config
users: [{name: fleetbox, gecos: fleetbox, shell: /bin/bash, sudo: "ALL=(ALL) NOPASSWD:ALL", ssh_authorized_keys: [%s]}]
"""


def run(*words):
    return subprocess.run(words, check=True, text=True, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE).stdout


def observe(shell, reboot):
    """Returns a machine's items before and after a reboot."""
    shell("systemctl is-system-running --wait || true")
    shell(CHANGE)
    before = look(shell)
    reboot()
    return {"before": before, "after": look(shell)}


def look(shell):
    state = json.loads(shell(STATE))

    def without_identity(text):
        for name, value in state["identity"].items():
            text = re.sub(rf"\b{re.escape(value)}\b", name, text, flags=re.IGNORECASE)
        # Until its first reboot, a fork's files have the MAC address of its golden snapshot. If the page listed those
        # files for this, it would excuse any other change to them too.
        return re.sub(GOLDEN_MAC, "MAC", text, flags=re.IGNORECASE)

    return {without_identity(key): without_identity(value) for key, value in state["items"].items()}


def observe_reference(image, work):
    run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", work / "key")
    (work / "user-data").write_text(USER_DATA % json.dumps((work / "key.pub").read_text().strip()))
    (work / "meta-data").write_text("instance-id: reference\nlocal-hostname: vm\n")
    run("/usr/sbin/mkfs.vfat", "-n", "CIDATA", "-C", work / "seed", "1024")
    run("mcopy", "-i", work / "seed", work / "user-data", work / "meta-data", "::")
    raw = run("fleetbox", "image", "pull", image).split(maxsplit=1)[1].strip()
    run("qemu-img", "create", "-q", "-f", "qcow2", "-F", "raw", "-b", raw, work / "disk", "20G")
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    # Every stand-in boots with UEFI, but only the one like Fedora needs it.
    firmware = "-bios /usr/share/ovmf/OVMF.fd" if image == "fedora-like" else ""
    # It is always emulated, which works on every host. These two CPU features only make emulation slower.
    qemu = shlex.split(f"""
        qemu-system-x86_64 -machine q35 -accel tcg,thread=single -cpu max,erms=off,fsrm=off -m 1G {firmware}
        -nodefaults -display none -serial file:{work}/console -device virtio-rng-pci
        -drive file={work}/disk,if=virtio -drive file={work}/seed,if=virtio,format=raw,readonly=on
        -nic user,model=virtio-net-pci,restrict=on,ipv6=off,hostfwd=tcp:127.0.0.1:{port}-:22""")
    ssh = shlex.split(f"""
        ssh -q -F none -i {work}/key -p {port} -o ConnectTimeout=20 -o BatchMode=yes
        -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null fleetbox@127.0.0.1""")

    def wait_for_boot(previous_id):
        deadline = time.monotonic() + BOOT_SECONDS
        while time.monotonic() < deadline and vmm.poll() is None:
            # A connection to a guest that is shutting down may never end.
            probe = ["timeout", "60", *ssh, "cat /proc/sys/kernel/random/boot_id"]
            asked = subprocess.run(probe, capture_output=True, check=False)
            if asked.returncode == 0 and asked.stdout != previous_id:
                return asked.stdout
            time.sleep(2)
        sys.exit("the reference did not boot:\n" + (work / "console").read_text(errors="replace")[-3000:])

    def reboot():
        subprocess.run(["timeout", "60", *ssh, "sudo systemctl reboot"], check=False)
        wait_for_boot(first_id)

    with subprocess.Popen(qemu, stdin=subprocess.DEVNULL) as vmm:
        try:
            first_id = wait_for_boot(None)
            return observe(lambda line: run(*ssh, line), reboot)
        finally:
            vmm.kill()


def observe_in_test(image, result, *options):
    test = ["fleetbox", "test", "--strict", "--image", image, "--cpus", "1", "--memory", "1G", *options]
    # The test environment turns address randomization off, but a user's guests have it.
    run("env", "-u", "FLEETBOX_ASLR", *test, "--", sys.executable, __file__, "--inside", result)
    return json.loads(result.read_text())


def listed_patterns(heading):
    """The patterns in the first column of the table below that heading."""
    section = PAGE.read_text().split(f"\n### {heading}\n")[1].split("\n#")[0]
    cells = [line.split("|")[1] for line in section.splitlines() if line.startswith("| `")]
    return [pattern for cell in cells for pattern in re.findall("`([^`]+)`", cell)]


def differing(left, right):
    return {key for key in left.keys() | right.keys() if left.get(key) != right.get(key)}


def unlisted(title, keys, left, right, heading):
    """Describes each of these differences that the page does not list under that heading."""
    patterns = listed_patterns(heading)
    for key in sorted(keys):
        # If a file is only on one side, the entry for the file also explains its content.
        is_one_sided = key.startswith("content ") and (key in left) != (key in right)
        if not is_one_sided and not any(fnmatch.fnmatchcase(key, pattern) for pattern in patterns):
            lines = difflib.ndiff(*(side.get(key, "(missing)").splitlines() for side in (left, right)))
            yield "\n    ".join([f"{title}: {key}", *[line[:160] for line in lines if line[0] in "+-"][:8]])


def problems(machines):
    for name, states in machines.items():
        for moment, items in states.items():
            for key, part in CHANGED.items():
                if (key in items) if part is None else (part not in items.get(key, "")):
                    yield f"{name}, {moment} the reboot: the change is missing: {key} is {items.get(key)!r}"

    for moment in "before", "after":
        reference, booted, fork = (machines[name][moment] for name in ("reference", "booted", "fork"))
        title = f"reference and booted, {moment} the reboot"
        yield from unlisted(title, differing(reference, booted), reference, booted, "A VM and plain QEMU")
        title = f"booted and fork, {moment} the reboot"
        yield from unlisted(title, differing(booted, fork), booted, fork, "A fork and a booted VM")

    # A listed difference must not hide that a reboot has rewritten that item.
    natural = differing(machines["reference"]["before"], machines["reference"]["after"])
    for name in "booted", "fork":
        before, after = machines[name]["before"], machines[name]["after"]
        keys = differing(before, after) - natural
        yield from unlisted(
            f"{name}, changed by the reboot", keys, before, after, "What only fleetbox's reboot changes"
        )


def main(image):
    with tempfile.TemporaryDirectory() as directory, concurrent.futures.ThreadPoolExecutor(2) as pool:
        work = Path(directory)
        started = {
            "reference": pool.submit(observe_reference, image, work),
            "booted": pool.submit(observe_in_test, image, work / "booted", "--cold"),
            # The second member's addresses are not those of its golden snapshot.
            "fork": pool.submit(observe_in_test, image, work / "fork", "--vms", "first,vm"),
        }
        machines = {name: future.result() for name, future in started.items()}
    found = list(problems(machines))
    print(*found, f"{image}: {len(machines['fork']['after'])} items, {len(found)} unlisted differences", sep="\n")
    sys.exit(bool(found))


if __name__ == "__main__":
    if sys.argv[1] == "--inside":
        observed = observe(lambda line: run("fleetbox", "ssh", "vm", line), lambda: run("fleetbox", "restart", "vm"))
        Path(sys.argv[2]).write_text(json.dumps(observed))
    else:
        main(sys.argv[1])

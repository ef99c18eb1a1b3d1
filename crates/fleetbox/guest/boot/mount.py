# Mounts fixtures in the guest and notes them in /etc/fstab for later boots. Each fixture is on a drive of its own,
# which is found by its serial number. cloud-init runs this at each boot, with serial numbers and paths in turn as
# arguments. The helper that waits in a saved guest contains it, too. A live mount has a tag in place of a serial number.
import fcntl, glob, os, subprocess, sys

BLKFLSBUF = 0x1261  # mount.h
MODULES = "/lib/modules/$(uname -r)"
MODULES_DRIVE = "/run/fleetbox-modules/drive"
OPTIONS = "ro,nosuid,nodev"
if os.path.exists("/sys/fs/selinux/enforce"):
    # The files of a fixture have no context, and confined services could not read them. mount(8) ignores the option where
    # SELinux is off.
    OPTIONS += ",context=system_u:object_r:usr_t:s0"


def drive_of(serial):
    for path in glob.glob("/sys/block/*/serial"):
        with open(path) as file:
            if file.read().strip() == serial:
                return "/dev/" + path.split("/")[3]
    raise OSError("there is no drive " + serial)


def note_in_fstab(label, path):
    def word(text):
        # Bytes that could end a word or begin a comment are written in octal (fstab(5)).
        odd = b"\\\"'#" + bytes(range(33)) + b"\x7f"
        return b"".join(b"\\%03o" % byte if byte in odd else bytes([byte]) for byte in text)

    device = b"LABEL=" + os.fsencode(label)
    # On a starved host udev needs more than systemd's 90 s to find the drive, and the boot would end in an emergency shell.
    options = OPTIONS + ",x-systemd.device-timeout=15min,x-systemd.mount-timeout=15min"
    fields = [device, word(os.fsencode(path)), b"ext4", os.fsencode(options), b"0", b"0"]
    with open("/etc/fstab", "ab+") as file:
        file.seek(0)
        text = file.read()
        if not any(line.split()[:1] == [device] for line in text.splitlines()):
            end = b"" if text.endswith(b"\n") or not text else b"\n"
            file.write(end + b"\t".join(fields) + b"\n")


def must_run(*words):
    done = subprocess.run(words, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, check=False)
    if done.returncode != 0:
        raise OSError(done.stderr.decode(errors="replace").strip())


def mount_live(tag, path):
    os.makedirs(path, exist_ok=True)
    if not os.path.ismount(path):
        must_run("mount", "-t", "virtiofs", "-o", tag[-2:] + ",nosuid,nodev", tag, path)


def mount_fixture(serial, path):
    if path == MODULES:
        if os.path.ismount(MODULES_DRIVE):
            return
        os.makedirs(MODULES_DRIVE, exist_ok=True)
        mount_drive(serial, MODULES_DRIVE)
        if not os.path.isdir(MODULES_DRIVE + "/fleetbox"):
            # The drive has all modules, so a later boot can use it before cloud-init runs.
            note_in_fstab(serial, os.path.realpath("/lib/modules/" + os.uname().release))
        must_run("sh", "-c", KERNEL_FILES + "show_modules && use_mounted_modules")
        # Devices whose drivers are among these modules get them now.
        must_run("udevadm", "trigger", "--action=add", "--subsystem-match=pci", "--subsystem-match=virtio")
        return
    # A later boot would mount nothing on a path that has links in it (systemd.mount(5)).
    path = os.path.realpath(path)
    os.makedirs(path, exist_ok=True)
    note_in_fstab(serial, path)
    if not os.path.ismount(path):
        mount_drive(serial, path)


def mount_drive(serial, path):
    drive = drive_of(serial)
    device = os.open(drive, os.O_RDONLY)
    # The blocks that the kernel has cached of the drive may be outdated.
    fcntl.ioctl(device, BLKFLSBUF)
    os.close(device)
    must_run("mount", "-t", "ext4", "-o", OPTIONS, drive, path)


for serial, path in zip(sys.argv[1::2], sys.argv[2::2]):
    (mount_live if serial.startswith("live-") else mount_fixture)(serial, path)

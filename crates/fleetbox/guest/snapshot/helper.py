# The helper waits in a guest while the guest is saved, until the holder tells it the guest's identity. The messages are
# Ethernet frames of their own type, straight from the guest's tap device. A machine that is restored from the snapshot
# takes on a new identity; the machine that was saved keeps its own. Then the helper ends and leaves nothing behind.
#
# The helper is two processes. One does the work. The other waits for the first one's end, however that comes about,
# completes what the guest cannot do without, and tells the holder what failed.
# identity/disk.py comes before this text, and changes the guest's files. These are set before it:
# TOKEN, the token of valid messages; MAC, the MAC address of the guest's interface;
# WRITE_THROUGH, whether the monitor's files get a disk's writes only when they are flushed; UPKEEP, the pattern of the
# timers of the distributions' own maintenance, which nobody waits for; and the limits, in seconds.
import errno, fcntl, glob, json, os, re, signal, socket, struct, subprocess, sys, time

ETHERTYPE = 0x88B5
RNDADDENTROPY, RNDRESEEDCRNG = 0x40085203, 0x5207  # random(4)
TIMER_STAMPS = "/var/lib/systemd/timers/stamp-*"
# This exists once a crash test has begun. The test would take the files that maintenance writes for the workload's.
CRASH_TEST = "/run/fleetbox-crash"
RANDOM_SEED = "/var/lib/systemd/random-seed"
FREEZER = "/sys/fs/cgroup/user.slice/cgroup.freeze"
# The guest agent's commands, and its network namespace (agent/link.py).
AGENT_FREEZER = "/sys/fs/cgroup/fleetbox-agent.service/cgroup.freeze"
AGENT_NAMESPACE = "/run/fleetbox-agent/net"
SESSION_GROUPS = "/sys/fs/cgroup/user.slice/user-*.slice/session-*.scope/cgroup.procs"
JOURNAL = "/run/systemd/journal/io.systemd.journal"
JOURNALCTL = "/bin/journalctl"
# The additions to files of systemd-networkd (systemd.network(5)).
KEPT_NETWORK, KEPT_NETWORK_FILE = "/run/systemd/network/%s.d", "fleetbox.conf"
changed_configuration = []
own_machine_ids = []
enabled_timers = []
MOTD_CACHE = "/var/lib/landscape/landscape-sysinfo.cache"


def interface(mac):
    for path in glob.glob("/sys/class/net/*/address"):
        if read(path).strip().lower() == mac:
            return path.split("/")[4]
    raise OSError("no interface has the address " + mac)


def process(name, title=""):
    """The first process with that name that init started, and whose command line has the title."""
    for path in glob.glob("/proc/[0-9]*/stat"):
        try:
            pid, rest = read(path).split(" (", 1)
            comm, rest = rest.rsplit(") ", 1)
        except (OSError, ValueError):
            continue
        if comm == name and rest.split()[1] == "1" and title in read("/proc/%s/cmdline" % pid):
            return int(pid)
    return None


def quietly(*words):
    done = subprocess.run(words, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, check=False)
    return done.stdout.decode(errors="replace")


def write_through():
    disks = glob.glob("/sys/block/*/cache_type")
    # A read-only disk refuses the change.
    disks = [path for path in disks if read(path).strip() == "write back"
             and read(os.path.join(os.path.dirname(path), "ro")).strip() == "0"]
    tell(disks, "write through")
    # The first flushed write takes all earlier writes along. sync(2) does not: the kernel now believes that there is
    # nothing left to flush.
    path = "/etc/hostname.fleetbox"
    try:
        with open(path, "w") as file:
            file.write("x")
            file.flush()
            os.fsync(file.fileno())
        os.unlink(path)
    except BaseException:
        tell(disks, "write back")
        raise
    return disks


def tell(disks, how):
    for path in disks:
        with open(path, "w") as file:
            file.write(how)


# Timers that are due by the calendar would all start at once when the clock is set.
def stop_timers():
    listed = quietly("systemctl", "list-units", "--type=timer", "--state=active", "--plain",
                     "--no-legend")
    timers = [line.split()[0] for line in listed.splitlines() if line.strip()]
    enabled_timers.extend(filter(is_enabled, timers))
    quietly("systemctl", "reset-failed", *timers, "ssh.service", "sshd.service", "systemd-journald.service")
    if timers:
        jobs = [timer[:-len("timer")] + "service" for timer in timers if re.match(UPKEEP, timer)]
        quietly("systemctl", "stop", *timers, *(jobs if os.path.isdir(CRASH_TEST) else []))
    return timers


def is_enabled(timer):
    return any(os.path.lexists(wants + timer) for wants in glob.glob("/etc/systemd/system/*.wants/"))


def was_disabled(timer):
    return timer in enabled_timers and not is_enabled(timer)


def start_timers(timers):
    # The guest has been in use for seconds by now, and a test may have disabled one.
    timers = [timer for timer in timers if not was_disabled(timer)]
    if timers:
        quietly("systemctl", "start", "--no-block", *timers)
    # `systemctl disable --now` may also have run between that look and the start.
    overtaken = list(filter(was_disabled, timers))
    if overtaken:
        quietly("systemctl", "stop", "--no-block", *overtaken)


def entropy(ask):
    seed = bytes.fromhex(ask["entropy"])
    with open("/dev/urandom", "wb", buffering=0) as device:
        fcntl.ioctl(device, RNDADDENTROPY, struct.pack("ii", len(seed) * 8, len(seed)) + seed)
        try:
            fcntl.ioctl(device, RNDRESEEDCRNG)
        except OSError as error:
            # Before Linux 4.20 it is enough to add the entropy.
            if error.errno not in (errno.EINVAL, errno.ENOTTY):
                raise


def sshd_signal():
    """The signal after which connections get new host keys, if one is needed."""
    if SSHD is None:
        return None
    # Up to OpenSSH 9.7 each connection reads the keys from the files. Since then, and since sshd knows this option, it gets
    # them from the daemon.
    with open("/proc/%d/exe" % SSHD, "rb") as program:
        if b"sshdsessionpath" not in program.read().lower():
            return None

    def sockets_of(pid):
        links = set()
        for path in glob.glob("/proc/%d/fd/*" % pid):
            attempt((lambda: links.add(os.readlink(path)),))
        return {link for link in links if link.startswith("socket:")}

    # A daemon whose sockets are systemd's may lose them when it restarts. systemd starts another for the next connection.
    return signal.SIGTERM if sockets_of(SSHD) & sockets_of(1) else signal.SIGHUP


def host_key(ask):
    is_new = set_host_key(ask["host_key_private"], ask["host_key_public"])
    STAMP["host_key"] = ask["host_key_public"]
    if not is_new or SSHD_SIGNAL is None:
        return
    # This file belongs to the address space, and is empty after an exec.
    with open("/proc/%d/maps" % SSHD, "rb", buffering=0) as before:
        os.kill(SSHD, SSHD_SIGNAL)
        # Until the daemon has restarted, a connection might still see the old key.
        deadline = time.monotonic() + SSHD_S
        try:
            while os.pread(before.fileno(), 1, 0):
                if time.monotonic() > deadline:
                    raise OSError("sshd does not restart")
                time.sleep(0.001)
        except ProcessLookupError:
            pass


def sshd_listens(ask):
    """The start of a fork might not wait for a login, so sshd must listen again by its end. Its title says when it does."""
    deadline = time.monotonic() + SSHD_S
    try:
        while SSHD_SIGNAL == signal.SIGHUP and time.monotonic() < deadline:
            if "[listener]" in read("/proc/%d/cmdline" % SSHD):
                break
            time.sleep(0.005)
    except OSError:
        pass


def hostname(ask):
    set_names(STAMP, ask["hostname"], ask["fqdn"], ask.get("named_address"))


def machine_id(ask):
    if set_machine_id(ask["machine_id"]):
        own_machine_ids.append(ask["machine_id"])
        STAMP["machine_id"] = ask["machine_id"]


def stamp(ask):
    # A guest of an earlier release has no stamp, and must not get a partial one.
    if "instance_id" in STAMP:
        store_stamp(STAMP)


def link_local(mac):
    """The link-local address that the kernel makes from a MAC address (RFC 4291, appendix A)."""
    part = [int(byte, 16) for byte in mac.split(":")]
    part[0] ^= 2
    return "fe80::%x:%x:%x:%x" % (part[0] << 8 | part[1], part[2] << 8 | 0xFF,
                                  0xFE00 | part[3], part[4] << 8 | part[5])


def has_address6(address):
    try:
        with open("/proc/net/if_inet6") as file:
            words = file.read().split()
    except OSError:
        return False
    return socket.inet_pton(socket.AF_INET6, address).hex() in words


def network(ask):
    devices = [device for device in map(change_interface, ask["nics"]) if device]
    # NetworkManager never reads a profile again by itself, and may bring the old address back at any time.
    if devices and HAS_NETWORK_MANAGER:
        quietly("nmcli", "connection", "reload")
        for device in devices:
            quietly("nmcli", "device", "reapply", device)
    # networkd lets go of an interface whose MAC address its file no longer matches, and removes its routes.
    if any(path.endswith(".network") and re.search(r"^\s*MACAddress\s*=", read(path), re.M) for path in changed_configuration):
        reload_network()
        changed_configuration.clear()


def change_interface(nic):
    mac, saved_mac = nic["mac"], nic["saved_mac"]
    changes = [c for c in nic["addresses"] if c["address"] != c["saved"]]
    if mac == saved_mac and not changes:
        return
    device = interface(saved_mac)
    change_addresses(device, nic, changes)
    # Most files that name a MAC address (netplan, NetworkManager) mean the permanent one, which stays the same until
    # the next boot. The stamp keeps the earlier MAC addresses, so that the next boot can replace them.
    addresses = {change["saved"]: change["address"] for change in changes}
    changed_configuration.extend(update_network_files(addresses, {saved_mac: mac}, CURRENT_MAC_SETTING))
    for stored in STAMP.get("nics", []):
        if stored["macs"][-1] == saved_mac:
            stored["macs"] = [earlier for earlier in stored["macs"] if earlier != mac] + [mac]
            stored["addresses"] = [addresses.get(address, address) for address in stored["addresses"]]
    return device


def change_addresses(device, nic, changes):
    # The guest may have turned IPv6 off.
    changes = [c for c in changes if "." in c["saved"] or has_address6(c["saved"])]
    old_local, new_local = link_local(nic["saved_mac"]), link_local(nic["mac"])
    has_local = has_address6(old_local)
    # The kernel removes an interface's routes with its last address, so each new address comes before the old one goes.
    batch = ["link set dev %s address %s" % (device, nic["mac"])]
    for change in changes:
        options = "brd +" if "." in change["address"] else "nodad"
        batch.append("address add %s/%d %s dev %s" % (change["address"], change["prefix_length"], options, device))
        batch.append("address del %s/%d dev %s" % (change["saved"], change["prefix_length"], device))
    if has_local and old_local != new_local:
        batch.append("address add %s/64 dev %s scope link nodad" % (new_local, device))
        batch.append("address del %s/64 dev %s" % (old_local, device))
    # Without this setting, a second IPv4 address in a subnet is removed together with the first.
    promotion = "/proc/sys/net/ipv4/conf/%s/promote_secondaries" % device
    promoted_before = read(promotion)
    tell([promotion], "1")
    done = subprocess.run(["ip", "-batch", "-"], input="\n".join(batch + [""]).encode(),
                          stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, check=False)
    tell([promotion], promoted_before)
    if done.returncode != 0:
        said = done.stderr.decode(errors="replace").split("\n")[0]
        raise OSError("cannot change the addresses of %s: %s" % (device, said))


# Closes the connections whose other ends do not exist any more (sock_diag(7)).
def connections(ask):
    fellows = set(ask["fellows"])
    # A member's IPv6 address ends in the same digits.
    for network in {a["address"].rsplit(":", 1)[0] for n in ask["nics"] for a in n["addresses"] if ":" in a["address"]}:
        fellows.update([network + ":" + fellow.rsplit(".", 1)[1] for fellow in ask["fellows"]])
    netlink = sock_diag()
    for family in (socket.AF_INET, socket.AF_INET6):
        for entry in sockets(netlink, family):
            there = socket.inet_ntop(family, entry[24:40] if family == socket.AF_INET6 else entry[24:28])
            there = there[7:] if there.startswith("::ffff:") else there
            if there.startswith("127.") or there in ("::1", "0.0.0.0", "::") or there in fellows:
                continue
            destroy(netlink, family, entry)


def sock_diag():
    return socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 4)


def sockets(netlink, family):
    """All TCP sockets that do not listen, as struct inet_diag_msg."""
    states = 0xFFF & ~(1 << 10) & ~(1 << 7)
    request = struct.pack("=BBBBI", family, socket.IPPROTO_TCP, 0, 0, states) + bytes(48)
    netlink.send(struct.pack("=IHHII", 16 + len(request), 20, 0x301, 1, 0) + request)
    found = []
    while True:
        data = netlink.recv(65536)
        while data:
            length, kind = struct.unpack_from("=IH", data)
            if kind == 3:
                return found
            if kind == 2:
                raise OSError("sockets cannot be listed")
            found.append(data[16:length])
            data = data[(length + 3) & ~3:]


def destroy(netlink, family, entry):
    request = struct.pack("=BBBBI", family, socket.IPPROTO_TCP, 0, 0, 0xFFF) + entry[4:52]
    netlink.send(struct.pack("=IHHII", 16 + len(request), 21, 5, 2, 0) + request)
    code = -struct.unpack_from("=i", netlink.recv(65536), 16)[0]
    if code not in (0, errno.ENOENT):
        raise OSError(code, os.strerror(code))


def attempt(steps, *arguments):
    """Runs all steps, and returns the errors of those that failed."""
    failed = {}
    for step in steps:
        try:
            step(*arguments)
        except Exception as error:
            # All errors together must fit into one frame.
            failed[step.__name__] = (str(error) or type(error).__name__)[:100]
    return failed


def become(ask):
    steps = (entropy, host_key, hostname, machine_id, network, connections, stamp, sshd_listens)
    return {"failed": attempt(steps, ask)}


def set_clock(ask):
    now_ns = ask["now_ns"]
    if hasattr(time, "clock_settime_ns"):
        time.clock_settime_ns(time.CLOCK_REALTIME, now_ns)
    else:
        time.clock_settime(time.CLOCK_REALTIME, now_ns / 1e9)
    # On Ubuntu, a login first runs a large Python program if this cache is a minute old.
    attempt((lambda: os.utime(MOTD_CACHE),))
    return {"now_ns": int(time.time() * 1e9)}


def processors():
    """The busy time and the total time of all processors, in ticks (proc(5))."""
    ticks = [int(word) for word in read("/proc/stat").split("\n", 1)[0].split()[1:9]]
    return sum(ticks) - ticks[3] - ticks[4], sum(ticks)


def rest():
    """Waits until the first callers are served. With emulation, tidying up costs as much as a login, and many
    machines that are restored at once have few processors to do both."""
    deadline = time.monotonic() + TIDY_S
    count = os.sysconf("SC_NPROCESSORS_ONLN")
    while time.monotonic() < deadline:
        busy, there = processors()
        time.sleep(0.25)
        now_busy, now_there = processors()
        if (now_busy - busy) * count <= (now_there - there) * 0.2:
            return


def listens(path):
    with socket.socket(socket.AF_UNIX) as asking:
        return asking.connect_ex(path) == 0


def settle(path):
    """Waits until earlier callers have their answers (systemd's `io.systemd.Journal.Synchronize`)."""
    with socket.socket(socket.AF_UNIX) as asking:
        asking.settimeout(JOURNAL_ANSWER_S)
        try:
            asking.connect(path)
            asking.sendall(b'{"method":"io.systemd.Journal.Synchronize"}\0')
            asking.recv(4096)
        except OSError:
            pass


def hold_back_journalctl():
    """Takes a write lease on journalctl's file (fcntl(2)), so that each start of it waits until the returned file is closed.
    Returns None if there is no lease to be had, as while `journalctl --follow` runs."""
    # The kernel announces each waiting process with this signal.
    signal.signal(signal.SIGIO, lambda *_: None)
    deadline = time.monotonic() + LEASE_S
    while os.path.exists(JOURNALCTL) and time.monotonic() < deadline:
        program = open(JOURNALCTL, "rb")
        try:
            fcntl.fcntl(program, fcntl.F_SETLEASE, fcntl.F_WRLCK)
            return program
        except OSError as error:
            program.close()
            if error.errno != errno.EAGAIN:
                break
        time.sleep(0.005)
    return None


def journal():
    """Ends the journal daemon, which knows the old machine-id. systemd restarts it, and no log is lost. journalctl(1)
    would get no answer meanwhile, so it is held back."""
    # The daemon may be another one than when the machine was saved.
    daemon = process("systemd-journal")
    if daemon is None:
        return
    # A quick chain of forks leaves one helper for each generation. Each would restart the daemon.
    if own_machine_ids and read("/etc/machine-id").strip() not in own_machine_ids:
        return
    if not (os.path.exists(FREEZER) and os.path.exists(JOURNAL)):
        os.kill(daemon, signal.SIGTERM)
        return
    # Other processes wait for this one, so it runs with normal priority.
    os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
    lease = hold_back_journalctl()
    if lease is None:
        # This is the last resort, because a freeze makes calls such as epoll_wait(2) fail with EINTR.
        tell(freezers(), "1")
    try:
        settle(JOURNAL)
        os.kill(daemon, signal.SIGTERM)
        deadline = time.monotonic() + JOURNAL_S
        while os.path.exists("/proc/%d" % daemon) or not listens(JOURNAL):
            if time.monotonic() > deadline:
                break
            time.sleep(0.005)
        # The new daemon listens before it renames the old one's file, which journalctl would miss meanwhile.
        settle(JOURNAL)
    finally:
        if lease is None:
            thaw()
        else:
            lease.close()


def freezers():
    return list(filter(os.path.exists, (FREEZER, AGENT_FREEZER)))


def thaw():
    tell(freezers(), "0")


def random_seed():
    if os.path.exists(RANDOM_SEED):
        with open(RANDOM_SEED, "wb") as file:
            file.write(os.urandom(512))


def reload_network():
    """Tells systemd-networkd the new address, which the interface has already. Without KeepConfiguration= networkd
    would remove the address for a moment, because it compares the broadcast address, too (systemd.network(5))."""
    # networkd takes the removed KeepConfiguration= of an earlier restore for a change. So a reload that is not needed
    # would cost the fork of a fork its address for a moment.
    if not changed_configuration or not os.path.isdir("/run/systemd/netif"):
        return
    changed = [os.path.basename(path) for path in changed_configuration]
    for name in [name for name in changed if name.endswith(".network")]:
        directory = KEPT_NETWORK % name
        os.makedirs(directory, exist_ok=True)
        write(os.path.join(directory, KEPT_NETWORK_FILE), "[Network]\nKeepConfiguration=static\n", 0o644)
    try:
        quietly("networkctl", "reload")
    finally:
        forget_kept_network()


def forget_kept_network():
    for directory in glob.glob(KEPT_NETWORK % "*"):
        path = os.path.join(directory, KEPT_NETWORK_FILE)
        if os.path.exists(path):
            os.unlink(path)
        try:
            os.rmdir(directory)
        except OSError:
            # The image has files of its own there.
            pass


def mount(ask):
    try:
        mount_fixture(ask["serial"], os.fsdecode(bytes.fromhex(ask["path"])))
    except Exception as error:
        return {"failed": str(error)}
    return {"failed": None}


def join_session() -> None:
    """Moves this process into the group of an SSH login, for keep_session. What the agent starts is in none."""
    if "/session-" in read("/proc/self/cgroup"):
        return
    for group in glob.glob(SESSION_GROUPS):
        if any(read("/proc/%s/comm" % pid).startswith("sshd") for pid in read(group).split()):
            tell([group], "0")
            return


def keep_session():
    """Stays in the login's group until the waiter ends. Ten seconds after a user's last session systemd
    ends that user's manager, and each restored machine's first login would wait for a new one."""
    ends, held_open = os.pipe()
    if os.fork() == 0:
        os.close(held_open)
        os.read(ends, 1)
        os._exit(0)
    os.close(ends)


def do(what, ask):
    known = {"become": become, "clock": set_clock, "mount": mount}
    return known[what](ask) if what in known else {}


def questions(line):
    """The questions of the holder, each with its number, until none comes for the line's time limit."""
    while True:
        try:
            frame = line.recv(65536)
        except socket.timeout:
            return
        try:
            said = json.loads(frame.rstrip(b"\0").decode())
            token, number, ask = said["token"], said["number"], said["ask"]
            what = ask["what"]
        except (ValueError, KeyError, TypeError):
            continue
        if token == TOKEN:
            yield number, what, ask


def reply(line, number, answer):
    said = {"token": TOKEN, "answers": number, "answer": answer}
    line.sendto(json.dumps(said).encode(), (INTERFACE, ETHERTYPE, 0, 0, b"\xff" * 6))


def serve(line, disks):
    """Does what the holder asks, until it needs the helper no more. Returns whether this is a restored machine."""
    last, answer = None, None
    for number, what, ask in questions(line):
        tell(disks, "write back")
        if number != last:
            answer = do(what, ask)
            last = number
        reply(line, number, answer)
        if what in ("stay", "end"):
            return what == "end"
    # This is the machine that was saved, and its holder is gone.
    return False


def work(line, timers, disks):
    """The whole work of the helper. Returns what failed."""
    def idle_priority():
        # The guest's users come first.
        os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))

    def stamps():
        for stamp in glob.glob(TIMER_STAMPS):
            os.utime(stamp)

    def needed_timers():
        start_timers([timer for timer in timers if not re.match(UPKEEP, timer)])

    def upkeep_timers():
        if not os.path.isdir(CRASH_TEST):
            start_timers([timer for timer in timers if re.match(UPKEEP, timer)])

    is_restored = serve(line, disks)
    # Only what a restored machine can do without for a moment comes after it is idle.
    tidying = (rest, journal, random_seed, reload_network) if is_restored else ()
    tell(disks, "write back")
    return attempt((idle_priority, stamps, needed_timers, *tidying, upkeep_timers))


def understudy(timers, disks):
    """Starts a shell that completes the work if both processes end early, as they do if a test kills every Python."""
    script = """read -r _ && exit
    for freezer in $1; do printf 0 >"$freezer"; done
    for disk in $2; do printf 'write back' >"$disk"; done
    shift 2
    systemctl start --no-block "$@"
    systemctl try-restart systemd-journald
    networkctl reload
    logger -p warning -t fleetbox 'the helper of a snapshot was killed; its timers are started again'"""
    return subprocess.Popen(["sh", "-c", script, "sh", " ".join(freezers()), " ".join(disks), *timers],
                            stdin=subprocess.PIPE)


def guard(line, timers, disks):
    """Lets another process do the work, and completes it if that process ends early."""
    shell = understudy(timers, disks)
    told, tells = os.pipe()
    worker = os.fork()
    if worker == 0:
        os.close(told)
        try:
            os.write(tells, json.dumps(work(line, timers, disks)).encode())
            os._exit(0)
        except BaseException as error:
            os.write(tells, json.dumps({"helper": repr(error)[:100]}).encode())
            os._exit(1)
    os.close(tells)
    attempt((lambda: tell(["/proc/self/oom_score_adj"], "-1000"),))
    with open(told, "rb") as notes:
        failed = json.loads(notes.read() or b"{}")
    status = os.waitpid(worker, 0)[1]
    if status != 0:
        signal_number = os.WTERMSIG(status) if os.WIFSIGNALED(status) else None

        def cache_mode():
            tell(disks, "write back")

        def all_timers():
            start_timers(timers)

        failed.setdefault("helper", "it was ended by signal %s" % signal_number)
        failed.update(attempt((thaw, forget_kept_network, cache_mode, all_timers)))
    shell.communicate(b"\n")
    line.settimeout(REPORT_S)
    for number, what, _ in questions(line):
        reply(line, number, {"failed": failed} if what == "done" else {})


def open_line():
    """Returns the socket for the holder's frames, and its interface. The control NIC works whatever a test has done."""
    def bound(name):
        line = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(ETHERTYPE))
        line.bind((name, ETHERTYPE))
        return line, name

    if not os.path.ismount(AGENT_NAMESPACE):
        return bound(interface(MAC))
    import ctypes
    setns = ctypes.CDLL(None).setns
    with open("/proc/self/ns/net") as normal, open(AGENT_NAMESPACE) as hidden:
        setns(hidden.fileno(), 0)
        try:
            return bound("control")
        finally:
            setns(normal.fileno(), 0)


# From here on the program runs.
# Others must be able to read what it makes, whatever the login's umask is.
os.umask(0o022)
STAMP = load_stamp()
SSHD = process("sshd", "[listener]")
SSHD_SIGNAL = sshd_signal()
HAS_NETWORK_MANAGER = os.path.isdir("/run/NetworkManager") and process("NetworkManager")
line, INTERFACE = open_line()
line.settimeout(PATIENCE_S)
timers = stop_timers()
try:
    disks = write_through() if WRITE_THROUGH else []
except BaseException:
    # A disk that is full or fails must not change the guest for ever.
    start_timers(timers)
    raise
try:
    # This makes the kernel load the modules that it needs.
    for family in (socket.AF_INET, socket.AF_INET6):
        sockets(sock_diag(), family)
except OSError:
    pass
# The host ends its login as soon as the helper waits. If this fails, a fork's first login is only slower.
attempt((join_session,))
if os.fork():
    print("waits", flush=True)
    os._exit(0)
os.setsid()
nothing = os.open("/dev/null", os.O_RDWR)
for number in (0, 1, 2):
    os.dup2(nothing, number)
keep_session()
try:
    # Leaves the login's control group, because some systems kill all processes that are left in it.
    write_to = os.open("/sys/fs/cgroup/cgroup.procs", os.O_WRONLY)
    os.write(write_to, b"0")
    os.close(write_to)
except OSError:
    pass
guard(line, timers, disks)

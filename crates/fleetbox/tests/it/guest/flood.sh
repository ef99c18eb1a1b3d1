# shellcheck shell=sh
# Uses up the log limits of journald and the kernel, and then lets a unit and a process fail.
systemd-run -q --wait --unit logged false || true

mkdir -p /run/systemd/journald.conf.d
printf '[Journal]\nRateLimitIntervalSec=1h\nRateLimitBurst=1\n' >/run/systemd/journald.conf.d/limit.conf
systemctl restart systemd-journald
# journald multiplies the burst by up to six, depending on the free space.
for unit in one two three four five six suppressed; do
    systemd-run -q --wait --unit $unit false || true
done

# As on Ubuntu, the console shows no segfault.
dmesg -n 4
python3 - <<'END'
import ctypes, os
log = os.open("/dev/kmsg", os.O_WRONLY)
for number in range(10000):
    os.write(log, b"<6>harmless line %d\n" % number)
for name in [b"expected"] * 12 + [b"last-crash"]:
    if os.fork() == 0:
        os.write(os.open("/proc/self/comm", os.O_WRONLY), name)
        ctypes.string_at(0)
    os.wait()
END

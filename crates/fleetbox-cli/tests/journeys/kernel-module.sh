# shellcheck shell=bash disable=SC2016 source-path=SCRIPTDIR
# Correct and broken modules for the image's own kernel.
. "$(dirname "$0")/modules.sh"

exits 0 example
prints 'hello, developer'
is_quiet
KCFLAGS=-DBROKEN exits 4 example
prints 'Redzone overwritten' '[greeting]'

build replacement loop 'BUG()'
# The kernel's report must fail the run by itself, so this hides the death of modprobe.
exits 4 run --modules replacement --command-timeout 3m 'modprobe loop || true'
prints 'kernel BUG at' replacement/loop.c

exits 0 run --modules replacement --kernel-args 'virtio-blk.queue_depth=8 modules_load=dummy' 'set -e
    grep -x 8 /sys/module/virtio_blk/parameters/queue_depth
    grep ^dummy /proc/modules
    ln -s /usr/src /lib/modules/$(uname -r)/build'
prints 'no module from'

# The kernel refuses this module for its unknown symbol, so none of it runs.
KBUILD_MODPOST_WARN=1 build refused acme 'extern void acme_missing(void); acme_missing()'
exits 0 run --modules refused '! modprobe acme'
prints 'no module from'

# The runner forks its guest, but a rebuilt module must replace the one in that snapshot.
printf '#!/bin/sh\nmodprobe acme && dmesg | grep acme:\n' >load
chmod +x load
for version in first second; do
    build rebuilt acme "pr_info(\"acme: $version\\n\")"
    exits 0 fleetbox runner -n --sudo "${lean[@]}" --modules rebuilt ./load
    prints "acme: $version"
done

build odd acme 'pr_err("acme: the ring is inconsistent\n"); dump_stack()'
# A remote engine has to fit the uploaded module to its own copy of the image.
exits 4 "$JOURNEYS/../../../../scripts/served" "$(command -v fleetbox)" \
    fleetbox run -n -u root "${lean[@]}" --modules odd --strict-health modprobe acme
prints 'a kernel report: acme: the ring is inconsistent'
exits 4 fleetbox test "${lean[@]}" --cold --modules odd -- sh -ec '
    objcopy --remove-section .note.gnu.build-id odd/acme.ko
    fleetbox restart vm
    fleetbox exec -u root vm modprobe acme'
prints 'odd/acme.ko was rebuilt' 'is older than' 'a strict test would fail'

# An exception without a table of handlers is a triple fault, which resets the machine without a word.
if [ "$(uname -m)" = x86_64 ]; then
    build reset acme 'static const char empty[10]; asm volatile("cli; lidt %0; int3" : : "m"(empty))'
    exits 4 fleetbox test "${lean[@]}" --cold --strict --modules reset -- bash -ec '
        reset_by() {
            boot=$(fleetbox exec vm cat /proc/sys/kernel/random/boot_id)
            fleetbox exec -u root vm -- sh -c "(sleep 1; $1) >/dev/null 2>&1 &"
            fleetbox wait vm --timeout 5m --command "! grep $boot /proc/sys/kernel/random/boot_id"
        }
        fleetbox fault reset vm
        reset_by "echo b >/proc/sysrq-trigger"
        FLEETBOX_STRICT=1 fleetbox health vm && echo "deliberate resets pass"
        reset_by "modprobe acme"'
    prints 'deliberate resets pass' 'vm: an unexpected reset'
fi

build hang acme 'msleep_interruptible(3600000)'
exits 124 run --modules hang --command-timeout 20s modprobe acme
prints msleep_interruptible '[acme]'
exits 124 fleetbox test "${lean[@]}" --cold --modules hang --test-timeout 20s -- fleetbox exec -u root vm modprobe acme
page_shows msleep_interruptible+ '[acme]'

exits 124 run --command-timeout 20s 'ip rule add blackhole; sleep 1h'
prints 'alive but unreachable' 'allow TCP port 22 from'

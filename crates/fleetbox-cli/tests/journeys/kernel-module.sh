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

# The kernel refuses this module for its unknown symbol, so none of it runs.
KBUILD_MODPOST_WARN=1 build refused acme 'extern void acme_missing(void); acme_missing()'
exits 0 run --modules refused '! modprobe acme'
prints 'no module from'

# An exception without a table of handlers is a triple fault, which resets the machine without a word.
if [ "$(uname -m)" = x86_64 ]; then
    build reset acme 'static const char empty[10]; asm volatile("cli; lidt %0; int3" : : "m"(empty))'
    exits 4 fleetbox test "${lean[@]}" --cold --strict --modules reset -- bash -ec '
        boot=$(fleetbox exec vm cat /proc/sys/kernel/random/boot_id)
        fleetbox exec -u root vm -- sh -c "(sleep 1; modprobe acme) >/dev/null 2>&1 &"
        fleetbox wait vm --timeout 5m --command "! grep $boot /proc/sys/kernel/random/boot_id"'
    prints 'vm: an unexpected reset'
fi

build hang acme 'msleep_interruptible(3600000)'
exits 124 run --modules hang --command-timeout 20s modprobe acme
prints msleep_interruptible '[acme]'

# shellcheck shell=bash disable=SC2016 source-path=SCRIPTDIR
# Variations on kernel-module.sh. The argument names one of these functions.
. "$(dirname "$0")/modules.sh"

package=$TEST_MODULE_KIT/image.deb

reports() {
    exits 4 run --strict-health 'echo "<4>WARNING: lock held when returning to user space!" >/dev/kmsg'
    exits 0 run --strict-health 'echo "BUG: only output"; echo "testing BUG: 12" | tee /dev/kmsg /dev/console; echo t >/proc/sysrq-trigger'
    is_quiet

    build early virtio_rng 'WARN_ON(1)'
    exits 4 run --kernel "$package" --modules early --strict-health true
    prints early/virtio_rng.c
    exits 4 fleetbox test "${lean[@]}" --modules early --strict -- fleetbox exec vm true
    prints early/virtio_rng.c

    build slab acme 'char *p = kmalloc(32, GFP_KERNEL); OPTIMIZER_HIDE_VAR(p); WRITE_ONCE(p[32], 1); kfree(p)'
    exits 4 fleetbox test "${lean[@]}" --cold --modules slab --kernel-args slub_debug=FZP -- sh -ec '
        fleetbox exec -u root vm -- sh -c "modprobe acme && touch /run/first && reboot" || true
        fleetbox wait vm --command "test ! -e /run/first"'
    prints 'Redzone overwritten'

    build flood acme 'int n; for (n = 0; n < 10000; n++) { WARN_ON(1); cond_resched(); }'
    exits 4 run --modules flood --kernel-args log_buf_len=64M --strict-health --allow-health flood/acme.c \
        'dmesg -n 1; modprobe acme; echo "<2>kernel BUG at last.c:1!" >/dev/kmsg'
    prints last.c
    [ "$(grep -c '^  run-' output)" = 1 ] || fail 'the allowed traces are reported'
}

quiet_console() {
    build noisy acme 'pr_err("acme: odd\n"); dump_stack()'
    exits 4 run --modules noisy --strict-health 'dmesg -n 1; modprobe acme; dmesg --clear'
    prints 'acme: odd'
    quiet=(fleetbox test "${lean[@]}" --cold --modules noisy --kernel-args quiet --strict -- sh -ec)
    exits 4 "${quiet[@]}" 'fleetbox exec -u root vm modprobe acme; fleetbox fault power-cut vm'
    prints 'acme: odd'
    exits 4 "${quiet[@]}" '
        fleetbox exec -u root vm -- sh -c "modprobe acme && touch /run/first && reboot" || true
        fleetbox wait vm --command "test ! -e /run/first"'
    prints 'its reports are lost'
    build calm acme ''
    exits 0 fleetbox test "${lean[@]}" --cold --modules calm --kernel-args quiet --strict -- \
        sh -ec 'fleetbox exec -u root vm modprobe acme; fleetbox restart vm'
    is_quiet
}

builds() {
    build new dummy 'pr_info("new\n")'
    build old dummy 'pr_info("old\n")'
    exits 255 run --modules . true
    prints new/dummy.ko old/dummy.ko 'different builds'
    exits 0 run --kernel "$package" --modules new --fixture old:/old --strict-health \
        'modprobe dummy && rmmod dummy && insmod /old/dummy.ko && ln -s /usr/src /lib/modules/$(uname -r)/build'
    is_quiet

    exits 0 run --modules new --fixture old:/old 'insmod /old/dummy.ko && rmmod dummy'
    prints 'no module from'
    # On a remote host, the engine fits the uploaded modules to the image.
    exits 0 "$JOURNEYS/../../../../scripts/served" "$(command -v fleetbox)" \
        fleetbox run -n -u root "${lean[@]}" --modules new --strict-health 'modprobe -a dummy veth && dmesg | grep "] new"'
    is_quiet

    objcopy --remove-section .note.gnu.build-id old/dummy.ko dummy.ko
    xz --check=crc32 dummy.ko
    exits 0 run --modules dummy.ko.xz --strict-health 'depmod && modprobe dummy && dmesg | grep "] old"'
    is_quiet

    # A signed module of the kernel's own tree leaves no taint.
    dpkg -x "$package" stock
    signed=$(find stock -name veth.ko)
    exits 0 run --modules "$signed" --strict-health 'modprobe veth && rmmod veth'
    is_quiet
    exits 5 fleetbox test "${lean[@]}" --cold --modules "$signed" --strict -- fleetbox exec vm true
    prints 'no module from'

    # The image's initrd has its own copy of this driver.
    build disk virtio_blk ''
    run -q 'cat /boot/initrd.img-*' >initrd
    exits 4 run --initrd initrd --modules disk true
    prints "the boot loaded the image's" disk/virtio_blk.ko
}

restart() {
    vm=restart$$x
    trap 'fleetbox rm --yes $vm; fleetbox snapshot rm $vm' EXIT
    build driver acme 'pr_info("acme: first\n")'
    fleetbox up $vm "${lean[@]}" --kernel "$package" --modules driver
    build driver acme 'pr_info("acme: second\n")'
    exits 0 fleetbox restart $vm
    prints 'driver/acme.ko was rebuilt'
    fleetbox exec -u root $vm modprobe acme
    fleetbox snapshot save $vm $vm
    exits 4 fleetbox health $vm
    prints 'is older than'

    # What the guest installs, as DKMS does, survives a start with new modules.
    build other other ''
    fleetbox cp other/other.ko $vm:/tmp/
    fleetbox ssh $vm 'sudo install -Dm644 /tmp/other.ko /lib/modules/$(uname -r)/updates/dkms/other.ko && sudo depmod'
    fleetbox down $vm
    fleetbox up $vm
    exits 0 fleetbox ssh $vm 'sudo modprobe -a acme other && sudo dmesg | grep "acme: second"'
    exits 0 fleetbox health $vm

    exits 4 fleetbox test "${lean[@]}" --cold --modules driver -- sh -ec '
        objcopy --remove-section .note.gnu.build-id driver/acme.ko
        fleetbox exec -u root vm modprobe acme
        fleetbox down vm'
    prints 'is older than'
}

hangs() {
    build hang acme 'msleep_interruptible(3600000)'
    exits 124 fleetbox test "${lean[@]}" --cold --modules hang --test-timeout 20s -- fleetbox exec -u root vm modprobe acme
    page_shows msleep_interruptible+ '[acme]'

    exits 124 run --command-timeout 20s 'ip rule add blackhole; sleep 1h'
    prints 'alive but unreachable' 'allow TCP port 22 from'

    build blocked acme 'msleep(3600000)'
    exits 124 fleetbox test "${lean[@]}" --modules blocked --test-timeout 20s -- fleetbox exec -u root vm modprobe acme
    page_shows msleep+ '[acme]'
    build spin acme 'for (;;) cond_resched()'
    exits 124 fleetbox run -n -u root --image debian-12-small --lean --cpus 2 --modules spin --command-timeout 20s modprobe acme
    prints '[acme]'

    FLEETBOX_NETWORK=switch exits 124 run --command-timeout 20s 'ip rule add blackhole; sleep 1h'
    prints 'alive but unreachable'
    exits 124 run --command-timeout 20s 'ip link set eth0 down; sleep 1h'
    prints 'its NIC is down'
}

unused_modules() {
    build replacement loop 'BUG()'
    exits 0 run --modules replacement --kernel-args 'virtio-blk.queue_depth=8 modules_load=dummy' 'set -e
        grep -x 8 /sys/module/virtio_blk/parameters/queue_depth
        grep ^dummy /proc/modules
        ln -s /usr/src /lib/modules/$(uname -r)/build'
    prints 'no module from'
}

rebuilt_modules() {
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
}

deliberate_resets() {
    exits 0 fleetbox test "${lean[@]}" --cold --strict -- bash -ec '
        fleetbox fault reset vm
        boot=$(fleetbox exec vm cat /proc/sys/kernel/random/boot_id)
        fleetbox exec -u root vm -- sh -c "(sleep 1; echo b >/proc/sysrq-trigger) >/dev/null 2>&1 &"
        fleetbox wait vm --timeout 5m --command "! grep $boot /proc/sys/kernel/random/boot_id"'
}

cold_start() {
    # systemd loads this module long before cloud-init runs.
    build replacement loop 'BUG()'
    exits 4 fleetbox run -n -u root "${small[@]}" --cold --modules replacement --command-timeout 3m modprobe loop
    prints 'kernel BUG at' replacement/loop.c
}

warm_start() {
    build driver loop 'BUG()'
    exits 4 fleetbox run -n -u root "${small[@]}" --kernel "$package" --modules driver --command-timeout 3m modprobe loop
    prints driver/loop.c
    build listed dummy 'pr_info("mine\n")'
    exits 0 fleetbox test "${lean[@]}" --modules listed --kernel-args modules_load=dummy --strict -- \
        fleetbox ssh vm 'sudo dmesg | grep "] mine"'
}

dkms() {
    build driver acme ''
    cp -r "$JOURNEYS/../../../../examples/kernel-module" greeting-1
    printf '%s\n' PACKAGE_NAME=greeting PACKAGE_VERSION=1 'BUILT_MODULE_NAME[0]=greeting' 'DEST_MODULE_LOCATION[0]=/updates' \
        >greeting-1/dkms.conf
    exits 0 fleetbox run -n -u root --image debian-12-tools --memory 1G --lean --kernel "$package" --modules driver \
        --fixture greeting-1:/usr/src/greeting-1 --strict-health 'dkms install greeting/1 && modprobe -a greeting acme && cat /proc/greeting'
    prints 'hello, world'
}

"$1"

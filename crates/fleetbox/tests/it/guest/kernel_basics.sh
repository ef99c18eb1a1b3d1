#!/bin/sh
# Prints what kernel tests rely on. A lean guest, and a guest with a custom kernel, must print the same as a stock one.
export PATH="$PATH:/usr/sbin" LC_ALL=C
exec 2>&1

stat -c '%n %a %G %t:%T' /dev/fuse /dev/net/tun /dev/loop-control /dev/mapper/control /dev/vda
readlink /dev/core /run/shm
for path in /dev/hugepages /dev/mqueue /dev/pts /dev/shm /sys/fs/bpf /sys/fs/cgroup /sys/fs/pstore \
    /sys/kernel/config /sys/kernel/debug /sys/kernel/security /sys/kernel/tracing; do
    findmnt -no TARGET,FSTYPE "$path"
done
findmnt -no FS-OPTIONS /sys/fs/cgroup
ls /proc/sys/fs/binfmt_misc/register
grep -x CONFIG_BPF=y "/boot/config-$(uname -r)"
sudo sysctl debug.exception-trace fs.file-max fs.protected_regular kernel.pid_max kernel.printk_devkmsg net.unix.max_dgram_qlen
awk '/open files/ { print "many files:", ($5 > 500000) }' /proc/self/limits

# Each of these loads its module by opening a device node.
true </dev/fuse && echo 'a user opens /dev/fuse'
sudo ip tuntap add basics mode tun && sudo ip link delete basics && echo 'tun works'
sudo losetup --find >/dev/null && echo 'loop works'

group=/sys/fs/cgroup/basics
sudo mkdir $group && ls $group/memory.max $group/pids.max && sudo rmdir $group

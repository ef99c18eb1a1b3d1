# shellcheck shell=sh
# Prints the records of /dev/kmsg, which still has those that `dmesg --clear` hides. dd ends with EAGAIN after the last.
# Any other end, as when a flood overtakes it, leaves dmesg.
print_kernel_log() {
    dd if=/dev/kmsg iflag=nonblock bs=8192 2>&1 |
        awk '/^[0-9]+,/ { print; next } /temporarily unavailable/ { is_whole = 1 } END { exit !is_whole }' ||
        dmesg --raw --syslog
}

# shellcheck shell=sh disable=SC2015
# Turns on address space randomization if only the boot was to be without it. The image's own setting still counts.
read -r line </proc/cmdline
case $line in *fleetbox.aslr=late*) ;; *) exit 0 ;; esac
echo 2 >/proc/sys/kernel/randomize_va_space && /lib/systemd/systemd-sysctl --prefix=/kernel/randomize_va_space || true

# shellcheck shell=sh
# Writes the default image's kernel to `vmlinuz`, and a module for it to `dummy.ko`.
set -e
fleetbox run --lean --cpus 1 -- sudo sh -c 'cat /boot/vmlinuz-*' >vmlinuz
release=$(fleetbox run --lean --cpus 1 -- uname -r)

# No guest loads the module, so an ELF file with one section is enough. The image has a module of the same name. printf
# pads with spaces, which tr turns into zeros. In the header, @ (64) is the offset of the section table, and \001 is its
# number of entries. That entry gives the section 128 (\200) bytes at offset 128.
printf '%40s@%19s\001%27s\200%7s\200%31s%-128s' '' '' '' '' '' ".modinfo name=dummy vermagic=$release" |
    LC_ALL=C tr ' ' '\000' >dummy.ko

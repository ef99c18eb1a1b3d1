# shellcheck shell=sh
# Prints the files that identify the running kernel and its loaded modules, each after a line `==> PATH <==`.
# The files in the arguments follow.
print_builds() {
    head -v -c 1M /proc/sys/kernel/osrelease /proc/modules /sys/kernel/notes /sys/module/*/notes/.note.gnu.build-id "$@" 2>/dev/null || :
}

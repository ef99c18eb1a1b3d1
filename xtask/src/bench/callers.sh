# shellcheck shell=bash
# Runs a command 64 times, $0 at once, and prints the mean CPU seconds of a run. Fails if any run does.
# This counts the whole machine, including the server: a caller does not wait for its ssh, so `time` would miss that.
set -e
busy_ticks() { awk '{ print $2 + $3 + $4; exit }' /proc/stat; }
before=$(busy_ticks)
seq 64 | xargs -P "$0" -I {} "$@" >&2
awk "BEGIN { print ($(busy_ticks) - $before) / $(getconf CLK_TCK) / 64 }"

# shellcheck shell=bash
# Waits for the end of the boot, and then until the CPUs were nearly idle in two consecutive samples.
# The loop starts no program: under emulation that alone would keep the guest from ever looking idle.
samples_left=$1 pause_seconds=$2

# Where no system manager runs, nothing boots.
[ "$(systemctl is-system-running --wait)" != offline ] || exit 0

# Nothing is ever written to this pipe, so reading it with a timeout is a sleep.
exec 3<> <(:)

sample() {
    read -r _ user nice system idle iowait irq softirq steal _ </proc/stat
    total=$((user + nice + system + idle + iowait + irq + softirq + steal))
}

calm_samples=0
sample
while ((calm_samples < 2 && samples_left > 0)); do
    idle_before=$idle total_before=$total
    read -rt "$pause_seconds" -u 3 _
    sample
    if (((idle - idle_before) * 100 >= (total - total_before) * 90)); then
        calm_samples=$((calm_samples + 1))
    else
        calm_samples=0
    fi
    samples_left=$((samples_left - 1))
done

# shellcheck shell=sh
# Waits for the end of cloud-init, with pauses of $1 seconds. Then prints what it came to, in sections that end with a NUL.
# $2 is the source of dropped_keys.py.
# If the guest is about to reboot, this ends with the guest.
output=/var/log/cloud-init-output.log
until [ -s /run/cloud-init/result.json ]; do sleep "$1"; done
# A child of cloud-init carries out power_state.
while grep -qsx cloud-init /proc/[0-9]*/comm; do sleep "$1"; done
goes_down() {
    due=$(sed -n 's/^USEC=//p' /run/systemd/shutdown/scheduled 2>/dev/null)
    # A shutdown in more than five minutes is no part of the start.
    [ -n "$due" ] && [ $((due / 1000000 - $(date +%s))) -le 300 ] && return
    case $(
        busctl get-property org.freedesktop.login1 /org/freedesktop/login1 org.freedesktop.login1.Manager PreparingForShutdown
        systemctl list-jobs shutdown.target
    ) in 'b true'* | *shutdown.target*) return ;; esac
    false
}
while goes_down 2>/dev/null; do sleep 1; done
# On a starved host systemd may have given up waiting for the console's device, and with it the login prompt.
systemctl start --no-block getty.target 2>/dev/null

section() { tail -c 65536 | tr -d '\000' && printf '\000'; }
section </run/cloud-init/result.json
# The log may have the boots of those who made the image.
warnings=$(sed -n "\\|instances/$(cat /var/lib/cloud/data/instance-id)|,\$p" /var/log/cloud-init.log | grep -aE '^[^[]*\[(WARNING|ERROR)\]')
{
    sed -n 's/^fleetbox: \(skipping a package source\)/\1/p' $output
    printf %s "$warnings"
} | section
# The log does not say what is wrong with a cloud-config, nor whether it is the image's own.
config=/var/lib/cloud/instance/cloud-config.txt
violations=
case $warnings in *schema.py*)
    said=$(cloud-init schema --config-file $config 2>&1) || violations=$said ;;
esac
printf %s "$violations" | section
if [ -n "$violations" ]; then
    python=$(command -v python3 || echo /usr/libexec/platform-python)
    # If the violations cannot be told apart, any of them may mean that content was dropped.
    "$python" -I -c "$2" $config || printf %s "$violations"
fi | section
grep -a -B 2 'fleetbox: exit code ' $output | section
grep -av '^ci-info' $output | tail -n 40 | tail -c 8192 | section

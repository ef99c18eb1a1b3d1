# shellcheck shell=sh disable=SC2154
# Starts the guest agent early in every boot. Its files are in /run, so it leaves nothing on the disk. The seed defines:
#   write_agent_files  a function that writes the Python package into $AGENT_DIR
#   agent_unit         the text of fleetbox-agent.service
#   agent_mac          the MAC address of the control NIC
#   agent_call         the Python statement that runs the agent
AGENT_DIR=/run/fleetbox-agent

# Fails if the guest has no Python.
unpack_agent() {
    agent_python=$(command -v python3 || echo /usr/libexec/platform-python)
    [ -x "$agent_python" ] || return 1
    # shellcheck disable=SC2174 # Each of these directories is named, so the mode applies to it.
    mkdir -p -m 700 $AGENT_DIR $AGENT_DIR/agent
    write_agent_files
    echo "cd /; exec $agent_python -I -S -W ignore -c \"import sys; sys.path.append('$AGENT_DIR'); $agent_call\"" \
        >$AGENT_DIR/start
}

# Without an agent nobody hides the control NIC, so take it away from its driver.
remove_nic_without_agent() {
    [ ! -e $AGENT_DIR/ready ] || return 0
    for nic in /sys/class/net/*/; do
        read -r mac <"${nic}address"
        [ "$mac" = "$agent_mac" ] || continue
        device=$(readlink "${nic}device")
        echo "${device##*/}" >"${nic}device/driver/unbind"
    done
}

# On Debian 11, a udev rule writes a DHCP configuration for each NIC that ifupdown does not know. If it has done so for
# the control NIC, networking.service would fail to find that NIC, which is hidden by now.
remove_ifupdown_fallback() {
    [ -f /etc/network/interfaces ] || return 0
    # The rule may still be running.
    udevadm settle
    for fallback in /run/network/interfaces.d/*; do
        name=${fallback##*/}
        [ ! -e "/sys/class/net/$name" ] || continue
        grep -qs "^iface $name " "$fallback" || continue
        # The rule has also started this unit, which needs the configuration in order to stop.
        systemctl stop "ifup@$name"
        systemctl reset-failed "ifup@$name" 2>/dev/null
        rm "$fallback"
    done
}

start_agent_with_systemd() {
    [ ! -e $AGENT_DIR ] || return 0
    # This runs before udev has loaded the drivers that the initramfs lacks.
    [ -d /sys/bus/virtio/drivers/virtio_net ] || modprobe -qb virtio_net
    if unpack_agent; then
        printf %s "$agent_unit" >/run/systemd/system/fleetbox-agent.service
        systemctl start fleetbox-agent.service
    fi
    remove_nic_without_agent
    remove_ifupdown_fallback
    # If this runs after the network is up, NetworkManager may have waited for the control NIC in vain.
    [ ! -d /run/NetworkManager/devices ] || systemctl reset-failed NetworkManager-wait-online.service
}

# The init of a lean boot calls this early, because Python takes as long to start as the rest of that boot.
start_agent_without_systemd() {
    { unpack_agent && : >$AGENT_DIR/booting && exec sh $AGENT_DIR/start; } &
    agent_pid=$!
}

# Clears $agent_pid if the agent cannot run.
await_agent() {
    # The agent sends this signal when it is ready, which ends the wait. Until now, init has ignored it.
    trap : USR1
    [ -e $AGENT_DIR/ready ] || wait "$agent_pid"
    [ -e $AGENT_DIR/ready ] || agent_pid=
    remove_nic_without_agent
}

# restart_agent_after STATUS: the init of a lean boot calls this whenever its wait for the agent has ended.
restart_agent_after() {
    # A signal ends that wait too.
    [ ! -e "/proc/$agent_pid/exe" ] || return 0
    case $1 in
    # These are the codes of an agent that cannot run, and of a missing Python.
    78 | 127) agent_pid= ;;
    *)
        { sleep 0.1 && exec sh $AGENT_DIR/start; } &
        agent_pid=$!
        ;;
    esac
}

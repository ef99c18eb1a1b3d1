# shellcheck shell=bash disable=SC2016 source-path=SCRIPTDIR
# Guests that lock SSH out or break themselves, and what their agent still does for a test. The argument names a case.
. "$(dirname "$0")/expect.sh"

git init -q
printf '%s\n' output pages setups rules >.gitignore
export ROOT='fleetbox exec -u root vm --'
tag=lo$$
remove_all() {
    fleetbox rm -f "${tag}a" "${tag}b" 2>/dev/null || true
    fleetbox snapshot rm "$tag" 2>/dev/null || true
}
trap remove_all EXIT

DROP_ALL='for chain in INPUT OUTPUT FORWARD; do iptables -P $chain DROP; ip6tables -P $chain DROP; done'
BREAK_UNIT='$ROOT systemd-run -q --wait --unit broken sh -c "echo cannot open the ledger; exit 1" || true'

# in_test SCRIPT [OPTION...]: runs a strict test through the agent.
in_test() { fleetbox test --strict --via agent "${@:2}" -- bash -ec "$1"; }

# is_testable CHANGE CAUSE [SCRIPT]: after CHANGE as a cached setup, a correct test passes and a broken one fails.
is_testable() {
    echo "$1" >change.sh
    rm -f setups
    local setup='printf x >>setups; $ROOT sh -es <change.sh'
    exits 0 in_test '[ "$($ROOT id -u)" = 0 ]; '"${3:-}" --setup "$setup"
    [ -z "$2" ] || prints 'note: after the setup, vm refuses new SSH logins' "$2"
    exits 4 in_test "$BREAK_UNIT" --setup "$setup"
    prints broken.service
    page_shows 'cannot open the ledger'
    [ "$(cat setups)" = x ] || fail "the setup did not run exactly once: $(grep -o 'running the setup.* because.*' output)"
}

firewall() {
    is_testable "$DROP_ALL" 'a firewall in the guest blocks port 22' '
        $ROOT iptables -S | grep -x -- "-P INPUT DROP"
        [ "$($ROOT ls /sys/class/net | wc -l)" = 2 ]
        echo rule >rules; fleetbox cp rules vm:/tmp/rules; fleetbox wait vm --file /tmp/rules
        $ROOT sleep 4321 &
        fleetbox wait vm --command "pgrep -fx sleep.4321"
        kill -9 $!
        fleetbox wait vm --command "! pgrep -fx sleep.4321" --timeout 1m
        agent=$($ROOT pgrep -x fleetbox-agent)
        $ROOT pkill python || true
        [ "$($ROOT pgrep -x fleetbox-agent)" = "$agent" ]
        $ROOT pkill -KILL fleetbox-agent || true
        [ "$($ROOT pgrep -x fleetbox-agent)" != "$agent" ]
        $ROOT systemctl start --no-block emergency.target
        fleetbox wait vm --unit emergency.target
        [ "$($ROOT systemctl is-system-running)" = maintenance ]'

    # A command that locks itself out gets an error, and its guest still gets a verdict.
    exits 0 fleetbox test --strict -- sh -c '! $ROOT sh -c "$0"' "$DROP_ALL"
    prints 'probable cause: a firewall' '--via agent'
}

# A block that the test lifts by itself is waited for, as it would be without an agent.
temporary_firewall() {
    exits 0 fleetbox test --strict -- sh -ec '
        $ROOT sh -c "iptables -P INPUT DROP; timeout 20 tail -f /dev/null; iptables -P INPUT ACCEPT"'
}

# A command's sshd stands still for 40 s. Each connection that checks the port starts another sshd.
busy_sshd() {
    local pause='pkill -STOP -u "$USER" sshd; sleep 40; pkill -CONT -u "$USER" sshd'
    local count='journalctl -q --since "@$0" --grep "^Connection closed by" | wc -l'
    exits 0 fleetbox test -- sh -ec 'began=$(fleetbox ssh vm date +%s); fleetbox ssh vm "$0"; $ROOT sh -c "$1" $began' \
        "$pause" "$count"
    local connections
    connections=$(tail -n 1 output)
    ((connections >= 1 && connections <= 5)) || fail "the port was checked $connections times"
}

setup_without_the_option() {
    local setup='$ROOT sh -ec "echo Port 2222 >>/etc/ssh/sshd_config; systemctl restart ssh"'
    exits 255 fleetbox test --setup "$setup" -- true
    prints 'refuses new SSH logins' 'sshd listens on port 2222 instead of 22' '--via agent'
    ! fleetbox snapshot inputs | grep -F "$(pwd -P)" || fail 'a setup that no test can use is cached'
    # Nor may the test use the snapshot of one that has the option.
    exits 0 fleetbox test --via agent --setup "$setup" -- true
    exits 255 fleetbox test --setup "$setup" -- true
}

accounts() {
    is_testable 'echo "fleetbox ALL=(ALL) ALL" >/etc/sudoers.d/90-cloud-init-users' '' '
        fleetbox exec --via ssh -u root vm -- true 2>&1 | grep -e "hint: .*--via agent"
        fleetbox cp vm:/root/.profile . 2>&1 | grep -e --sudo'
    is_testable 'echo Defaults requiretty >/etc/sudoers.d/tty' ''
    is_testable 'echo AllowGroups sudo >>/etc/ssh/sshd_config; systemctl reload ssh' AllowGroups
    # Each later login fails to start the user's service manager. That counts against a test which logs in itself, but
    # not against the setup, after which fleetbox tries a login.
    local expire='chage -d 0 fleetbox; systemctl stop user@1000'
    is_testable "$expire" 'password'
    exits 4 in_test '$ROOT sh -ec "'"$expire"'"
        timeout 20 fleetbox exec --via ssh vm -- true 2>&1 | grep -e "--via agent"'
    prints 'a unit failed: user@1000.service'
    is_testable 'chsh -s /bin/true fleetbox' 'logins: vm: the SSH login ended without running' '
        if fleetbox exec --via ssh vm -- false; then exit 1; fi'
    is_testable 'userdel -f fleetbox; rm -r /etc/pam.d' 'sshd refuses the login'
}

networks() {
    is_testable 'echo Port 2222 >>/etc/ssh/sshd_config; systemctl restart ssh' 'port 2222'
    is_testable 'echo ALL: ALL >/etc/hosts.deny' 'refused connect'
    is_testable 'ip link add wg0 type wireguard; ip link set wg0 up
        ip route add default dev wg0 table 7; ip rule add table 7' 'one through wg0'
    local nic='nic=$(ls /sys/class/net | grep ^e); systemctl stop systemd-networkd.socket systemd-networkd'
    is_testable "$nic"'; ip link set $nic down; ip address flush $nic' 'no interface has the address'
    is_testable "$nic"'; ip link add br0 address 02:00:00:00:00:07 up type bridge; ip link set $nic master br0
        ip address flush $nic; ip address add 10.213.77.10/24 dev br0' --allow-foreign-senders
}

# Each of these guests gets a verdict, and the one that is broken fails with its real problem.
exhausted_guests() {
    exits 0 in_test 'fleetbox fault disk vm --leave 0; $ROOT id -u' --allow-health 'No space|ENOSPC'
    exits 0 in_test '$ROOT sh -c "echo u >/proc/sysrq-trigger"; fleetbox wait vm --command "! touch ~/new"; $ROOT id -u'
    exits 0 in_test '$ROOT sh -c "echo 1 >/sys/fs/cgroup/user.slice/cgroup.freeze"; fleetbox exec vm -- id -u'
    exits 0 in_test '$ROOT sh -c "rmmod virtio_net; modprobe virtio_net" || true
        [ "$($ROOT ls /sys/class/net | wc -l)" = 2 ]'
    exits 4 in_test '$ROOT tail /dev/zero || true'
    prints 'Out of memory'
}

# The test's own commands succeed, so only the silence can fail it. That takes the health check's five minutes.
without_the_driver() {
    exits 4 in_test '$ROOT systemd-run -q sh -c "sleep 1; rmmod virtio_net; echo unloaded >/dev/console"
        fleetbox wait vm --console unloaded'
    prints 'its health is unknown' 'rmmod virtio_net'
}

# saved_and_rebooted LOCK [OPTION...]: only the reboot and the looks inside name the agent.
saved_and_rebooted() {
    local inside=(fleetbox exec --via agent -u root)
    fleetbox up "${tag}a" --warm --memory 1G "${@:2}"
    "${inside[@]}" "${tag}a" -- sh -ec "$1"
    fleetbox snapshot save "${tag}a" "$tag"
    fleetbox rm -f "${tag}a"
    exits 0 fleetbox up "${tag}b" --from "$tag"
    prints 'does not accept SSH logins'
    local boot
    boot=$("${inside[@]}" "${tag}b" -- cat /proc/sys/kernel/random/boot_id)
    exits 0 fleetbox restart --via agent "${tag}b"
    [ "$("${inside[@]}" "${tag}b" -- cat /proc/sys/kernel/random/boot_id)" != "$boot" ] || fail 'it did not reboot'
    "${inside[@]}" "${tag}b" -- pkill -KILL fleetbox-agent || true
    exits 0 fleetbox health "${tag}b"
    exits 0 "${inside[@]}" "${tag}b" -- hostname
    prints "${tag}b"
    # Without the option, a reboot still shows that the guest is locked.
    ! fleetbox restart "${tag}b" 2>output || fail 'a reboot into a locked guest has passed'
    prints 'sshd refuses the login' '--via agent'
}

full_boot() { saved_and_rebooted 'rm /home/fleetbox/.ssh/authorized_keys'; }
lean_boot() { saved_and_rebooted 'rm /home/fleetbox/.ssh/authorized_keys' --lean; }

bad_fstab() {
    exits 0 in_test '$ROOT sh -c "echo none /srv nosuchfs defaults >>/etc/fstab"
        fleetbox restart vm
        $ROOT systemctl is-active emergency.target
        $ROOT journalctl -b | grep "Failed to mount"' --allow-health 'srv.mount|local-fs|emergency'
}

without_an_agent() {
    exits 0 fleetbox test --strict --lean --no-agent -- sh -ec '
        [ "$($ROOT pgrep -c fleetbox-agent)" = 0 ]; [ "$($ROOT ls /sys/bus/virtio/drivers/virtio_net | grep -c ^virtio)" = 1 ]'
    exits 255 fleetbox test --lean --no-agent --via agent -- true
    prints 'has no guest agent'
    exits 0 fleetbox test --strict --lean --no-agent -- sh -ec '$ROOT touch /run/old
        if fleetbox restart --via agent vm; then exit 1; fi; $ROOT ls /run/old'
    prints 'has no guest agent'
    # Without network namespaces the agent cannot run.
    exits 0 fleetbox test --strict --lean --cold --kernel-args sysctl.user.max_net_namespaces=0 -- sh -ec '
        [ "$($ROOT ls /sys/class/net | wc -l)" = 2 ]; $ROOT dmesg | grep CONFIG_NET_NS'
    prints 'cannot run the agent'
}

# The agent answers long before sshd does.
ssh_after_a_wait() {
    exits 0 fleetbox test --strict -- bash -ec '
        $ROOT sh -c "mkdir /etc/systemd/system/ssh.service.d; echo f /run/new >/etc/tmpfiles.d/new.conf
            printf \"[Service]\nExecStartPre=sleep 15\n\" >/etc/systemd/system/ssh.service.d/slow.conf
            systemctl reboot" || true
        fleetbox wait vm --file /run/new --timeout 10m
        fleetbox exec vm -- true'
}

# crash_test_with FLUSH
crash_test_with() {
    fleetbox crash test --via agent --lean --cpus 1 --memory 1G --forks 1 --models lazy --subsets 0 \
        --prepare 'sudo rm -r /etc/sudoers /home/fleetbox/.ssh' --setup 'echo old >f' \
        --workload "echo new 1<>f; $1; mark saved" --check '[ ! -s "$FLEETBOX_MARKS" ] || grep new f'
}

crash_test() {
    exits 1 crash_test_with true
    fleetbox snapshot rm "$(sed -n 's/^replay:.* //p' output | head -n 1)"
    exits 0 crash_test_with 'sync f'
}

# fault_test_with BUG: a plain blackout may come after the kernel has written back every acknowledged write, as writes are
# rare on an overloaded host. So the cut is aimed at one.
fault_test_with() {
    fleetbox fault test --via agent --lean --durable --cpus 1 --memory 256 --scenarios cut-after-ack --max-plans 0 \
        --shrink-runs 0 --repeats 0 --interval 300ms --recovery-timeout 2m \
        --setup 'for vm in $FLEETBOX_VMS; do
            fleetbox cp kv $vm:; fleetbox exec -u root $vm -- rm -r /etc/sudoers /home/fleetbox/.ssh
        done' \
        --start "cd && [ \$USER = fleetbox ] && STORAGE=plain ./kv serve $1" \
        --write "./kv add $1 \$FLEETBOX_VALUE" --read "./kv list $1"
}

fault_test() {
    cc -O1 -static -o kv "$JOURNEYS/kv.c"
    exits 1 fault_test_with no-fsync
    prints 'lost writes'
    exits 0 fault_test_with correct
}

sixteen_forks() {
    exits 0 in_test 'for vm in $FLEETBOX_VMS; do [ "$(fleetbox exec $vm -- hostname)" = $vm ]; done' --vms 16
}

"$1"

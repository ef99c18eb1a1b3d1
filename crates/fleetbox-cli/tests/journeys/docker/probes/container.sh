# shellcheck shell=sh
# Prints what a process can see and do in its container. The argument is the address of my_db.
sh /probes/process.sh
try() { if timeout 30 sh -c "$1" sh "${2:-}" >/dev/null 2>&1; then echo "works: $1"; else echo "fails: $1"; fi; }

stat -c '%n %a %u:%g' / /.dockerenv /deleted /emptied /emptied/* /data /data/* /memory /tmp /config /config/* \
    /run/secrets/* /new/directory 2>/dev/null
for path in / /dev/shm /emptied /memory /tmp /probes /sys /proc/sys; do
    flags=$(grep " $path " /proc/mounts | tr ' ,' '\n' | grep -E '^(ro|rw|noexec|size=.*)$' | xargs)
    [ -z "$flags" ] || echo "mount $path $flags"
done
echo "pids $(cat /sys/fs/cgroup/pids.max /sys/fs/cgroup/pids/pids.max 2>/dev/null)"
echo "secrets [$(cat /run/secrets/* /config/key 2>/dev/null)]"
for action in whoami 'mknod /tmp/null c 1 3' 'touch /new-file' 'touch /emptied/file' 'mount -t tmpfs x /tmp' \
    'hostname other' 'unshare -U true' 'chown 1 /data'; do
    try "$action"
done

grep nameserver /etc/resolv.conf
grep extra /etc/hosts | xargs
for name in my_db MY_DB database like-my_db-1 linked own locked; do
    echo "$name has $(nslookup -type=a $name. 2>&1 | grep -c '^Name:') addresses"
done
try 'wget -qO- http://app/data/seed'
try 'echo | nc 127.0.0.1 22 | grep SSH'
try 'echo | nc ::1 22 | grep SSH'
# shellcheck disable=SC2016
for action in 'wget -qO- http://$1/data/seed' 'echo | nc $1 22 | grep SSH' 'ping -c 1 $1' \
    'traceroute -n -m 1 -q 1 $1 | grep " 1  $1 "'; do
    try "$action" "$1" &
done | sort

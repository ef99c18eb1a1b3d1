# shellcheck shell=sh disable=SC2154
# Controls the VM's container, as root. The host writes the variables in `settings`.
set -eu
DIR=/var/lib/fleetbox/container
RUN=/run/fleetbox-container
UNIT=fleetbox-container.service
ENABLED=/etc/systemd/system/multi-user.target.wants/$UNIT
# shellcheck source=/dev/null
. $DIR/settings

# podman's own state is in /run, where a power cut cannot corrupt it. The container's files are not part of that state.
pod() {
    CONTAINERS_CONF=$DIR/containers.conf podman --root $RUN/storage --runroot $RUN/run --tmpdir $RUN/tmp \
        --storage-driver vfs --events-backend none --cgroup-manager cgroupfs "$@"
}

# podman would mount the root of a `--rm` container as volatile, which ignores fsync. This mount never is.
mount_root() {
    mountpoint -q $DIR/root && return
    mkdir -p $DIR/root $DIR/upper $DIR/work
    # Relative names keep the options of an image with many layers below the limit of mount(2). The newer system call
    # only takes 256 bytes for each option, which is 88 layers.
    (cd $DIR/layers && LIBMOUNT_FORCE_MOUNT2=always mount -t overlay overlay -o "lowerdir=$layers,upperdir=../upper,workdir=../work" $DIR/root)
}

python() { "$(command -v python3 || echo /usr/libexec/platform-python)" -IS "$@"; }

# As under Docker, a tmpfs gets the mode of the image's directory that it covers.
image_mode() {
    for layer in $(echo "$layers" | tr : ' '); do
        if [ -d "$DIR/layers/$layer$1" ]; then stat -Lc %a "$DIR/layers/$layer$1" && return; fi
    done
    echo 1777
}

# Starting podman takes a second in an emulated guest, so it is only asked once.
podman_version() {
    [ -s $DIR/podman-version ] || podman --version >$DIR/podman-version
    read -r _ _ version <$DIR/podman-version
    echo "$version"
}

# Stands in for --pidfile, which came with podman 3.2. systemd ends this with the unit.
copy_pid_file() {
    until [ -s $RUN/pid ]; do
        sleep 0.2
        cp $RUN/run/vfs-containers/*/userdata/pidfile $RUN/pid 2>/dev/null || true
    done
}

# All of root's podman processes share their locks, which the first one creates after each boot. Any other that starts in
# that moment fails, so the first one has to run alone.
create_locks() {
    [ ! -e /dev/shm/libpod_lock ] || return 0
    # With a state directory of its own, this leaves nothing that `run` would have to clean up.
    RUN=$RUN/first
    pod ps >/dev/null
}

# The unit's main process.
run() {
    mkdir -p $RUN
    rm -f $RUN/pid $RUN/stopping $RUN/died
    [ ! -e $DIR/completed ] || exit 0
    mount_root
    eval "sysctl -q -w $sysctls"
    # `run --replace` would print the old container's name into the log.
    [ ! -e $RUN/storage ] || pod rm --force --ignore main >/dev/null
    # A FIFO that is also open for writing never ends, so `stdin_open` keeps a reader waiting.
    [ -p $RUN/stdin ] || mkfifo $RUN/stdin
    if [ -n "$health_check$service_names" ]; then python $DIR/hide_daemons.py "$own_ports" "$address" "$peer_addresses"; fi
    if [ -n "$service_names" ]; then python $DIR/resolver.py "$service_names"; fi
    eval "set -- $tmpfs_mounts"
    for mount; do
        shift
        case ${mount#*:} in *mode=*) ;; *) mount=$mount,mode=$(image_mode "${mount%%:*}") ;; esac
        set -- "$@" "--tmpfs=$mount"
    done
    # podman sets no home for a user without an account. A later option of the image or the service overrides this one.
    grep -qsE "^(${user%%:*}|[^:]*:[^:]*:${user%%:*}):" $DIR/root/etc/passwd || set -- "$@" --env=HOME=/
    case $(podman_version) in
    3.*) copy_pid_file & ;;
    # Docker adds no account to /etc/passwd, and does not set `container` or TERM.
    *) set -- --pidfile $RUN/pid --passwd=false --unsetenv-all "$@" ;;
    esac
    # AppArmor 4 has a profile for crun, which no-new-privileges stacks onto the container's. Together they deny signals.
    case $run_arguments in *--security-opt=no-new-privileges*)
        if grep -qs '^crun ' /sys/kernel/security/apparmor/profiles; then set -- "$@" --security-opt=apparmor=unconfined; fi ;;
    esac
    code=0
    eval "pod --log-level error run --name main \"\$@\" $run_arguments" <>$RUN/stdin || code=$?
    [ ! -e $RUN/stopping ] || exit 0
    if $is_job && [ $code = 0 ]; then
        # The job's results must be on the disk before the note that it need not run again.
        sync && touch $DIR/completed && sync
    fi
    exit $code
}

# systemd runs this for a stop, but also after the main process has exited. Only in the first case is MAINPID set.
terminate() {
    [ -n "${MAINPID:-}" ] || return 0
    touch $RUN/stopping
    pod --log-level error stop --ignore main >/dev/null
}

# The kernel log reaches the console, so the host learns of the exit even if a power cut follows.
ended() {
    rm -f $RUN/pid
    if [ -e $RUN/stopping ] || [ -e $DIR/completed ]; then return; fi
    line="fleetbox: the container exited with status ${EXIT_STATUS:-unknown}"
    echo "$line" >$RUN/died
    echo "<3>$line" >/dev/kmsg
}

# Exits with 0 if the container has a process or has completed, 1 if that will not happen, and 2 otherwise.
started() {
    [ ! -e $DIR/completed ] || return 0
    if [ -e $RUN/stopping ]; then
        echo 'the container was stopped' && return 1
    elif [ -e $RUN/died ]; then
        cut -d ' ' -f 2- $RUN/died
        case $(systemctl show --value -p ActiveState $UNIT) in failed | inactive) return 1 ;; *) return 2 ;; esac
    elif [ ! -s $RUN/pid ]; then
        echo 'the container has not started yet' && return 2
    fi
}

# Has the exit codes of `started`.
healthy() {
    started || return
    [ ! -e $DIR/completed ] || return 0
    if $is_job; then
        echo 'the job is still running' && return 2
    fi
    [ -n "$health_check" ] || return 0
    eval "set -- $health_check"
    timeout -k 1 "$health_timeout_s" sh $DIR/control exec -- "$@" 2>&1 && return
    echo "the health check ended with status $?"
    return 2
}

# Succeeds while an entrypoint script is still running and none of the image's ports is open. Database images are in that
# state while a temporary server, which only has a Unix socket, runs their initialization scripts.
initializing() {
    [ -s $RUN/pid ] && [ -n "$exposed_ports" ] || return 1
    case $(readlink "/proc/$(cat $RUN/pid)/exe") in *sh | */busybox | *init) ;; *) return 1 ;; esac
    for port in $exposed_ports; do
        if grep -qs "$(printf ':%04X 0*:0000 0A' "$port")" /proc/net/tcp /proc/net/tcp6; then return 1; fi
    done
}

start() {
    if [ -e $RUN/stopping ] || [ -e $RUN/died ]; then
        systemctl reset-failed $UNIT 2>/dev/null || true
        rm -f $RUN/stopping $RUN/died
    fi
    systemctl start $UNIT
    while [ ! -s $RUN/pid ] && [ ! -e $RUN/died ] && [ ! -e $DIR/completed ]; do sleep 0.2; done
}

has_shell() { [ -L $DIR/root/bin/sh ] || [ -x $DIR/root/bin/sh ]; }

# Takes options of `podman exec`, then `--`, then the command.
execute() {
    if [ ! -s $RUN/pid ]; then
        echo 'fleetbox: the container is not running' >&2 && exit 125
    fi
    # podman reads all of its input at once, which would take the remaining marks from a crash check's `while read` loop.
    # So the program gets the descriptor itself. Only a shell in the container can make that its standard input.
    input=--interactive
    if [ -n "${FLEETBOX_MARKS:-}" ] && [ ! -t 0 ] && has_shell; then
        input=--preserve-fds=1
        [ ! -p /dev/stdin ] || chmod a+r /dev/stdin
        exec 3<&0 </dev/null
    fi
    has_name=false
    for word; do
        shift
        if [ "$word" = -- ] && ! $has_name; then
            has_name=true
            set -- "$@" main
            [ $input = --interactive ] || set -- "$@" /bin/sh -c 'exec "$@" <&3 3<&-' sh
        else
            set -- "$@" "$word"
        fi
    done
    $has_name || { echo 'in-container: put -- between the options and the command' >&2 && exit 125; }
    # The variable lets the host find the command's processes, to end them.
    pod exec $input --env "FLEETBOX_COMMAND=${FLEETBOX_COMMAND:-}" "$@"
}

case $1 in
mount_root | create_locks | run | terminate | ended | started | healthy | initializing | start) "$1" ;;
stop) systemctl stop $UNIT && mkdir -p $RUN && touch $RUN/stopping && rm -f $RUN/died ;;
# `systemctl enable` would reload systemd, which takes half a minute in an emulated guest.
enable) ln -sf ../$UNIT $ENABLED && sync ;;
disable) rm -f $ENABLED ;;
logs) journalctl -q -a -o cat -t container -n "$2" ;;
exec) shift && execute "$@" ;;
esac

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
    podman --root $RUN/storage --runroot $RUN/run --tmpdir $RUN/tmp --storage-driver vfs --events-backend none \
        --cgroup-manager cgroupfs "$@"
}

# podman would mount the root of a `--rm` container as volatile, which ignores fsync. This mount never is.
mount_root() {
    mountpoint -q $DIR/root && return
    mkdir -p $DIR/root $DIR/upper $DIR/work
    # Relative names keep the options of an image with many layers below the kernel's limit.
    (cd $DIR/layers && mount -t overlay overlay -o "lowerdir=$layers,upperdir=../upper,workdir=../work" $DIR/root)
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
    code=0
    eval "pod run --name main --pidfile $RUN/pid $run_arguments" <>$RUN/stdin || code=$?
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

start() {
    if [ -e $RUN/stopping ] || [ -e $RUN/died ]; then
        systemctl reset-failed $UNIT 2>/dev/null || true
        rm -f $RUN/stopping $RUN/died
    fi
    systemctl start $UNIT
    while [ ! -s $RUN/pid ] && [ ! -e $RUN/died ] && [ ! -e $DIR/completed ]; do sleep 0.2; done
}

# Takes options of `podman exec`, then `--`, then the command.
execute() {
    if [ ! -s $RUN/pid ]; then
        echo 'fleetbox: the container is not running' >&2 && exit 125
    fi
    has_name=false
    for word; do
        shift
        if [ "$word" = -- ] && ! $has_name; then word=main has_name=true; fi
        set -- "$@" "$word"
    done
    $has_name || { echo 'in-container: put -- between the options and the command' >&2 && exit 125; }
    # The variable lets the host find the command's processes, to end them.
    pod exec --interactive --env "FLEETBOX_COMMAND=${FLEETBOX_COMMAND:-}" "$@"
}

case $1 in
mount_root | run | terminate | ended | started | healthy | start) "$1" ;;
stop) systemctl stop $UNIT && mkdir -p $RUN && touch $RUN/stopping && rm -f $RUN/died ;;
# `systemctl enable` would reload systemd, which takes half a minute in an emulated guest.
enable) ln -sf ../$UNIT $ENABLED && sync ;;
disable) rm -f $ENABLED ;;
logs) journalctl -q -a -o cat -t container -n "$2" ;;
exec) shift && execute "$@" ;;
esac

# shellcheck shell=bash source-path=SCRIPTDIR
# Modules with planted bugs, and their correct twins, on a kernel with lockdep, KASAN, UBSAN, kmemleak and KUnit.
. "$(dirname "$0")/modules.sh"

headers=$TEST_DEBUG_KERNEL
# As the guide advises. Linux 6.1 clears its CPU's features for a moment in identify_cpu. With five-level paging, KASAN then
# takes an interrupt's first access for a wild one, and reports nothing after that.
kernel=(--kernel "$headers" --kernel-args no5lvl)
# kmemleak ignores blocks younger than five seconds, and reports one when a second scan finds it unchanged.
scan='sleep 6 && echo scan >/sys/kernel/debug/kmemleak && echo scan >/sys/kernel/debug/kmemleak'
names=()

# build_planted DIR NAME BROKEN
build_planted() {
    mkdir -p "$1/$2"
    cp "$JOURNEYS/planted-bugs.c" "$1/$2/$2.c"
    printf '%s\n' "obj-m := $2.o" 'UBSAN_SANITIZE := y' "ccflags-y := -DPLANTED=$2 -DIS_$2 -DBROKEN=$3" >"$1/$2/Kbuild"
    make -s -C "$headers" M="$PWD/$1/$2" modules
}

# planted NAME TEXT...: the texts are from the beginning and the end of the kernel's report. Each bug needs its own VM,
# because lockdep and KASAN only report the first.
planted() {
    # kmemleak makes an emulated guest much slower.
    local arguments=(--kernel-args kmemleak=off "modprobe $1")
    [ "$1" != leak ] || arguments=("modprobe leak && $scan")
    # A lockdep WARNING, like any other, only fails a strict run.
    case $1 in *lock_* | rcu_* | list_* | negative_*) arguments=(--strict-health "${arguments[@]}") ;; esac
    names+=("$1")
    build_planted correct "$1" 0
    build_planted broken "$1" 1
    exits 4 run "${kernel[@]}" --modules "broken/$1" "${arguments[@]}"
    prints "${@:2}"
    [ "$1" = negative_timeout ] || ! grep 'a kernel report:' output || fail 'a part of the report is not recognized'
}

planted overflow 'KASAN: slab-out-of-bounds' 'Memory state around'
planted use_after_free use-after-free 'Freed by task'
planted double_free 'KASAN: double-free' 'Freed by task'
planted leak 'suspected memory leaks' 'unreferenced object' '[leak]'
planted shift 'UBSAN: shift-out-of-bounds' '[shift]'
planted lock_order 'possible circular locking' '*** DEADLOCK ***' '</TASK>'
planted lock_kept 'lock held when returning to user space' '[lock_kept]'
planted unlock_twice 'bad unlock balance' '</TASK>'
planted lock_freed 'held lock freed' '</TASK>'
planted lock_not_initialized 'non-static key' '[lock_not_initialized]'
planted sleep_in_spinlock 'sleeping function called' '</TASK>'
planted rcu_without_lock 'suspicious RCU usage' '</TASK>'
planted list_twice 'list_add double add' '[list_twice]'
planted negative_timeout 'a kernel report: schedule_timeout: wrong timeout' '[negative_timeout]'
planted unit_test 'not ok 1' 'EXPECTATION FAILED'

exits 0 run "${kernel[@]}" --modules correct --strict-health "modprobe -a ${names[*]} && $scan && cat /proc/modules"
prints "${names[@]}"
is_quiet

# The guide's second kernel.
exits 0 example "${kernel[@]}" --kernel-args kmemleak=off

# shellcheck shell=bash source-path=SCRIPTDIR
# What the journeys with kernel modules share. TEST_MODULE_KIT has the package and the headers of the image's kernel.
. "$(dirname "$0")/expect.sh"

headers=$TEST_MODULE_KIT/build
small=(--image debian-12-small --cpus 1 --memory 1G)
lean=("${small[@]}" --lean)

# build DIR NAME STATEMENTS: makes DIR/NAME.ko, which runs the statements when it is loaded.
build() {
    mkdir -p "$1"
    echo "obj-m := $2.o" >"$1/Kbuild"
    cat >"$1/$2.c" <<END
#include <linux/delay.h>
#include <linux/module.h>
#include <linux/slab.h>
static int start(void) { $3; return 0; }
static void stop(void) {}
module_init(start);
module_exit(stop);
MODULE_LICENSE("Dual MIT/GPL");
END
    make -s -C "$headers" M="$PWD/$1" CONFIG_DEBUG_INFO_BTF_MODULES= modules
}

run() { fleetbox run -n -u root "${lean[@]}" "$@"; }

example() { "$JOURNEYS/../../../../examples/kernel-module/test.sh" "$headers" -n "${small[@]}" "$@"; }

is_quiet() { ! grep '^warning' output || fail 'there is a warning'; }

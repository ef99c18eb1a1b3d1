# shellcheck shell=bash disable=SC2016,SC2086 source-path=SCRIPTDIR
# Unchanged test suites under `fleetbox runner`, with each build tool. The argument names a case.
. "$(dirname "$0")/expect.sh"

unset CARGO_TARGET_DIR CARGO_BUILD_TARGET CARGO_MANIFEST_DIR "${!NEXTEST@}"
shape=(-q --lean --cpus 1 --memory 1G)
runner="fleetbox runner ${shape[*]}"
mkdir project
cd project
git init -q

# script NAME: makes a program of standard input.
script() {
    { echo '#!/bin/bash -ex' && cat; } >"$1"
    chmod +x "$1"
}

# Each test finds a file or a variable in another common way. Those that find nothing would pass, as real tests do.
write_cargo_workspace() {
    mkdir -p .cargo testdata app/{src,examples,tests/.cases}
    printf '[workspace]\nmembers = ["app"]\nresolver = "2"\n' >Cargo.toml
    printf '[env]\nCASES_REQUIRED = "yes"\n' >.cargo/config.toml
    printf '[package]\nname = "app"\nversion = "0.1.0"\nedition = "2021"\n' >app/Cargo.toml
    echo 'fn main() {}' | tee app/src/main.rs >app/examples/demo.rs
    echo 'fn main() { std::fs::write(std::env::var("OUT_DIR").unwrap() + "/probe.o", "x").unwrap() }' >app/build.rs
    echo good | tee testdata/one >app/tests/.cases/one
    cat >app/tests/it.rs <<'END'
use std::{env, fs, process::Command};

fn check(dir: &str) {
    if env::var_os("CASES_REQUIRED").is_none() { return }
    for case in fs::read_dir(dir).into_iter().flatten() {
        assert_eq!(fs::read_to_string(case.unwrap().path()).unwrap(), "good\n");
    }
}
fn run_sibling(name: &str) {
    let me = env::current_exe().unwrap();
    let profile = me.ancestors().find(|dir| dir.ends_with("debug")).unwrap();
    assert!(Command::new(profile.join(name)).status().unwrap().success());
}
#[test] fn of_the_workspace() { check("../testdata") }
#[test] fn hidden() { check("tests/.cases") }
#[test] fn example() { run_sibling("examples/demo") }
#[test] fn binary() { run_sibling("app") }
#[test] fn out_dir() { fs::read(concat!(env!("OUT_DIR"), "/probe.o")).unwrap(); }
#[test] fn scratch() {
    let kind = Command::new("stat").args(["-fc%T", env!("CARGO_TARGET_TMPDIR")]).output().unwrap().stdout;
    assert_eq!(String::from_utf8(kind).unwrap(), "ext2/ext3\n");
}
#[test] fn as_root_in_a_guest() {
    assert!(fs::read_to_string("/proc/sys/kernel/hostname").unwrap().starts_with("runner-"));
    fs::write("/etc/written-by-a-test", "").unwrap();
    fs::write("src/main.rs", "changed").unwrap();
}
END
}

with_cargo() {
    write_cargo_workspace
    export "CARGO_TARGET_$(rustc -vV | sed -n 's/^host: //p' | tr a-z- A-Z_)_RUNNER=$runner --sudo"
    # These are the variables that cargo-llvm-cov sets.
    export RUSTFLAGS=-Cinstrument-coverage LLVM_PROFILE_FILE=${PWD%/*}/app-%p.profraw
    cargo build -q --offline --examples
    exits 0 cargo test -q --offline --test it
    prints '7 passed'
    compgen -G '../app-guest-*.profraw' || fail 'no coverage profile came back'
    contains app/src/main.rs 'fn main'
    echo bad | tee testdata/one >app/tests/.cases/one
    exits 101 cargo test -q --offline --test it
    prints '5 passed; 2 failed'
    exits 100 cargo nextest run --offline --test it --no-fail-fast -E 'test(hidden) | test(as_root)'
    prints '1 passed, 1 failed'
}

with_go() {
    printf 'module acme\ngo 1.18\n' >go.mod
    mkdir testdata
    echo good >testdata/one
    printf 'package acme\nfunc Good() string { return "good\\n" }\n' >acme.go
    cat >acme_test.go <<'END'
package acme
import ("os"; "strings"; "testing")
func TestData(t *testing.T) {
    if name, _ := os.Hostname(); !strings.HasPrefix(name, "runner-") { t.Fatal("not in a guest") }
    if data, _ := os.ReadFile("testdata/one"); string(data) != Good() { t.Fatalf("found %q", data) }
}
END
    export CGO_ENABLED=0 GOFLAGS='' GOPROXY=off
    exits 0 go test -vet=off -coverprofile=cover.out -exec "$runner" .
    grep -q 'acme.go.* 1$' cover.out || fail 'the coverage profile did not come back'
    echo bad >testdata/one
    exits 1 go test -vet=off -exec "$runner" .
    prints 'found "bad\n"'
}

with_meson() {
    cat >meson.build <<'END'
project('acme', 'c')
test('sources', executable('reader', 'reader.c'), args: files('wanted'))
configure_file(input: 'wanted', output: 'built', copy: true)
test('good', find_program('check'), args: 'good', env: ['FROM_MESON=yes'])
test('bad', find_program('check'), args: 'bad', env: ['FROM_MESON=yes'])
END
    echo good >wanted
    echo 'int open(const char *, int, ...); int main(int c, char **v) { return open(v[c - 1], 0) < 0; }' >reader.c
    # This is an unpacked archive, so only meson knows where the sources are.
    rm -r .git
    script check <<'END'
[[ $(hostname) = runner-* && $FROM_MESON = yes ]]
cmp built "$(dirname "$0")/wanted"
grep "$1" built
END
    meson setup build >/dev/null
    exits 1 meson test -C build --num-processes 1 --timeout-multiplier 20 --wrapper "$runner"
    grep -E 'sources +OK' output
    grep -E 'good +OK' output
    grep -E 'bad +FAIL' output
}

with_odd_files() {
    echo private >../outside
    ln -s ../outside link
    mkdir ../data-1.2
    echo linked >../data-1.2/file
    ln -s data-1.2 ../data
    mkfifo fifo
    echo latin1 >$'caf\xe9'
    echo old | tee changing >vanishing
    mkdir mounted
    script program <<'END'
[ "$*" = '--version -q --timeout 5' ]
[ "$TOKEN" = hunter2 ] 2>/dev/null
[ "$(cat $'caf\xe9')" = latin1 ]
if cat link || cat ../outside; then exit 1; fi
[ -p fifo ]
grep linked "$DATA/file"
cat changing vanishing
echo waiting for the host
until [ "$(cat changing)" = renewed ] && [ ! -e vanishing ]; do sleep 0.2; done
if { journalctl && cat /var/log/*.log; } 2>&1 | grep 'hunter[2]'; then exit 1; fi
mount -t tmpfs none mounted
echo result >asked
echo result >unasked
exit 7
END
    touch output
    { eventually grep -q 'waiting for the host' output && echo renewed >changing && rm vanishing; } &
    # Only a full boot has a journal, in which sudo would log the variable.
    local data=${PWD%/*}/data
    DATA=$data TOKEN=hunter2 exits 7 fleetbox runner -q --memory 1G --sudo --share "$data" --collect asked \
        ./program --version -q --timeout 5
    prints 'link leads to' --share
    contains asked result
    [ ! -e unasked ] || fail 'the guest has changed the workspace'

    # A program that has lost its files may have skipped its cases.
    script killer <<<'exec sh -c "pkill -KILL fleetbox-files; sleep 1"'
    exits 255 $runner --sudo ./killer
    prints "lost the host's files"

    script hanging <<<'echo begun >partial; sleep 1h'
    exits 124 $runner --command-timeout 10s --collect partial --collect never ./hanging
    prints 'sleep (thread' nanosleep 'not collecting never'
    contains partial begun
}

with_the_hosts_root() {
    echo 'int main(void) { return 3; }' >three.c
    script program <<'END'
[[ $(hostname) = runner-* ]]
ls "/boot/config-$(uname -r)"
make three
touch /usr/written-by-a-test
./three
END
    exits 127 $runner ./program
    exits 3 $runner --sudo --host-root ./program
    if [ -e three ] || [ -e /usr/written-by-a-test ]; then fail 'the guest has changed the host'; fi
    exits 0 fleetbox run "${shape[@]}" --host-root -- sh -ec '
        cargo --version; cat three.c; [ ! -e "$0" ]; [ "$(id -G)" = "$(id -G "$USER")" ]' "$FLEETBOX_HOME"
    prints 'return 3'
}

on_a_remote_host() {
    echo data >file
    script program <<<'echo "token=${TOKEN:-none}"; cat "$1"'
    local served=("$JOURNEYS/../../../../scripts/served" "$(command -v fleetbox)")
    TOKEN=hunter2 exits 1 "${served[@]}" $runner ./program "$PWD/file"
    prints token=none 'use --env:' ' TOKEN' '--share .'
    TOKEN=hunter2 exits 0 "${served[@]}" $runner --share . --env TOKEN ./program file
    prints token=hunter2
}

# Debian 11 has glibc 2.31, and any program that was linked against 2.34 or later needs that.
with_an_older_c_library() {
    echo 'int puts(const char *); int main(void) { puts("started"); return 3; }' >three.c
    cc -o three three.c
    exits 3 $runner --image debian-11 ./three
    prints started "the host's C library"
}

"$1"

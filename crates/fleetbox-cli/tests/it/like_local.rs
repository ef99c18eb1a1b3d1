//! Differential tests: each probe runs on this host and in a real guest, and must give the same output and exit code.

use fleetbox::Vm;

use crate::guest::Workbench;

/// Lines of bash. `$X` is what runs a program, and `$OTHER` does so as another user.
const PROBES: &[&str] = &[
    "$X sh -c 'echo out; echo err >&2; exit 7'",
    "$X sh -c 'for i in 1 2 3 4 5 6; do echo out $i; echo err $i >&2; done' 2>&1",
    "seq 200000 | $X cat | $X sha256sum",
    "$X cat <&- 2>/dev/null | wc -c",
    r#"echo input | $X sh -c 'printf %s "$0"; cat' "$(printf "$(printf '\\%o' {1..255})")äö" | od -c"#,
    "$X ls /proc/self/fd/3/ /dev/fd/9 2>/dev/null; $X ./absent 2>/dev/null; echo $?; $X /etc/passwd 2>/dev/null",
    r#"for s in INT QUIT KILL SEGV BUS TRAP SYS XCPU XFSZ; do $X sh -c "ulimit -c 0; kill -$s \$\$"; echo $?; done 2>/dev/null"#,
    "$X sh -c '(sleep 1; kill -CONT $$) & kill -STOP $$; echo continued'",
    "$X yes | head -n 1; echo ${PIPESTATUS[0]}",
    // Nothing that wraps a command may show its words.
    "$X pgrep -f absent-$$-server",
    r#"for s in TERM HUP USR1; do
        coproc $X sh -c "trap 'exit 9' $s; echo; while :; do sleep 0.2; done" 2>/dev/null
        pid=$COPROC_PID; read -r <&"${COPROC[0]}"; kill -$s $pid; wait $pid; echo $?
    done"#,
    r#"coproc nohup $X sh -c 'echo; read -r code; sleep 2; exit $code' 2>/dev/null
    pid=$COPROC_PID; read -r <&"${COPROC[0]}"; kill -HUP $pid; echo 9 >&"${COPROC[1]}"; wait $pid"#,
    "echo in | $OTHER sh -c 'cat /dev/stdin >/dev/stdout; echo err >/dev/stderr'",
];

/// 24 commands that wait for each other, and print their connection.
const TOGETHER: &str = r"mkdir logins
for i in {1..24}; do $X sh -c 'echo $SSH_CLIENT; read -r _' >logins/$i < <(until [ -e go ]; do sleep 0.5; done; echo) & pids+=($!); done
until [ $(cat logins/* | wc -l) = 24 ] || [ $SECONDS -gt 600 ]; do sleep 0.5; done; touch go
for pid in ${pids[@]}; do wait $pid || exit; done
[ $SECONDS -le 600 ] && sort -u logins/* | wc -l";

/// Returns what differs, if anything does.
fn difference(bench: &Workbench, in_guest: &str, probe: &str) -> Option<String> {
    let local = format!("{:?}", bench.run(&format!("X=env OTHER=env\n{probe}")));
    let guest = format!("{:?}", bench.run(&format!("{in_guest}\n{probe}")));
    (local != guest).then(|| format!("{probe}\n  local: {local}\n  guest: {guest}\n"))
}

#[fleetbox::test]
fn exec_behaves_like_a_local_program(vm: Vm) {
    let Some(bench) = Workbench::new() else { return };
    let in_guest = format!("X='fleetbox exec {0}' OTHER='fleetbox exec -u nobody {0}'", vm.name());
    let differences: String =
        PROBES.iter().filter_map(|probe| difference(&bench, &in_guest, probe)).collect();
    assert!(differences.is_empty(), "{differences}");
}

#[fleetbox::test]
fn the_kept_login_is_shared_until_it_is_stale(vm: Vm) {
    let Some(bench) = Workbench::new() else { return };
    let run = |line: &str| bench.run(&format!("X='fleetbox exec {}'\n{line}", vm.name())).ok();
    let login = run("$X printenv SSH_CLIENT");
    assert_eq!(run("$X printenv SSH_CLIENT"), login);

    run("$X sudo sh -c 'groupadd probe && usermod -aG probe fleetbox'");
    assert_eq!(run("for i in 1 2 3; do $X id -Gn & done | grep -c probe"), "3\n");
    run("echo 'fleetbox - nofile 777' | $X sudo tee /etc/security/limits.d/probe.conf");
    assert_eq!(run("$X sh -c 'ulimit -n'"), "777\n");
    // The inode, the size and the modification time all stay the same.
    run(
        "$X sudo sh -ec 'f=/etc/security/limits.d/probe.conf; sed s/777/778/ $f >new; touch -r $f new; cp -p new $f'",
    );
    assert_eq!(run("$X sh -c 'ulimit -n'"), "778\n");

    assert_eq!(run("seq 3 | while read -r n; do $X -n echo $n; done"), "1\n2\n3\n");
    let logins: usize = run(TOGETHER).trim().parse().unwrap();
    assert!(logins <= 8, "24 commands took {logins} logins");
}

#[test]
fn a_host_program_has_its_input_its_library_and_its_signal() {
    let Some(bench) = Workbench::new() else { return };
    // Without the C library's start-up code, the program also runs in a guest that is older than this host.
    let build = r"mkdir lib
        echo 'int read(), write(); void copy(void) { char b[9]; write(1, b, read(0, b, 9)); }' |
            cc -std=gnu11 -w -shared -fPIC -xc - -o lib/libown.so.1 && ln -s libown.so.1 lib/libown.so
        echo 'void copy(void); int getpid(), kill(); void _start(void) { copy(); kill(getpid(), 31); }' |
            cc -std=gnu11 -w -nostartfiles -Wl,-z,now -xc - -Llib -lown -o a=b && chmod 700 a=b";
    bench.run(build).ok();
    let probe = |command: &str| {
        bench.run(&format!("echo hello | LD_LIBRARY_PATH=$PWD/lib {command}; echo $?"))
    };
    for command in [
        "./a=b",
        "fleetbox runner $SHAPE --sudo ./a=b",
        "fleetbox run $SHAPE -u nobody ./a=b",
        "fleetbox run $SHAPE './a=b -v'",
    ] {
        let ran = probe(command);
        assert_eq!(ran.stdout, "hello\n159\n", "{command}: {ran:?}");
    }
}

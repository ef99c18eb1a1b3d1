//! Tests how a guest's health affects the exit code of `run` and `runner`.

use crate::guest::Workbench;
use crate::home::Home;
use crate::process::Ran;

#[track_caller]
fn kept_console(said: &str) -> String {
    let path = said.lines().find_map(|line| line.strip_prefix("console log: ")).expect(said);
    String::from_utf8_lossy(&std::fs::read(path).unwrap()).into_owned()
}

#[cfg(feature = "unstable-fake")]
#[test]
fn findings_are_always_shown_and_fail_only_where_they_should() {
    const BUG: &str = "echo kernel BUG at a.c:7!";
    const WARNING: &str = "echo WARNING: CPU: 0 PID: 1 at a.c:7";
    let home = Home::new();
    let bundles = tempfile::tempdir().unwrap();
    // The commands of a fake guest run on this host, and can write to its console file.
    let run = |options: &str, line: &str| -> Ran {
        let line =
            format!("exec >>$(ls {}/clusters/run*/*/console.log); {line}", home.path().display());
        let mut command = home.command(options.split(' '));
        command.args(["-q", "--backend=fake", "/bin/sh", "-c", &line]);
        command.env("FLEETBOX_BUNDLE_DIR", bundles.path()).output().unwrap().into()
    };
    for (options, line, code) in [
        ("runner", BUG, 4),
        ("runner", "echo UBSAN: array-index-out-of-bounds in a.c:7", 4),
        ("runner", "echo kernel BUG at a.c:7!; exit 9", 9),
        ("runner", WARNING, 0),
        ("runner --strict-health", WARNING, 4),
        ("runner --allow-health b.c:7", BUG, 4),
        ("run", BUG, 0),
        ("run --strict-health", BUG, 4),
        ("runner", "seq -f 'kernel BUG at a.c:7%g!' 5000", 4),
    ] {
        let ran = run(options, line);
        assert!(ran.code == code && ran.stderr.contains("a.c:7"), "{options} {line}: {ran:?}");
        assert!(ran.stderr.len() < 40_000 && kept_console(&ran.stderr).contains("a.c:7"));
    }
    for ran in [run("runner --allow-health a.c:7", BUG), run("runner --strict-health", "true")] {
        assert!(ran.code == 0 && ran.stderr.is_empty(), "{ran:?}");
    }
    run("runner --allow-health (", "true").refused(2, &["regular expression"]);
}

#[test]
fn a_kernel_bug_fails_the_runner_even_if_the_console_is_quiet() {
    let Some(bench) = Workbench::new() else { return };
    bench.script("test", "dmesg -n 1; echo '<2>kernel BUG at splat.c:7!' >/dev/kmsg");
    bench.run("fleetbox runner $SHAPE --sudo ./test").fails(4, &["kernel BUG at splat.c:7"]);
}

#[test]
fn a_panic_ends_the_command_and_is_shown() {
    let Some(bench) = Workbench::new() else { return };
    // With this much patience for a silent guest, only the panic can end the command.
    let line =
        "FLEETBOX_GUEST_SILENCE=2h fleetbox run $SHAPE -u root 'echo c >/proc/sysrq-trigger'";
    let said = bench.run(line).fails(255, &["kernel panicked", "sysrq_handle_crash"]);
    assert!(kept_console(&said).contains("Kernel panic"));
}

#[test]
fn required_kvm_is_never_replaced_by_emulation() {
    let Some(bench) = Workbench::new() else { return };
    let checks: Vec<serde_json::Value> =
        serde_json::from_str(&bench.run("fleetbox doctor -o json").stdout).unwrap();
    let ran = bench.run("FLEETBOX_EMULATION=deny fleetbox run $SHAPE systemd-detect-virt");
    if checks.iter().any(|check| check["name"] == "kvm" && check["verdict"] == "good") {
        assert_eq!(ran.ok(), "kvm\n");
        return;
    }
    ran.refused(255, &["would be emulated", "no KVM"]);
    let doctor = bench.run("fleetbox doctor --strict --boot");
    assert!(doctor.code == 3 && doctor.stderr.contains("would be emulated"), "{doctor:?}");
    bench.run("FLEETBOX_EMULATION=no fleetbox run true").refused(255, &["allow or deny"]);
}

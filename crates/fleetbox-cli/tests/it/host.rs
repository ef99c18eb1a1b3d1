//! Tests that a host with a missing requirement gets the right exit code and a hint that names the fix.

use std::process::Command;

use crate::home::Home;
use crate::process::{FLEETBOX, Ran, has_tool, is_root, possible};

const UP_FAKE: [&str; 4] = ["up", "web", "--backend", "fake"];

fn with(home: &Home, name: &str, value: impl AsRef<std::ffi::OsStr>, words: &[&str]) -> Ran {
    home.command(words).env(name, value).output().unwrap().into()
}

#[test]
fn a_state_dir_that_cannot_be_is_refused() {
    let home = Home::new();
    let file = home.path().join("file");
    std::fs::write(&file, "").unwrap();
    for below in [file.clone(), file.join("below")] {
        for words in [&UP_FAKE[..], &["image", "pull", "debian-12"]] {
            let ran = with(&home, "FLEETBOX_HOME", &below, words);
            ran.refused(3, &["FLEETBOX_HOME", below.to_str().unwrap()]);
        }
    }
    assert_eq!(std::fs::read(&file).unwrap(), b"");
    home.assert_untouched();
}

#[cfg(feature = "unstable-fake")]
#[test]
fn the_recipe_for_gitlab_survives_its_own_cache() {
    let home = Home::below(".fleetbox");
    let shell =
        |line: &str| Ran::from(home.program("sh").args(["-c", line]).output().unwrap()).ok();
    shell("umask 0 && mkdir -p \"$FLEETBOX_HOME/cache/images\"");
    home.run(UP_FAKE).refused(3, &["it is world-writable"]);
    let book = include_str!("../../../../docs/src/tests.md").split("## GitLab").nth(1).unwrap();
    let steps = book.lines().filter_map(|line| line.strip_prefix("    - "));
    steps.filter(|step| step.contains("FLEETBOX_HOME")).for_each(|step| drop(shell(step)));
    home.ok(UP_FAKE);
}

#[test]
fn a_state_dir_that_is_read_only_is_refused() {
    if !is_root() || !has_tool("unshare") {
        crate::process::skipped("only root can mount");
        return;
    }
    let home = Home::new();
    let mount = "mount --bind \"$FLEETBOX_HOME\" \"$FLEETBOX_HOME\" && \
                 mount -o remount,ro,bind \"$FLEETBOX_HOME\"";
    let Some(mut command) = in_mounts(&home, mount) else { return };
    Ran::from(command.args(UP_FAKE).output().unwrap()).refused(3, &["FLEETBOX_HOME"]);
    // The error must be the same if the directories exist already.
    home.ok(["image", "ls"]);
    std::fs::create_dir_all(home.cluster("web")).unwrap();
    std::fs::create_dir_all(home.path().join("keys")).unwrap();
    let mut command = in_mounts(&home, mount).unwrap();
    Ran::from(command.args(UP_FAKE).output().unwrap()).refused(3, &["FLEETBOX_HOME"]);
    std::fs::remove_dir(home.cluster("web")).unwrap();
}

/// The command in a new mount namespace, where the shell line `prepare` runs first.
pub(crate) fn in_mounts(home: &Home, prepare: &str) -> Option<Command> {
    let build = |last: &str| {
        let mut command = home.program("unshare");
        command.args(["-m", "sh", "-c", &format!("{prepare} && {last}"), FLEETBOX]);
        command
    };
    possible("mounting", &mut build("true")).then(|| build("exec \"$0\" \"$@\""))
}

#[test]
fn a_full_disk_is_told_and_nothing_half_made_stays() {
    if !is_root() || !has_tool("unshare") {
        crate::process::skipped("only root can mount");
        return;
    }
    let home = Home::new();
    let source = tempfile::tempdir().unwrap();
    let image = source.path().join("big.raw");
    let mut noise: Vec<u8> = (0..2_000_000_u64)
        .flat_map(|n| (n.wrapping_mul(0x9e37_79b9_7f4a_7c15)).to_le_bytes())
        .collect();
    // The mark of a boot sector.
    noise[510..512].copy_from_slice(b"\x55\xaa");
    std::fs::write(&image, noise).unwrap();
    let try_in = |size: &str, words: &[&str]| -> Option<Ran> {
        let mount = format!("mount -t tmpfs -o size={size},mode=700 none \"$FLEETBOX_HOME\"");
        in_mounts(&home, &mount)?;
        let script = format!(
            "{mount} && {{ \"$0\" \"$@\"; code=$?; find \"$FLEETBOX_HOME\" -type f; exit $code; }}"
        );
        let mut command = home.program("unshare");
        command.args(["-m", "sh", "-c", &script, FLEETBOX]).args(words);
        Some(command.output().unwrap().into())
    };
    let Some(ran) = try_in("1m", &["image", "import", image.to_str().unwrap(), "big"]) else {
        return;
    };
    let left: Vec<&str> = ran.stdout.lines().filter(|file| !file.contains(".lock")).collect();
    assert!(left.is_empty(), "{left:?}");
    ran.refused(3, &["No space left", "fleetbox image rm"]);

    #[cfg(feature = "unstable-fake")]
    {
        let ran = try_in("60k", &UP_FAKE).unwrap();
        let left: Vec<&str> = ran.stdout.lines().filter(|file| !file.contains("/keys/")).collect();
        assert!(left.is_empty(), "{left:?}");
        ran.refused(3, &["No space left"]);
    }
}

#[cfg(feature = "unstable-fake")]
#[test]
fn a_holder_that_is_none_is_refused_at_once() {
    let home = Home::new();
    let began = std::time::Instant::now();
    let holder = |path: &str, code: i32, words: &[&str]| {
        with(&home, "FLEETBOX_HOLDER", path, &UP_FAKE).refused(code, words);
        home.assert_untouched();
    };
    holder("/no/such/file", 2, &["FLEETBOX_HOLDER=/no/such/file"]);
    holder("/bin", 2, &["FLEETBOX_HOLDER=/bin"]);
    holder("/bin/true", 3, &["/bin/true", "FLEETBOX_HOLDER"]);
    holder("/bin/false", 3, &["/bin/false", "FLEETBOX_HOLDER"]);
    holder("/etc/passwd", 3, &["/etc/passwd", "FLEETBOX_HOLDER"]);
    assert!(began.elapsed().as_secs() < 20);
    // The fleetbox command can itself be the holder's program.
    with(&home, "FLEETBOX_HOLDER", FLEETBOX, &UP_FAKE).ok();
    assert_eq!(home.ok(["ssh", "web", "--", "hostname"]), "web\n");
}

#[test]
fn a_stray_token_does_not_make_a_holder_of_a_command() {
    let home = Home::new();
    for token in ["x", &"0".repeat(32)] {
        let ran = with(&home, "FLEETBOX_HOLDER_TOKEN", token, &["--version"]);
        assert!(ran.ok().starts_with("fleetbox "));
    }
}

#[test]
fn settings_that_make_no_sense_are_refused() {
    let home = Home::new();
    with(&home, "FLEETBOX_BACKEND", "vmware", &["up", "web"]).refused(2, &["vmware"]);
    home.assert_untouched();
    #[cfg(feature = "unstable-fake")]
    {
        with(&home, "FLEETBOX_BOOT_TIMEOUT", "soon", &UP_FAKE).refused(2, &["soon"]);
        with(&home, "FLEETBOX_IP_WAIT_TIMEOUT", "0", &UP_FAKE).refused(2, &["=0"]);
        home.assert_no_process_within(crate::home::GONE);
    }
}

#[cfg(feature = "unstable-fake")]
#[test]
fn variables_take_the_times_and_sizes_that_options_take() {
    let home = Home::new();
    let mut command = home.command(UP_FAKE);
    command.env("FLEETBOX_IP_WAIT_TIMEOUT", "1m30s");
    command.env("FLEETBOX_MEMORY_MIB", "64G").env("FLEETBOX_CACHE_GIB", "512M");
    Ran::from(command.output().unwrap()).ok();
}

#[test]
fn without_qemu_the_package_is_named() {
    let home = Home::new();
    let ran = with(&home, "PATH", "/no/such/directory", &["up", "web"]);
    ran.refused(3, &["qemu-system-", "apt-get install qemu-system-"]);
    home.assert_untouched();
    let ran = with(&home, "PATH", "/no/such/directory", &["doctor", "-o", "json"]);
    assert_eq!(ran.code, 3);
    let qemu = check(&ran, "qemu");
    assert_eq!(qemu["verdict"], "missing");
    assert!(qemu["fix"].as_str().unwrap().contains("apt-get install"), "{qemu}");
}

pub(crate) fn check(doctor: &Ran, name: &str) -> serde_json::Value {
    let checks: Vec<serde_json::Value> = serde_json::from_str(&doctor.stdout).unwrap();
    checks.into_iter().find(|check| check["name"] == name).unwrap()
}

#[test]
fn without_tun_the_module_is_named() {
    if !is_root() || !has_tool("unshare") {
        crate::process::skipped("only root can hide /dev/net/tun");
        return;
    }
    let home = Home::new();
    let hide = "mount -t tmpfs none /dev/net";
    let Some(mut doctor) = in_mounts(&home, hide) else { return };
    // A switch needs no tap, so the device is missed only if the kernel's network is asked for.
    let ran: Ran = doctor.args(["doctor", "-o", "json"]).output().unwrap().into();
    assert_eq!(check(&ran, "tun")["verdict"], "limited");
    let mut doctor = in_mounts(&home, hide).unwrap();
    doctor.env("FLEETBOX_NETWORK", "kernel").args(["doctor", "-o", "json"]);
    let ran: Ran = doctor.output().unwrap().into();
    assert_eq!(ran.code, 3);
    let tun = check(&ran, "tun");
    assert_eq!(tun["verdict"], "missing");
    assert!(tun["fix"].as_str().unwrap().contains("modprobe tun"), "{tun}");

    // With an image, a start gets as far as creating the tap.
    let Some(image) = crate::real::image() else { return };
    let mut up = in_mounts(&home, hide).unwrap();
    up.env("FLEETBOX_NETWORK", "kernel");
    up.args(["up", "web", "--memory", "512", "--image"]).arg(image);
    Ran::from(up.output().unwrap()).refused(3, &["/dev/net/tun", "modprobe tun"]);
    home.assert_untouched();
}

#[cfg(feature = "unstable-fake")]
#[test]
fn without_namespaces_the_setting_is_named() {
    if !has_tool("unshare") {
        return;
    }
    let home = Home::new();
    // The test has a user namespace of its own, where it can set limits without harm to the host.
    let cases: [(&str, &[&str], &str); 2] = [
        // Root needs pid namespaces only.
        ("echo 0 >/proc/sys/user/max_pid_namespaces", &[], "sysctl user.max_pid_namespaces"),
        // An ordinary user needs a user namespace. The limit also counts the one that `unshare` creates here.
        (
            "echo 1 >/proc/sys/user/max_user_namespaces",
            &["unshare", "-U", "--map-user=1000", "--map-group=1000"],
            "sysctl user.max_user_namespaces",
        ),
    ];
    for (limit, prefix, hint) in cases {
        let build = |words: &[&str]| {
            let mut command = home.program("unshare");
            let script = format!("{limit} && exec \"$@\"");
            command.args(["-Ur", "sh", "-c", &script, "sh"]).args(prefix).args(words);
            command
        };
        if !possible("a user namespace", &mut build(&["true"])) {
            return;
        }
        let up: Vec<&str> = [FLEETBOX].into_iter().chain(UP_FAKE).collect();
        // A switch needs no namespace.
        Ran::from(build(&up).output().unwrap()).ok();
        home.ok(["rm", "-f", "web"]);
        let mut asked = build(&up);
        asked.env("FLEETBOX_NETWORK", "kernel");
        let said = Ran::from(asked.output().unwrap()).refused(3, &["namespace", hint]);
        assert!(!said.contains("storage") && !said.contains("space left"), "misleading: {said}");
        home.assert_untouched();
        let mut doctor = build(&[FLEETBOX, "doctor", "-o", "json"]);
        let doctor: Ran = doctor.env("FLEETBOX_NETWORK", "kernel").output().unwrap().into();
        let namespaces = check(&doctor, "namespaces");
        assert_eq!(namespaces["verdict"], "missing");
        assert!(namespaces["fix"].as_str().unwrap().contains(hint), "{namespaces}");
        let network =
            check(&build(&[FLEETBOX, "doctor", "-o", "json"]).output().unwrap().into(), "network");
        // The limit of an outer namespace cannot be read.
        assert_eq!(network["fix"].as_str().unwrap().contains(hint), prefix.is_empty(), "{network}");
    }
}

#[cfg(feature = "unstable-fake")]
#[test]
fn the_doctors_trial_has_a_row_for_each_step_and_leaves_no_machine() {
    let home = Home::new();
    let trial = |backend, words: &[&str]| {
        let ran = home
            .command(words)
            .args(["-o", "json"])
            .env("FLEETBOX_BACKEND", backend)
            .output()
            .unwrap();
        let rows: Vec<serde_json::Value> = serde_json::from_slice(&ran.stdout).unwrap();
        let timed = rows.iter().filter(|row| row["seconds"].is_number());
        let steps: Vec<_> =
            timed.map(|row| format!("{} {}", row["name"], row["verdict"])).collect();
        (ran.status.success(), steps.join(", ").replace('"', ""))
    };
    let all = "boot good, stop good, fork good, cluster limited, reboot good, health good, power-cut good";
    assert_eq!(trial("fake", &["doctor", "--boot"]).1, all);
    assert_eq!(trial("fake", &["doctor"]).1, "");
    let (is_ok, steps) =
        trial("fake", &["doctor", "--boot", "--full", "--container", "./none.tar"]);
    assert!(!is_ok && steps.ends_with("crash-test missing, container missing"), "{steps}");
    assert_eq!(
        trial("qemu", &["doctor", "--boot", "./none.qcow2"]),
        (false, "boot missing".to_owned())
    );
    assert!(home.rows().is_empty());
}

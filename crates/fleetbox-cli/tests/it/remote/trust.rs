//! Tests of what crosses the boundary between a caller and a host.

use std::fs::{File, FileTimes};
use std::time::SystemTime;

use super::*;
use crate::process::until;

#[cfg(feature = "unstable-fake")]
#[test]
fn a_host_cannot_make_the_caller_upload_a_file_that_it_never_named() {
    let caller = Home::new();
    let far = Home::new();
    let dir = tempfile::tempdir().unwrap();
    let run_in_dir = |host: &str, words: &str| -> Ran {
        on(&caller, host, words).current_dir(&dir).output().unwrap().into()
    };
    let mut disk = vec![0; 1 << 20];
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    std::fs::write(dir.path().join("base.raw"), disk).unwrap();
    std::fs::write(dir.path().join("recipe"), "from ./base.raw\nrun true\nrun true\n").unwrap();

    let honest = address(&far, "FLEETBOX_BACKEND=fake");
    let pulled = run_in_dir(&honest, "image pull ./base.raw").ok();
    let alias = pulled.split(' ').next().unwrap();
    let secret = format!("./{}", "s".repeat(alias.len() - 2));
    std::fs::write(dir.path().join(&secret), "CANARY").unwrap();
    let lying = format!("{honest} | python3 {HELPERS}/lying_host.py {alias} {secret}");

    let built = run_in_dir(&lying, "image build -f recipe --as derived");
    for blob in far.path().join("cache/blobs").read_dir().unwrap() {
        assert!(std::fs::read(blob.unwrap().path()).unwrap() != b"CANARY", "the host got the file");
    }
    built.ok();
    // A script would pass this name on to `--image`.
    run_in_dir(&lying, "image pull ./base.raw").fails(3, &["as an image name"]);
}

#[test]
fn an_option_that_the_engine_does_not_know_is_refused() {
    let caller = Home::new();
    let far = Home::new();
    let renaming = format!("exec:python3 {HELPERS}/lying_host.py mtu mtx | ");
    run(
        &caller,
        &address(&far, "").replace("exec:", &renaming),
        "up web --backend fake --mtu 1300",
    )
    .refused(3, &["unknown field `mtx`"]);
    assert_eq!(far.ok(["ls", "-q"]), "");
}

/// The canary is at once a path, a shell command and a terminal escape. `CANARY_SEED` varies how the path is written.
#[test]
#[ignore = "runs hundreds of commands"]
fn no_string_of_a_reply_is_opened_run_or_printed_raw() {
    let seed: usize = std::env::var("CANARY_SEED").map_or(0, |seed| seed.parse().unwrap());
    let caller = Home::new();
    let far = Home::new();
    let dir = tempfile::tempdir().unwrap();
    let line = "mkdir files; echo 1 >files/a; truncate -s 1M disk; printf 'from debian-12\\nrun true\\nrun true\\n' >recipe";
    shell(&format!("cd {}; {line}", dir.path().display()));
    let run_in_dir = |host: &str, words: &str| -> Ran {
        // With a wrong host key, a restart waits for the whole boot timeout.
        let mut command = on(&caller, host, words);
        command.env("FLEETBOX_BOOT_TIMEOUT", "15s").current_dir(&dir).output().unwrap().into()
    };
    let honest = address(&far, "FLEETBOX_BACKEND=fake");
    for words in [
        "up web --memory 256 --fixture files:/srv/f",
        "snapshot save web saved",
        "up fork --from saved",
    ] {
        run_in_dir(&honest, words).ok();
    }

    // Reading a file updates an access time that is older than its modification time.
    let canaries =
        ["\x1b", "^["].map(|escape| dir.path().join(format!("canary$(touch ran){escape}")));
    for path in &canaries {
        std::fs::write(path, "CANARY").unwrap();
        File::open(path)
            .unwrap()
            .set_times(FileTimes::new().set_accessed(SystemTime::UNIX_EPOCH))
            .unwrap();
    }
    let is_untouched = || {
        canaries.iter().all(|path| {
            path.metadata().is_ok_and(|file| {
                file.len() == 6 && file.accessed().unwrap() == SystemTime::UNIX_EPOCH
            })
        })
    };
    let replaced = caller.path().join("replaced");
    for words in [
        "ls",
        "inspect absent",
        "ssh-config web",
        "exec --new-login web true",
        "snapshot ls",
        "image ls",
        "up another --from saved",
        "snapshot revert fork",
        "restart web",
        "image build -f recipe --as app",
    ] {
        for index in 0.. {
            // The mock engine has another working directory, so only the caller can find the file.
            let prefix = ["./", "", "/proc/self/cwd/"][(seed + index) % 3];
            let host = mocked(
                &far,
                &format!("canary {index} '{prefix}canary$(touch ran)ESC' {}", replaced.display()),
            );
            let ran = run_in_dir(&host, words);
            let Ok(place) = std::fs::read_to_string(&replaced) else {
                assert!(
                    index > 0 && (ran.code == 0 || words.contains("absent")),
                    "{words}: {ran:?}"
                );
                break;
            };
            std::fs::remove_file(&replaced).unwrap();
            let context = format!("seed {seed}, `{words}`, {place}: {ran:?}");
            assert!(is_untouched() && !dir.path().join("ran").exists(), "{context}");
            assert!(
                !ran.stdout.contains('\x1b') && !ran.stderr.contains('\x1b') && ran.code != 101,
                "{context}"
            );
            if words.starts_with("up") {
                far.ok(["rm", "-f", "another"]);
            }
            // Otherwise the next build would be cached.
            if words.starts_with("image build") {
                far.run(["image", "rm", "-f", "app"]);
            }
        }
    }
    run_in_dir(&honest, "rm -f another fork web").ok();
    std::fs::read(&canaries[0]).unwrap();
    if is_untouched() {
        crate::process::skipped(
            "this file system keeps no access times, so reads were not detected",
        );
    }
}

#[test]
#[ignore = "boots a guest"]
fn a_lent_port_is_withdrawn_with_its_caller() {
    let caller = Home::new();
    let requests = caller.path().join("requests");
    let state = std::env::var("FLEETBOX_HOME").unwrap();
    let host = format!(
        "exec:tee -a {} | FLEETBOX_HOME={state} {FLEETBOX} serve --stdio",
        requests.display()
    );
    let lent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = lent.local_addr().unwrap().port();
    let name = format!("lender{port}");
    let options = format!(
        "--lean --image debian-12-small --cpus 1 --memory 768 --host-port {port} --egress host.fleetbox.internal:{port}"
    );
    let connect = format!("bash -c :>/dev/tcp/host.fleetbox.internal/{port}");
    run(&caller, &host, &format!("up {name} {options}")).ok();

    let stand_in = shell(&format!(
        "grep -aom1 '.ports.:..{port},[0-9]*' {} | cut -d , -f 2",
        requests.display()
    ));
    let mut stranger = None;
    until("the stand-in is closed", GONE, || {
        stranger = std::net::TcpListener::bind(format!("127.0.0.1:{}", stand_in.trim())).ok();
        stranger.is_some()
    });
    let afterwards = run(&caller, &host, &format!("exec --new-login {name} -- {connect}"));
    run(&caller, &host, &format!("rm -f {name}")).ok();
    afterwards.fails(1, &["refused"]);
    // The same command works while its caller lives.
    run(&caller, &host, &format!("run {options} -- {connect}")).ok();
}

#[test]
fn doctor_warns_if_a_logout_would_end_the_vms() {
    let caller = Home::new();
    let dir = caller.path().display();
    shell(&format!(
        r#"printf '#!/bin/sh\necho b true; echo as 1 \\"spared\\"\n' >{dir}/busctl; chmod +x {dir}/busctl"#
    ));
    for (user, warns) in [("tester", std::env::consts::OS == "linux"), ("spared", false)] {
        let ran = Ran::from(
            caller
                .command(["doctor"])
                .env("PATH", caller.path())
                .env("USER", user)
                .output()
                .unwrap(),
        );
        assert_eq!(ran.stdout.contains("KillUserProcesses"), warns, "{ran:?}");
    }
}

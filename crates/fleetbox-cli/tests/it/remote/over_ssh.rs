//! Tests against the OpenSSH servers of `scripts/ssh-host`.

use super::*;

/// Adds an alias for `lab` to the client's configuration, and returns its address.
fn alias(name: &str, settings: &str) -> String {
    let path = format!("{}/config.d/{name}", std::env::var("LAB").unwrap());
    std::fs::write(path, format!("Host {name}\nHostName 192.0.2.2\n{settings}\n")).unwrap();
    format!("ssh://{name}")
}

#[test]
#[ignore = "needs scripts/ssh-host"]
fn a_killed_client_is_replaced_and_refusals_name_the_host() {
    let caller = Home::new();
    let mut echo = Echo::start(&caller, "ssh://lab:22");
    shell(&format!("pkill -KILL -x ssh -P {}", echo.0.id()));
    echo.answers();
    echo.end().ok();
    for (host, said) in
        [("ssh://lab:23", "Connection refused"), ("ssh://stranger@lab", "Permission denied")]
    {
        run(&caller, host, "ls").refused(3, &["ssh://", "lab", said]);
    }
    for (command, said) in
        [("/etc/passwd", "neither side has"), ("/usr/bin/false", "is a different build")]
    {
        Ran::from(
            on(&caller, "ssh://lab", "ls").env("FLEETBOX_HOST_COMMAND", command).output().unwrap(),
        )
        .refused(3, &["ssh://lab", said]);
    }
    run(&caller, "ssh://lab", "up openssh --backend fake").ok();
    let config = caller.path().join("config");
    std::fs::write(&config, run(&caller, "ssh://lab", "ssh-config openssh").ok()).unwrap();
    assert_eq!(
        shell(&format!("/usr/bin/ssh -F {} openssh hostname", config.display())),
        "openssh\n"
    );
    run(&caller, "ssh://lab", "rm -f openssh").ok();
}

#[test]
#[ignore = "needs scripts/ssh-host"]
fn sixty_four_callers_pass_a_default_sshd_and_send_the_binary_once() {
    let caller = Home::new();
    let list_with = |binary: &str| {
        let mut command = on(&caller, "ssh://busy", "ls");
        command.env("FLEETBOX_HOST_COMMAND", binary).env_remove("FLEETBOX_HOST_GRACE");
        command
    };
    let binary = std::env::var("FLEETBOX_HOST_COMMAND").unwrap();
    let callers = at_once((0..64).map(|_| list_with(&binary)));
    assert_eq!(callers.iter().filter(|ran| ran.stderr.contains("sending")).count(), 1);
    for ran in callers {
        ran.ok();
    }
    // Without this, the test would prove nothing.
    shell("grep -q MaxStartups $LAB/busy.log");

    let copy = format!("{}/copy", caller.path().display());
    std::fs::copy(binary, &copy).unwrap();
    assert!(!Ran::from(list_with(&copy).output().unwrap()).fails(0, &[]).contains("sending"));
}

#[test]
#[ignore = "needs scripts/ssh-host"]
fn a_command_resumes_past_a_stalled_control_master() {
    let caller = Home::new();
    let host = alias("shared", "ControlMaster auto\nControlPath /run/master\nControlPersist 60");
    let mut echo = Echo::start(&caller, &host);
    let master = shell("ssh -O check shared 2>&1 | tr -dc 0-9");
    shell(&format!("kill -STOP {master}"));
    echo.answers();
    echo.end().ok();
    shell(&format!("kill -KILL {master}"));
}

#[test]
#[ignore = "needs scripts/ssh-host"]
fn client_settings_do_not_break_the_stream_and_a_noexec_home_is_explained() {
    let caller = Home::new();
    let host = alias(
        "odd",
        "PermitLocalCommand yes\nLocalCommand echo hello\nStdinNull yes\nSessionType none\nRequestTTY force",
    );
    run(&caller, &host, "image ls").ok();
    let mut command = on(&caller, "ssh://noexec@lab", "ls");
    command.env("FLEETBOX_HOST_COMMAND", std::env::var("FLEETBOX_HOST_COMMAND").unwrap());
    Ran::from(command.output().unwrap()).refused(3, &["mounted noexec", "FLEETBOX_HOME"]);
}

#[test]
#[ignore = "needs scripts/ssh-host"]
fn passphrases_are_asked_one_at_a_time_and_never_echoed() {
    let caller = Home::new();
    run(&caller, "ssh://lab", "up prompted --backend fake --memory 256").ok();
    shell("cp $LAB/user $LAB/locked; ssh-keygen -q -p -N sesame -f $LAB/locked");
    let hosts =
        ["locked1", "locked2"].map(|name| alias(name, "BatchMode no\nIdentityFile ${LAB}/locked"));
    let typed = |line: String, answer| {
        on_terminal(&caller, &format!("exec {FLEETBOX} --host {line}"), "passphrase for", answer)
    };

    let shown = typed(format!("{} image ls", hosts.join(",")), "sesame\n");
    assert!(
        shown.contains("prompts=2 exit=0 echo=True")
            && !shown.contains("sesame")
            && !shown.contains("skipping"),
        "{shown}"
    );
    let shown = typed(format!("{} exec -n prompted true", hosts[0]), "sesame\n");
    assert!(
        shown.contains("prompts=1 exit=0") && !caller.path().join("cache/keepers").exists(),
        "{shown}"
    );
    let shown = typed(format!("{} ls", hosts.join(",")), "\x03");
    assert!(shown.contains("exit=130 echo=True"), "{shown}");
    run(&caller, "ssh://lab", "rm -f prompted").ok();
}

#[test]
#[ignore = "needs scripts/ssh-host and a build of the release"]
fn setup_a_release_and_this_build_share_a_host() {
    let caller = Home::new();
    let host = "ssh://mixed@lab";
    for on_path in ["$FLEETBOX_HOST_COMMAND", "$RELEASED"] {
        shell(&format!(
            "install {on_path} $LAB/home/mixed/fleetbox; echo 'PATH=$HOME:$PATH' >$LAB/home/mixed/.bashrc"
        ));
        released(&caller, host, "up old --backend fake").ok();
        let notes = run(&caller, host, "up new --backend fake").fails(0, &[]);
        assert_eq!(notes.contains("sending"), on_path == "$RELEASED", "{notes}");
        for build in [run, released] {
            assert_eq!(build(&caller, host, "ls -q").ok(), "new\nold\n");
            for name in ["old", "new"] {
                assert_eq!(
                    build(&caller, host, &format!("exec {name} hostname")).ok().trim(),
                    name
                );
            }
        }
        run(&caller, host, "rm -f old").ok();
        released(&caller, host, "rm -f new").ok();
    }
    let line = format!("exec:{} serve --stdio", std::env::var("RELEASED").unwrap());
    run(&caller, &line, "ls").refused(3, &["3 0.1.0", "same build"]);
}

//! Tests that `exec` passes arguments to the guest's program unchanged, with the right environment, directory and user.

use std::io::Read;
use std::process::Stdio;

use rustix::process::Signal;

use crate::home::Home;
use crate::process::{Ran, run, signal};

#[test]
fn words_arrive_exactly() {
    let home = Home::new();
    home.up("web");
    assert_eq!(home.run(["exec", "web", "--", "sh", "-c", "exit 7"]).code, 7);
    assert_eq!(home.run(["exec", "web", "sh", "-c", "exit 7"]).code, 7);
    let odd = ["a  b", "", "$HOME", "'", "\"", "*", "\\", "-x", "--", ";", "é", "\n"];
    for dashes in [&["--"][..], &[]] {
        let words = ["exec", "web"].iter().chain(dashes).chain(&["printf", "<%s>"]).chain(&odd);
        let expected: String = format!("<{}>", odd.join("><"));
        assert_eq!(home.run(words).ok(), expected);
    }
    // A single word with a space is the name of a program, because no shell interprets it.
    let ran = home.run(["exec", "web", "exit 7"]);
    assert_eq!(ran.code, 127, "{ran:?}");
    let ran = run(&mut home.command(["exec", "-i", "web", "cat"]), b"input");
    assert_eq!(ran.ok(), "input");
}

#[test]
fn only_input_that_cannot_be_read_causes_a_warning() {
    let home = Home::new();
    home.up("web");
    for (input, program, is_unreadable) in [("/", "cat", true), ("/dev/zero", "true", false)] {
        let mut command = home.command(["exec", "web", program]);
        let ran = Ran::from(command.stdin(std::fs::File::open(input).unwrap()).output().unwrap());
        assert_eq!(ran.stderr.contains("input was truncated"), is_unreadable, "{ran:?}");
    }
}

#[test]
fn bytes_that_are_no_text_arrive_too() {
    use std::os::unix::ffi::OsStrExt;
    let home = Home::new();
    home.up("web");
    let mut command = home.command(["exec", "web", "printf", "%s"]);
    let output = command.arg(std::ffi::OsStr::from_bytes(b"a\xff b")).output().unwrap();
    assert_eq!(output.stdout, b"a\xff b");
}

#[test]
fn environment_directory_and_user_are_the_commands() {
    let home = Home::new();
    home.up("web");
    let show = ["sh", "-c", "echo \"$A|$B|$PWD|$*\"", "sh", "x  y"];
    let options = ["-e", "A=1  2", "--env", "B=c=$d", "-w", "/tmp"];
    let expected = "1  2|c=$d|/tmp|x  y\n";
    let exec = ["exec"].iter().chain(&options).chain(&["web", "--"]).chain(&show);
    assert_eq!(home.run(exec).ok(), expected);
    // The fake guest's sudo does not change the user, but passes everything on in the same way.
    for user in ["root", "1000"] {
        let as_user = ["exec", "-u", user];
        let exec = as_user.iter().chain(&options).chain(&["web"]).chain(&show);
        assert_eq!(home.run(exec).ok(), expected, "{user}");
    }
    let run = ["run", "-q", "--backend", "fake"].iter().chain(&options).chain(&["--"]).chain(&show);
    assert_eq!(home.run(run).ok(), expected);
    let line = ["run", "-q", "--backend", "fake", "-u", "root", "-e", "A=b", "echo $A; exit 3"];
    let ran = home.run(line);
    assert_eq!((ran.code, ran.stdout.as_str()), (3, "b\n"));

    home.run(["exec", "-w", "/no/such", "web", "true"]).fails(255, &["/no/such"]);
    home.run(["exec", "-u", "root", "-w", "/no/such", "web", "true"]).fails(255, &["/no/such"]);
    home.run(["exec", "-w", "tmp", "web", "true"]).refused(2, &["-w tmp is not an absolute path"]);
    home.run(["exec", "-e", "A", "web", "true"]).refused(2, &["-e A is not a KEY=VALUE pair"]);
    home.run(["exec", "-e", "A-B=c", "web", "true"])
        .refused(2, &["-e A-B=c is not a valid environment variable"]);
}

#[test]
fn a_terminal_that_is_not_there_is_said() {
    let home = Home::new();
    home.up("web");
    let ran = home.run(["exec", "-it", "web", "echo", "done"]);
    assert_eq!(ran.stdout, "done\n");
    assert!(ran.stderr.starts_with("warning: not allocating a terminal"), "{}", ran.stderr);
}

/// As for a program of this host, whose output `head` has read enough of.
#[test]
fn a_closed_pipe_ends_the_command_on_both_sides() {
    let home = Home::new();
    home.up("web");
    for line in ["echo $$ >pid; exec yes", "echo $$ >pid; exec yes >&2"] {
        let (reader, writer) = std::io::pipe().unwrap();
        let mut command = home.command(["ssh", "web", "--", line]);
        let mut child = command.stdout(writer.try_clone().unwrap()).stderr(writer).spawn().unwrap();
        drop(command);
        let mut first = [0; 2];
        (&reader).read_exact(&mut first).unwrap();
        assert_eq!(&first, b"y\n");
        drop(reader);
        assert_eq!(child.wait().unwrap().code(), Some(141));
        // The keeper ends the command, and the caller does not wait for that.
        crate::process::until("the command's end", crate::home::GONE, || {
            home.run(["ssh", "web", "--", "kill -0 $(cat pid)"]).code == 1
        });
    }
}

#[test]
fn output_that_cannot_be_written_is_an_error() {
    let home = Home::new();
    home.up("web");
    let full = std::fs::OpenOptions::new().write(true).open("/dev/full").unwrap();
    let mut command = home.command(["exec", "web", "--", "head", "-c", "1000000", "/dev/zero"]);
    let ran: Ran = command.stdout(full).output().unwrap().into();
    assert_eq!(ran.code, 255, "{ran:?}");
    assert!(ran.stderr.contains("cannot forward the command's output"), "{ran:?}");
}

#[test]
fn a_signal_reaches_the_guest_as_it_is() {
    let home = Home::new();
    home.up("web");
    for (sent, name, code) in
        [(Signal::TERM, "TERM", 3), (Signal::INT, "INT", 4), (Signal::HUP, "HUP", 5)]
    {
        let line = format!("trap 'exit {code}' {name}; echo on; while :; do sleep 0.05; done");
        let mut child =
            home.command(["ssh", "web", "--", &line]).stdout(Stdio::piped()).spawn().unwrap();
        let mut on = [0; 3];
        child.stdout.as_mut().unwrap().read_exact(&mut on).unwrap();
        signal(child.id(), sent);
        assert_eq!(child.wait().unwrap().code(), Some(code), "{name}");
    }
}

#[test]
fn a_guest_may_stand_still_for_as_long_as_the_setting_says() {
    let home = Home::new();
    home.up("web");
    let start = |silence: Option<&str>| {
        let mut command = home.command([
            "ssh",
            "web",
            "--",
            "echo on; until [ -e go ]; do sleep 0.1; done; echo still; exit 6",
        ]);
        command.envs(silence.map(|limit| ("FLEETBOX_GUEST_SILENCE", limit)));
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut on = [0; 3];
        child.stdout.as_mut().unwrap().read_exact(&mut on).unwrap();
        child
    };
    let patient = start(None);
    let impatient = start(Some("10s"));
    home.ok(["fault", "pause", "web"]);
    let given_up: Ran = impatient.wait_with_output().unwrap().into();
    given_up.refused(255, &["lost its connection", "stopped answering"]);
    home.ok(["fault", "resume", "web"]);
    home.ok(["ssh", "web", "--", "touch go"]);
    let ran: Ran = patient.wait_with_output().unwrap().into();
    assert_eq!((ran.code, ran.stdout.as_str()), (6, "still\n"), "{ran:?}");
}

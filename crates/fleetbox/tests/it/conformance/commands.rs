//! Scenarios for commands in a guest: their input, their output, and how they end.

use std::time::{Duration, Instant};

use fleetbox::{ErrorKind, Result, Signal, Stdio, Vm};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::shapes::any_system;
use super::{has_guest, until};
use crate::shared::Scenarios;

#[fleetbox::test(with = any_system)]
async fn on_one_fork(vm: &Vm) -> Result<()> {
    Scenarios::on(vm)
        .then(output_and_code_are_told_apart)
        .then(a_signal_that_ends_it_is_named)
        .then(a_failure_carries_its_output)
        .then(input_environment_and_directory_arrive)
        .then(words_arrive_as_they_are)
        .then(a_background_job_is_not_waited_for)
        .then(a_timeout_ends_it)
        .then(a_dropped_one_is_ended)
        .then(streams_flow_both_ways)
        .then(many_run_at_once)
        // This changes the login shell for good, so it comes last.
        .then(a_login_shell_may_print)
        .run()
        .await
}

async fn output_and_code_are_told_apart(vm: &Vm) -> Result<()> {
    let output = vm.shell("echo out; echo err >&2; exit 3").output().await?;
    assert_eq!(output.stdout, b"out\n");
    assert_eq!(output.stderr, b"err\n");
    assert_eq!((output.status.code(), output.status.signal()), (Some(3), None));
    assert_eq!(vm.ssh("printf ' both  \\n\\n'").await?, " both");
    Ok(())
}

async fn a_signal_that_ends_it_is_named(vm: &Vm) -> Result<()> {
    // `exec` makes it one process. Otherwise the signal could end the shell while it starts its child, and the child
    // would be left.
    let mut child = vm.shell("exec sleep 600").spawn().await?;
    child.signal(Signal::Int).await?;
    let status = child.wait().await?;
    assert_eq!((status.code(), status.signal()), (None, Some("INT")));
    Ok(())
}

async fn a_failure_carries_its_output(vm: &Vm) -> Result<()> {
    let error = vm.ssh("echo said; echo why >&2; exit 4").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::CommandFailed);
    assert_eq!(error.vm_name(), Some(vm.label()));
    assert!(error.report().contains("why"), "{}", error.report());
    let output = error.output().expect("the output");
    assert_eq!((output.stdout.as_slice(), output.status.code()), (&b"said\n"[..], Some(4)));
    Ok(())
}

async fn input_environment_and_directory_arrive(vm: &Vm) -> Result<()> {
    let output = vm
        .command("sh")
        .args(["-c", "cat; echo \"$A\"; pwd"])
        .env("A", "b  c")
        .current_dir("/")
        .stdin_bytes("in\n")
        .run()
        .await?;
    assert_eq!(output.stdout, b"in\nb  c\n/\n");
    assert_eq!(vm.command("false").current_dir("/").status().await?.code(), Some(1));
    let not_run = vm.command("false").current_dir("/no/such").output().await.unwrap_err();
    assert_eq!(not_run.kind(), ErrorKind::InvalidPath);
    Ok(())
}

async fn words_arrive_as_they_are(vm: &Vm) -> Result<()> {
    let words = ["", "a b", "'", "\"", "$HOME", "*", "\\", "new\nline", "ünï"];
    let output = vm.command("printf").arg("%s|").args(words).run().await?;
    let expected: String = words.map(|word| format!("{word}|")).concat();
    assert_eq!(String::from_utf8_lossy(&output.stdout), expected);
    Ok(())
}

/// The start-up file of a login shell may print text. That text must appear neither in a command's output nor in a
/// copy.
async fn a_login_shell_may_print(vm: &Vm) -> Result<()> {
    vm.ssh("touch .bashrc; cp -p .bashrc kept; { echo 'echo welcome'; cat kept; } > .bashrc")
        .await?;
    assert_eq!(vm.shell("echo own").output().await?.stdout, b"own\n");
    let output = vm.command("cat").stdin_bytes("in\n").sudo().run().await?;
    assert_eq!(output.stdout, b"in\n");
    let mut child = vm.command("echo").arg("streamed").spawn().await?;
    let mut stdout = String::new();
    child.stdout.take().unwrap().read_to_string(&mut stdout).await?;
    assert_eq!((stdout.as_str(), child.wait().await?.success()), ("streamed\n", true));
    let dir = tempfile::tempdir()?;
    let home = vm.ssh("pwd").await?;
    vm.copy_from(&format!("{home}/kept"), &dir.path().join("back")).await?;
    let kept = vm.command("cat").arg("kept").run().await?;
    assert!(std::fs::read(dir.path().join("back"))? == kept.stdout);
    Ok(())
}

/// A command ends with its own end, also if it leaves a process that holds its output.
async fn a_background_job_is_not_waited_for(vm: &Vm) -> Result<()> {
    let began = Instant::now();
    let text = "sleep 600 & echo $! >job; head -c 3000000 /dev/zero; echo end";
    let output = vm.shell(text).output().await?;
    assert_eq!(output.stdout.len(), 3_000_004);
    let mut child = vm.shell(text).spawn().await?;
    let mut stdout = Vec::new();
    child.stdout.take().unwrap().read_to_end(&mut stdout).await?;
    assert_eq!(stdout.len(), 3_000_004);
    assert!(child.wait().await?.success());
    assert!(began.elapsed() < Duration::from_mins(2), "{:?}", began.elapsed());
    // The job goes on.
    vm.ssh("kill $(cat job)").await.map(drop)
}

async fn a_timeout_ends_it(vm: &Vm) -> Result<()> {
    let began = Instant::now();
    let timeout = Duration::from_secs(1);
    let error = vm.command("sleep").arg("600").timeout(timeout).run().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut);
    assert!(began.elapsed() < Duration::from_mins(1));
    Ok(())
}

async fn a_dropped_one_is_ended(vm: &Vm) -> Result<()> {
    // This must also end commands of root. The command writes its pid, so that `kill -0` can check whether it runs.
    let mut child =
        vm.command("sh").args(["-c", "echo $$; sleep 600; true"]).sudo().spawn().await?;
    let mut stdout = child.stdout.take().unwrap();
    let mut line = Vec::new();
    while !line.ends_with(b"\n") {
        line.push(stdout.read_u8().await?);
    }
    let pid = String::from_utf8_lossy(&line).trim().to_owned();
    let ask = async || vm.command("sh").args(["-c", "kill -0 \"$0\"", &pid]).sudo().output().await;
    assert!(ask().await?.status.success(), "the command does not run");
    drop((child, stdout));
    until("the command's end", async || ask().await.is_ok_and(|output| !output.status.success()))
        .await;
    Ok(())
}

async fn streams_flow_both_ways(vm: &Vm) -> Result<()> {
    let mut child = vm.command("cat").stdin(Stdio::Piped).spawn().await?;
    let mut stdin = child.stdin.take().unwrap();
    let mut stdout = child.stdout.take().unwrap();
    for part in [&b"first"[..], b"then"] {
        stdin.write_all(part).await?;
        let mut back = vec![0; part.len()];
        // The answer must come before the input ends.
        stdout.read_exact(&mut back).await?;
        assert_eq!(back, part);
    }
    drop(stdin);
    assert!(child.wait().await?.success());

    let much = vec![b'x'; 3 << 20];
    let output = vm.command("cat").stdin_bytes(much.clone()).run().await?;
    assert!(output.stdout == much, "{} bytes came back", output.stdout.len());
    Ok(())
}

async fn many_run_at_once(vm: &Vm) -> Result<()> {
    let runs: Vec<_> = (0..12)
        .map(|n| {
            let vm = vm.clone();
            tokio::spawn(async move { vm.ssh(&format!("sleep 0.2; echo {n}")).await })
        })
        .collect();
    for (n, run) in runs.into_iter().enumerate() {
        assert_eq!(run.await.unwrap()?, n.to_string());
    }
    Ok(())
}

mod slow {
    use super::*;

    /// The stall is longer than the limit for silent TCP connections, and than the period of the ACPI timer.
    #[fleetbox::test(with = any_system, allow_health = "soft lockup|rcu")]
    async fn a_command_and_the_clock_outlast_a_stall(vm: &Vm) -> Result<()> {
        use rustix::process::{Signal, kill_process};

        const STALL_S: u64 = 40;
        needs!(has_guest(vm).await?, "guest");
        needs!(crate::conformance::is_local(), "process on this host");
        let vmm = crate::conformance::vmm(vm.info().await?.holder_pid.expect("a holder"));
        let script = "began=$(date +%s); echo; read -r _; sleep 1; echo $(($(date +%s) - began))";
        let mut child = vm.shell(script).stdin(Stdio::Piped).spawn().await?;
        let mut stdin = child.stdin.take().unwrap();
        let mut stdout = child.stdout.take().unwrap();
        stdout.read_u8().await?;
        kill_process(vmm, Signal::STOP).unwrap();
        tokio::time::sleep(Duration::from_secs(STALL_S)).await;
        kill_process(vmm, Signal::CONT).unwrap();
        stdin.write_all(b"\n").await?;
        let mut took_s = String::new();
        stdout.read_to_string(&mut took_s).await?;
        assert!(child.wait().await?.success());
        assert!(took_s.trim().parse::<u64>().unwrap() >= STALL_S, "the guest counted {took_s}");
        Ok(())
    }
}

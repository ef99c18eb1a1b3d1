//! Tests remote hosts: a transport that breaks, pools of several hosts, and the real hosts that `scripts/*-host` set
//! up.

mod lists;
mod over_kubernetes;
mod over_ssh;
mod trust;

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use fleetbox::{Backend, Host, Vm};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;

use crate::home::{GONE, Home};
use crate::process::{FLEETBOX, Ran};

const HELPERS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/remote");
const GRACE: &str = "12s";

/// An engine on that state directory, behind a relay that notes its pid.
fn address(home: &Home, settings: &str) -> String {
    let root = home.path().display();
    format!(
        "exec:sh -c 'echo $$ >{root}/relay; exec cat' | FLEETBOX_HOME={root} {settings} {FLEETBOX} serve --stdio"
    )
}

fn on(caller: &Home, host: &str, words: &str) -> Command {
    let mut command = caller.command(["--host", host].into_iter().chain(words.split(' ')));
    command.env("FLEETBOX_HOST_GRACE", GRACE).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn run(caller: &Home, host: &str, words: &str) -> Ran {
    on(caller, host, words).output().unwrap().into()
}

/// Starts all commands before it waits for any.
fn at_once(commands: impl Iterator<Item = Command>) -> Vec<Ran> {
    let children: Vec<_> = commands.map(|mut command| command.spawn().unwrap()).collect();
    children.into_iter().map(|child| child.wait_with_output().unwrap().into()).collect()
}

/// A host whose answers to one operation are replaced by this JSON.
fn answering(home: &Home, operation: &str, json: &str) -> String {
    mocked(home, &format!("answer {operation} '{json}'"))
}

fn mocked(home: &Home, arguments: &str) -> String {
    format!(
        "exec:cd / && FLEETBOX_BACKEND=fake FLEETBOX_HOME={} python3 {HELPERS}/mock_engine.py {FLEETBOX} {arguments}",
        home.path().display()
    )
}

/// Runs a shell line on a terminal, and types the answer at each prompt. Returns all that the terminal showed.
fn on_terminal(caller: &Home, line: &str, prompt: &str, answer: &str) -> String {
    let mut python = caller.program("python3");
    Ran::from(
        python.arg(format!("{HELPERS}/terminal.py")).args([line, prompt, answer]).output().unwrap(),
    )
    .ok()
}

/// The command of release 34a6117.
fn released(caller: &Home, host: &str, words: &str) -> Ran {
    let mut command = caller.program(std::env::var("RELEASED").unwrap());
    command.env("FLEETBOX_HOST", host).args(words.split(' ')).output().unwrap().into()
}

fn shell(line: &str) -> String {
    Ran::from(Command::new("sh").args(["-ec", line]).output().unwrap()).ok()
}

/// A bound VM whose command echoes lines.
struct Echo(Child);

impl Echo {
    fn start(caller: &Home, host: &str) -> Self {
        Self::with_grace(caller, host, GRACE)
    }

    fn with_grace(caller: &Home, host: &str, grace: &str) -> Self {
        let mut echo = Self(
            on(caller, host, "run -q --cold --backend fake --cpus 1 --memory 256 -- cat")
                .env("FLEETBOX_HOST_GRACE", grace)
                .stdin(Stdio::piped())
                .spawn()
                .unwrap(),
        );
        echo.answers();
        echo
    }

    #[track_caller]
    fn answers(&mut self) {
        drop(writeln!(self.0.stdin.as_ref().unwrap(), "hello"));
        let line = BufReader::new(self.0.stdout.as_mut().unwrap()).lines().next();
        assert!(
            line.is_some_and(|line| line.unwrap() == "hello"),
            "{:?}",
            std::io::read_to_string(self.0.stderr.take().unwrap())
        );
    }

    fn end(self) -> Ran {
        self.0.wait_with_output().unwrap().into()
    }
}

#[test]
fn a_command_goes_on_after_its_transport_was_killed_or_has_stalled() {
    let caller = Home::new();
    let far = Home::new();
    // Each signal only takes effect after the grace time.
    let mut echo = Echo::with_grace(&caller, &address(&far, ""), "4s");
    for signal in ["KILL", "STOP", "KILL"] {
        let relay = shell(&format!("cat {}/relay", far.path().display()));
        shell(&format!("kill -{signal} {relay}"));
        echo.answers();
        if signal == "STOP" {
            shell(&format!("kill -KILL {} || true", relay.trim()));
        }
    }
    echo.end().ok();
}

#[test]
fn a_hundred_killed_callers_leave_only_the_stored_machine() {
    let caller = Home::new();
    let far = Home::new();
    let host = address(&far, "");
    let files = tempfile::tempdir().unwrap();
    run(&caller, &host, "up stored --backend fake").ok();
    run(&caller, &host, "down stored").ok();
    let words =
        format!("run -q --cold --backend fake --fixture {}:/srv/f -- true", files.path().display());
    let began = Instant::now();
    run(&caller, &host, &words).ok();
    let whole = began.elapsed().min(Duration::from_millis(600));
    for round in 0..100 {
        let mut doomed =
            on(&caller, &host, &words).env("FLEETBOX_HOST_GRACE", "1").spawn().unwrap();
        std::thread::sleep(whole * round / 100);
        doomed.kill().and_then(|()| doomed.wait()).unwrap();
    }
    far.assert_no_process_within(GONE);
    assert_eq!(run(&caller, &host, "ls -q").ok(), "stored\n");
    assert!(
        far.clusters().iter().all(|path| path.starts_with(far.cluster("stored"))),
        "{:?}",
        far.clusters()
    );
}

#[test]
fn a_cluster_goes_whole_to_a_host_with_room_and_is_found_there() {
    let caller = Home::new();
    let far = [Home::new(), Home::new()];
    let list = far.each_ref().map(|home| address(home, "FLEETBOX_MEMORY_MIB=1100")).join(",");
    let with_dead = format!("exec:false,{list}");
    for (hosts, name) in [(&list, "a"), (&with_dead, "b"), (&list, "a")] {
        run(&caller, hosts, &format!("up {name} -n 2 --backend fake --memory 512")).ok();
    }
    let mut each = far.each_ref().map(|home| home.ok(["ls", "-q"]));
    each.sort();
    assert_eq!(each, ["a-1\na-2\n", "b-1\nb-2\n"]);
    assert_eq!(run(&caller, &list, "ls -q").ok().lines().count(), 4);
    for name in ["a-2", "b-2"] {
        assert_eq!(run(&caller, &list, &format!("exec {name} hostname")).ok().trim(), name);
    }
    run(&caller, &list, "rm -f a b").ok();
    let checks = on(&caller, &with_dead, "doctor").output().unwrap().stdout;
    let verdicts: Vec<_> = std::str::from_utf8(&checks)
        .unwrap()
        .lines()
        .filter_map(|line| line.strip_prefix("host  ")?.split_whitespace().next())
        .collect();
    assert_eq!(verdicts, ["missing", "good", "good"]);
    run(&caller, &list, "up c --backend fake --mount /usr:/srv")
        .refused(3, &["live mount", "exec:"]);
    run(&caller, &address(&far[0], "FLEETBOX_HOME=/dev/null/state"), "up c --backend fake")
        .refused(3, &["on the host \"exec:"]);
    for bad in
        ["lab", "ssh://-oProxyCommand=x", "ssh://a:b", "k8s://", "k8s://n?size=1", "k8s://n?pods=0"]
    {
        run(&caller, bad, "ls").refused(2, &[bad, "hint"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_stream_holds_up_none_of_a_hundred() -> fleetbox::Result<()> {
    // The engine lives as long as this process.
    let far = tempfile::tempdir()?;
    let host = Host::connect(&format!(
        "exec:FLEETBOX_HOME={} {FLEETBOX} serve --stdio",
        far.path().display()
    ))
    .await?;
    let vm = Vm::builder("many").host(&host).backend(Backend::Fake).start().await?;
    let mut unread = vm.command("yes").spawn().await?;
    unread.stdout.as_mut().unwrap().read_u8().await?;
    let address = vm.forward(22).await?;
    let mut streams = Vec::new();
    for _ in 0..100 {
        streams.push(tokio::net::TcpStream::connect(address).await?);
    }
    for stream in &mut streams {
        stream.write_all(b"SSH-2.0-x\r\n").await?;
        assert_eq!(stream.read_u8().await?, b'S');
    }
    assert_eq!(vm.ssh("head -c 8000000 /dev/zero").await?.len(), 8_000_000);
    vm.destroy().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs 200 machines at once"]
async fn two_hundred_callers_spread_over_twenty_engines() -> fleetbox::Result<()> {
    let far = tempfile::tempdir()?;
    let engine = |n| {
        format!(
            "exec:FLEETBOX_MEMORY_MIB=4096 FLEETBOX_HOME={}/{n} {FLEETBOX} serve --stdio",
            far.path().display()
        )
    };
    let hosts = Host::connect(&(0..20).map(engine).collect::<Vec<_>>().join(",")).await?;
    let start = |n| {
        Vm::builder(format!("caller{n}"))
            .host(&hosts)
            .backend(Backend::Fake)
            .memory_mib(256)
            .start()
    };
    let vms = (0..200).map(start).collect::<JoinSet<_>>().join_all().await;
    let counts: Vec<_> = (0..20)
        .map(|n| far.path().join(format!("{n}/clusters")).read_dir().map_or(0, Iterator::count))
        .collect();
    assert!(counts.iter().all(|count| (1..=16).contains(count)), "{counts:?}");
    for vm in vms {
        let vm = vm?;
        assert_eq!(vm.ssh("hostname").await?, vm.name());
        vm.destroy().await?;
    }
    Ok(())
}

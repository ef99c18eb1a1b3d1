//! Tests connecting: which keys are accepted, and how lost connections are reported and replaced.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::lab::Lab;
use crate::ErrorKind;
use crate::ssh::keys::{KeyKind, KeyPair};
use crate::ssh::login_check::run_check;
use crate::ssh::session::ChannelUse;
use crate::ssh::{Session, SshTarget, Stdio};

const ATTEMPT: Duration = Duration::from_secs(10);

super::ssh_scenarios!(
    another_host_key_is_refused,
    another_client_key_is_refused,
    one_connection_serves_all,
    a_penalty_of_sshd_is_waited_out,
    a_lost_connection_is_replaced,
    a_command_cut_off_is_an_error_and_not_run_again,
    reset_cuts_off_and_connects_anew,
    a_closed_session_stays_closed,
);

async fn another_host_key_is_refused(lab: &Lab) {
    let host_key = KeyPair::generate(KeyKind::default(), "other").unwrap().public_openssh();
    let session = Session::new(SshTarget { host_key, ..lab.target.clone() });
    let error = session.try_connect(ATTEMPT).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::HostKeyMismatch);
    assert_eq!(error.vm_name(), Some("web"));
    assert!(error.hint_text().is_some() && error.report().contains("SHA256:"));
}

async fn another_client_key_is_refused(lab: &Lab) {
    let client_key = Arc::new(KeyPair::generate(KeyKind::default(), "other").unwrap());
    let session = Session::new(SshTarget { client_key, ..lab.target.clone() });
    let error = session.try_connect(ATTEMPT).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Authentication);
    // The right key is accepted afterwards.
    lab.own.try_connect(ATTEMPT).await.unwrap();
}

async fn a_penalty_of_sshd_is_waited_out(lab: &Lab) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let real = lab.target.dial.clone();
    tokio::spawn(async move {
        for reason in ["Exceeded MaxStartups\r\n", "Not allowed at this time\r\n"] {
            listener.accept().await?.0.write_all(reason.as_bytes()).await?;
        }
        tokio::io::copy_bidirectional(&mut listener.accept().await?.0, &mut real(22).await.unwrap())
            .await
    });
    let dial: crate::ssh::connection::Dial = Arc::new(move |_| {
        Box::pin(async move { Ok(tokio::net::TcpStream::connect(address).await?) })
    });
    Session::new(SshTarget { dial, ..lab.target.clone() }).try_connect(ATTEMPT).await.unwrap();
}

async fn one_connection_serves_all(lab: &Lab) {
    lab.own.try_connect(ATTEMPT).await.unwrap();
    lab.own.clone().try_connect(ATTEMPT).await.unwrap();
    for _ in 0..5 {
        lab.ssh("true").await;
    }
    assert_eq!(lab.connections(), 1);
    // A stream needs a connection of its own. It takes the shared one, which is unused.
    for _ in 0..3 {
        let child = lab.command("true").spawn().await.unwrap();
        child.wait_with_output().await.unwrap();
        lab.ssh("true").await;
    }
    assert_eq!(lab.connections(), 1);
    let child = lab.command("cat").stdin(Stdio::Piped).spawn().await.unwrap();
    lab.ssh("true").await;
    assert_eq!(lab.connections(), 2);
    child.wait_with_output().await.unwrap();
}

async fn a_lost_connection_is_replaced(lab: &Lab) {
    lab.ssh("true").await;
    let child = lab.command("true").spawn().await.unwrap();
    child.wait_with_output().await.unwrap();
    lab.cut();
    assert_eq!(lab.ssh("echo again").await, "again");
    let child = lab.command("true").spawn().await.unwrap();
    assert!(child.wait_with_output().await.unwrap().status.success());
}

async fn a_command_cut_off_is_an_error_and_not_run_again(lab: &Lab) {
    let script = format!("echo $$ >>{}; exec sleep 100", lab.at("pid"));
    let mut command = lab.command("sh");
    command.args(["-c", &script]);
    let running = tokio::spawn(async move { command.output().await });
    let pid = lab.written("pid").await;
    lab.cut();
    let error = running.await.unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionLost);
    lab.ssh("true").await;
    assert_eq!(std::fs::read_to_string(lab.path("pid")).unwrap(), pid);
    lab.ssh(&format!("kill {} || true", pid.trim())).await;

    let mut child = lab.shell("echo x; sleep 10").spawn().await.unwrap();
    let mut stdout = child.stdout.take().unwrap();
    stdout.read_exact(&mut [0; 2]).await.unwrap();
    lab.cut();
    let error = stdout.read(&mut [0]).await.unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
    assert_eq!(child.wait().await.unwrap_err().kind(), ErrorKind::ConnectionLost);
}

async fn reset_cuts_off_and_connects_anew(lab: &Lab) {
    let mut command = lab.shell(&format!("echo up >{}; sleep 10", lab.at("up")));
    let running = tokio::spawn(async move { command.output().await });
    let child = lab.command("sleep").arg("10").spawn().await;
    lab.written("up").await;
    lab.session.reset();
    assert_eq!(running.await.unwrap().unwrap_err().kind(), ErrorKind::ConnectionLost);
    let error = child.unwrap().wait().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionLost);
    assert_eq!(lab.ssh("echo new").await, "new");
}

async fn a_closed_session_stays_closed(lab: &Lab) {
    lab.ssh("true").await;
    lab.session.close();
    let error = lab.command("true").output().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotRunning);
}

/// Connects to a guest that does not answer yet, in the ways a booting guest does not.
#[tokio::test]
async fn attempts_that_may_pass_with_time() {
    let lab = Lab::fake().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let dial: crate::ssh::connection::Dial = Arc::new(move |_| {
        Box::pin(async move { Ok(tokio::net::TcpStream::connect(address).await.unwrap()) })
    });
    let session = Session::new(SshTarget { dial, ..lab.target.clone() });
    let silent = session.try_connect(Duration::from_millis(50)).await.unwrap_err();
    assert_eq!(silent.kind(), ErrorKind::TimedOut);
    let hang_up = async {
        loop {
            drop(listener.accept().await.unwrap());
        }
    };
    let error = tokio::select! {
        result = session.try_connect(ATTEMPT) => result.unwrap_err(),
        () = hang_up => unreachable!(),
    };
    assert_eq!(error.kind(), ErrorKind::ConnectionLost);
}

/// Connections do not belong to the runtime that made them.
#[test]
fn a_connection_outlives_the_runtime_that_made_it() {
    let lab = crate::base::background::runtime().block_on(Lab::fake());
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let mut child = runtime().block_on(async {
        lab.ssh("true").await;
        lab.command("cat").stdin(Stdio::Piped).spawn().await.unwrap()
    });
    runtime().block_on(async {
        child.stdin.as_mut().unwrap().write_all(b"in").await.unwrap();
        let output = child.wait_with_output().await.unwrap();
        assert_eq!(output.stdout, b"in");
        assert_eq!(lab.ssh("echo on").await, "on");
    });
    assert_eq!(lab.connections(), 1);
}

#[tokio::test]
async fn a_login_check_ends_if_the_connection_is_lost_before_its_shell_runs() {
    let Some(lab) = Lab::openssh().await else { return };
    // A new connection runs on this thread, so it only notices its end once the check waits.
    lab.session.reset();
    let (mut channel, lease) = lab.session.open(ChannelUse::Shared).await.unwrap();
    lease.connection.abort();
    let mut received = Vec::new();
    let check = run_check(&mut channel, b"true".to_vec(), &mut received);
    assert_eq!(tokio::time::timeout(Duration::from_secs(20), check).await, Ok(None));
}

#[tokio::test]
async fn a_login_check_loses_nothing_of_a_streamed_standard_error() {
    let noisy = r#"for n in 1 2 3; do echo $n >&2; sleep 0.1; done; eval "$SSH_ORIGINAL_COMMAND""#;
    let Some(lab) = Lab::openssh_with(&format!("ForceCommand {noisy}")).await else { return };
    // Only a session that may use a keeper checks its logins.
    lab.session.keeper().set(lab.dir.path().join("no-keeper")).unwrap();
    let child = lab.shell("echo 4 >&2").spawn().await.unwrap();
    assert_eq!(child.wait_with_output().await.unwrap().stderr_text(), "1\n2\n3\n4");
}

/// Without a confirmation, the close would time out and the connection would be given up.
#[tokio::test]
async fn a_channel_that_this_side_closes_frees_its_connection() {
    let Some(lab) = Lab::openssh().await else { return };
    for _ in 0..15 {
        let mut child = lab.shell("sleep 10 &").spawn().await.unwrap();
        assert!(child.wait().await.unwrap().success());
    }
    assert_eq!(lab.connections(), 1);
}

//! Tests what only concerns the guest agent: users, remote hosts, and an agent that is missing, lies or floods.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::lab::Lab;
use crate::ssh::Session;
use crate::{ErrorKind, Via};

const GREETING: &[u8] = b"H\0\0\0\x011";

/// A fake guest with a working sshd. Its agent sends `first`, and then `again` for ever. Without `again` it hangs up.
async fn with_false_agent(first: &'static [u8], again: &'static [u8]) -> Lab {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut lab = Lab::fake().await;
    lab.use_agent_at(listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((mut host, _)) = listener.accept().await {
            tokio::spawn(async move {
                host.write_all(GREETING).await?;
                host.read_u8().await?;
                host.write_all(first).await?;
                while !again.is_empty() {
                    host.write_all(&again.repeat(1000)).await?;
                }
                host.shutdown().await?;
                tokio::io::copy(&mut host, &mut tokio::io::sink()).await
            });
        }
    });
    lab
}

#[tokio::test]
async fn an_agent_that_ends_without_a_status_is_no_success() {
    let lab = with_false_agent(b"S\0\0\0\0O\0\0\0\x02ok", b"").await;
    assert_eq!(lab.command("true").output().await.unwrap_err().kind(), ErrorKind::ConnectionLost);
    let mut child = lab.command("true").spawn().await.unwrap();
    assert!(child.stdout.take().unwrap().read_to_end(&mut Vec::new()).await.is_err());
    assert_eq!(lab.connections(), 0, "the command was repeated over SSH");
}

#[tokio::test]
async fn an_agent_that_sends_nonsense_is_an_error() {
    let lab = with_false_agent(b"X\xff\xff\xff\xff", b"").await;
    assert_eq!(lab.command("true").output().await.unwrap_err().kind(), ErrorKind::ProtocolMismatch);
}

#[tokio::test]
async fn an_agent_that_floods_reaches_the_output_limit() {
    let lab = with_false_agent(b"", b"O\0\0\0\x05flood").await;
    let error = lab.command("true").output_limit_bytes(10_000).output().await.unwrap_err();
    assert!(error.report().contains("10000 bytes"), "{}", error.report());
}

#[tokio::test]
async fn fleetboxs_own_command_falls_back_to_ssh_if_the_agent_is_frozen() {
    // The kernel accepts connections for a listener that nobody serves.
    let frozen = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut lab = Lab::fake().await;
    lab.use_agent_at(frozen.local_addr().unwrap());
    let output = lab.shell("echo done").prefer_agent().run().await.unwrap();
    assert_eq!(output.stdout_text(), "done");
    // A user's command must not take another way than it has asked for.
    let late = lab.command("true").timeout(Duration::from_millis(200)).run().await;
    assert_eq!(late.unwrap_err().kind(), ErrorKind::TimedOut);
}

#[tokio::test]
async fn a_vm_without_an_agent_refuses_its_commands() {
    let lab = Lab::fake().await;
    let error = lab.command("true").via(Via::Agent).run().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported);
    assert_eq!(lab.connections(), 0);
}

/// Waits and faults take relative paths, which must not depend on the way into the guest.
#[tokio::test]
async fn fleetboxs_own_command_starts_in_the_login_users_home() {
    let Some(lab) = Lab::agent() else { return };
    let own = lab.command("pwd").prefer_agent().run().await.unwrap();
    assert_eq!(own.stdout_text(), lab.shell("echo $HOME").run().await.unwrap().stdout_text());
}

#[tokio::test]
async fn a_command_on_another_host_runs_as_any_user() {
    let Some(lab) = Lab::agent().map(Lab::kept) else { return };
    let mut as_nobody = lab.shell("id -un >/dev/stdout; echo $SUDO_USER");
    assert_eq!(as_nobody.user("nobody").run().await.unwrap().stdout_text(), "nobody\nroot");
    let error = as_nobody.user("no-such-user").run().await.unwrap_err();
    assert!(error.report().contains("has no user no-such-user"), "{}", error.report());
    assert_eq!(lab.connections(), 0);
}

/// The lab has no sshd, like a guest that has locked SSH out.
#[tokio::test]
async fn a_busy_agent_still_ends_a_command() {
    let Some(mut lab) = Lab::agent() else { return };
    let dial = lab.target.agent.dial.clone();
    lab.target.agent.dial = Arc::new(move || {
        let connecting = dial();
        Box::pin(async {
            tokio::time::sleep(Duration::from_secs(4)).await;
            connecting.await
        })
    });
    lab.session = Session::new(lab.target.clone()).with_via(Via::Agent);

    let script = format!("echo $$ >{}; exec sleep 100", lab.at("pid"));
    let mut child = lab.shell(&script).spawn().await.unwrap();
    lab.written("pid").await;
    child.kill().await.unwrap();
    assert!(!lab.lives("pid"));
}

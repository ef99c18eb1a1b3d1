//! Provides keepers for the other tests, and tests that a dishonest keeper cannot bypass the caller's limits.

use futures_util::future::BoxFuture;
use tokio::net::UnixStream;

use crate::model::agent::AgentState;
use crate::ssh::kept::{self, KeeperStream, RemoteKeeper, socket};
use crate::ssh::{Command, Session};
use crate::{ErrorKind, Result};

fn served<F: Future<Output = Result<()>> + Send + 'static>(
    keeper: impl FnOnce(KeeperStream) -> F,
) -> Result<KeeperStream> {
    let (ours, theirs) = UnixStream::pair()?;
    tokio::spawn(keeper(socket::wire(theirs)));
    Ok(socket::wire(ours))
}

pub(super) struct HonestKeeper(pub Session);

impl RemoteKeeper for HonestKeeper {
    fn dial(&self) -> BoxFuture<'_, Result<KeeperStream>> {
        let session = self.0.clone();
        Box::pin(async {
            served(
                |(mut from, mut to)| async move { kept::serve(&session, &mut *from, &mut *to).await },
            )
        })
    }

    fn log_out(&self, why: &str) {
        self.0.cut_off(why);
    }

    fn agent_state(&self) -> AgentState {
        self.0.agent_state()
    }
}

/// Answers the first part that it gets with this one, and hangs up.
struct LyingKeeper(u8, &'static str);

impl RemoteKeeper for LyingKeeper {
    fn dial(&self) -> BoxFuture<'_, Result<KeeperStream>> {
        let Self(kind, text) = *self;
        Box::pin(async move {
            served(|(mut from, mut to)| async move {
                from.receive().await?;
                to.send(kind, text.as_bytes()).await
            })
        })
    }

    fn log_out(&self, _: &str) {}

    fn agent_state(&self) -> AgentState {
        AgentState::Absent
    }
}

#[tokio::test]
async fn a_keeper_cannot_pass_a_limit_or_reach_the_terminal() {
    let told = async |kind, text| {
        Command::new(Session::remote("web".to_owned(), LyingKeeper(kind, text)), "true")
            .output_limit_bytes(4)
            .output()
            .await
    };
    for (kind, text, expected) in [
        (b'1', "1234", ErrorKind::ConnectionLost),
        (b'1', "12345", ErrorKind::ProtocolMismatch),
        (b'J', r#""Taken""#, ErrorKind::ProtocolMismatch),
        (b'?', r#""Started""#, ErrorKind::ProtocolMismatch),
    ] {
        assert_eq!(told(kind, text).await.unwrap_err().kind(), expected, "{text}");
    }
    let ended = r#"{"Ended": {"status": {"Ok": {"Err": "\u001b[2J"}}, "is_cut": false}}"#;
    assert_eq!(told(b'J', ended).await.unwrap().status.signal(), Some("2J"));
}

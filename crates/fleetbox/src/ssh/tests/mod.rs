//! Tests commands, sessions and copies. Most scenarios run against the fake guest and, if the host allows it, against
//! OpenSSH's sshd, through a keeper, and against the guest agent.

mod agents;
mod cancel;
mod commands;
mod connections;
mod copies;
mod keepers;
mod lab;
mod turned_away;

/// Makes a test for each kind of SSH server from each `async fn(&Lab)` that is named.
macro_rules! ssh_scenarios {
    ($($name:ident),* $(,)?) => {
        mod fake {
            $(#[tokio::test]
            async fn $name() {
                super::$name(&crate::ssh::tests::lab::Lab::fake().await).await;
            })*
        }
        mod kept {
            $(#[tokio::test]
            async fn $name() {
                if let Some(lab) = crate::ssh::tests::lab::Lab::openssh().await {
                    super::$name(&lab.kept()).await;
                }
            })*
        }
        mod openssh {
            $(#[tokio::test]
            async fn $name() {
                if let Some(lab) = crate::ssh::tests::lab::Lab::openssh().await {
                    super::$name(&lab).await;
                }
            })*
        }
    };
}
use ssh_scenarios;

/// Like `ssh_scenarios!`, with one more test for the guest agent.
macro_rules! scenarios {
    ($($name:ident),* $(,)?) => {
        super::ssh_scenarios!($($name),*);
        mod agent {
            $(#[tokio::test]
            async fn $name() {
                if let Some(lab) = crate::ssh::tests::lab::Lab::agent() {
                    super::$name(&lab).await;
                }
            })*
        }
    };
}
use scenarios;

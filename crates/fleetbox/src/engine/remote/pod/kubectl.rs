//! Runs kubectl for one namespace. Its async methods must run on the link thread, which has the runtime for all
//! connections to remote hosts.
//!
//! kubectl handles the login and the encryption, so a user's build needs no Kubernetes client library.

use std::time::Duration;

use serde_json::Value;
use tokio::process::Command;

use super::address::PodAddress;
use super::status::PodView;
use crate::base::codec;
use crate::base::codec::parse_reply;
use crate::base::error::Result;
use crate::engine::remote::activity::LinkActivity;
use crate::engine::remote::transport;

const TIMEOUT: Duration = Duration::from_mins(1);

pub(super) struct Kubectl {
    options: [String; 2],
    pub activity: LinkActivity,
}

impl Kubectl {
    pub(super) fn new(address: &PodAddress) -> Self {
        let options = [
            format!("--context={}", address.context),
            format!("--namespace={}", address.namespace),
        ];
        Self { options, activity: LinkActivity::default() }
    }

    pub(super) fn command(&self, arguments: &[&str]) -> Command {
        let mut kubectl = Command::new("kubectl");
        kubectl.args(&self.options).args(arguments);
        kubectl
    }

    async fn run(&self, arguments: &[&str], input: &[u8]) -> Result<Vec<u8>> {
        transport::run(&self.command(arguments), &self.activity, input, TIMEOUT).await
    }

    pub(super) async fn get(&self, name: &str) -> Result<PodView> {
        let output = self.run(&["get", "pod", name, "--ignore-not-found", "-ojson"], b"").await?;
        Ok(PodView(if output.is_empty() { Value::Null } else { parse_reply(&output)? }))
    }

    pub(super) async fn list(&self, selector: &str) -> Result<Vec<PodView>> {
        let list: Value =
            parse_reply(&self.run(&["get", "pods", "-l", selector, "-ojson"], b"").await?)?;
        let pods = list["items"].as_array().into_iter().flatten().cloned().map(PodView);
        // A name becomes an argument of kubectl, so it must not look like an option.
        Ok(pods.filter(|pod| pod.name().starts_with("fleetbox-")).collect())
    }

    pub(super) async fn delete(&self, name: &str) -> Result<()> {
        self.run(&["delete", "pod", name, "--ignore-not-found", "--wait=false"], b"")
            .await
            .map(drop)
    }

    /// Creates a pod. `template` is the user's file with a strategic merge patch. Most of a pod's spec cannot change
    /// after its creation, so kubectl first applies the patch to the manifest, without the server (`--local`).
    pub(super) async fn create(&self, manifest: &Value, template: Option<&str>) -> Result<()> {
        let mut manifest = codec::to_json(manifest)?;
        if let Some(template) = template {
            let merged = self
                .run(
                    &["patch", "--local", "-f", "-", "-ojson", "--patch-file", template],
                    &manifest,
                )
                .await;
            manifest =
                merged.map_err(|e| e.within(format!("cannot use the template {template}")))?;
        }
        self.run(&["create", "--validate=false", "-f", "-"], &manifest).await.map(drop)
    }
}

//! Decides which pods a caller sees, and in which of them it starts VMs.
//!
//! A caller *sees* the pods of its group: the same user, computer, CI job and volume. So VMs stay visible after an upgrade or
//! a change of settings. It starts VMs only in its *own* pods, whose name has its build and a digest of its settings:
//!
//! ```text
//! fleetbox-USER-pPROTOCOL-BUILD-SETTINGS-SLOT
//! ```

use serde_json::{Value, json};

use super::address::{PodAddress, dns_label, written_settings};
use super::status::PodView;
use crate::base::digest::Sha256;
use crate::base::env;
use crate::base::text::hex;
use crate::engine::remote::greeting::{BUILD, ENGINE_PROTOCOL};

const USER_LABEL: &str = "fleetbox/user";
const GROUP_LABEL: &str = "fleetbox/group";
const BUILD_LABEL: &str = "fleetbox/build";

pub(super) struct PodNaming {
    user: String,
    /// Only shown as a label. Unlike the `job` in `new`, it does not decide which callers share pods.
    run: String,
    pub group: String,
    own_prefix: String,
    /// Release 34a6117 set no group label, so its pods are recognized by name.
    released_prefix: String,
}

impl PodNaming {
    pub(super) fn new(address: &PodAddress) -> Self {
        let user = dns_label(&env::user_name(), 30);
        let job = address.run.clone().map_or_else(env::ci_job, |run| vec![run]);
        let group = digest(&json!([user, env::host_name(), job, address.volume]).to_string());
        // Creating the pod reports a template that cannot be read.
        let template = address.template.as_ref().and_then(|path| std::fs::read(path).ok());
        // These settings are built into a pod, so changing one needs a new pod. `pods` and `pending` only steer the
        // caller. `tests` only affects the size, and a pod's real size is checked before it is used.
        let PodAddress { image, arch, kvm, memory_mib, storage_mib, idle, deadline, .. } = address;
        let settings = digest(
            &json!([group, image, arch, kvm, memory_mib, storage_mib, idle, deadline, template])
                .to_string(),
        );
        Self {
            own_prefix: format!("fleetbox-{user:.20}-p{ENGINE_PROTOCOL}-{BUILD}-{settings}-"),
            released_prefix: format!("fleetbox-{user}-{}-", released_digest(address)),
            run: dns_label(&address.run.clone().unwrap_or_else(env::run_id), 63),
            user,
            group,
        }
    }

    pub(super) fn name(&self, slot: usize) -> String {
        format!("{}{slot}", self.own_prefix)
    }

    pub(super) fn labels(&self) -> Value {
        json!({
            "app.kubernetes.io/name": "fleetbox",
            "fleetbox/run": self.run,
            USER_LABEL: self.user,
            GROUP_LABEL: self.group,
            BUILD_LABEL: BUILD,
        })
    }

    /// Selects all of the user's pods.
    pub(super) fn selector(&self) -> String {
        format!("{USER_LABEL}={}", self.user)
    }

    pub(super) fn is_own(&self, name: &str) -> bool {
        name.starts_with(&self.own_prefix)
    }

    pub(super) fn is_visible(&self, pod: &PodView) -> bool {
        pod.label(GROUP_LABEL) == Some(&self.group) || pod.name().starts_with(&self.released_prefix)
    }

    pub(super) fn is_other_build(pod: &PodView) -> bool {
        pod.label(BUILD_LABEL) != Some(BUILD)
    }
}

/// Reproduces the digest that release 34a6117 put in its pods' names, so the hashed text must not change.
fn released_digest(address: &PodAddress) -> String {
    let settings = written_settings(&address.text).into_iter();
    let settings: Vec<_> =
        settings.map(|(key, value)| format!("{}: {}", json!(key), json!(value))).collect();
    digest(&format!("0.1.0 {} {{{}}}", env::host_name(), settings.join(", ")))
}

fn digest(text: &str) -> String {
    hex(&Sha256::digest(text)[..4])
}

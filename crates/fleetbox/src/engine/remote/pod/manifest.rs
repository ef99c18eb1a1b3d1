//! Writes the manifest of a pod. It satisfies the Pod Security level `restricted`.
//!
//! The pod runs a fleetbox engine, and exits when that has been idle for a while. Its `slot` is its number among the
//! caller's pods, and gives it a state directory of its own on a shared volume.

use serde_json::{Value, json};

use super::address::PodAddress;
use super::naming::PodNaming;
use super::resources::PodResources;
use crate::base::env;
use crate::model::spec::Arch;

const ARCH_LABEL: &str = "kubernetes.io/arch";

pub(super) fn manifest(
    address: &PodAddress,
    naming: &PodNaming,
    resources: &PodResources<'_>,
    slot: usize,
) -> Value {
    let state = match &address.volume {
        Some(claim) => json!({ "name": "state", "persistentVolumeClaim": { "claimName": claim } }),
        None => json!({ "name": "state", "emptyDir": {} }),
    };
    let mut spec = json!({
        // The engine exits when it is idle, and that must end the pod. The deadline also ends one that never gets idle.
        "restartPolicy": "Never",
        "activeDeadlineSeconds": address.deadline.as_secs(),
        "terminationGracePeriodSeconds": 1,
        // The engine never talks to Kubernetes, so it needs neither credentials nor the addresses of services.
        "automountServiceAccountToken": false,
        "enableServiceLinks": false,
        "securityContext": {
            "runAsNonRoot": true,
            // By default, Kubernetes would change the group and mode of every file on the volume at each start.
            "fsGroupChangePolicy": "OnRootMismatch",
            "seccompProfile": { "type": "RuntimeDefault" },
        },
        "volumes": [state],
        "containers": [{
            "name": super::CONTAINER,
            "image": address.image,
            // The shell stays as PID 1 and reaps orphans. `exit` keeps it from replacing itself with the command.
            "command": ["sh", "-c", format!("fleetbox serve --until-idle {}; exit", address.idle.as_secs())],
            "env": [{ "name": env::HOME, "value": format!("/state/{slot}") }],
            "resources": resources.to_json(),
            "securityContext": { "allowPrivilegeEscalation": false, "capabilities": { "drop": ["ALL"] } },
            "terminationMessagePolicy": "FallbackToLogsOnError",
            "volumeMounts": [{ "name": "state", "mountPath": "/state" }],
        }],
    });
    // This is turned off if the namespace refuses these IDs, as OpenShift does, which assigns its own.
    if resources.sets_uid {
        for field in ["runAsUser", "runAsGroup", "fsGroup"] {
            spec["securityContext"][field] = 1000.into();
        }
    }
    if let Some(arch) = address.arch {
        spec["nodeSelector"] = json!({ ARCH_LABEL: node_arch(arch) });
    } else {
        // The image's architecture is unknown, so the guests' architecture is only a preference.
        let arch = node_arch(resources.demand.arch.unwrap_or_else(Arch::host));
        spec["affinity"]["nodeAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"] = json!([{
            "weight": 100,
            "preference": { "matchExpressions": [{ "key": ARCH_LABEL, "operator": "In", "values": [arch] }] },
        }]);
    }
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "name": naming.name(slot),
            "labels": naming.labels(),
            // An autoscaler that moved the pod would end its VMs.
            "annotations": {
                "karpenter.sh/do-not-disrupt": "true",
                "cluster-autoscaler.kubernetes.io/safe-to-evict": "false",
            },
        },
        "spec": spec,
    })
}

fn node_arch(arch: Arch) -> &'static str {
    match arch {
        Arch::X86_64 => "amd64",
        Arch::Aarch64 => "arm64",
    }
}

//! Sizes a pod, and adapts it to the policies of its namespace.
//!
//! A caller's Role does not let it read quotas or limit ranges, so it learns about them from the API server's refusals.

use serde_json::{Value, json};

use super::address::PodAddress;
use super::status::thousandths;
use crate::base::progress::ProgressSink;
use crate::engine::remote::caller;
use crate::model::request::StartRequest;
use crate::model::spec::Arch;

/// The memory of a VMM in addition to its guest's.
const VMM_MIB: u64 = 512;
/// The memory of fleetbox's own processes in the pod: the engine, and each cluster's holder.
const ENGINE_MIB: u64 = 512;
/// All disks are in an emptyDir. Without a limit of its own, the pod would be evicted at the namespace's default limit.
const STORAGE_MIB: u64 = 256 << 10;

/// What the VMs of one start need.
#[derive(Clone, Copy, Default)]
pub(in crate::engine) struct PodDemand {
    pub cpus: u64,
    pub memory_mib: u64,
    pub arch: Option<Arch>,
}

impl PodDemand {
    pub(in crate::engine) fn of(requests: &[StartRequest]) -> Self {
        Self {
            cpus: requests.iter().map(|request| u64::from(request.spec.cpus)).sum(),
            memory_mib: requests
                .iter()
                .map(|request| u64::from(request.spec.memory_mib) + VMM_MIB)
                .sum(),
            arch: requests.first().map(|request| request.spec.arch),
        }
    }
}

pub(super) struct PodResources<'a> {
    address: &'a PodAddress,
    pub demand: PodDemand,
    /// How many such starts fit at once.
    pub tests: u64,
    /// The CPU limit divided by the request, in thousandths, if the namespace bounds it.
    cpu_ratio_max: Option<u64>,
    storage_mib: Option<u64>,
    /// Whether the manifest specifies the user and group IDs.
    pub sets_uid: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum AfterRefusal {
    Retry,
    /// Other pods must end first.
    WaitForQuota,
    GiveUp,
}

impl<'a> PodResources<'a> {
    pub(super) fn new(address: &'a PodAddress, demand: PodDemand) -> Self {
        let storage_mib = address.storage_mib.or(address.volume.is_none().then_some(STORAGE_MIB));
        Self {
            address,
            demand,
            tests: address.tests.into(),
            cpu_ratio_max: None,
            storage_mib,
            sets_uid: true,
        }
    }

    pub(super) fn memory_mib(&self) -> u64 {
        (self.demand.memory_mib * self.tests + ENGINE_MIB).max(self.address.memory_mib)
    }

    pub(super) fn to_json(&self) -> Value {
        let cpus = self.demand.cpus.max(1) * self.tests;
        let cpu_limit = cpus.max(2);
        // Guests often wait, so a pod requests only an eighth of its vCPUs, unless the namespace's maximum ratio of
        // limit to request demands more.
        let least_millis =
            self.cpu_ratio_max.map_or(0, |ratio| (cpu_limit * 1_000_000).div_ceil(ratio.max(1)));
        let cpu_millis = least_millis.max(cpus * 125);
        let memory = format!("{}Mi", self.memory_mib());
        let mut resources = json!({
            "requests": { "cpu": format!("{cpu_millis}m"), "memory": memory },
            "limits": { "cpu": cpu_limit, "memory": memory },
        });
        if let Some(limit_mib) = self.storage_mib {
            let request_mib = self.address.storage_mib.unwrap_or(1024);
            resources["requests"]["ephemeral-storage"] = format!("{request_mib}Mi").into();
            resources["limits"]["ephemeral-storage"] = format!("{limit_mib}Mi").into();
        }
        if let Some(kvm) = &self.address.kvm {
            resources["limits"][kvm] = 1.into();
        }
        resources
    }

    /// Gives up one default that the refusal objects to. A setting in the address is never changed, except that the pod
    /// may hold fewer tests at once.
    pub(super) fn adapt(&mut self, refusal: &str, progress: &ProgressSink) -> AfterRefusal {
        // The caller submits the pod again after each change, until its deadline. Each default is given up only once,
        // so if the same objection comes back, it falls through to `GiveUp`.
        let mentions = |texts: &[&str]| texts.iter().any(|text| refusal.contains(text));
        let cpu_ratio = word_after(refusal, "cpu max limit to request ratio per Container is ")
            .and_then(thousandths);
        if mentions(&[
            "already exists",
            "Operation cannot be fulfilled",
            "status unknown for quota",
        ]) {
            // This is a race with another caller or with the quota controller.
        } else if cpu_ratio.is_some() && self.cpu_ratio_max.is_none() {
            self.cpu_ratio_max = cpu_ratio;
        } else if self.sets_uid && mentions(&["runAsUser", "fsGroup"]) {
            // OpenShift assigns these itself.
            self.sets_uid = false;
        } else if self.storage_mib != self.address.storage_mib && mentions(&["ephemeral-storage"]) {
            // The refused limit was our default, not a setting in the address.
            self.storage_mib = None;
            caller::notice(
                progress,
                "the pod gets the namespace's default disk space; set `storage=` in the address to request more",
            );
        } else if mentions(&["exceeded quota"]) && fits_empty_quota(refusal) {
            // The quota is only full for now. Shrinking would slow the tests down for the pod's whole life.
            return AfterRefusal::WaitForQuota;
        } else if self.tests > 1
            && mentions(&["exceeded quota", "maximum memory usage", "maximum cpu usage"])
        {
            // The pod is too large for the namespace even when it is alone there, so size it for one start at a time.
            self.tests = 1;
        } else {
            return AfterRefusal::GiveUp;
        }
        AfterRefusal::Retry
    }
}

/// Whether the pod would fit the quota if no other pod used it, so that waiting can help. The refusal contains
/// `requested: a=1,b=2, used: …, limited: a=3,b=4`, and both lists are sorted by name.
fn fits_empty_quota(refusal: &str) -> bool {
    let amounts = |heading| {
        let list = word_after(refusal, heading).unwrap_or_default();
        list.split(',').map(|entry| thousandths(entry.split_once('=')?.1))
    };
    amounts("requested: ").zip(amounts("limited: ")).all(|(requested, limit)| requested <= limit)
}

fn word_after<'a>(text: &'a str, heading: &str) -> Option<&'a str> {
    Some(text.split_once(heading)?.1.split_whitespace().next()?.trim_end_matches(','))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_default_is_given_up_once_and_only_a_quota_that_can_fit_is_waited_for() {
        let address = PodAddress::parse("k8s://tests").unwrap();
        let mut resources = PodResources::new(&address, PodDemand::default());
        let mut adapt = |refusal| resources.adapt(refusal, &ProgressSink::default());
        let full = "exceeded quota: q, requested: limits.memory=5Gi,pods=1, used: limits.memory=5Gi,pods=1, limited: limits.memory=8G,pods=1";
        assert_eq!(adapt(full), AfterRefusal::WaitForQuota);
        for refusal in [
            "exceeded quota: q, requested: limits.memory=5Gi, used: limits.memory=0, limited: limits.memory=5G",
            "provider restricted-v2: .containers[0].runAsUser: Invalid value: 1000",
            "maximum ephemeral-storage usage per Container is 1Gi, but limit is 256Gi",
            "cpu max limit to request ratio per Container is 2500m, but provided ratio is 8.000000",
        ] {
            assert_eq!(
                [adapt(refusal), adapt(refusal)],
                [AfterRefusal::Retry, AfterRefusal::GiveUp],
                "{refusal}"
            );
        }
        assert_eq!(resources.to_json()["requests"], json!({ "cpu": "800m", "memory": "5120Mi" }));
    }
}

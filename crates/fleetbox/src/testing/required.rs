//! Reads the settings that turn a skipped test into a failure: `FLEETBOX_REQUIRE`, `FLEETBOX_EMULATION` and strict
//! mode. The harness counts a skipped test as passed, so without them a host that cannot boot VMs passes every test.

use std::collections::BTreeSet;

use crate::base::env;
use crate::base::error::Result;
use crate::model::check::Requirement;
use crate::model::machine::{Backend, Capability};

/// The backends and requirements that `FLEETBOX_REQUIRE` names.
#[derive(Debug, Default)]
pub(super) struct Required {
    pub backends: Vec<Backend>,
    /// Features of the host that a test asks for with `requires`, such as KVM.
    pub requirements: Vec<Requirement>,
    /// Features of a backend that a test's VM options imply, such as snapshots.
    capabilities: Vec<Capability>,
    /// Whether `FLEETBOX_EMULATION` insists that every VM runs on KVM.
    denies_emulation: bool,
    is_strict: bool,
}

impl Required {
    pub(super) fn from_env() -> Result<Self> {
        let mut required = Self::of(&env::text(env::REQUIRE)?.unwrap_or_default())?;
        required.is_strict = env::is_strict();
        if env::denies_emulation()? {
            required.denies_emulation = true;
            required.requirements.push(Requirement::Kvm);
        }
        Ok(required)
    }

    fn of(list: &str) -> Result<Self> {
        let mut required = Self::default();
        for word in list.split(',').map(str::trim).filter(|word| !word.is_empty()) {
            if let Ok(requirement) = word.parse::<Requirement>() {
                required.requirements.push(requirement);
            } else if let Ok(capability) = word.parse::<Capability>() {
                required.capabilities.push(capability);
            } else {
                required.backends.push(word.parse()?);
            }
        }
        Ok(required)
    }

    /// Whether real guests are required, so that a test must not be skipped if they cannot boot.
    pub(super) fn needs_real_guests(&self) -> bool {
        self.denies_emulation
            || self.is_strict
            || self.backends.iter().any(|backend| backend.capabilities().guest)
    }

    /// Whether `FLEETBOX_REQUIRE` covers any of these capabilities: it either names the capability, or names a backend
    /// that supports it and boots real guests (`can.guest`), which the fake backend does not.
    pub(super) fn covers_any(&self, needs: &BTreeSet<Capability>) -> bool {
        let backends = || self.backends.iter().map(|backend| backend.capabilities());
        let is_required = |need: &Capability| {
            self.capabilities.contains(need) || backends().any(|can| can.guest && can.has(*need))
        };
        needs.iter().any(is_required)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_required_is_a_list_of_backends_and_requirements() {
        let required = Required::of("fake, qemu,nested").unwrap();
        assert_eq!(required.backends, [Backend::Fake, Backend::Qemu]);
        assert_eq!(required.requirements, [Requirement::Nested]);
        assert!(
            required.needs_real_guests() && !Required::of("fake,kvm").unwrap().needs_real_guests()
        );
        assert!(Required::of("qemu,qemo").is_err());
        let lossy = BTreeSet::from([Capability::DiskLoss]);
        for (list, is_named) in
            [("qemu", true), ("cloud-hypervisor,kvm", false), ("disk_loss", true), ("fake", false)]
        {
            assert_eq!(Required::of(list).unwrap().covers_any(&lossy), is_named, "{list}");
        }
    }
}

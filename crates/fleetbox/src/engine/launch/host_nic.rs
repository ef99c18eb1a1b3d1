//! Decides whether a VM gets the NIC through which a Mac reaches the guest directly, and assigns its MAC address.
//!
//! That NIC is attached to the NAT of Virtualization.framework, outside the cluster's switch.

use crate::base::error::{Error, ErrorKind, Result};
use crate::engine::choose::select::Choice;
use crate::model::egress::Egress;
use crate::model::machine::Backend;
use crate::model::record::VmRecord;
use crate::model::request::{Origin, StartRequest};
use crate::sys::random;

/// Whether the request needs a host-facing NIC on this backend.
pub(super) fn is_requested(request: &StartRequest, backend: Backend) -> bool {
    request.host_routable && backend.capabilities().host_nic
}

/// Fails if the VM cannot have a host-facing NIC. `known` is its record, if it already exists.
pub(super) fn check(request: &StartRequest, known: Option<&VmRecord>) -> Result<()> {
    let (why, hint) = match known {
        Some(record) if record.host_mac.is_none() => {
            ("the VM was created without a host-facing NIC", "remove the VM and create it again")
        }
        None if matches!(request.origin, Origin::Snapshot(..)) => {
            ("snapshots have no host-facing NIC", "boot from an image, or publish individual ports")
        }
        None if request.spec.egress != Egress::default() => (
            "the guest could bypass its egress policy through the host-facing NIC",
            "remove the egress policy, or publish individual ports",
        ),
        _ => return Ok(()),
    };
    let error = Error::new(ErrorKind::Unsupported, "cannot make the VM routable from this Mac");
    Err(error.because(why).hint(hint))
}

/// A MAC address for the NIC of a new VM, if it gets one. All guests of the Mac share that network, so it is random.
pub(super) fn mac(request: &StartRequest, choice: &Choice) -> Result<Option<String>> {
    if !is_requested(request, choice.backend) {
        return Ok(None);
    }
    let parts = (0..5).map(|_| random::hex::<1>()).collect::<Result<Vec<_>>>()?;
    // A first octet of 0x56 makes this a locally administered unicast address.
    Ok(Some(format!("56:{}", parts.join(":"))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::vm::builder::VmBuilder;

    #[test]
    fn a_nic_is_refused_where_it_would_break_a_promise() {
        let request = VmBuilder::new("web".to_owned()).egress(Egress::Allow).request().unwrap();
        let mut request = StartRequest { host_routable: true, ..request };
        assert!(is_requested(&request, Backend::Vz) && !is_requested(&request, Backend::Qemu));
        check(&request, None).unwrap();
        let mut record = VmRecord::described(&request.spec, Backend::Vz).unwrap();
        assert!(check(&request, Some(&record)).unwrap_err().report().contains("created without"));
        record.host_mac = Some("56:00:00:00:00:01".to_owned());
        check(&request, Some(&record)).unwrap();
        request.spec.egress = Egress::Deny;
        assert!(check(&request, None).unwrap_err().report().contains("egress"));
    }
}

//! Builds the requests that give a restored guest its new identity: host name, host key, machine ID and addresses.
//! `save` sends them.
//!
//! A request must fit into one Ethernet frame, and is received by a helper program in the guest. The helper is part of
//! the snapshot, so it may come from an earlier release. It attempts every step for every request, and a step whose
//! fields are missing fails before it changes anything. A large identity can therefore be split into several requests,
//! as long as the sender ignores the failures of steps that a request was not meant for.

use serde_json::{Value, json};

use crate::base::error::Result;
use crate::holder::net::IDENTITY_REQUEST_BYTES_MAX;
use crate::model::saved::Identity;
use crate::sys::random;

/// Twice as much as the kernel's random generator takes in (random(4)).
const ENTROPY_BYTES: usize = 64;
/// The helper's steps, in the order in which it runs them.
const STEPS: &[&str] =
    &["entropy", "host_key", "hostname", "machine_id", "network", "connections", "stamp"];
/// Indices into [`STEPS`].
const NETWORK_STEP: usize = 4;
const CONNECTIONS_STEP: usize = 5;

fn fits(request: &Value) -> bool {
    request.to_string().len() <= IDENTITY_REQUEST_BYTES_MAX
}

/// Whether the guest was saved together with its peers, which are its `fellows`, and keeps all its addresses. This is
/// never true with the helper of the oldest release (`has_first_helper`).
pub(super) fn rejoins_its_cluster(identity: &Identity) -> bool {
    let mut nics = identity.nics.iter();
    !identity.fellows.is_empty()
        && !identity.has_first_helper
        && nics.all(|nic| {
            nic.mac == nic.saved_mac && nic.addresses.iter().all(|own| own.address == own.saved)
        })
}

/// Returns the requests in sending order, each with the steps whose failures count for it.
pub(super) fn requests(identity: &Identity) -> Result<Vec<(Value, &'static [&'static str])>> {
    let mut full_request = json!(identity);
    let remove = |request: &mut Value, field| request.as_object_mut()?.remove(field);
    // The token authenticates the host to the helper. The channel adds it to each frame, so the request needs no copy.
    remove(&mut full_request, "token");
    full_request["what"] = "become".into();
    full_request["entropy"] = random::hex::<ENTROPY_BYTES>()?.into();
    if identity.has_first_helper {
        // The oldest helper supports only one NIC with an IPv4 address, which it reads from top-level fields.
        remove(&mut full_request, "has_first_helper");
        remove(&mut full_request, "nics");
        let mut addresses =
            identity.nics.iter().flat_map(|nic| nic.addresses.iter().map(move |own| (nic, own)));
        if let Some((nic, own)) = addresses.next() {
            full_request["mac"] = json!(nic.mac);
            full_request["saved_mac"] = json!(nic.saved_mac);
            full_request["address"] = json!(own.address);
            full_request["saved_address"] = json!(own.saved);
            full_request["prefix_length"] = json!(own.prefix_length);
            full_request["gateway"] = json!(own.gateway);
        }
        // No split is needed: that release could not restore an identity larger than one frame either.
        return Ok(vec![(full_request, STEPS)]);
    }
    if fits(&full_request) {
        return Ok(vec![(full_request, STEPS)]);
    }
    // Split it: first the steps before `network`, then `network` once per NIC, and finally the rest.
    remove(&mut full_request, "nics");
    remove(&mut full_request, "fellows");
    let mut requests = vec![(full_request, &STEPS[..NETWORK_STEP])];
    let nics = identity.nics.iter();
    for nic in nics.clone() {
        let request = json!({ "what": "become", "nics": [nic] });
        requests.push((request, &STEPS[NETWORK_STEP..CONNECTIONS_STEP]));
    }

    // The `connections` step closes the guest's saved connections, except those to `fellows`. It reads only the IPv6
    // networks from the NICs, so omit the rest to save space.
    let own = nics.flat_map(|nic| &nic.addresses).filter(|own| own.address.is_ipv6());
    let own: Vec<_> = own.map(|own| json!({ "address": own.address })).collect();
    let last =
        json!({ "what": "become", "nics": [{ "addresses": own }], "fellows": identity.fellows });
    // This request cannot be split, because each part would close the connections to the fellows in the other parts.
    // Skipping it is tolerable, since a program notices a dead connection when it next uses it.
    if fits(&last) {
        requests.push((last, &STEPS[CONNECTIONS_STEP..]));
    } else {
        log::warn!(
            "{} keeps connections to peers that are gone: its cluster is too large",
            identity.hostname
        );
    }
    Ok(requests)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::model::address::MEMBERS_MAX;
    use crate::model::saved::NicIdentity;

    #[test]
    fn each_question_fits_into_a_frame_with_many_nics_and_members() {
        let member = ("52:54:00:0a:d5:0a", Ipv4Addr::new(10, 213, 77, 100));
        for (nics, fellows, count) in [(1, 1, 1), (2, 2, 4), (9, 40, 11), (1, MEMBERS_MAX, 2)] {
            let identity = Identity {
                token: String::new(),
                hostname: "x".repeat(63),
                fqdn: "x".repeat(81),
                named_address: Some(member.1),
                machine_id: Some("0".repeat(32)),
                host_key_private_openssh: "k".repeat(420),
                host_key_public: "k".repeat(110),
                nics: vec![NicIdentity::primary(member, member); nics],
                fellows: vec![member.1; fellows],
                has_first_helper: false,
            };
            let requests = requests(&identity).unwrap();
            assert!(requests.iter().all(|(request, _)| fits(request)), "{requests:?}");
            assert_eq!(requests.len(), count, "{nics} NICs, {fellows} members");
        }
    }

    #[test]
    fn the_helper_of_1d7dc80_gets_the_fields_that_it_reads() {
        let new = Ipv4Addr::new(10, 213, 77, 11);
        let saved = Ipv4Addr::new(10, 213, 77, 10);
        let nics = vec![NicIdentity::primary(("new", new), ("saved", saved))];
        let identity = Identity { nics, has_first_helper: true, ..Identity::sample() };
        let [(request, _)] = &requests(&identity).unwrap()[..] else { panic!("several questions") };
        let expected = json!({
            "mac": "new", "saved_mac": "saved", "address": new, "saved_address": saved,
            "prefix_length": 24, "gateway": "10.213.77.1", "fellows": [], "hostname": "web",
        });
        for (field, value) in expected.as_object().unwrap() {
            assert_eq!(&request[field], value, "{field}");
        }
    }
}

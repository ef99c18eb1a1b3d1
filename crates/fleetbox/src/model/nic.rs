//! Describes a VM's extra NICs, which connect it to networks other than the cluster's main network.
//!
//! A [`Nic`] is what the user asks for, and names its network. When the VM is created, [`numbers`] gives each network
//! name a number within the cluster. That number and the NIC's position determine its addresses, which a [`PlacedNic`]
//! contains. The holder (the process that runs a cluster's VMs) creates the actual devices.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::address::{self, IPV6, MAIN_NETWORK, MemberAddress};
use super::spec::Name;
use crate::base::error::{Error, Result};

/// The maximum number of extra NICs per VM.
const NICS_MAX: usize = 7;
/// The maximum number of slots for hot-plugging NICs into a running VM.
const SLOTS_MAX: u8 = 8;
/// The option that leaves a NIC without an IP address.
const BARE: &str = "bare";
/// The smallest MTU that IPv6 allows (RFC 8200).
const MTU_MIN: u32 = 1280;
/// The largest MTU that a tap device accepts.
const MTU_MAX: u32 = 65_520;

/// An extra NIC, for use with [`VmBuilder::nic`](crate::VmBuilder::nic).
///
/// A NIC can also be parsed from the syntax that the CLI uses: a network name, optionally followed by a colon and
/// comma-separated options. The options are `bare` (no IP address), `mtu=BYTES` and `mac=ADDRESS`.
///
/// ```
/// use fleetbox::Nic;
/// let nic: Nic = "back:bare,mtu=9000".parse().unwrap();
/// assert_eq!(nic, Nic::on("back").without_address().mtu(9000));
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Nic {
    network: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    bare: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    mtu: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    mac: Option<String>,
}

impl Nic {
    /// Creates a NIC with its own IP address on the named cluster network.
    #[must_use]
    pub fn on(network: impl Into<String>) -> Self {
        Self { network: network.into(), bare: false, mtu: None, mac: None }
    }

    /// Leaves the NIC without an IP address, and lets the guest send from any address. Use this for bonds, bridges,
    /// routers and DHCP servers.
    #[must_use]
    pub fn without_address(mut self) -> Self {
        self.bare = true;
        self
    }

    /// Sets the NIC's MTU in the guest, from 1280 to 65,520 bytes. Default: 1500. The network itself carries packets of
    /// any size.
    #[must_use]
    pub fn mtu(mut self, bytes: u32) -> Self {
        self.mtu = Some(bytes);
        self
    }

    /// Sets the MAC address, such as `02:00:00:00:00:07`. It must be unique within the cluster. Default: derived from
    /// the VM's position in the cluster.
    #[must_use]
    pub fn mac(mut self, address: impl Into<String>) -> Self {
        self.mac = Some(address.into().to_ascii_lowercase());
        self
    }
}

impl From<&str> for Nic {
    /// Parses a NIC specification. If it is invalid, the error is reported when the VM starts.
    fn from(text: &str) -> Self {
        // This cannot fail, so invalid text becomes the network name, which `check` rejects later.
        Self::parse_unchecked(text).unwrap_or_else(|_| Self::on(text))
    }
}

impl From<String> for Nic {
    fn from(text: String) -> Self {
        Self::from(text.as_str())
    }
}

impl FromStr for Nic {
    type Err = Error;
    fn from_str(text: &str) -> Result<Self> {
        let nic = Self::parse_unchecked(text)?;
        check(std::slice::from_ref(&nic))?;
        Ok(nic)
    }
}

impl Nic {
    pub(crate) fn network(&self) -> &str {
        &self.network
    }

    /// Parses `NETWORK[:OPTION,...]` without validating the values.
    fn parse_unchecked(text: &str) -> Result<Self> {
        let Some((network, options)) = text.split_once(':') else { return Ok(Self::on(text)) };
        let invalid = || {
            Error::refused(
                format!("\"{}\" is not a valid NIC specification", text.escape_debug()),
                "write NETWORK, or with options NETWORK:bare,mtu=9000,mac=02:00:00:00:00:07",
            )
        };

        let mut nic = Self::on(network);
        for option in options.split(',') {
            nic = match option.split_once('=') {
                None if option == BARE => nic.without_address(),
                Some(("mtu", bytes)) => nic.mtu(bytes.parse::<u32>().map_err(|_| invalid())?),
                Some(("mac", address)) => nic.mac(address),
                _ => return Err(invalid()),
            };
        }
        Ok(nic)
    }
}

impl fmt::Display for Nic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut options = Vec::new();
        if self.bare {
            options.push(BARE.to_owned());
        }
        if let Some(bytes) = self.mtu {
            options.push(format!("mtu={bytes}"));
        }
        if let Some(address) = &self.mac {
            options.push(format!("mac={address}"));
        }

        f.write_str(&self.network)?;
        if options.is_empty() { Ok(()) } else { write!(f, ":{}", options.join(",")) }
    }
}

pub(super) fn check_mtu(bytes: Option<u32>) -> Result<()> {
    match bytes {
        Some(bytes) if !(MTU_MIN..=MTU_MAX).contains(&bytes) => Err(Error::refused(
            format!("an MTU of {bytes} bytes is out of range"),
            format!("use {MTU_MIN} to {MTU_MAX}"),
        )),
        _ => Ok(()),
    }
}

pub(super) fn check_slots(slots: u8) -> Result<()> {
    if slots <= SLOTS_MAX {
        return Ok(());
    }
    let message = format!("too many NIC slots: {slots}");
    Err(Error::refused(message, format!("a VM can have at most {SLOTS_MAX}")))
}

/// Validates the extra NICs of one VM, individually and against each other.
pub(crate) fn check(nics: &[Nic]) -> Result<()> {
    if nics.len() > NICS_MAX {
        let message = format!("too many extra NICs: {}", nics.len());
        return Err(Error::refused(message, format!("a VM can have at most {NICS_MAX}")));
    }
    for (index, nic) in nics.iter().enumerate() {
        let earlier = &nics[..index];

        let network = Name::new(&nic.network)?;
        if [IPV6, MAIN_NETWORK].contains(&network.as_str()) {
            let message = format!("an extra network cannot be named {network}");
            let hint = "use another name, such as back; ip6 is reserved for IPv6 host names, and main is the \
                network that every VM is on";
            return Err(Error::refused(message, hint));
        }
        check_mtu(nic.mtu)?;
        if let Some(mac) = &nic.mac {
            check_mac(mac)?;
            if earlier.iter().any(|other| other.mac == nic.mac) {
                let message = format!("two NICs have the MAC address {}", mac.escape_debug());
                return Err(Error::refused(message, "give each NIC a unique address"));
            }
        }

        // A VM's IP address depends only on the network, so a second NIC there would get the same address.
        let has_same_address = |other: &Nic| !other.bare && other.network == nic.network;
        if !nic.bare && earlier.iter().any(has_same_address) {
            return Err(Error::refused(
                format!("two NICs have an address on the network {network}"),
                format!("write {network}:{BARE}, or `without_address`, for one of them"),
            ));
        }
    }
    Ok(())
}

fn check_mac(text: &str) -> Result<()> {
    if let Some(mac) = address::mac(text) {
        let is_unicast = mac[0] & 1 == 0 && mac != address::Mac::default();
        // Both prefixes belong to the host and the gateway, so a guest must not send from them.
        let is_reserved = address::is_reserved_mac(mac);
        // VMMs require exactly two digits for each byte.
        let is_canonical = mac.map(|byte| format!("{byte:02x}")).join(":") == text;
        if is_unicast && !is_reserved && is_canonical {
            return Ok(());
        }
    }
    Err(Error::refused(
        format!("\"{}\" is not a valid MAC address for a NIC", text.escape_debug()),
        "use a locally administered address, such as 02:00:00:00:00:07",
    ))
}

/// An extra NIC whose addresses have been assigned.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PlacedNic {
    pub network: String,
    /// The network's number within its cluster, counted from 1.
    pub number: u8,
    pub mac: String,
    pub address: Option<Ipv4Addr>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u32>,
}

/// Traffic counters for one NIC since its VM started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NicTraffic {
    /// The VM.
    pub vm: String,
    /// The network that the NIC is connected to. Every VM is on `main`.
    pub network: String,
    /// The NIC's MAC address.
    pub mac: String,
    /// The number of frames that the guest sent. With segmentation offload, an unsplit segment counts as one frame.
    pub sent: u64,
    /// The number of frames that the guest received.
    pub received: u64,
    /// The number of frames that were lost because the guest did not accept them.
    pub lost: u64,
    /// The number of guest packets that the gateway dropped for lack of capacity, for example because the guest has too
    /// many connections. DNS queries over the guest's quota are not counted.
    pub dropped: u64,
}

/// Assigns addresses to all extra NICs of a member. `network_numbers` contains one entry for each NIC.
pub(crate) fn placed(member: Ipv4Addr, nics: &[Nic], network_numbers: &[u8]) -> Vec<PlacedNic> {
    let mut placed = Vec::new();
    for (position, (nic, number)) in (1..).zip(nics.iter().zip(network_numbers)) {
        placed.push(place(member, position, nic, *number));
    }
    placed
}

/// Assigns addresses to one NIC on the network `number`. `position` counts the member's extra NICs from 1.
pub(crate) fn place(member: Ipv4Addr, position: u8, nic: &Nic, number: u8) -> PlacedNic {
    let MemberAddress { address, mac } = address::extra_nic_addresses(member, position, number);
    let address = if nic.bare { None } else { Some(address) };
    let mac = nic.mac.clone().unwrap_or(mac);
    PlacedNic { network: nic.network.clone(), number, mac, address, mtu: nic.mtu }
}

/// Returns the network number for each of a new member's NICs.
///
/// All members must agree on a network's number, because it selects the subnet. `known` contains the name and number of
/// each network that other members use. A new network gets the NIC's entry in `preferred` if that number is free, and
/// otherwise the lowest free number. A VM restored from a snapshot prefers the numbers that it was saved with, so that
/// its NICs stay in the same subnets.
pub(crate) fn numbers(
    mut known: Vec<(String, u8)>,
    nics: &[Nic],
    preferred: &[u8],
) -> Result<Vec<u8>> {
    let mut numbers = Vec::new();
    for (index, nic) in nics.iter().enumerate() {
        let number = match known.iter().find(|(network, _)| *network == nic.network) {
            Some((_, number)) => *number,
            None => free_network_number(&known, preferred.get(index).copied())?,
        };
        known.push((nic.network.clone(), number));
        numbers.push(number);
    }
    Ok(numbers)
}

fn free_network_number(known: &[(String, u8)], preferred: Option<u8>) -> Result<u8> {
    let is_free = |number: &u8| known.iter().all(|(_, used)| used != number);
    let mut candidates = preferred.into_iter().chain(1..=address::EXTRA_NETWORKS_MAX);
    candidates.find(is_free).ok_or_else(|| {
        let message =
            format!("a cluster can have at most {} extra networks", address::EXTRA_NETWORKS_MAX);
        Error::refused(message, "use fewer networks, or several clusters")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nics(words: &[&str]) -> Vec<Nic> {
        words.iter().map(|word| word.parse().unwrap()).collect()
    }

    #[test]
    fn a_network_has_one_number_and_a_new_one_the_preferred_or_the_lowest_free() {
        let known = || vec![("back".to_owned(), 2)];
        let of =
            |words: &[&str], preferred: &[u8]| numbers(known(), &nics(words), preferred).unwrap();
        assert_eq!(of(&["back", "front", "side"], &[]), [2, 1, 3]);
        assert_eq!(of(&["front", "front:bare"], &[5, 6]), [5, 5]);
        assert_eq!(of(&["front"], &[2]), [1]);
        let all =
            (1..=address::EXTRA_NETWORKS_MAX).map(|number| (number.to_string(), number)).collect();
        assert!(numbers(all, &nics(&["back"]), &[]).is_err());
    }

    #[test]
    fn each_nic_has_addresses_of_its_own() {
        let member = Ipv4Addr::new(10, 213, 77, 12);
        let placed = placed(member, &nics(&["back", "back:bare"]), &[3, 3]);
        assert_eq!(placed[0].address, Some(Ipv4Addr::new(10, 213, 80, 12)));
        assert_eq!(placed[1].address, None);
        assert_ne!(placed[0].mac, placed[1].mac);
    }

    #[test]
    fn nics_that_cannot_be_are_refused() {
        let same = "a:bare,mac=02:00:00:00:00:07";
        for bad in [
            &["Back"][..],
            &["back", "back"],
            &["ip6"],
            &["main"],
            &["a:b"],
            &["a:bare"; 8],
            &["a:mtu=1279"],
            &["a:mtu=x"],
            &["a:mac=02:00:00:00:00"],
            &["a:mac=2:0:0:0:0:7"],
            &["a:mac=03:00:00:00:00:07"],
            &["a:mac=52:54:00:fb:00:01"],
            &[same, same],
        ] {
            let read: Result<Vec<Nic>> = bad.iter().map(|word| word.parse()).collect();
            assert!(read.and_then(|nics| check(&nics)).is_err(), "{bad:?}");
            let built: Vec<Nic> = bad.iter().copied().map(Nic::from).collect();
            assert!(check(&built).is_err(), "{bad:?}");
        }
        check(&nics(&["back", "back:bare", "front"])).unwrap();
        for text in ["back", "back:bare", "back:bare,mtu=9000,mac=02:00:00:00:00:07"] {
            assert_eq!(text.parse::<Nic>().unwrap().to_string(), text);
        }
    }
}

//! Owns the description of the NICs that a VM has besides its first one, and the addresses that follow from a
//! NIC's place. It must not make a NIC.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::address::{self, DOOR_PREFIX, HOST_MAC_PREFIX, IPV6, MAIN_NETWORK, MemberAddress};
use super::spec::Name;
use crate::base::error::{Error, Result};

/// The most extra NICs of one VM.
const NICS_MAX: usize = 7;
/// The most slots for NICs that are attached while the VM runs.
const SLOTS_MAX: u8 = 8;
/// The word after a network's name for a NIC without an address.
const BARE: &str = "bare";
const MTU_MIN: u32 = 1280;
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

    fn parse_unchecked(text: &str) -> Result<Self> {
        let (network, options) = text.split_once(':').map_or((text, None), |(n, o)| (n, Some(o)));
        options.into_iter().flat_map(|options| options.split(',')).try_fold(
            Self::on(network),
            |nic, option| match (option, option.split_once('=')) {
                (BARE, _) => Ok(nic.without_address()),
                (_, Some(("mtu", bytes))) if bytes.parse::<u32>().is_ok() => {
                    Ok(nic.mtu(bytes.parse().unwrap_or_default()))
                }
                (_, Some(("mac", address))) => Ok(nic.mac(address)),
                _ => Err(Error::refused(
                    format!("\"{}\" is not a valid NIC specification", text.escape_debug()),
                    "write NETWORK, or with options NETWORK:bare,mtu=9000,mac=02:00:00:00:00:07",
                )),
            },
        )
    }
}

impl fmt::Display for Nic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut options = Vec::new();
        options.extend(self.bare.then(|| BARE.to_owned()));
        options.extend(self.mtu.map(|bytes| format!("mtu={bytes}")));
        options.extend(self.mac.as_ref().map(|address| format!("mac={address}")));
        f.write_str(&self.network)?;
        if options.is_empty() { Ok(()) } else { write!(f, ":{}", options.join(",")) }
    }
}

/// Refuses an MTU that no NIC can have. IPv6 needs the smallest one (RFC 8200), and a tap takes no more than the largest.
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

/// Refuses NICs that no VM can have.
pub(crate) fn check(nics: &[Nic]) -> Result<()> {
    if nics.len() > NICS_MAX {
        let message = format!("too many extra NICs: {}", nics.len());
        return Err(Error::refused(message, format!("a VM can have at most {NICS_MAX}")));
    }
    for (at, nic) in nics.iter().enumerate() {
        let network = Name::new(&nic.network)?;
        if [IPV6, MAIN_NETWORK].contains(&network.as_str()) {
            let message = format!("an extra network cannot be named {network}");
            let hint = "use another name, such as back; ip6 is reserved for IPv6 host names, and main is the \
                network that every VM is on";
            return Err(Error::refused(message, hint));
        }
        check_mtu(nic.mtu)?;
        if let Some(text) = &nic.mac {
            check_mac(text)?;
        }
        let earlier = &nics[..at];
        if nic.mac.is_some() && earlier.iter().any(|other| other.mac == nic.mac) {
            let message = format!("two NICs have the MAC address {}", given(nic));
            return Err(Error::refused(message, "give each NIC a unique address"));
        }
        let is_same = |other: &Nic| !other.bare && other.network == nic.network;
        if !nic.bare && earlier.iter().any(is_same) {
            return Err(Error::refused(
                format!("two NICs have an address on the network {network}"),
                format!("write {network}:{BARE}, or `without_address`, for one of them"),
            ));
        }
    }
    Ok(())
}

fn given(nic: &Nic) -> String {
    nic.mac.as_deref().unwrap_or_default().escape_debug().to_string()
}

fn check_mac(text: &str) -> Result<()> {
    let is_for_guests = |mac: &address::Mac| {
        let is_of_one = mac[0] & 1 == 0 && *mac != address::Mac::default();
        is_of_one && !mac.starts_with(&HOST_MAC_PREFIX) && !mac.starts_with(&DOOR_PREFIX)
    };
    // VMMs take only two digits for each byte.
    let is_plain = |mac: &address::Mac| mac.map(|byte| format!("{byte:02x}")).join(":") == text;
    match address::mac(text).filter(|mac| is_for_guests(mac) && is_plain(mac)) {
        Some(_) => Ok(()),
        None => Err(Error::refused(
            format!("\"{}\" is not a valid MAC address for a NIC", text.escape_debug()),
            "use a locally administered address, such as 02:00:00:00:00:07",
        )),
    }
}

/// An extra NIC of a member, with the addresses that its place gives it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PlacedNic {
    pub network: String,
    /// The network's number in its cluster, from 1 on.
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

/// The extra NICs of the member with that address. `numbers` has the network's number for each.
pub(crate) fn placed(member: Ipv4Addr, nics: &[Nic], numbers: &[u8]) -> Vec<PlacedNic> {
    let nics = (1..).zip(nics).zip(numbers);
    nics.map(|((at, nic), number)| place(member, at, nic, *number)).collect()
}

/// The NIC at that place among the member's extra NICs, from 1 on.
pub(crate) fn place(member: Ipv4Addr, place: u8, nic: &Nic, number: u8) -> PlacedNic {
    let MemberAddress { address, mac } = address::extra_nic_addresses(member, place, number);
    let address = (!nic.bare).then_some(address);
    let mac = nic.mac.clone().unwrap_or(mac);
    PlacedNic { network: nic.network.clone(), number, mac, address, mtu: nic.mtu }
}

/// The number of each NIC's network. `known` has those that other members are on. A new network gets its number in
/// `preferred`, if no other has that, else the lowest free one.
pub(crate) fn numbers(
    mut known: Vec<(String, u8)>,
    nics: &[Nic],
    preferred: &[u8],
) -> Result<Vec<u8>> {
    let mut numbers = Vec::new();
    for (at, nic) in nics.iter().enumerate() {
        let there = known.iter().find(|(network, _)| *network == nic.network);
        let is_free = |number: &u8| known.iter().all(|(_, other)| other != number);
        let number = match there {
            Some((_, number)) => Some(*number),
            None => preferred
                .get(at)
                .copied()
                .into_iter()
                .chain(1..=address::EXTRA_NETWORKS_MAX)
                .find(is_free),
        };
        let number = number.ok_or_else(|| {
            let message = format!(
                "a cluster can have at most {} extra networks",
                address::EXTRA_NETWORKS_MAX
            );
            Error::refused(message, "use fewer networks, or several clusters")
        })?;
        known.push((nic.network.clone(), number));
        numbers.push(number);
    }
    Ok(numbers)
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

//! Finds a guest's address in the lease file of bootpd, the DHCP server of macOS. Guests choose the names in that file,
//! so no line of it is trusted. An entry looks like this:
//!
//! ```text
//! {
//!     name=web
//!     ip_address=192.168.64.3
//!     hw_address=1,56:0:2a:b:c:d
//!     lease=0x6774858f
//! }
//! ```

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::SystemTime;

use crate::model::spec::Name;

const FILE: &str = "/var/db/dhcpd_leases";
/// Only the beginning of a longer file is read. The newest leases come first.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Returns the address that the VM has leased for the NIC with this MAC address, if it has one yet.
pub(crate) fn leased_address(vm: &Name, mac: &str) -> Option<Ipv4Addr> {
    let text = read(Path::new(FILE)).inspect_err(|e| log::debug!("read {FILE}: {e}")).ok()?;
    let now_s = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    find_lease(&text, vm.as_str(), mac, now_s)
}

fn read(file: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    std::fs::File::open(file)?.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns the address of the guest's newest unexpired lease, which is the first match in the file. Only private
/// addresses count, so that a forged entry cannot point to the host's loopback or the internet.
fn find_lease(text: &str, name: &str, mac: &str, now_s: u64) -> Option<Ipv4Addr> {
    // bootpd omits leading zeros, so MAC addresses cannot be compared as text.
    let octets = |mac: &str| -> Option<Vec<u8>> {
        mac.split(':').map(|part| u8::from_str_radix(part, 16).ok()).collect()
    };
    entries(text).find_map(|lease| {
        let matches_guest = match lease.get("hw_address")?.split_once(',')? {
            // Hardware type 1 is Ethernet.
            ("1", hardware) => octets(hardware)? == octets(mac)?,
            // Most guests identify themselves by a DUID, which says nothing about their NIC.
            _ => *lease.get("name")? == name,
        };
        let expiry_s = u64::from_str_radix(lease.get("lease")?.strip_prefix("0x")?, 16).ok()?;
        let address: Ipv4Addr = lease.get("ip_address")?.parse().ok()?;
        (matches_guest && expiry_s > now_s && address.is_private()).then_some(address)
    })
}

/// Parses the complete entries. One with a duplicate key or a line without a key is skipped, since a name that contains
/// a newline could have injected that line.
fn entries(text: &str) -> impl Iterator<Item = BTreeMap<&str, &str>> {
    let mut current: Option<BTreeMap<&str, &str>> = None;
    text.lines().map(str::trim).filter_map(move |line| {
        match (line, line.split_once('=')) {
            ("{", _) => current = Some(BTreeMap::new()),
            ("}", _) => return current.take(),
            (_, Some((key, value))) => {
                let is_duplicate = current.as_mut()?.insert(key, value).is_some();
                if is_duplicate {
                    current = None;
                }
            }
            _ => current = None,
        }
        None
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease(name: &str, host: u8, hardware: &str, expiry_s: u64) -> String {
        let address = format!("\tip_address=192.168.64.{host}\n\thw_address={hardware}");
        format!("{{\n\tname={name}\n{address}\n\tunknown=a=b\n\tlease={expiry_s:#x}\n}}\n")
    }

    fn host_in(text: &str) -> Option<u8> {
        find_lease(text, "web", "56:00:2a:0b:0c:0d", 100).map(|address| address.octets()[3])
    }

    #[test]
    fn the_first_lease_of_the_guest_that_is_in_force_counts() {
        let leases = [
            lease("web-1", 2, "ff,1:2", 200),
            lease("web", 3, "ff,1:2", 100),
            lease("web", 4, "1,56:0:0:0:0:1", 200),
            lease("web", 5, "ff,1:2", 200),
            lease("localhost", 6, "1,56:0:2a:b:c:d", 200),
        ];
        assert_eq!(host_in(&leases.concat()), Some(5));
        assert_eq!(host_in(&leases[..3].concat()), None);
        assert_eq!(host_in(&leases[4]), Some(6));
    }

    #[test]
    fn a_damaged_entry_gives_nothing_and_spoils_no_other() {
        let whole = lease("web", 25, "ff,1", 200);
        let next = lease("web", 9, "ff,1", 200);
        let cut = (0..whole.len() - 1).map(|length| whole[..length].to_owned());
        let malformed = [
            lease("web\nip_address=10.0.0.1", 2, "ff,1", 200),
            lease("web\n\0", 2, "ff,1", 200),
            whole.replace("192.168.64", "127.0.0"),
            whole.replace(".25", ".256"),
            whole.replace("0xc8", "200"),
        ];
        for damaged in cut.chain(malformed) {
            assert_eq!(host_in(&damaged), None, "{damaged:?}");
            assert_eq!(host_in(&format!("{damaged}\n{next}")), Some(9), "{damaged:?}");
        }
    }

    #[test]
    fn an_endless_file_is_read_in_part() {
        assert_eq!(read(Path::new("/dev/zero")).unwrap().len() as u64, FILE_BYTES_MAX);
    }
}

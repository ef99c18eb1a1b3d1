//! Parses the values of options and arguments, such as sizes, counts, `KEY=VALUE` and `NAME:PATH`.
//!
//! The syntax of times and sizes comes from the library; this file adds default units and ranges. A parser does not
//! know which option it serves. Its error, a [`Refused`], completes the sentence "VALUE is ...", and `usage` adds the
//! option's name. `Refused::new` also takes a hint, and `Refused::bare` does not.
//!
//! The library's `whole(text, unit, min, max)` parses a size that must be a whole number of `unit`, from `min` to
//! `max`.

use std::net::SocketAddr;

use fleetbox::__private::value::{GIB, KIB, MIB, PathPair, is_variable, whole};
pub(super) use fleetbox::__private::value::{
    Refused, jump_ms, kbit_per_s, share, time, time_or_zero,
};
use fleetbox::{CPUS_MAX, DISK_GIB_MAX, Fixture, MEMORY_MIB_MAX, MEMORY_MIB_MIN, Nic};

/// The maximum number of VMs in a cluster.
const COUNT_MAX: usize = 240;

/// Parses a size (default unit: bytes).
pub(crate) fn bytes(text: &str) -> Result<u64, Refused> {
    fleetbox::__private::value::bytes(text, 1)
}

/// Parses a VM's memory size (default unit: MiB).
pub(crate) fn memory_mib(text: &str) -> Result<u32, Refused> {
    whole(text, MIB, MEMORY_MIB_MIN, MEMORY_MIB_MAX)
}

/// Parses a VM's memory size (default unit: GiB). The result is in MiB.
pub(crate) fn memory_from_gib(text: &str) -> Result<u32, Refused> {
    // Adding the unit and parsing as MiB also accepts sizes that are not whole GiB, such as `1.5` or `512M`.
    let unit = if text.ends_with(|c: char| c.is_ascii_digit()) { "G" } else { "" };
    memory_mib(&format!("{text}{unit}"))
}

/// Parses a VM's disk size (default unit: GiB).
pub(crate) fn disk_gib(text: &str) -> Result<u32, Refused> {
    whole(text, GIB, 1, DISK_GIB_MAX)
}

/// Parses any size, including zero (default unit: MiB).
pub(crate) fn amount_mib(text: &str) -> Result<u32, Refused> {
    whole(text, MIB, 0, u32::MAX)
}

/// Parses a throughput per second (default unit: KiB).
pub(crate) fn rate_kib(text: &str) -> Result<u64, Refused> {
    whole(text, KIB, 0, u32::MAX).map(u64::from)
}

/// Parses a number of virtual CPUs.
pub(crate) fn cpus(text: &str) -> Result<u32, Refused> {
    match text.parse() {
        Ok(0) => Err(Refused::bare("too low: it must be at least 1")),
        Ok(cpus @ 1..=CPUS_MAX) => Ok(cpus),
        Ok(_) => Err(Refused::bare(format!("too high: it must be at most {CPUS_MAX}"))),
        Err(_) => Err(Refused::bare(format!("not a number from 1 to {CPUS_MAX}"))),
    }
}

/// Parses a count from 1 to the maximum size of a cluster.
pub(crate) fn count(text: &str) -> Result<usize, Refused> {
    match text.parse() {
        Ok(count @ 1..=COUNT_MAX) => Ok(count),
        _ => Err(Refused::bare(format!("not a number from 1 to {COUNT_MAX}"))),
    }
}

/// Parses a TCP port.
pub(crate) fn port(text: &str) -> Result<u16, Refused> {
    match text.parse() {
        Ok(port @ 1..) => Ok(port),
        _ => Err(Refused::bare("not a port from 1 to 65535")),
    }
}

/// Parses a host address with a port.
pub(crate) fn address(text: &str) -> Result<SocketAddr, Refused> {
    let hint = "use the format ADDRESS:PORT, such as 127.0.0.1:8080";
    text.parse().map_err(|_| Refused::new("not an address with a port", hint))
}

/// Parses `KEY=VALUE` for an environment variable. The value may be empty, and may contain `=`.
pub(crate) fn variable(text: &str) -> Result<(String, String), Refused> {
    let Some((name, value)) = text.split_once('=') else {
        return Err(Refused::new("not a KEY=VALUE pair", "use a pair such as LANG=C"));
    };
    if !is_variable(name.as_bytes()) {
        let hint =
            "use only letters, digits and underscores in the name, and do not start with a digit";
        return Err(Refused::new("not a valid environment variable", hint));
    }
    Ok((name.to_owned(), value.to_owned()))
}

/// Accepts an absolute guest path.
pub(crate) fn directory(text: &str) -> Result<String, Refused> {
    if text.starts_with('/') {
        return Ok(text.to_owned());
    }
    Err(Refused::new("not an absolute path", "use a path that starts with /, such as /tmp"))
}

/// Parses a fixture, such as `./site:/srv/site` or `./tools:/opt/tools:modes`.
pub(crate) fn fixture(text: &str) -> Result<Fixture, Refused> {
    let pair = PathPair::fixture(text)?;
    let fixture = Fixture::new(&pair.host, &pair.guest);
    Ok(if pair.has("modes") { fixture.preserve_modes() } else { fixture })
}

/// Parses a network name with optional settings for the NIC, such as `back` or `back:bare`.
pub(super) fn nic(text: &str) -> Result<Nic, Refused> {
    let hint =
        "use a lowercase network name with any options after a colon, such as back:bare,mtu=9000";
    text.parse().map_err(|_| Refused::new("not a valid NIC specification", hint))
}

/// Parses the number of devices that can be hot-plugged later. The library checks the upper limit.
pub(super) fn slots(text: &str) -> Result<u8, Refused> {
    text.parse()
        .map_err(|_| Refused::new("not a valid slot count", "use a small number, such as 2"))
}

/// The source or the destination of `fleetbox cp`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum CopyEndpoint {
    Host(String),
    Guest { vm: String, path: String },
}

/// Parses a host path or `NAME:PATH`. As in scp, the text before a colon names a VM unless it contains a slash.
pub(crate) fn copy_endpoint(text: &str) -> Result<CopyEndpoint, Refused> {
    match text.split_once(':') {
        Some((vm, path)) if !vm.contains('/') && !vm.is_empty() => {
            Ok(CopyEndpoint::Guest { vm: vm.to_owned(), path: path.to_owned() })
        }
        _ if text.is_empty() => Err(Refused::new("not a path", "use a host path or NAME:PATH")),
        _ => Ok(CopyEndpoint::Host(text.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_without_a_unit_has_that_of_its_option() {
        assert_eq!(memory_mib("2048"), Ok(2048));
        assert_eq!(memory_mib("1").unwrap_err().why, "too small: it must be at least 128M");
        assert_eq!(disk_gib("20"), Ok(20));
        assert_eq!(disk_gib("1T"), Ok(1024));
        assert_eq!(disk_gib("1.5").unwrap_err().why, "not a whole number of GiB");
        assert_eq!(disk_gib("0").unwrap_err().why, "too small: it must be at least 1G");
        assert_eq!(amount_mib("0"), Ok(0));
        assert_eq!(rate_kib("512"), Ok(512));
        assert_eq!(rate_kib("2M"), Ok(2048));
        assert_eq!(bytes("4"), Ok(4));
    }

    #[test]
    fn a_variable_has_a_name_and_any_value() {
        let pair = |name: &str, value: &str| Ok((name.to_owned(), value.to_owned()));
        assert_eq!(variable("A=b"), pair("A", "b"));
        assert_eq!(variable("_A1="), pair("_A1", ""));
        assert_eq!(variable("A=b=c d"), pair("A", "b=c d"));
        for bad in ["", "A", "=b", "1A=b", "A-B=c", "Ä=b", "A B=c"] {
            assert!(variable(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_colon_before_any_slash_names_a_machine() {
        let guest =
            |vm: &str, path: &str| CopyEndpoint::Guest { vm: vm.to_owned(), path: path.to_owned() };
        assert_eq!(copy_endpoint("web:/etc"), Ok(guest("web", "/etc")));
        assert_eq!(copy_endpoint("web:rel"), Ok(guest("web", "rel")));
        assert_eq!(copy_endpoint("web:"), Ok(guest("web", "")));
        for host in ["./a:b", "/x", "a", ":x", "dir/a:b"] {
            assert_eq!(copy_endpoint(host), Ok(CopyEndpoint::Host(host.to_owned())));
        }
        assert!(copy_endpoint("").is_err());
    }
}

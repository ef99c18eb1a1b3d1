//! Generates the names of a test's VMs, and defines the marker that identifies tests in an executable.

use crate::base::error::Result;
use crate::base::text::name_part;
use crate::sys::random;

/// The maximum length of the part of a VM's name that comes from the test, in bytes. It leaves room for a unique
/// suffix.
const PART_LENGTH: usize = 48;

/// Creates a VM's name from the test's name and a random suffix, so that tests, processes and checkouts never share a
/// VM.
pub(super) fn vm_name(test: &str) -> Result<String> {
    // A VM named `NAME-<digits>` is taken for a member of the cluster `NAME`. The `t` prevents that when the random
    // suffix happens to be all digits.
    Ok(format!("{}-t{}", name_part(test, PART_LENGTH), random::hex::<3>()?))
}

/// `#[fleetbox::test]` puts this before each test's name, and a newline after it, so that `fleetbox warm` can find the
/// VM tests in an executable.
pub const MARK: &str = "a fleetbox test is named ";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::spec::Name;

    #[test]
    fn names_are_valid_unique_and_clusters_of_their_own() {
        for test in ["a::b::It_Works", "x", "::", &"long_".repeat(40), "ünï"] {
            let name = Name::new(&vm_name(test).unwrap()).unwrap();
            assert_eq!(name.likely_cluster(), name);
            assert!(Name::new(&format!("{name}-240")).is_ok());
        }
        assert!(vm_name("a::boots_twice").unwrap().starts_with("boots-twice-t"));
        assert_ne!(vm_name("x").unwrap(), vm_name("x").unwrap());
    }
}

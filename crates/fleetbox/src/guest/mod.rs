//! The programs in `guest/`, which run in guests.

pub(crate) const APT: &str = include_str!("../../guest/packages/apt.sh");
pub(crate) const WRAP_APT: &str = include_str!("../../guest/packages/wrap_apt.sh");

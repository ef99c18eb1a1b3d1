//! Owns the features of the host that a test can require besides a backend, and the check for them. It must not start a
//! machine to check.

use std::path::Path;
use std::str::FromStr;

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::words::{Worded, words};
use crate::engine::choose::nested::nested_virt_supported;
use crate::engine::choose::network::best_kind;
use crate::engine::choose::select;
use crate::model::machine::{Accel, NetworkKind};
use crate::model::spec::Arch;

words! {
    /// A feature of the host that a test needs. A test is skipped where the host does not have it, or fails if
    /// `FLEETBOX_REQUIRE` names it.
    ///
    /// ```
    /// use fleetbox::testing::Requirement;
    /// assert_eq!("kvm".parse::<Requirement>().unwrap(), Requirement::Kvm);
    /// ```
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
    #[non_exhaustive]
    pub enum Requirement {
        /// KVM works inside guests; it is [enabled](crate::VmBuilder::nested_virt) for the test's machines.
        Nested = "nested",
        /// Links between machines can be made slow or lossy. A network of the kernel needs packet sockets for that.
        Netem = "netem",
        /// Guests run on a working KVM, at the speed of the processor.
        Kvm = "kvm",
    }

    /// The word for it in `requires(…)` and `FLEETBOX_REQUIRE`.
    pub fn as_str;
}

impl Requirement {
    /// Why the host lacks the feature; `None` if it has it.
    pub(super) fn lacking(self) -> Option<String> {
        match self {
            Self::Nested if nested_virt_supported() => None,
            Self::Nested => Some("KVM does not work inside guests here".to_owned()),
            // This file exists if the kernel has packet sockets (packet(7)).
            Self::Netem if Path::new("/proc/net/packet").exists() => None,
            Self::Netem if best_kind() == NetworkKind::Switch => None,
            Self::Netem => Some("this kernel has no packet sockets".to_owned()),
            Self::Kvm => match select::accel(Arch::host()) {
                (Accel::Kvm | Accel::Hvf, _) => None,
                (Accel::Tcg, why) => Some(why.unwrap_or_else(|| "there is no KVM".to_owned())),
            },
        }
    }
}

impl FromStr for Requirement {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        Self::of_word(text).ok_or_else(|| {
            let message = format!("unknown requirement \"{}\"", text.escape_debug());
            Error::new(ErrorKind::InvalidSetting, message).hint("use nested, netem or kvm")
        })
    }
}

//! Chooses a cluster's network implementation: the kernel network (a namespace with tap devices), or the userspace
//! switch.

use crate::base::env;
use crate::base::error::Result;
use crate::holder::net;
use crate::model::machine::NetworkKind;

/// The kind that was requested explicitly, if any. `FLEETBOX_NETWORK` overrides what the caller `asked` for.
pub(crate) fn named_kind(asked: Option<NetworkKind>) -> Result<Option<NetworkKind>> {
    match env::text(env::NETWORK)? {
        Some(name) => Ok(Some(name.parse::<NetworkKind>()?)),
        None => Ok(asked),
    }
}

/// The default: the kernel network if this host allows it, and otherwise the slower switch.
pub(crate) fn best_kind() -> NetworkKind {
    if net::has_kernel_network() { NetworkKind::Kernel } else { NetworkKind::Switch }
}

//! Owns the choice of what carries a cluster's frames. It must not start anything.

use crate::base::env;
use crate::base::error::Result;
use crate::holder::net;
use crate::model::machine::NetworkKind;

/// The kind that `FLEETBOX_NETWORK` names, else the one that the caller asked for.
pub(crate) fn named_kind(asked: Option<NetworkKind>) -> Result<Option<NetworkKind>> {
    let named = env::text(env::NETWORK)?.map(|word| word.parse()).transpose()?;
    Ok(named.or(asked))
}

/// The best kind that this host allows.
pub(crate) fn best_kind() -> NetworkKind {
    if net::has_kernel_network() { NetworkKind::Kernel } else { NetworkKind::Switch }
}

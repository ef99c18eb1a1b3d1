//! Test-only methods that inspect a kernel network, or make it behave as it would on another kind of host.

use std::ffi::CString;
use std::io;

use netlink_bindings::rt_link::{Ifinfomsg, Request};

use super::{KernelNetwork, forward, nft, source_filter};

impl KernelNetwork {
    /// Removes the source filter, to simulate a kernel without nftables for bridges.
    pub(crate) async fn without_filter(&mut self) {
        let removed = self.run(|netlink| {
            let mut batch = nft::begin(netlink, 8)?;
            let request = batch.request().op_deltable_do(&source_filter::TABLE.header());
            drop(request.into_encoder().push_name(source_filter::TABLE.name));
            nft::commit(netlink, batch)
        });
        removed.await.unwrap();
        self.filter = source_filter::FilterSupport::Missing;
    }

    /// The MAC of an interface, which a guest could guess.
    pub(crate) async fn mac_of(&self, name: &'static str) -> io::Result<[u8; 6]> {
        self.run(move |netlink| {
            let mut request = Request::new().op_getlink_do(&Ifinfomsg::new());
            request.encode().push_ifname(&CString::new(name)?);
            let mut replies = netlink.request(&request)?;
            let (_, attributes) = replies.recv_one()?;
            let mac = attributes.get_address().map_err(io::Error::other)?;
            mac.try_into().map_err(io::Error::other)
        })
        .await
    }

    /// Enables IP forwarding, which a new namespace inherits if the host has it enabled.
    pub(crate) async fn route_packets(&self) -> io::Result<()> {
        self.run(|_| forward::turn_on()).await
    }
}

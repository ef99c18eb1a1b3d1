//! Distinguishes a firewalled guest from a dead one. IP firewalls do not filter ARP, so a live kernel still answers it.

use std::io;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use smoltcp::wire::{ArpOperation, ArpPacket, ArpRepr, EthernetAddress};

use super::network::Network;
use crate::base::backoff::Backoff;
use crate::model::address::HOST_MAC;

const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

impl Network {
    /// Sends an ARP probe to the guest at the bridge or switch port `port`, and returns whether the guest sends any
    /// frame in time.
    pub(crate) async fn is_alive(&self, port: u32, guest: Ipv4Addr) -> io::Result<bool> {
        // A probe with no sender address (RFC 5227) leaves the guest's ARP cache unchanged, and needs no route back.
        let probe = ArpRepr::EthernetIpv4 {
            operation: ArpOperation::Request,
            source_hardware_addr: EthernetAddress(HOST_MAC),
            source_protocol_addr: Ipv4Addr::UNSPECIFIED,
            target_hardware_addr: EthernetAddress([0; 6]),
            target_protocol_addr: guest,
        };
        let mut message = vec![0; probe.buffer_len()];
        probe.emit(&mut ArpPacket::new_unchecked(&mut message));

        // Any frame shows that the guest is running, so it is enough to watch `sent`, which counts the frames from the
        // guest.
        let sent_before = self.counts(port).await?.sent;
        self.send_arp(port, message).await?;
        let deadline = Instant::now() + REPLY_TIMEOUT;
        let mut backoff = Backoff::from_millis(5, 200);
        while self.counts(port).await?.sent == sent_before {
            if Instant::now() > deadline {
                return Ok(false);
            }
            backoff.pause().await;
        }
        Ok(true)
    }
}

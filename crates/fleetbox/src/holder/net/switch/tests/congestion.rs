//! Tests the gateway's TCP on an impaired link.

use super::*;
use crate::holder::net::impairment::LinkStageConfig;
use crate::model::impairment::{Direction, Impairment};

/// Downloads and verifies `length` bytes over an impaired link. Returns the time from the first byte to the last.
fn download(impairment: Impairment, length: usize) -> Duration {
    let lab = Lab::new();
    let mut guest = lab.guest(1);
    let impairment = Impairment { direction: Some(Direction::In), ..impairment };
    let links = [(1, vec![LinkStageConfig { id: 1, from: None, impairment, seed: 7 }])].into();
    lab.set_faults(NetworkFaultConfig { links, ..NetworkFaultConfig::default() });
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let handle = guest.connect(outside(listener.local_addr().unwrap().port()));
    let bytes: Vec<u8> = (0..length).map(|index| (index % 251) as u8).collect();
    let sent = bytes.clone();
    let served = thread::spawn(move || listener.accept()?.0.write_all(&sent));
    let mut heard = Vec::new();
    let mut first = None;
    let ended = guest.until(handle, 2 * PATIENCE, |socket| {
        while socket.can_recv() {
            first.get_or_insert_with(Instant::now);
            heard.extend(socket.recv(|piece| (piece.len(), piece.to_vec())).unwrap());
        }
        socket.state() == State::CloseWait
    });
    assert!(ended && heard == bytes, "{} of {length} bytes have arrived", heard.len());
    served.join().unwrap().unwrap();
    first.unwrap().elapsed()
}

#[test]
fn a_download_over_a_bad_link_arrives_whole() {
    let latency = Duration::from_millis(2);
    let impairment = Impairment {
        latency,
        loss: 0.02,
        duplicate: 0.02,
        reorder: 0.02,
        corrupt: 0.02,
        ..Impairment::default()
    };
    download(impairment, 200_000);
}

#[test]
fn a_download_over_an_impaired_link_starts_slowly() {
    // The guest's window has room for all bytes, so without congestion control they would arrive together.
    let latency = Duration::from_millis(40);
    let taken = download(Impairment { latency, ..Impairment::default() }, 60_000);
    assert!(taken >= 2 * latency, "{taken:?}");
}

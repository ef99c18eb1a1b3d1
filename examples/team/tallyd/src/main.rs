//! Tells each client its number.

use std::io::{self, Write};
use std::net::TcpListener;

fn main() -> io::Result<()> {
    for client in TcpListener::bind("0.0.0.0:7000")?.incoming() {
        let count = tally_store::raise(".".as_ref())?;
        if let Err(e) = writeln!(client?, "{count}") {
            eprintln!("client {count} is gone: {e}");
        }
    }
    Ok(())
}

//! Tests the relay with synthetic migration streams. Every snapshot of a real guest also tests it with QEMU's stream.

use super::*;

const PAGE_COUNT: usize = 400;
/// A section with device state, which the relay does not parse.
const DEVICES: &[u8] = b"\x04\0\0\0\x09\x05timer";

fn head(page: usize, flags: u64) -> Vec<u8> {
    ((page * PAGE_BYTES) as u64 | flags).to_be_bytes().to_vec()
}

/// A page that is filled with `byte`. Without a block name it is in the previous block.
fn page(block: &str, number: usize, byte: u8) -> Vec<u8> {
    let kind = if byte == 0 { ZERO_PAGE } else { DATA_PAGE };
    let mut record = head(number, if block.is_empty() { kind | SAME_BLOCK } else { kind });
    if !block.is_empty() {
        record.push(block.len() as u8);
        record.extend(block.bytes());
    }
    record.extend(vec![byte; if byte == 0 { 1 } else { PAGE_BYTES }]);
    record
}

fn stream(records: &[Vec<u8>]) -> Vec<u8> {
    let end = [head(0, END_OF_RECORDS), b"\x7e\0\0\0\x02".to_vec()].concat();
    let start = b"QEVM\0\0\0\x03\x07\0\0\0\x03q35\x01\0\0\0\x02\x03ram\0\0\0\0\0\0\0\x04";
    let blocks = [head(PAGE_COUNT, BLOCK_LIST), b"\x04ram0".to_vec(), head(PAGE_COUNT, 0)].concat();
    let command = b"\x08\0\x0b\0\0";
    [start, &blocks[..], &end, command, b"\x03\0\0\0\x02", &records.concat(), &end, DEVICES]
        .concat()
}

struct Relayed {
    forwarded: Vec<u8>,
    /// The byte that fills each page of the file.
    pages: Vec<u8>,
}

fn relayed(stream: &[u8]) -> io::Result<Relayed> {
    let mut file = tempfile::tempfile().unwrap();
    file.set_len((PAGE_COUNT * PAGE_BYTES) as u64).unwrap();
    let mut forwarded = Vec::new();
    relay(stream, &mut forwarded, &file)?;
    let mut content = Vec::new();
    file.read_to_end(&mut content).unwrap();
    assert_eq!(content.len(), PAGE_COUNT * PAGE_BYTES);
    assert!(content.chunks(PAGE_BYTES).all(|page| page == [page[0]; PAGE_BYTES]));
    Ok(Relayed { forwarded, pages: content.into_iter().step_by(PAGE_BYTES).collect() })
}

#[test]
fn the_file_gets_the_last_version_of_each_page_and_the_receiver_the_rest() {
    let mut records = vec![page("ram0", 0, 9)];
    records.extend((1..300).map(|number| page("", number, 1)));
    records.extend([page("", 300, 0), page("", 5, 2), page("", 6, 0), page("", 399, 3)]);
    let rom = [page("pc.bios", 7, 8), page("", 8, 8), page("", 9, 0)];
    records.extend(rom.clone());
    let relayed = relayed(&stream(&records)).unwrap();

    let mut expected = [vec![0], vec![1; 299], vec![0; 99], vec![3]].concat();
    expected[5] = 2;
    expected[6] = 0;
    assert_eq!(relayed.pages, expected);
    assert!(relayed.forwarded == stream(&[&records[..1], &rom].concat()));
}

#[test]
fn a_page_that_the_receiver_writes_stays_with_the_receiver() {
    let stream = stream(&[page("ram0", 3, 1), page("", 3, 2), page("", 3, 0)]);
    let relayed = relayed(&stream).unwrap();
    assert!(relayed.forwarded == stream);
    assert_eq!(relayed.pages, [0; PAGE_COUNT]);
}

#[test]
fn everything_after_an_unknown_record_passes_unchanged() {
    let first = page("ram0", 0, 1);
    let unknown = head(0, 0x200);
    let later = page("", 2, 3);
    let relayed =
        relayed(&stream(&[first.clone(), page("", 1, 2), unknown.clone(), later.clone()])).unwrap();
    assert!(relayed.forwarded == stream(&[first, unknown, later]));
    assert_eq!(relayed.pages[..3], [0, 2, 0]);
}

#[test]
fn a_page_outside_the_memory_or_a_truncated_stream_is_an_error() {
    for byte in [0, 1] {
        assert!(relayed(&stream(&[page("ram0", 0, 1), page("", PAGE_COUNT, byte)])).is_err());
    }
    let whole = stream(&[page("ram0", 0, 1), page("", 1, 1)]);
    assert!(relayed(&whole[..whole.len() - 100]).is_err());
}

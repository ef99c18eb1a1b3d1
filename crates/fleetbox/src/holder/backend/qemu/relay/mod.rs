//! Speeds up a save by taking the guest's memory out of the migration stream and writing it straight to the memory
//! file. The rest of the stream goes on to the *receiver*, the second QEMU that maps this file (see `save`).
//!
//! The receiver could write the pages itself, but it would take a page fault for every page, and would read every zero
//! page to see whether it must be cleared. That is most of the CPU time of a save.
//!
//! The stream consists of *parts*, such as sections and their footers. A RAM section contains a *record* for each page
//! that it sends, and a page is sent again whenever the guest has changed it. Each page belongs to a *RAM block*, which
//! is either main memory or something small like a ROM. This file parses the stream, and `memory_file` writes the
//! pages. To *forward* bytes is to read them and queue them for the receiver; only `flush` sends them.
//!
//! The format is defined in QEMU's `migration/savevm.c` and `migration/ram.c`, and no optional capabilities are
//! supported. From the first unknown part or record on, the stream passes unchanged, so a new format only makes a save
//! slower.

mod memory_file;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};

use self::memory_file::{MemoryFile, PAGE_BYTES};
use super::args::MEMORY_ID;
use crate::base::padding::pad_to;

const MAGIC_AND_VERSION: [u8; 8] = *b"QEVM\0\0\0\x03";
const BUFFER_BYTES: usize = 256 << 10;

// The first byte of each part of the stream.
const SECTION_START: u8 = 0x01;
/// QEMU's name for the continuation of a section. It is only one kind of what this file calls a part.
const SECTION_PART: u8 = 0x02;
const SECTION_END: u8 = 0x03;
const CONFIGURATION: u8 = 0x07;
const COMMAND: u8 = 0x08;
const SECTION_FOOTER: u8 = 0x7e;

// A record in a RAM section begins with an offset, whose low bits are these flags.

/// One byte follows, which fills the whole page.
const ZERO_PAGE: u64 = 0x02;
/// The names and sizes of all RAM blocks follow. The offset is their total size.
const BLOCK_LIST: u64 = 0x04;
const DATA_PAGE: u64 = 0x08;
const END_OF_RECORDS: u64 = 0x10;
/// The page is in the same RAM block as the previous one, so no block name follows.
const SAME_BLOCK: u64 = 0x20;
const FLAGS: u64 = PAGE_BYTES as u64 - 1;

/// Relays until the source closes the stream. The guest must have pages of 4 KiB, and `memory` must be all zeros.
pub(super) fn relay(source: impl Read, receiver: impl Write, memory: &File) -> io::Result<()> {
    let mut relay = StreamRelay {
        source: BufReader::with_capacity(BUFFER_BYTES, source),
        receiver,
        unsent: Vec::new(),
        memory: MemoryFile::new(memory)?,
        ram_section: None,
        is_main_memory: false,
        is_forwarded: vec![false; memory.metadata()?.len() as usize / PAGE_BYTES],
    };
    if relay.forward_array()? == MAGIC_AND_VERSION {
        while relay.relay_part()? {}
    }
    relay.flush()?;

    // Pass the rest through unparsed. The receiver acts on the data as it arrives, so nothing may wait in a buffer.
    loop {
        let bytes = relay.source.fill_buf()?;
        if bytes.is_empty() {
            return Ok(());
        }
        relay.receiver.write_all(bytes)?;
        let count = bytes.len();
        relay.source.consume(count);
    }
}

struct StreamRelay<'a, R, W> {
    source: BufReader<R>,
    receiver: W,
    /// The bytes that have been read and must still be sent to the receiver.
    unsent: Vec<u8>,
    memory: MemoryFile<'a>,
    /// The section ID that the stream uses for RAM, once that section has started.
    ram_section: Option<[u8; 4]>,
    /// Whether the current RAM block is the guest's main memory, as opposed to a ROM. The memory file contains only
    /// main memory, so the pages of other blocks must go to the receiver.
    is_main_memory: bool,
    /// For each page of main memory, whether a version of it has gone to the receiver.
    is_forwarded: Vec<bool>,
}

impl<R: Read, W: Write> StreamRelay<'_, R, W> {
    /// Relays one part of the stream. Returns false if the part is unknown. Whatever was read of it is then in
    /// `unsent`.
    fn relay_part(&mut self) -> io::Result<bool> {
        match self.forward_array()? {
            [CONFIGURATION] => {
                // The length of the machine type's name comes first, and then the name.
                let name_bytes = u32::from_be_bytes(self.forward_array()?);
                let Ok(name_bytes) = u8::try_from(name_bytes) else { return Ok(false) };
                self.forward(name_bytes.into())?;
            }
            [COMMAND] => {
                // Two bytes identify the command, and two give the length of its data.
                let [_, _, high, low] = self.forward_array()?;
                self.forward(u16::from_be_bytes([high, low]).into())?;
            }
            [SECTION_START] => {
                let id = self.forward_array()?;
                // A section does not state its length, so parsing cannot continue past one of another kind.
                if self.forward_name()? != b"ram" {
                    return Ok(false);
                }
                let _instance_and_version: [u8; 8] = self.forward_array()?;
                self.ram_section = Some(id);
                return self.relay_ram_records();
            }
            [SECTION_PART | SECTION_END] => {
                let id = self.forward_array()?;
                if Some(id) != self.ram_section {
                    return Ok(false);
                }
                return self.relay_ram_records();
            }
            [SECTION_FOOTER] => {
                let _id: [u8; 4] = self.forward_array()?;
                self.flush()?;
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Relays the records of a RAM section up to its end marker. Returns false at an unknown record.
    fn relay_ram_records(&mut self) -> io::Result<bool> {
        loop {
            let mut header = [0; 8];
            self.source.read_exact(&mut header)?;
            let offset = u64::from_be_bytes(header) & !FLAGS;
            let flags = u64::from_be_bytes(header) & FLAGS;
            let kind = flags & !SAME_BLOCK;
            let is_page = kind == ZERO_PAGE || kind == DATA_PAGE;

            // Pages of main memory go to the file, with two exceptions. A record that names its RAM block is forwarded,
            // because the receiver must always know the current block. And once a page has been forwarded, so are all
            // its newer versions: the receiver writes it at some later time, which could undo a write made here.
            let names_block = flags & SAME_BLOCK == 0;
            let can_store = is_page && !names_block && self.is_main_memory;
            if can_store && !self.is_forwarded[self.memory.index_of(offset)?] {
                self.store_page(offset, kind)?;
                continue;
            }

            self.unsent.extend_from_slice(&header);
            match flags {
                END_OF_RECORDS => return Ok(true),
                BLOCK_LIST => self.forward_block_list(offset)?,
                _ if is_page => self.forward_page(offset, flags)?,
                _ => return Ok(false),
            }
        }
    }

    /// Reads the body of a page record into the memory file.
    fn store_page(&mut self, offset: u64, kind: u64) -> io::Result<()> {
        if kind == DATA_PAGE {
            return self.source.read_exact(self.memory.page(offset)?);
        }
        let mut fill = [0];
        self.source.read_exact(&mut fill)?;
        self.memory.fill_page(offset, fill[0])
    }

    /// Forwards the body of a page record, and keeps track of the current RAM block.
    fn forward_page(&mut self, offset: u64, flags: u64) -> io::Result<()> {
        if flags & SAME_BLOCK == 0 {
            self.is_main_memory = self.forward_name()? == MEMORY_ID.as_bytes();
        }
        if self.is_main_memory {
            self.is_forwarded[self.memory.index_of(offset)?] = true;
        }
        let body_bytes = if flags & DATA_PAGE == 0 { 1 } else { PAGE_BYTES };
        self.forward(body_bytes)?;
        Ok(())
    }

    /// Forwards the names and sizes of the RAM blocks.
    fn forward_block_list(&mut self, mut total_bytes: u64) -> io::Result<()> {
        while total_bytes > 0 {
            self.forward_name()?;
            let block_bytes = u64::from_be_bytes(self.forward_array()?);
            total_bytes = total_bytes.saturating_sub(block_bytes);
        }
        Ok(())
    }

    /// Forwards a name that is preceded by a length byte, and returns it.
    fn forward_name(&mut self) -> io::Result<&[u8]> {
        let [length] = self.forward_array()?;
        self.forward(length.into())
    }

    fn forward_array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        bytes.copy_from_slice(self.forward(N)?);
        Ok(bytes)
    }

    /// Reads `count` bytes, queues them for the receiver, and returns them.
    fn forward(&mut self, count: usize) -> io::Result<&[u8]> {
        if self.unsent.len() > BUFFER_BYTES {
            self.flush()?;
        }
        let begin = self.unsent.len();
        pad_to(&mut self.unsent, begin + count, 0);
        self.source.read_exact(&mut self.unsent[begin..])?;
        Ok(&self.unsent[begin..])
    }

    fn flush(&mut self) -> io::Result<()> {
        // The file must be written first. The queued bytes may contain newer versions of its pages, or the state of
        // devices that read the guest's memory as they are loaded.
        self.memory.flush()?;
        self.receiver.write_all(&self.unsent)?;
        self.unsent.clear();
        Ok(())
    }
}

/// Fuzzes a migration stream.
#[cfg(feature = "unstable-fuzz")]
pub(crate) fn fuzz(data: &[u8]) {
    const MEMORY_BYTES: usize = 4 * PAGE_BYTES;
    let memory = crate::sys::memory_file::memory_file(&[0; MEMORY_BYTES]);
    let mut forwarded = Vec::new();
    drop(relay(data, &mut forwarded, &memory));
    assert!(forwarded.len() <= data.len());
    assert_eq!(memory.metadata().expect("a file").len(), MEMORY_BYTES as u64);
}

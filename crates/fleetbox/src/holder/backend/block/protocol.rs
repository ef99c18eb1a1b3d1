//! Owns the server's side of the network block device protocol, as far as one local client needs it:
//! the fixed newstyle handshake and simple replies
//! (<https://github.com/NetworkBlockDevice/nbd/blob/master/doc/proto.md>). It must not keep data.

use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::net::UnixStream;

use super::device::BlockDevice;
use crate::base::padding::pad_to;

const MAGIC: u64 = 0x4e42_444d_4147_4943;
const OPTION_MAGIC: u64 = 0x4948_4156_454f_5054;
const OPTION_REPLY_MAGIC: u64 = 0x0003_e889_0455_65a9;
const REQUEST_MAGIC: u32 = 0x2560_9513;
const REPLY_MAGIC: u32 = 0x6744_6698;

const FIXED_NEWSTYLE: u16 = 1;
const NO_ZEROES: u16 = 1 << 1;

const OPTION_EXPORT_NAME: u32 = 1;
const OPTION_ABORT: u32 = 2;
const OPTION_INFO: u32 = 6;
const OPTION_GO: u32 = 7;
const REPLY_ACK: u32 = 1;
const REPLY_INFO: u32 = 3;
const REPLY_UNSUPPORTED: u32 = (1 << 31) + 1;
const INFO_EXPORT: u16 = 0;
const INFO_BLOCK_SIZE: u16 = 3;

const HAS_FLAGS: u16 = 1;
const SENDS_FLUSH: u16 = 1 << 2;
const SENDS_FUA: u16 = 1 << 3;
const SENDS_TRIM: u16 = 1 << 5;
const SENDS_WRITE_ZEROES: u16 = 1 << 6;

const COMMAND_READ: u16 = 0;
const COMMAND_WRITE: u16 = 1;
const COMMAND_DISCONNECT: u16 = 2;
const COMMAND_FLUSH: u16 = 3;
const COMMAND_TRIM: u16 = 4;
const COMMAND_WRITE_ZEROES: u16 = 6;
const FLAG_FUA: u16 = 1;

/// An export's name has at most 4096 bytes, and other options are shorter.
const OPTION_BYTES_MAX: u32 = 8192;
/// The largest payload that the protocol lets a client take for granted.
const PAYLOAD_BYTES_MAX: u32 = 32 << 20;

/// How the client left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClientEnd {
    Disconnected,
    /// The connection broke, as when the client is killed.
    Lost,
}

/// Serves one client until it leaves. A failed request gets an error reply, and the next request is served; only a
/// client that violates the protocol is an error.
pub(super) fn serve(
    socket: &UnixStream,
    disk: &mut impl BlockDevice,
    size_bytes: u64,
) -> io::Result<ClientEnd> {
    serve_on(BufReader::new(socket), BufWriter::new(socket), disk, size_bytes)
}

fn serve_on(
    reader: impl Read,
    writer: impl Write,
    disk: &mut impl BlockDevice,
    size_bytes: u64,
) -> io::Result<ClientEnd> {
    let mut peer = BlockClient { reader, writer };
    let served =
        peer.negotiate(size_bytes, disk.supports_discard()).and_then(|greeted| match greeted {
            Some(end) => Ok(end),
            None => peer.serve_requests(disk),
        });
    match served {
        Err(e)
            if matches!(
                e.kind(),
                io::ErrorKind::UnexpectedEof
                    | io::ErrorKind::BrokenPipe
                    | io::ErrorKind::ConnectionReset
            ) =>
        {
            Ok(ClientEnd::Lost)
        }
        served => served,
    }
}

struct BlockClient<R, W> {
    reader: R,
    writer: W,
}

struct BlockRequest {
    flags: u16,
    command: u16,
    cookie: u64,
    offset: u64,
    length: u32,
}

impl<R: Read, W: Write> BlockClient<R, W> {
    /// Answers the client's options until it begins with requests; returns how it left if it leaves before that.
    fn negotiate(&mut self, size_bytes: u64, discards: bool) -> io::Result<Option<ClientEnd>> {
        self.writer.write_all(&MAGIC.to_be_bytes())?;
        self.writer.write_all(&OPTION_MAGIC.to_be_bytes())?;
        self.writer.write_all(&(FIXED_NEWSTYLE | NO_ZEROES).to_be_bytes())?;
        self.writer.flush()?;
        let wants_zeroes = u32::from_be_bytes(self.read_array()?) & u32::from(NO_ZEROES) == 0;
        let flags = HAS_FLAGS
            | SENDS_FLUSH
            | SENDS_FUA
            | if discards { SENDS_TRIM | SENDS_WRITE_ZEROES } else { 0 };
        let export = [&size_bytes.to_be_bytes()[..], &flags.to_be_bytes()].concat();
        loop {
            if u64::from_be_bytes(self.read_array()?) != OPTION_MAGIC {
                return Err(protocol_error("an option"));
            }
            let option = u32::from_be_bytes(self.read_array()?);
            let length = u32::from_be_bytes(self.read_array()?);
            if length > OPTION_BYTES_MAX {
                return Err(protocol_error("an option's length"));
            }
            let mut data = vec![0; length as usize];
            self.reader.read_exact(&mut data)?;
            match option {
                OPTION_INFO | OPTION_GO => {
                    let info = [&INFO_EXPORT.to_be_bytes()[..], &export].concat();
                    self.reply_option(option, REPLY_INFO, &info)?;
                    let asked = INFO_BLOCK_SIZE.to_be_bytes();
                    if wanted_infos(&data).is_some_and(|wanted| wanted.contains(&asked)) {
                        // The smallest, the best and the largest request.
                        let sizes = [1, 4096, PAYLOAD_BYTES_MAX].map(u32::to_be_bytes);
                        let info = [&asked[..], sizes.as_flattened()].concat();
                        self.reply_option(option, REPLY_INFO, &info)?;
                    }
                    self.reply_option(option, REPLY_ACK, &[])?;
                    if option == OPTION_GO {
                        return Ok(None);
                    }
                }
                // This is the older way to begin, whose reply has no header.
                OPTION_EXPORT_NAME => {
                    self.writer.write_all(&export)?;
                    self.writer.write_all(if wants_zeroes { &[0; 124] } else { &[] })?;
                    self.writer.flush()?;
                    return Ok(None);
                }
                OPTION_ABORT => {
                    self.reply_option(option, REPLY_ACK, &[])?;
                    return Ok(Some(ClientEnd::Disconnected));
                }
                _ => self.reply_option(option, REPLY_UNSUPPORTED, &[])?,
            }
        }
    }

    fn reply_option(&mut self, option: u32, kind: u32, data: &[u8]) -> io::Result<()> {
        let head = [option, kind, data.len() as u32].map(u32::to_be_bytes);
        self.writer.write_all(&OPTION_REPLY_MAGIC.to_be_bytes())?;
        self.writer.write_all(&[head.as_flattened(), data].concat())?;
        self.writer.flush()
    }

    fn serve_requests(&mut self, disk: &mut impl BlockDevice) -> io::Result<ClientEnd> {
        let mut buffer = Vec::new();
        loop {
            let request = self.read_request()?;
            let forced = request.flags & FLAG_FUA != 0;
            let has_payload = matches!(request.command, COMMAND_READ | COMMAND_WRITE);
            let payload_bytes = if has_payload { request.length as usize } else { 0 };
            pad_to(&mut buffer, payload_bytes, 0);
            let payload = &mut buffer[..payload_bytes];
            let done = match request.command {
                COMMAND_DISCONNECT => return Ok(ClientEnd::Disconnected),
                COMMAND_READ => disk.read(request.offset, payload),
                COMMAND_WRITE => {
                    self.reader.read_exact(payload)?;
                    if forced {
                        disk.write_through(request.offset, payload)
                    } else {
                        disk.write(request.offset, payload)
                    }
                }
                COMMAND_TRIM | COMMAND_WRITE_ZEROES if disk.supports_discard() => {
                    let end = request.offset.saturating_add(request.length.into());
                    disk.discard(request.offset..end)
                        .and_then(|()| if forced { disk.flush() } else { Ok(()) })
                }
                COMMAND_FLUSH => disk.flush(),
                _ => Err(io::ErrorKind::InvalidInput.into()),
            };
            let error = done.as_ref().err().map_or(0, error_code);
            self.writer.write_all(&REPLY_MAGIC.to_be_bytes())?;
            self.writer.write_all(&error.to_be_bytes())?;
            self.writer.write_all(&request.cookie.to_be_bytes())?;
            if request.command == COMMAND_READ && done.is_ok() {
                self.writer.write_all(payload)?;
            }
            self.writer.flush()?;
        }
    }

    fn read_request(&mut self) -> io::Result<BlockRequest> {
        if u32::from_be_bytes(self.read_array()?) != REQUEST_MAGIC {
            return Err(protocol_error("a request"));
        }
        let request = BlockRequest {
            flags: u16::from_be_bytes(self.read_array()?),
            command: u16::from_be_bytes(self.read_array()?),
            cookie: u64::from_be_bytes(self.read_array()?),
            offset: u64::from_be_bytes(self.read_array()?),
            length: u32::from_be_bytes(self.read_array()?),
        };
        if request.length > PAYLOAD_BYTES_MAX
            && matches!(request.command, COMMAND_READ | COMMAND_WRITE)
        {
            return Err(protocol_error("a request's length"));
        }
        Ok(request)
    }

    fn read_array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.reader.read_exact(&mut bytes)?;
        Ok(bytes)
    }
}

/// The kinds of information that an option asks for. They follow the export's name and their own number.
fn wanted_infos(option: &[u8]) -> Option<&[[u8; 2]]> {
    let (name_bytes, rest) = option.split_first_chunk()?;
    Some(rest.get(u32::from_be_bytes(*name_bytes) as usize..)?.get(2..)?.as_chunks().0)
}

/// The protocol's error numbers (its section "Error values").
fn error_code(error: &io::Error) -> u32 {
    match error.kind() {
        io::ErrorKind::InvalidInput => 22,
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => 28,
        _ => 5,
    }
}

fn protocol_error(what: &str) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("the VMM sent invalid data instead of {what}"),
    )
}

/// Fuzzes a VMM that sends anything to the server of its disk, and a VMM that follows the protocol, whose disk
/// must have what it wrote.
#[cfg(feature = "unstable-fuzz")]
pub(crate) fn fuzz(data: &[u8]) {
    const DISK_BYTES: usize = 1 << 20;
    let Some((choice, data)) = data.split_first() else { return };
    let file = crate::sys::memory_file::memory_file(&[]);
    let scratch = crate::sys::memory_file::memory_file(&[]);
    let mut cache =
        super::cache::Cache::new(file.try_clone().expect("a file"), DISK_BYTES as u64, scratch);
    let mut answers = Vec::new();
    if choice & 1 == 0 {
        drop(serve_on(data, &mut answers, &mut cache, DISK_BYTES as u64));
        assert!(cache.memory_bytes() <= DISK_BYTES && answers.starts_with(&MAGIC.to_be_bytes()));
        return;
    }
    let mut disk = vec![0; DISK_BYTES];
    let (said, expected) = fuzz::dialogue(data, &mut disk);
    assert_eq!(
        serve_on(&said[..], &mut answers, &mut cache, DISK_BYTES as u64).expect("the protocol"),
        ClientEnd::Lost
    );
    let greeting = answers.len() - expected.len();
    assert!(answers[greeting..] == expected, "it does not answer as a disk does");
    cache.flush().expect("room");
    let mut kept = vec![0; DISK_BYTES];
    let length = file.metadata().expect("a file").len() as usize;
    std::os::unix::fs::FileExt::read_exact_at(&file, &mut kept[..length], 0).expect("a file");
    assert!(kept == disk, "what was flushed is not what was written");
}

#[cfg(feature = "unstable-fuzz")]
mod fuzz {
    //! Owns a model of a disk's answers, written without the server.
    use super::{
        COMMAND_FLUSH, COMMAND_READ, COMMAND_WRITE, OPTION_GO, OPTION_MAGIC, REPLY_MAGIC,
        REQUEST_MAGIC,
    };

    /// The bytes of a client that asks for these things, and the answers that it must hear after the greeting.
    pub(super) fn dialogue(asked: &[u8], disk: &mut [u8]) -> (Vec<u8>, Vec<u8>) {
        let (mut said, mut expected) = (vec![0; 4], Vec::new());
        said.extend(OPTION_MAGIC.to_be_bytes());
        said.extend(OPTION_GO.to_be_bytes());
        said.extend(0_u32.to_be_bytes());
        let (asked, _) = asked.as_chunks::<8>();
        for &[command, flags, offset_high, offset, offset_low, length, length_low, fill] in
            asked.iter().take(64)
        {
            let command = [COMMAND_READ, COMMAND_WRITE, COMMAND_FLUSH, 9][usize::from(command % 4)];
            let offset = u32::from_be_bytes([0, offset_high % 32, offset, offset_low]) as usize;
            let length = usize::from(u16::from_be_bytes([length, length_low]));
            let cookie = [fill; 8];
            said.extend(REQUEST_MAGIC.to_be_bytes());
            said.extend(u16::from(flags % 2).to_be_bytes());
            said.extend(command.to_be_bytes());
            said.extend(cookie);
            said.extend((offset as u64).to_be_bytes());
            said.extend((length as u32).to_be_bytes());
            if command == COMMAND_WRITE {
                said.resize(said.len() + length, fill);
            }
            let place = disk.get_mut(offset..offset + length);
            let error = match (command, &place) {
                (COMMAND_FLUSH, _) | (COMMAND_READ | COMMAND_WRITE, Some(_)) => 0_u32,
                _ => 22,
            };
            expected.extend(REPLY_MAGIC.to_be_bytes());
            expected.extend(error.to_be_bytes());
            expected.extend(cookie);
            match (command, place) {
                (COMMAND_READ, Some(place)) => expected.extend_from_slice(place),
                (COMMAND_WRITE, Some(place)) => place.fill(fill),
                _ => {}
            }
        }
        (said, expected)
    }
}

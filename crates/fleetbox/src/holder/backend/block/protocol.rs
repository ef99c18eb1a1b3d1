//! The server side of the network block device protocol (NBD), as far as one local VMM needs it
//! (<https://github.com/NetworkBlockDevice/nbd/blob/master/doc/proto.md>).
//!
//! A connection has two phases. In the "fixed newstyle" handshake, the client sends *options* to learn about the disk,
//! which NBD calls the *export*. Then it sends *requests*, which are passed to a `BlockDevice` one at a time and get
//! "simple replies". All numbers are big-endian, and no disk data is kept here.
//!
//! The `nbd` crate is not used, because a failed flush ends its connection. If the host's disk filled up, the guest
//! would lose its whole disk.

use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::net::UnixStream;

use super::device::BlockDevice;
use crate::base::padding::pad_to;

const MAGIC: u64 = 0x4e42_444d_4147_4943;
const OPTION_MAGIC: u64 = 0x4948_4156_454f_5054;
const OPTION_REPLY_MAGIC: u64 = 0x0003_e889_0455_65a9;
const REQUEST_MAGIC: u32 = 0x2560_9513;
const REPLY_MAGIC: u32 = 0x6744_6698;

// Handshake flags.
const FIXED_NEWSTYLE: u16 = 1;
const NO_ZEROES: u16 = 1 << 1;
/// The padding after the reply to `OPTION_EXPORT_NAME`, unless the client has set `NO_ZEROES`.
const EXPORT_PADDING: [u8; 124] = [0; 124];

// Options, the types of their replies, and the kinds of information in a `REPLY_INFO`.
const OPTION_EXPORT_NAME: u32 = 1;
const OPTION_ABORT: u32 = 2;
const OPTION_INFO: u32 = 6;
const OPTION_GO: u32 = 7;
const REPLY_ACK: u32 = 1;
const REPLY_INFO: u32 = 3;
const REPLY_UNSUPPORTED: u32 = (1 << 31) + 1;
const INFO_EXPORT: u16 = 0;
const INFO_BLOCK_SIZE: u16 = 3;

// Transmission flags, which tell the client what it may send.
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
/// Force unit access: the change must be durable before the reply is sent.
const FLAG_FUA: u16 = 1;

// The error numbers in replies, which are the same on every system (the protocol's section "Error values").
const NO_ERROR: u32 = 0;
const EIO: u32 = 5;
const EINVAL: u32 = 22;
const ENOSPC: u32 = 28;

/// The limit on an option's data. An export's name has at most 4096 bytes, and everything else is shorter.
const OPTION_BYTES_MAX: u32 = 8192;
/// The limit on a read or write. The protocol lets a client assume this much without asking.
const PAYLOAD_BYTES_MAX: u32 = 32 << 20;
const PAYLOAD_BYTES_MIN: u32 = 1;
const PAYLOAD_BYTES_PREFERRED: u32 = 4096;

/// How the client left. A disk that simulates power cuts saves its cache after a disconnect, and drops it after a loss.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClientEnd {
    /// The client announced the end of the connection.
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
    let mut client = BlockClient { reader, writer };
    let result = match client.negotiate(size_bytes, disk.supports_discard()) {
        Ok(None) => client.serve_requests(disk),
        Ok(Some(end)) => Ok(end),
        Err(e) => Err(e),
    };
    match result {
        Err(e) if is_broken_connection(&e) => Ok(ClientEnd::Lost),
        result => result,
    }
}

fn is_broken_connection(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof)
}

/// The connection to a client.
struct BlockClient<R, W> {
    reader: R,
    writer: W,
}

struct BlockRequest {
    flags: u16,
    command: u16,
    /// An ID that the reply repeats.
    cookie: u64,
    offset: u64,
    length: u32,
}

impl<R: Read, W: Write> BlockClient<R, W> {
    /// Runs the handshake. Returns `None` if the client goes on to send requests, or else how it left.
    fn negotiate(
        &mut self,
        size_bytes: u64,
        supports_discard: bool,
    ) -> io::Result<Option<ClientEnd>> {
        self.writer.write_all(&MAGIC.to_be_bytes())?;
        self.writer.write_all(&OPTION_MAGIC.to_be_bytes())?;
        self.writer.write_all(&(FIXED_NEWSTYLE | NO_ZEROES).to_be_bytes())?;
        self.writer.flush()?;
        let client_flags = u32::from_be_bytes(self.read_array()?);
        let wants_padding = client_flags & u32::from(NO_ZEROES) == 0;

        // There is only one export, so any name that the client asks for selects it.
        let mut flags = HAS_FLAGS | SENDS_FLUSH | SENDS_FUA;
        if supports_discard {
            flags |= SENDS_TRIM | SENDS_WRITE_ZEROES;
        }
        let export = [&size_bytes.to_be_bytes()[..], &flags.to_be_bytes()].concat();

        loop {
            let (option, data) = self.read_option()?;
            match option {
                // Both get the same reply, but `OPTION_GO` also ends the handshake.
                OPTION_INFO | OPTION_GO => {
                    self.describe_export(option, &data, &export)?;
                    if option == OPTION_GO {
                        return Ok(None);
                    }
                }
                // This is the older way to end the handshake, and its reply has no header.
                OPTION_EXPORT_NAME => {
                    self.writer.write_all(&export)?;
                    if wants_padding {
                        self.writer.write_all(&EXPORT_PADDING)?;
                    }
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

    /// Reads the next option, and returns its number and its data.
    fn read_option(&mut self) -> io::Result<(u32, Vec<u8>)> {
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
        Ok((option, data))
    }

    /// Replies with `export`, which is the disk's size and flags, and with the limits on requests if the option's
    /// `data` asks for them.
    fn describe_export(&mut self, option: u32, data: &[u8], export: &[u8]) -> io::Result<()> {
        let info = [&INFO_EXPORT.to_be_bytes()[..], export].concat();
        self.reply_option(option, REPLY_INFO, &info)?;

        let block_size_kind = INFO_BLOCK_SIZE.to_be_bytes();
        if wanted_infos(data).is_some_and(|wanted| wanted.contains(&block_size_kind)) {
            let sizes = [PAYLOAD_BYTES_MIN, PAYLOAD_BYTES_PREFERRED, PAYLOAD_BYTES_MAX];
            let sizes = sizes.map(u32::to_be_bytes);
            let info = [&block_size_kind[..], sizes.as_flattened()].concat();
            self.reply_option(option, REPLY_INFO, &info)?;
        }
        self.reply_option(option, REPLY_ACK, &[])
    }

    fn reply_option(&mut self, option: u32, kind: u32, data: &[u8]) -> io::Result<()> {
        let header = [option, kind, data.len() as u32].map(u32::to_be_bytes);
        self.writer.write_all(&OPTION_REPLY_MAGIC.to_be_bytes())?;
        self.writer.write_all(&[header.as_flattened(), data].concat())?;
        self.writer.flush()
    }

    /// Serves requests until the client disconnects.
    fn serve_requests(&mut self, disk: &mut impl BlockDevice) -> io::Result<ClientEnd> {
        let mut buffer = Vec::new();
        loop {
            let request = self.read_request()?;
            let is_fua = request.flags & FLAG_FUA != 0;
            let has_payload = matches!(request.command, COMMAND_READ | COMMAND_WRITE);
            let payload_bytes = if has_payload { request.length as usize } else { 0 };
            pad_to(&mut buffer, payload_bytes, 0);
            let payload = &mut buffer[..payload_bytes];

            // An error from the disk only fails this request, whereas an error on the socket ends the connection.
            let result = match request.command {
                COMMAND_DISCONNECT => return Ok(ClientEnd::Disconnected),
                COMMAND_READ => disk.read(request.offset, payload),
                COMMAND_WRITE => {
                    self.reader.read_exact(payload)?;
                    if is_fua {
                        disk.write_through(request.offset, payload)
                    } else {
                        disk.write(request.offset, payload)
                    }
                }
                // A discarded range reads as zeros, so a discard serves for both commands.
                COMMAND_TRIM | COMMAND_WRITE_ZEROES if disk.supports_discard() => {
                    let end = request.offset.saturating_add(request.length.into());
                    let discarded = disk.discard(request.offset..end);
                    if discarded.is_ok() && is_fua { disk.flush() } else { discarded }
                }
                COMMAND_FLUSH => disk.flush(),
                _ => Err(io::ErrorKind::InvalidInput.into()),
            };

            let error = match &result {
                Ok(()) => NO_ERROR,
                Err(e) => error_code(e),
            };
            self.writer.write_all(&REPLY_MAGIC.to_be_bytes())?;
            self.writer.write_all(&error.to_be_bytes())?;
            self.writer.write_all(&request.cookie.to_be_bytes())?;
            if request.command == COMMAND_READ && result.is_ok() {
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
        // The limit bounds the buffer that a client can make this process allocate. Other commands carry no data, so
        // their length may be larger.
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

/// Extracts the kinds of information that an `OPTION_INFO` or `OPTION_GO` asks for.
///
/// Its data consists of the length of the export's name (4 bytes), that name, the number of kinds (2 bytes), and the
/// kinds.
fn wanted_infos(data: &[u8]) -> Option<&[[u8; 2]]> {
    let (name_length, rest) = data.split_first_chunk()?;
    let name_length = u32::from_be_bytes(*name_length) as usize;
    let after_name = rest.get(name_length..)?;
    let (kinds, _) = after_name.get(2..)?.as_chunks();
    Some(kinds)
}

fn error_code(error: &io::Error) -> u32 {
    match error.kind() {
        io::ErrorKind::InvalidInput => EINVAL,
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => ENOSPC,
        _ => EIO,
    }
}

fn protocol_error(expected: &str) -> io::Error {
    let message = format!("the VMM sent invalid data instead of {expected}");
    io::Error::new(io::ErrorKind::InvalidData, message)
}

/// Fuzzes the server and the cache. The first byte selects a client that either sends arbitrary bytes, or sends valid
/// requests whose replies and effects are compared with a model.
#[cfg(feature = "unstable-fuzz")]
pub(crate) fn fuzz(data: &[u8]) {
    const DISK_BYTES: usize = 1 << 20;
    let Some((choice, data)) = data.split_first() else { return };
    let file = crate::sys::memory_file::memory_file(&[]);
    let scratch = crate::sys::memory_file::memory_file(&[]);
    let mut cache =
        super::cache::Cache::new(file.try_clone().expect("a file"), DISK_BYTES as u64, scratch);
    let mut replies = Vec::new();
    if choice & 1 == 0 {
        drop(serve_on(data, &mut replies, &mut cache, DISK_BYTES as u64));
        assert!(cache.memory_bytes() <= DISK_BYTES && replies.starts_with(&MAGIC.to_be_bytes()));
        return;
    }

    let mut model = vec![0; DISK_BYTES];
    let (requests, expected) = fuzz::dialogue(data, &mut model);
    let end = serve_on(&requests[..], &mut replies, &mut cache, DISK_BYTES as u64);
    assert_eq!(end.expect("the protocol"), ClientEnd::Lost);
    let handshake_bytes = replies.len() - expected.len();
    assert!(replies[handshake_bytes..] == expected, "it does not answer as a disk does");

    cache.flush().expect("room");
    let mut flushed = vec![0; DISK_BYTES];
    let length = file.metadata().expect("a file").len() as usize;
    std::os::unix::fs::FileExt::read_exact_at(&file, &mut flushed[..length], 0).expect("a file");
    assert!(flushed == model, "what was flushed is not what was written");
}

#[cfg(feature = "unstable-fuzz")]
mod fuzz {
    //! A model of a disk's replies, written independently of the server.
    use super::{
        COMMAND_FLUSH, COMMAND_READ, COMMAND_WRITE, OPTION_GO, OPTION_MAGIC, REPLY_MAGIC,
        REQUEST_MAGIC,
    };

    const REQUESTS_MAX: usize = 64;
    const COMMAND_UNKNOWN: u16 = 9;

    /// Turns each eight bytes of `input` into a request, and applies it to the model `disk`. Returns everything that
    /// the client sends, and the replies that it must get after the handshake.
    pub(super) fn dialogue(input: &[u8], disk: &mut [u8]) -> (Vec<u8>, Vec<u8>) {
        // The handshake: no client flags, and an `OPTION_GO` without data.
        let mut sent = vec![0; 4];
        sent.extend(OPTION_MAGIC.to_be_bytes());
        sent.extend(OPTION_GO.to_be_bytes());
        sent.extend(0_u32.to_be_bytes());

        let mut expected = Vec::new();
        let (requests, _) = input.as_chunks::<8>();
        for &[command, flags, offset_high, offset, offset_low, length, length_low, fill] in
            requests.iter().take(REQUESTS_MAX)
        {
            let commands = [COMMAND_READ, COMMAND_WRITE, COMMAND_FLUSH, COMMAND_UNKNOWN];
            let command = commands[usize::from(command % 4)];
            // About half of these offsets are beyond the end of the disk.
            let offset = u32::from_be_bytes([0, offset_high % 32, offset, offset_low]) as usize;
            let length = usize::from(u16::from_be_bytes([length, length_low]));
            let cookie = [fill; 8];
            sent.extend(REQUEST_MAGIC.to_be_bytes());
            sent.extend(u16::from(flags % 2).to_be_bytes());
            sent.extend(command.to_be_bytes());
            sent.extend(cookie);
            sent.extend((offset as u64).to_be_bytes());
            sent.extend((length as u32).to_be_bytes());
            if command == COMMAND_WRITE {
                sent.resize(sent.len() + length, fill);
            }

            let target = disk.get_mut(offset..offset + length);
            let error = match (command, &target) {
                (COMMAND_FLUSH, _) | (COMMAND_READ | COMMAND_WRITE, Some(_)) => 0_u32,
                _ => 22,
            };
            expected.extend(REPLY_MAGIC.to_be_bytes());
            expected.extend(error.to_be_bytes());
            expected.extend(cookie);
            match (command, target) {
                (COMMAND_READ, Some(target)) => expected.extend_from_slice(target),
                (COMMAND_WRITE, Some(target)) => target.fill(fill),
                _ => {}
            }
        }
        (sent, expected)
    }
}

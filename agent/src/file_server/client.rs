//! A minimal NFS client that checks whether the local server serves an export, and reads its disk
//! space. It sends one NFS 4 `COMPOUND` (RFC 7531): `PUTROOTFH`, `LOOKUP` and `GETATTR`.

use super::DiskSpace;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

/// The timeout of one request.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// Privileged source ports, excluding the lower ones that well-known services use.
const SOURCE_PORTS: std::ops::Range<u16> = 700..1_000;
/// The size limit of a reply.
const REPLY_BYTES_MAX: usize = 4_096;

/// Why an export cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProbeError {
    /// The server does not respond.
    NoResponse,
    /// The server responds, but does not have the export.
    NoSuchExport,
}

/// A connection to the server of this node.
#[derive(Debug)]
pub(super) struct Client {
    port: u16,
    stream: Option<TcpStream>,
    /// The RPC transaction id of the last request.
    last_xid: u32,
}

impl Client {
    pub(super) fn new(port: u16) -> Client {
        Client { port, stream: None, last_xid: 0 }
    }

    /// Checks that the server has an export, and returns its disk space.
    pub(super) async fn probe_export(&mut self, export: &str) -> Result<DiskSpace, ProbeError> {
        // Retry once on a stale connection: the server closes idle ones, and may have restarted.
        for _ in 0..2 {
            let was_open = self.stream.is_some();
            match timeout(REPLY_TIMEOUT, self.exchange(export)).await {
                Ok(Ok(reply)) => return parse_reply(&reply).ok_or(ProbeError::NoSuchExport),
                Ok(Err(_)) if was_open => self.stream = None,
                Ok(Err(_)) | Err(_) => break,
            }
        }
        self.stream = None;
        Err(ProbeError::NoResponse)
    }

    async fn exchange(&mut self, export: &str) -> io::Result<Vec<u8>> {
        let stream = match &mut self.stream {
            Some(stream) => stream,
            none => none.insert(connect(self.port).await?),
        };
        self.last_xid = self.last_xid.wrapping_add(1);
        stream.write_all(&encode_request(self.last_xid, export)).await?;
        let mut reply = Vec::new();
        loop {
            let record_marker = stream.read_u32().await?;
            let len = (record_marker & (u32::MAX >> 1)) as usize;
            if reply.len() + len > REPLY_BYTES_MAX {
                return Err(io::ErrorKind::InvalidData.into());
            }
            let start = reply.len();
            reply.resize(start + len, 0);
            stream.read_exact(&mut reply[start..]).await?;
            if record_marker >> 31 == 1 {
                return Ok(reply);
            }
        }
    }
}

/// Connects from a privileged port, as the server requires.
async fn connect(port: u16) -> io::Result<TcpStream> {
    let server_address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let mut last_error = io::ErrorKind::AddrInUse.into();
    for source_port in SOURCE_PORTS.rev() {
        let socket = TcpSocket::new_v4()?;
        let source_address = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::LOCALHOST, source_port));
        match socket.bind(source_address) {
            Ok(()) => match socket.connect(server_address).await {
                // A connection from this port was closed recently.
                Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => last_error = error,
                connected => return connected,
            },
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => last_error = error,
            Err(error) => return Err(error),
        }
    }
    Err(last_error)
}

/// Encodes strings and integers in XDR.
#[derive(Default)]
struct XdrWriter(Vec<u8>);

impl XdrWriter {
    fn numbers(mut self, numbers: &[u32]) -> XdrWriter {
        self.0.extend(numbers.iter().flat_map(|number| number.to_be_bytes()));
        self
    }

    fn text(self, text: &str) -> XdrWriter {
        let mut writer = self.numbers(&[u32::try_from(text.len()).unwrap_or(u32::MAX)]);
        writer.0.extend(text.as_bytes());
        writer.0.resize(writer.0.len().next_multiple_of(4), 0);
        writer
    }
}

/// The attributes `space_avail` and `space_total`, as bits of the bitmap's second word.
const SPACE_ATTRIBUTES: u32 = 1 << (42 - 32) | 1 << (44 - 32);

fn encode_request(xid: u32, export: &str) -> Vec<u8> {
    // `AUTH_SYS` credentials: root, with no host name and no groups.
    let XdrWriter(credentials) = XdrWriter::default().numbers(&[0, 0, 0, 0, 0]);
    // The header: xid, call, RPC version 2, NFS version 4, COMPOUND, `AUTH_SYS`.
    let mut writer = XdrWriter::default().numbers(&[xid, 0, 2, 100_003, 4, 1, 1]);
    writer = writer.numbers(&[u32::try_from(credentials.len()).unwrap_or(0)]);
    writer.0.extend(credentials);
    // No verifier, no tag, minor version 0. PUTROOTFH, LOOKUP, GETATTR.
    let writer =
        writer.numbers(&[0, 0, 0, 0, 3, 24, 15]).text(export).numbers(&[9, 2, 0, SPACE_ATTRIBUTES]);
    let record_marker = 1 << 31 | u32::try_from(writer.0.len()).unwrap_or(0);
    [&record_marker.to_be_bytes()[..], &writer.0].concat()
}

/// Extracts the disk space. Returns `None` if the export does not exist or the reply is invalid.
fn parse_reply(reply: &[u8]) -> Option<DiskSpace> {
    let mut numbers = reply.chunks_exact(4);
    let mut next = || Some(u32::from_be_bytes(numbers.next()?.try_into().ok()?));
    // The xid is followed by: reply, accepted, an empty verifier, RPC success, COMPOUND success.
    let _xid = next()?;
    for expected in [1, 0, 0, 0, 0, 0] {
        if next()? != expected {
            return None;
        }
    }
    let _tag = next()?;
    let _result_count = next()?;
    for operation in [24, 15, 9] {
        if (next()?, next()?) != (operation, 0) {
            return None;
        }
    }
    let bitmap_len = next()?;
    let _first_bitmap_word = next()?;
    let has_space_attributes = bitmap_len == 2 && next()? == SPACE_ATTRIBUTES;
    if !has_space_attributes || next()? != 16 {
        // The export exists, but does not report its disk space.
        return Some(DiskSpace::default());
    }
    let mut next_u64 = || Some(u64::from(next()?) << 32 | u64::from(next()?));
    let free_bytes = next_u64()?;
    let bytes = next_u64()?;
    Some(DiskSpace { bytes, free_bytes })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode(numbers: &[u32]) -> Vec<u8> {
        XdrWriter::default().numbers(numbers).0
    }

    #[test]
    fn a_reply_yields_the_disk_space_only_if_the_export_exists() {
        let header = [7, 1, 0, 0, 0, 0];
        let root = [0, 0, 3, 24, 0];
        let lookup_and_getattr = [15, 0, 9, 0, 2, 0, SPACE_ATTRIBUTES, 16, 1, 5, 2, 9];
        let reply = encode(&[&header[..], &root, &lookup_and_getattr].concat());
        let space = DiskSpace { bytes: 2 << 32 | 9, free_bytes: 1 << 32 | 5 };
        assert_eq!(parse_reply(&reply), Some(space));
        assert_eq!(parse_reply(&reply[..reply.len() - 4]), None, "truncated");
        assert_eq!(parse_reply(&encode(&[&header[..], &[2, 0, 2, 24, 0, 15, 2]].concat())), None);
        assert_eq!(parse_reply(&encode(&[7, 1, 1, 1, 1])), None, "refused");
        assert_eq!(parse_reply(b""), None);
    }

    #[test]
    fn the_record_marker_holds_the_request_length() {
        let request = encode_request(1, "data.17");
        let record_marker = u32::from_be_bytes(request[..4].try_into().unwrap());
        assert_eq!(record_marker, 1 << 31 | (request.len() as u32 - 4));
        assert_eq!(request.len() % 4, 0);
    }
}

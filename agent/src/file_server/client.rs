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

/// The bit of an RPC record marker that is set in the last fragment of a message. The other bits
/// are the fragment's length (RFC 5531).
const LAST_FRAGMENT_BIT: u32 = 1 << 31;

// Protocol numbers of ONC RPC (RFC 5531).
const RPC_VERSION: u32 = 2;
const RPC_CALL: u32 = 0;
const RPC_REPLY: u32 = 1;
const RPC_ACCEPTED: u32 = 0;
const RPC_SUCCESS: u32 = 0;
const AUTH_NONE: u32 = 0;
const AUTH_SYS: u32 = 1;

// Protocol numbers of NFS 4 (RFC 7531).
const NFS_PROGRAM: u32 = 100_003;
const NFS_VERSION: u32 = 4;
const NFS_MINOR_VERSION: u32 = 0;
const NFS_COMPOUND: u32 = 1;
const NFS_OK: u32 = 0;
const OP_PUTROOTFH: u32 = 24;
const OP_LOOKUP: u32 = 15;
const OP_GETATTR: u32 = 9;

/// The length that encodes an empty XDR string or list.
const EMPTY_LEN: u32 = 0;
/// The numbers of the attributes for the available and the total disk space.
const ATTRIBUTE_SPACE_AVAIL: u32 = 42;
const ATTRIBUTE_SPACE_TOTAL: u32 = 44;
/// The second word of an attribute bitmap that selects these two attributes. That word covers the
/// attributes 32 to 63.
const SPACE_ATTRIBUTES: u32 = 1 << (ATTRIBUTE_SPACE_AVAIL - 32) | 1 << (ATTRIBUTE_SPACE_TOTAL - 32);
/// The size of the values of these attributes: two 64-bit integers.
const SPACE_VALUES_BYTES: u32 = 16;

/// Why an export cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProbeError {
    /// The server is not running, or does not respond.
    NoResponse,
    /// The server responds, but does not have the export, denies the request, or sends an invalid
    /// reply.
    NotServed,
}

/// A client of this node's NFS server, which reuses its connection.
#[derive(Debug)]
pub(super) struct NfsClient {
    port: u16,
    stream: Option<TcpStream>,
    /// The RPC transaction id of the last request.
    last_xid: u32,
}

impl NfsClient {
    pub(super) fn new(port: u16) -> NfsClient {
        NfsClient { port, stream: None, last_xid: 0 }
    }

    /// Checks that the server has an export, and returns its disk space.
    pub(super) async fn probe_export(
        &mut self,
        export_name: &str,
    ) -> Result<DiskSpace, ProbeError> {
        // Retry once on a stale connection: the server closes idle ones, and may have restarted.
        for _ in 0..2 {
            let was_open = self.stream.is_some();
            match timeout(REPLY_TIMEOUT, self.request_disk_space(export_name)).await {
                Ok(Ok(reply)) => return parse_reply(&reply).ok_or(ProbeError::NotServed),
                Ok(Err(_)) if was_open => self.stream = None,
                Ok(Err(_)) | Err(_) => break,
            }
        }
        self.stream = None;
        Err(ProbeError::NoResponse)
    }

    /// Sends the request for an export, and returns the reply without its record markers.
    async fn request_disk_space(&mut self, export_name: &str) -> io::Result<Vec<u8>> {
        let stream = match &mut self.stream {
            Some(stream) => stream,
            empty_slot => empty_slot.insert(connect(self.port).await?),
        };
        self.last_xid = self.last_xid.wrapping_add(1);
        stream.write_all(&encode_request(self.last_xid, export_name)).await?;
        let mut reply = Vec::new();
        loop {
            let record_marker = stream.read_u32().await?;
            let fragment_len = (record_marker & !LAST_FRAGMENT_BIT) as usize;
            if reply.len() + fragment_len > REPLY_BYTES_MAX {
                return Err(io::ErrorKind::InvalidData.into());
            }
            let fragment_start = reply.len();
            reply.resize(fragment_start + fragment_len, 0);
            stream.read_exact(&mut reply[fragment_start..]).await?;
            if record_marker & LAST_FRAGMENT_BIT != 0 {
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
                // A connection from this port was closed recently, so try the next port.
                Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => last_error = error,
                result => return result,
            },
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => last_error = error,
            Err(error) => return Err(error),
        }
    }
    Err(last_error)
}

/// Encodes strings and integers in XDR.
#[derive(Default)]
struct XdrWriter {
    bytes: Vec<u8>,
}

impl XdrWriter {
    fn append_words(mut self, words: &[u32]) -> XdrWriter {
        self.bytes.extend(words.iter().flat_map(|word| word.to_be_bytes()));
        self
    }

    fn append_string(self, text: &str) -> XdrWriter {
        let mut writer = self.append_words(&[u32::try_from(text.len()).unwrap_or(u32::MAX)]);
        writer.bytes.extend(text.as_bytes());
        writer.bytes.resize(writer.bytes.len().next_multiple_of(4), 0);
        writer
    }
}

fn encode_request(xid: u32, export_name: &str) -> Vec<u8> {
    // `AUTH_SYS` credentials of root: timestamp 0, no host name, uid 0, gid 0 and no other groups.
    let credentials = XdrWriter::default().append_words(&[0, EMPTY_LEN, 0, 0, EMPTY_LEN]).bytes;
    let mut writer = XdrWriter::default()
        .append_words(&[xid, RPC_CALL, RPC_VERSION, NFS_PROGRAM, NFS_VERSION, NFS_COMPOUND])
        .append_words(&[AUTH_SYS, u32::try_from(credentials.len()).unwrap_or(0)]);
    writer.bytes.extend(credentials);
    let verifier = [AUTH_NONE, EMPTY_LEN];
    let tag_len = EMPTY_LEN;
    let operation_count = 3;
    let first_bitmap_word = 0;
    let bitmap_word_count = 2;
    let message = writer
        .append_words(&verifier)
        .append_words(&[tag_len, NFS_MINOR_VERSION, operation_count, OP_PUTROOTFH, OP_LOOKUP])
        .append_string(export_name)
        .append_words(&[OP_GETATTR, bitmap_word_count, first_bitmap_word, SPACE_ATTRIBUTES])
        .bytes;
    let record_marker = LAST_FRAGMENT_BIT | u32::try_from(message.len()).unwrap_or(0);
    [&record_marker.to_be_bytes()[..], &message].concat()
}

/// Extracts the disk space. Returns `None` if the export does not exist or the reply is invalid.
fn parse_reply(reply: &[u8]) -> Option<DiskSpace> {
    let mut words = reply.chunks_exact(4);
    let mut next_word = || Some(u32::from_be_bytes(words.next()?.try_into().ok()?));
    let _xid = next_word()?;
    // The reply header, with an empty verifier, and then the status of the `COMPOUND`.
    for expected in [RPC_REPLY, RPC_ACCEPTED, AUTH_NONE, EMPTY_LEN, RPC_SUCCESS, NFS_OK] {
        if next_word()? != expected {
            return None;
        }
    }
    let _tag_len = next_word()?;
    let _result_count = next_word()?;
    for operation in [OP_PUTROOTFH, OP_LOOKUP, OP_GETATTR] {
        if (next_word()?, next_word()?) != (operation, NFS_OK) {
            return None;
        }
    }
    let bitmap_word_count = next_word()?;
    let _first_bitmap_word = next_word()?;
    let has_space_attributes = bitmap_word_count == 2 && next_word()? == SPACE_ATTRIBUTES;
    if !has_space_attributes || next_word()? != SPACE_VALUES_BYTES {
        // The export exists, but does not report its disk space.
        return Some(DiskSpace::default());
    }
    let mut next_u64 = || Some(u64::from(next_word()?) << 32 | u64::from(next_word()?));
    let free_bytes = next_u64()?;
    let total_bytes = next_u64()?;
    Some(DiskSpace { total_bytes, free_bytes })
}

#[cfg(test)]
mod tests {
    use super::*;

    const XID: u32 = 7;
    const RPC_DENIED: u32 = 1;
    const NFS_NO_ENTRY: u32 = 2;

    fn encode(words: &[u32]) -> Vec<u8> {
        XdrWriter::default().append_words(words).bytes
    }

    #[test]
    fn a_reply_yields_the_disk_space_only_if_the_export_exists() {
        let rpc_header = [XID, RPC_REPLY, RPC_ACCEPTED, AUTH_NONE, EMPTY_LEN, RPC_SUCCESS];
        // The status, the tag, the number of results, and the results.
        let compound =
            [NFS_OK, EMPTY_LEN, 3, OP_PUTROOTFH, NFS_OK, OP_LOOKUP, NFS_OK, OP_GETATTR, NFS_OK];
        // A bitmap of two words; the size of the values; and the free and the total bytes, each as
        // a high and a low word.
        let attributes = [2, 0, SPACE_ATTRIBUTES, SPACE_VALUES_BYTES, 1, 5, 2, 9];
        let reply = encode(&[&rpc_header[..], &compound, &attributes].concat());
        let space = DiskSpace { total_bytes: 2 << 32 | 9, free_bytes: 1 << 32 | 5 };
        assert_eq!(parse_reply(&reply), Some(space));
        assert_eq!(parse_reply(&reply[..reply.len() - 4]), None, "truncated");
        let failed_lookup =
            [NFS_NO_ENTRY, EMPTY_LEN, 2, OP_PUTROOTFH, NFS_OK, OP_LOOKUP, NFS_NO_ENTRY];
        assert_eq!(parse_reply(&encode(&[&rpc_header[..], &failed_lookup].concat())), None);
        let auth_error = 1;
        let bad_credentials = 1;
        let bad_credentials_error = [auth_error, bad_credentials];
        let denial = [&[XID, RPC_REPLY, RPC_DENIED][..], &bad_credentials_error].concat();
        assert_eq!(parse_reply(&encode(&denial)), None, "denied");
        assert_eq!(parse_reply(b""), None);
    }

    #[test]
    fn the_record_marker_holds_the_request_length() {
        let request = encode_request(1, "data.17");
        let record_marker = u32::from_be_bytes(request[..4].try_into().unwrap());
        assert_eq!(record_marker, LAST_FRAGMENT_BIT | (request.len() as u32 - 4));
        assert_eq!(request.len() % 4, 0);
    }
}

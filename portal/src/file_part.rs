//! Reads a part of a file into memory.

use crate::error::Result;
use yard_client::Client;
use yard_proto::v1;

/// Some bytes of a file.
#[derive(Default)]
pub(crate) struct FilePart {
    pub(crate) bytes: Vec<u8>,
    /// The size of the whole file.
    pub(crate) size_bytes: u64,
}

/// Reads up to `len` bytes of a file. `len` must not be 0.
pub(crate) async fn read_part(
    client: &Client,
    location: &v1::FilePlace,
    offset: u64,
    len: u64,
) -> Result<FilePart> {
    let place = Some(location.clone());
    let mut file = client.read_file(v1::ReadFileRequest { place, offset, len, follow: false });
    let mut part = FilePart::default();
    while let Some(chunk) = file.next().await? {
        part.bytes.extend_from_slice(&chunk.data);
        part.size_bytes = chunk.size_bytes;
    }
    Ok(part)
}

//! Detects and decodes the compression of layers and archives.

use std::io::{self, BufRead, Read};

/// How gzip and zstd begin; the last is a frame that zstd skips.
const GZIP: [u8; 2] = [0x1f, 0x8b];
const ZSTD: [[u8; 4]; 2] = [[0x28, 0xb5, 0x2f, 0xfd], [0x50, 0x2a, 0x4d, 0x18]];

/// Whether bytes that begin so are compressed.
pub(crate) fn is_compressed(first: &[u8]) -> bool {
    first.starts_with(&GZIP) || ZSTD.iter().any(|magic| first.starts_with(magic))
}

/// The bytes of a stream as they were, by how it begins: what manifests say of it is often wrong.
pub(crate) fn decompressed<'a>(mut from: impl BufRead + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let mut first = Vec::new();
    from.by_ref().take(4).read_to_end(&mut first)?;
    let (is_gzip, is_other) = (first.starts_with(&GZIP), is_compressed(&first));
    let whole = io::Cursor::new(first).chain(from);
    Ok(match () {
        () if is_gzip => Box::new(flate2::bufread::MultiGzDecoder::new(whole)),
        () if is_other => Box::new(zstd::Decoder::with_buffer(whole)?),
        () => Box::new(whole),
    })
}

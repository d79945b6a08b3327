//! Detects and decodes the compression of layers and archives.

use std::io::{self, BufRead, Read};

/// The magic number of gzip.
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
/// The magic numbers of a zstd frame, and of a skippable frame.
const ZSTD_MAGICS: [[u8; 4]; 2] = [[0x28, 0xb5, 0x2f, 0xfd], [0x50, 0x2a, 0x4d, 0x18]];
/// The length of the longest magic number.
const MAGIC_BYTES_MAX: u64 = 4;

/// Whether a stream with these leading bytes is compressed.
pub(crate) fn is_compressed(prefix: &[u8]) -> bool {
    prefix.starts_with(&GZIP_MAGIC) || ZSTD_MAGICS.iter().any(|magic| prefix.starts_with(magic))
}

/// Decompresses a stream according to its magic number, since media types in manifests are often
/// wrong. An uncompressed stream is passed through.
pub(crate) fn decompressing_reader<'a>(
    mut reader: impl BufRead + 'a,
) -> io::Result<Box<dyn Read + 'a>> {
    let mut prefix = Vec::new();
    reader.by_ref().take(MAGIC_BYTES_MAX).read_to_end(&mut prefix)?;
    let is_gzip = prefix.starts_with(&GZIP_MAGIC);
    let is_zstd = !is_gzip && is_compressed(&prefix);
    let stream = io::Cursor::new(prefix).chain(reader);
    Ok(if is_gzip {
        Box::new(flate2::bufread::MultiGzDecoder::new(stream))
    } else if is_zstd {
        Box::new(zstd::Decoder::with_buffer(stream)?)
    } else {
        Box::new(stream)
    })
}

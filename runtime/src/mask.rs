//! Masks the values of secrets in a job's logs.
//!
//! A multi-line value, such as a private key, is matched line by line. So it stays masked if only
//! some of its lines are printed, or if each line gets a prefix. An encoded value (base64, URL
//! encoding) is not recognized.

use aho_corasick::{AhoCorasick, MatchKind};
use std::fmt;
use std::sync::Arc;

/// The replacement for a secret value.
const MASK: &[u8] = b"***";
/// Shorter values are not masked, since they would match ordinary text.
const VALUE_BYTES_MIN: usize = 3;
/// Shorter lines of a multi-line value are not masked, since they are usually syntax, such as the
/// braces of JSON.
const LINE_BYTES_MIN: usize = 8;

/// Finds and masks the secret values of one job.
pub struct Masker {
    patterns: Vec<Vec<u8>>,
    searcher: AhoCorasick,
}

/// Masks a stream that arrives in chunks, which may split a value.
pub struct MaskedStream {
    masker: Arc<Masker>,
    /// The received bytes that have not been returned yet. Between calls, these are the bytes that
    /// could begin a secret value.
    pending_bytes: Vec<u8>,
}

impl Masker {
    /// Creates a masker for these secret values.
    #[must_use]
    pub fn new<'a>(values: impl IntoIterator<Item = &'a [u8]>) -> Masker {
        let patterns: Vec<Vec<u8>> = values.into_iter().flat_map(patterns_of).collect();
        let searcher = AhoCorasick::builder()
            .match_kind(MatchKind::LeftmostLongest)
            .build(&patterns)
            .expect("the secrets of a job are far below the limits of the automaton");
        Masker { patterns, searcher }
    }

    /// Masks an excerpt of a log, which may begin in the middle of a secret value.
    #[must_use]
    pub fn mask_excerpt(&self, text: &[u8]) -> Vec<u8> {
        // The length of the longest prefix of `text` that is a suffix of the pattern. An overlap
        // shorter than `LINE_BYTES_MIN` is ignored, since it would match ordinary text.
        let overlap_len = |pattern: &Vec<u8>| {
            let mut candidate_lens = (LINE_BYTES_MIN..=pattern.len().min(text.len())).rev();
            candidate_lens.find(|len| pattern.ends_with(&text[..*len]))
        };
        let partial_secret_len = self.patterns.iter().filter_map(overlap_len).max().unwrap_or(0);
        let mut masked = if partial_secret_len > 0 { MASK.to_vec() } else { Vec::new() };
        self.mask_up_to(&text[partial_secret_len..], text.len() - partial_secret_len, &mut masked);
        masked
    }

    /// Masks the text before the offset `end`, including a value that starts before `end` and
    /// reaches beyond it, and appends the result to `masked`. Returns how many bytes of `text` were
    /// consumed.
    fn mask_up_to(&self, text: &[u8], end: usize, masked: &mut Vec<u8>) -> usize {
        let mut consumed_len = 0;
        for secret_match in
            self.searcher.find_iter(text).take_while(|secret_match| secret_match.start() < end)
        {
            masked.extend_from_slice(&text[consumed_len..secret_match.start()]);
            masked.extend_from_slice(MASK);
            consumed_len = secret_match.end();
        }
        masked.extend_from_slice(&text[consumed_len..end.max(consumed_len)]);
        end.max(consumed_len)
    }

    /// The length of the longest suffix of `text` that more bytes could turn into a secret value.
    fn incomplete_suffix_len(&self, text: &[u8]) -> usize {
        let overlap_len = |pattern: &Vec<u8>| {
            (1..pattern.len().min(text.len() + 1))
                .rev()
                .find(|len| text.ends_with(&pattern[..*len]))
        };
        self.patterns.iter().filter_map(overlap_len).max().unwrap_or(0)
    }
}

impl MaskedStream {
    /// Starts masking a new stream.
    #[must_use]
    pub fn new(masker: Arc<Masker>) -> MaskedStream {
        MaskedStream { masker, pending_bytes: Vec::new() }
    }

    /// Takes the next chunk, and returns the masked bytes that are safe to write.
    #[must_use]
    pub fn push(&mut self, chunk: &[u8]) -> Vec<u8> {
        self.pending_bytes.extend_from_slice(chunk);
        let held_back_len = self.masker.incomplete_suffix_len(&self.pending_bytes);
        self.drain_masked(self.pending_bytes.len() - held_back_len)
    }

    /// Masks and returns the bytes that were held back. Call this at the end of the stream.
    #[must_use]
    pub fn finish(&mut self) -> Vec<u8> {
        self.drain_masked(self.pending_bytes.len())
    }

    /// Removes the pending bytes before the offset `end`, and returns them masked.
    fn drain_masked(&mut self, end: usize) -> Vec<u8> {
        let mut masked = Vec::with_capacity(end);
        let consumed_len = self.masker.mask_up_to(&self.pending_bytes, end, &mut masked);
        self.pending_bytes.drain(..consumed_len);
        masked
    }
}

impl fmt::Debug for Masker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Masker").finish_non_exhaustive()
    }
}

impl fmt::Debug for MaskedStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MaskedStream").finish_non_exhaustive()
    }
}

/// The search patterns for a secret value: each of its lines that is long enough, trimmed.
fn patterns_of(value: &[u8]) -> Vec<Vec<u8>> {
    let value = value.trim_ascii();
    let bytes_min = if value.contains(&b'\n') { LINE_BYTES_MIN } else { VALUE_BYTES_MIN };
    let lines = value.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
    lines.filter(|line| line.len() >= bytes_min).map(<[u8]>::to_vec).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_masker() -> Arc<Masker> {
        let multiline_key = "{\r\n  first-line-of-key\r\n  second-line-of-key\r\n}\r\n";
        Arc::new(Masker::new(
            ["hf_token", "hf_token_longer", "1", multiline_key].map(str::as_bytes),
        ))
    }

    #[test]
    fn masking_does_not_depend_on_chunk_boundaries() {
        let text = b"1 hf_token_longer hf_token\n[rank0] second-line-of-key }\nhf_tok hf_token";
        for chunk_len in 1..=text.len() {
            let mut stream = MaskedStream::new(test_masker());
            let mut masked: Vec<u8> =
                text.chunks(chunk_len).flat_map(|chunk| stream.push(chunk)).collect();
            masked.extend(stream.finish());
            let masked = String::from_utf8(masked).unwrap();
            assert_eq!(masked, "1 *** ***\n[rank0] *** }\nhf_tok ***", "chunks of {chunk_len}");
        }
    }

    #[test]
    fn a_complete_line_is_never_held_back() {
        assert_eq!(MaskedStream::new(test_masker()).push(b"loss hf_\n"), b"loss hf_\n");
    }

    #[test]
    fn the_end_of_a_value_is_masked_at_the_start_of_an_excerpt() {
        assert_eq!(test_masker().mask_excerpt(b"token_longer and hf_token"), b"*** and ***");
        assert_eq!(test_masker().mask_excerpt(b"no secret"), b"no secret");
    }
}

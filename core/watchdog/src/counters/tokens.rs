//! Splits a log line into words, numbers and symbols.

/// The maximum number of tokens that are read from a line. Counters come early in their lines.
const TOKENS_MAX: usize = 256;

/// A part of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Token<'a> {
    /// ASCII letters, with any underscores and digits that follow them.
    Word(&'a str),
    /// Digits, with optional thousands separators. A fractional part is given in millionths.
    Number { value: u64, millionths: Option<u32> },
    /// A run of white space.
    Space,
    /// A run of characters outside ASCII, such as the blocks of a progress bar.
    Graphic,
    /// Any other character.
    Symbol(u8),
}

/// The first tokens of a line.
pub(super) fn tokenize(line: &str) -> Vec<Token<'_>> {
    let bytes = line.as_bytes();
    let mut tokens = Vec::with_capacity(TOKENS_MAX.min(bytes.len()));
    let mut start = 0;
    while start < bytes.len() && tokens.len() < TOKENS_MAX {
        let rest = &bytes[start..];
        let (token, len) = match rest[0] {
            b'0'..=b'9' => read_number(rest),
            b'a'..=b'z' | b'A'..=b'Z' => {
                let len = run_len(rest, |byte| byte.is_ascii_alphanumeric() || byte == b'_');
                (Token::Word(&line[start..start + len]), len)
            }
            b' ' | b'\t' => (Token::Space, run_len(rest, |byte| matches!(byte, b' ' | b'\t'))),
            0x80.. => (Token::Graphic, run_len(rest, |byte| !byte.is_ascii())),
            symbol => (Token::Symbol(symbol), 1),
        };
        let is_redundant_space =
            token == Token::Space && tokens.last().is_none_or(|last| *last == Token::Space);
        if !is_redundant_space {
            tokens.push(token);
        }
        start += len;
    }
    tokens
}

fn run_len(bytes: &[u8], belongs: impl Fn(u8) -> bool) -> usize {
    bytes.iter().position(|byte| !belongs(*byte)).unwrap_or(bytes.len())
}

/// Reads the number at the start of `bytes`. Returns its token and its length in bytes.
fn read_number(bytes: &[u8]) -> (Token<'static>, usize) {
    let digits_len = |start: usize| run_len(&bytes[start..], |byte| byte.is_ascii_digit());
    let mut len = digits_len(0);
    let may_have_separators = len <= 3;
    while may_have_separators
        && matches!(bytes.get(len), Some(b',' | b'_'))
        && digits_len(len + 1) == 3
    {
        len += 4;
    }
    let digits = bytes[..len].iter().filter(|byte| byte.is_ascii_digit());
    let value = digits
        .fold(0u64, |value, digit| value.saturating_mul(10).saturating_add((digit - b'0').into()));
    if bytes.get(len) != Some(&b'.') || digits_len(len + 1) == 0 {
        return (Token::Number { value, millionths: None }, len);
    }
    let decimals = &bytes[len + 1..][..digits_len(len + 1)];
    let padded = decimals.iter().chain(b"000000").take(6);
    let millionths = padded.fold(0, |value, digit| value * 10 + u32::from(digit - b'0'));
    (Token::Number { value, millionths: Some(millionths) }, len + 1 + decimals.len())
}

//! Amounts of money, as people write them.

/// Why a text is no amount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Error {
    /// It has a comma, which separates thousands in some countries and decimals in others.
    Comma,
    Malformed,
    /// It has more than six decimal places.
    TooPrecise,
    TooLarge,
}

/// Parses an amount such as `3.06`, `$3.06` or `3.06 EUR` into millionths.
pub(super) fn micros(amount: &str) -> Result<u64, Error> {
    let is_currency = |c: char| "$€£¥₹ ".contains(c) || c.is_ascii_uppercase();
    let has_code_or_none = [0, 3].contains(&amount.matches(char::is_uppercase).count());
    let number = if has_code_or_none { amount.trim_matches(is_currency) } else { amount };
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
    if !is_digits(whole) || !is_digits(fraction) {
        return Err(if number.contains(',') { Error::Comma } else { Error::Malformed });
    }
    let fraction = fraction.trim_end_matches('0');
    if fraction.len() > 6 {
        return Err(Error::TooPrecise);
    }
    format!("{whole}{fraction:0<6}").parse().map_err(|_| Error::TooLarge)
}

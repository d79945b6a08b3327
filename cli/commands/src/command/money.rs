//! Parses amounts of money from the command line.

/// Why a text is not a valid amount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ParseAmountError {
    /// The amount has a comma, which separates thousands in some countries and decimals in others.
    Comma,
    Malformed,
    /// The amount has more than six decimal places.
    TooPrecise,
    TooLarge,
}

/// Parses an amount such as `3.06`, `$3.06` or `3.06 EUR` into millionths of the currency unit.
pub(super) fn parse_micros(amount: &str) -> Result<u64, ParseAmountError> {
    let is_currency_char = |c: char| "$€£¥₹ ".contains(c) || c.is_ascii_uppercase();
    // Strip uppercase letters only if there are three, as in `EUR`. The `K` of `5K` must remain, so
    // that the amount is rejected.
    let uppercase_count = amount.matches(char::is_uppercase).count();
    let can_strip_currency = [0, 3].contains(&uppercase_count);
    let number = if can_strip_currency { amount.trim_matches(is_currency_char) } else { amount };
    let (integer_part, fraction) = number.split_once('.').unwrap_or((number, "0"));
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    if !is_digits(integer_part) || !is_digits(fraction) {
        return Err(if number.contains(',') {
            ParseAmountError::Comma
        } else {
            ParseAmountError::Malformed
        });
    }
    let fraction = fraction.trim_end_matches('0');
    if fraction.len() > 6 {
        return Err(ParseAmountError::TooPrecise);
    }
    // Pad the fraction with zeros to six digits.
    format!("{integer_part}{fraction:0<6}").parse().map_err(|_| ParseAmountError::TooLarge)
}

//! Parses amounts of money that a user has typed.

/// Why a text is not a valid amount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ParseAmountError {
    /// The amount has a comma, which separates thousands in some countries and decimals in others.
    Comma,
    /// The text is not a decimal number with an optional currency.
    Malformed,
    /// The amount has more than six decimal places.
    TooPrecise,
    /// The amount does not fit in 64 bits.
    TooLarge,
}

/// Parses an amount such as `3.06`, `$3.06` or `3.06 EUR` into millionths of the currency unit.
///
/// # Errors
/// See [`ParseAmountError`].
pub fn parse_micros(amount: &str) -> Result<u64, ParseAmountError> {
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

/// Whether the dot in `amount` may be meant as a thousands separator: in some locales, `5.000` is
/// 5000. `micros` is the result of [`parse_micros`] for that amount.
#[must_use]
pub fn may_separate_thousands(amount: &str, micros: u64) -> bool {
    let decimal_places = amount
        .split_once('.')
        .map_or(0, |(_, fraction)| fraction.matches(char::is_numeric).count());
    decimal_places == 3 && micros >= 1_000_000
}

/// The amount of a price such as `3.06` or `3.06/h`; `None` if it names another period.
#[must_use]
pub fn hourly_amount(price: &str) -> Option<&str> {
    let (amount, period) = price.split_once('/').unwrap_or((price, "h"));
    ["h", "hr", "hour"].contains(&period.trim().to_lowercase().as_str()).then_some(amount)
}

/// Splits `a=1,b=2` into pairs of a shape (a machine type) and an amount. Any other text is one
/// amount for all shapes, and yields a single pair whose shape is `None`.
#[must_use]
pub fn split_prices(text: &str) -> Vec<(Option<&str>, &str)> {
    let pairs = text.split(',').map(|part| part.rsplit_once('='));
    let shape_prices =
        pairs.map(|pair| pair.map(|(shape, amount)| (Some(shape.trim()), amount.trim())));
    shape_prices.collect::<Option<_>>().unwrap_or_else(|| vec![(None, text.trim())])
}

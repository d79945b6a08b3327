//! Memory sizes. Slurm counts in mebibytes, which it writes as `M`.

use super::number;

pub(crate) const MIB_BYTES: u64 = 1 << 20;
/// The largest size, 1 EiB, which still fits a `u64` when it is converted to bytes.
const SIZE_MIB_MAX: u64 = 1 << 40;

/// Parses a size such as `4000`, `14G` or `4GB` to mebibytes. Kibibytes are rounded up.
pub(crate) fn parse_mib(text: &str) -> Option<u64> {
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let amount: u64 = number(digits)?;
    let size_mib = match text[digits.len()..].to_ascii_uppercase().as_str() {
        "K" | "KB" => amount.div_ceil(1024),
        "" | "M" | "MB" => amount,
        "G" | "GB" => amount.checked_mul(1 << 10)?,
        "T" | "TB" => amount.checked_mul(1 << 20)?,
        _ => return None,
    };
    (size_mib <= SIZE_MIB_MAX).then_some(size_mib)
}

/// Formats a size in the largest unit that divides it.
pub(crate) fn format_mib(size_mib: u64) -> String {
    let units = [(1 << 20, 'T'), (1 << 10, 'G')];
    match units.into_iter().find(|(unit_mib, _)| size_mib > 0 && size_mib.is_multiple_of(*unit_mib))
    {
        Some((unit_mib, suffix)) => format!("{}{suffix}", size_mib / unit_mib),
        None => format!("{size_mib}M"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_binary_and_default_to_mebibytes() {
        for (text, expected) in [("1000", "1000M"), ("4gb", "4G"), ("1025K", "2M"), ("1024G", "1T")]
        {
            assert_eq!(format_mib(parse_mib(text).unwrap()), expected);
        }
        for text in ["1.5G", "lots", "", "-1", "99999999999999999T"] {
            assert_eq!(parse_mib(text), None, "{text}");
        }
    }
}

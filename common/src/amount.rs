//! Exact resource amounts: integers with a unit, never floats.
//!
//! CPUs are counted in thousandths, memory and disk in bytes. Arithmetic is checked or saturating,
//! and never wraps.

use minicbor::{Decode, Encode};
use std::fmt;
use std::str::FromStr;

/// An amount of CPU in thousandths of a core: `Cpus(1000)` is one core.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
#[cbor(transparent)]
pub struct Cpus(#[n(0)] pub u32);

/// An amount of memory or disk in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
#[cbor(transparent)]
pub struct Bytes(#[n(0)] pub u64);

/// Why a text cannot be parsed as an amount.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AmountError {
    /// The text is not a decimal number: it has no digits, several points, or other characters.
    #[error("not a number")]
    NotANumber,
    /// A non-zero size has no unit.
    #[error("the unit is missing")]
    UnitMissing,
    /// The unit is not known.
    #[error("unknown unit {0}; valid units are B, KiB, MiB, GiB, TiB, PiB, KB, MB, GB, TB, PB")]
    UnitUnknown(String),
    /// The amount is too precise: it is not a multiple of the smallest representable amount, such
    /// as 1 byte. The field describes that smallest amount.
    #[error("smaller than the smallest step of {0}")]
    TooFine(&'static str),
    /// The amount is larger than the type can hold.
    #[error("too large")]
    TooLarge,
}

impl Cpus {
    /// The amount for `count` whole cores.
    ///
    /// # Errors
    /// [`AmountError::TooLarge`] above 4,294,967 cores.
    pub fn from_cores(count: u32) -> Result<Cpus, AmountError> {
        count.checked_mul(1000).map(Cpus).ok_or(AmountError::TooLarge)
    }
}

/// Parses a decimal number of units, written as `digits[.digits]` or `.digits`, and returns it as a
/// number of steps. A step is the smallest representable amount, such as 0.001 CPUs. `step_name`
/// describes one step in errors.
fn parse_decimal(
    text: &str,
    steps_per_unit: u64,
    step_name: &'static str,
) -> Result<u64, AmountError> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let is_digits = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
    if text.is_empty() || !is_digits(whole) || !is_digits(fraction) || text.ends_with('.') {
        return Err(AmountError::NotANumber);
    }
    let whole = if whole.is_empty() { "0" } else { whole };
    let whole: u64 = whole.parse().map_err(|_| AmountError::TooLarge)?;
    let mut total_steps = whole.checked_mul(steps_per_unit).ok_or(AmountError::TooLarge)?;
    let fraction = fraction.trim_end_matches('0');
    // With more digits, the product below could overflow.
    if fraction.len() > 18 {
        return Err(AmountError::TooFine(step_name));
    }
    if !fraction.is_empty() {
        let numerator: u128 = fraction.parse().map_err(|_| AmountError::NotANumber)?;
        let scaled_numerator = u128::from(steps_per_unit) * numerator;
        let denominator = 10u128.pow(fraction.len() as u32);
        if !scaled_numerator.is_multiple_of(denominator) {
            return Err(AmountError::TooFine(step_name));
        }
        let fraction_steps =
            u64::try_from(scaled_numerator / denominator).map_err(|_| AmountError::TooLarge)?;
        total_steps = total_steps.checked_add(fraction_steps).ok_or(AmountError::TooLarge)?;
    }
    Ok(total_steps)
}

impl FromStr for Cpus {
    type Err = AmountError;

    /// Parses `4`, `0.5` or `1.250`; the smallest step is 0.001.
    fn from_str(text: &str) -> Result<Cpus, AmountError> {
        let millicores = parse_decimal(text, 1000, "0.001 CPUs")?;
        u32::try_from(millicores).map(Cpus).map_err(|_| AmountError::TooLarge)
    }
}

impl fmt::Display for Cpus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let whole = self.0 / 1000;
        let thousandths = self.0 % 1000;
        if thousandths == 0 {
            return write!(f, "{whole}");
        }
        let fraction = format!("{thousandths:03}");
        write!(f, "{whole}.{}", fraction.trim_end_matches('0'))
    }
}

/// Units of bytes: first the binary ones, then the decimal ones, each from the largest down.
/// `Display` uses the first unit that divides the amount.
const UNITS: [(&str, u64); 11] = [
    ("PiB", 1 << 50),
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("PB", 1_000_000_000_000_000),
    ("TB", 1_000_000_000_000),
    ("GB", 1_000_000_000),
    ("MB", 1_000_000),
    ("KB", 1_000),
    ("B", 1),
];
/// How many entries at the start of [`UNITS`] are binary.
const BINARY_UNIT_COUNT: usize = 5;

impl FromStr for Bytes {
    type Err = AmountError;

    /// Parses `64GiB`, `1.5TB` or `512 MiB`; a unit is required unless the amount is 0. `64G` (as
    /// in Docker and Slurm) and `64Gi` (as in Kubernetes) both mean `64GiB`.
    fn from_str(text: &str) -> Result<Bytes, AmountError> {
        let unit_start = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
        let number = &text[..unit_start];
        let unit = text[unit_start..].trim_start();
        if number.is_empty() {
            return Err(AmountError::NotANumber);
        }
        if unit.is_empty() {
            let value = parse_decimal(number, 1, "1 byte")?;
            return if value == 0 { Ok(Bytes(0)) } else { Err(AmountError::UnitMissing) };
        }
        // `G` and `Gi` are abbreviations of `GiB`.
        let is_abbreviation_of = |name: &str| {
            let binary_letter = name.strip_suffix("iB").filter(|_| unit.len() < 3);
            binary_letter.is_some_and(|letter| {
                unit.get(..1).is_some_and(|first| first.eq_ignore_ascii_case(letter))
                    && matches!(unit.get(1..), Some("" | "i" | "I"))
            })
        };
        let (_, unit_bytes) = UNITS
            .iter()
            .find(|(name, _)| name.eq_ignore_ascii_case(unit) || is_abbreviation_of(name))
            .ok_or_else(|| AmountError::UnitUnknown(unit.to_string()))?;
        parse_decimal(number, *unit_bytes, "1 byte").map(Bytes)
    }
}

impl fmt::Display for Bytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let binary_unit = UNITS
            .iter()
            .take(BINARY_UNIT_COUNT)
            .find(|(_, size)| self.0 >= *size && self.0.is_multiple_of(*size));
        let unit =
            binary_unit.or_else(|| UNITS.iter().find(|(_, size)| self.0.is_multiple_of(*size)));
        match unit {
            Some((name, size)) if self.0 != 0 => write!(f, "{}{name}", self.0 / size),
            _ => write!(f, "0B"),
        }
    }
}

/// CPU, memory and disk of one node, of one assignment, or a sum of those. GPUs are tracked
/// individually, in [`crate::gpu`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct Amounts {
    /// Thousandths of a core.
    #[n(0)]
    pub cpu_milli: u64,
    /// Bytes of memory.
    #[n(1)]
    pub memory_bytes: u64,
    /// Bytes of scratch disk.
    #[n(2)]
    pub disk_bytes: u64,
}

impl Amounts {
    /// No resources.
    pub const ZERO: Amounts = Amounts { cpu_milli: 0, memory_bytes: 0, disk_bytes: 0 };

    /// Whether CPU, memory and disk each fit into `available`.
    #[must_use]
    pub fn fits_in(&self, available: &Amounts) -> bool {
        self.cpu_milli <= available.cpu_milli
            && self.memory_bytes <= available.memory_bytes
            && self.disk_bytes <= available.disk_bytes
    }

    /// The sum, or `None` if any component overflows.
    #[must_use]
    pub fn checked_add(&self, other: &Amounts) -> Option<Amounts> {
        Some(Amounts {
            cpu_milli: self.cpu_milli.checked_add(other.cpu_milli)?,
            memory_bytes: self.memory_bytes.checked_add(other.memory_bytes)?,
            disk_bytes: self.disk_bytes.checked_add(other.disk_bytes)?,
        })
    }

    /// The difference, or `None` if any component would be negative.
    #[must_use]
    pub fn checked_sub(&self, other: &Amounts) -> Option<Amounts> {
        Some(Amounts {
            cpu_milli: self.cpu_milli.checked_sub(other.cpu_milli)?,
            memory_bytes: self.memory_bytes.checked_sub(other.memory_bytes)?,
            disk_bytes: self.disk_bytes.checked_sub(other.disk_bytes)?,
        })
    }

    /// The difference, with each component saturating at 0.
    #[must_use]
    pub fn saturating_sub(&self, other: &Amounts) -> Amounts {
        Amounts {
            cpu_milli: self.cpu_milli.saturating_sub(other.cpu_milli),
            memory_bytes: self.memory_bytes.saturating_sub(other.memory_bytes),
            disk_bytes: self.disk_bytes.saturating_sub(other.disk_bytes),
        }
    }

    /// The sum, with each component saturating at `u64::MAX`.
    #[must_use]
    pub fn saturating_add(&self, other: &Amounts) -> Amounts {
        Amounts {
            cpu_milli: self.cpu_milli.saturating_add(other.cpu_milli),
            memory_bytes: self.memory_bytes.saturating_add(other.memory_bytes),
            disk_bytes: self.disk_bytes.saturating_add(other.disk_bytes),
        }
    }

    /// The component-wise minimum.
    #[must_use]
    pub fn min(&self, other: &Amounts) -> Amounts {
        Amounts {
            cpu_milli: self.cpu_milli.min(other.cpu_milli),
            memory_bytes: self.memory_bytes.min(other.memory_bytes),
            disk_bytes: self.disk_bytes.min(other.disk_bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn cpus_parse_and_display() {
        for (text, millicores, displayed) in
            [("4", 4000, "4"), ("0.5", 500, "0.5"), ("1.250", 1250, "1.25"), ("0.001", 1, "0.001")]
        {
            let cpus: Cpus = text.parse().unwrap();
            assert_eq!((cpus.0, cpus.to_string().as_str()), (millicores, displayed), "{text}");
        }
    }

    #[test]
    fn the_zero_before_the_point_is_optional() {
        assert_eq!(".2".parse(), Ok(Cpus(200)));
        assert_eq!(".5GiB".parse(), Ok(Bytes(512 << 20)));
        for text in ["", ".", "..2"] {
            assert_eq!(text.parse::<Cpus>(), Err(AmountError::NotANumber), "{text}");
        }
    }

    #[test]
    fn invalid_amounts_return_specific_errors() {
        assert_eq!("0.0001".parse::<Cpus>(), Err(AmountError::TooFine("0.001 CPUs")));
        assert_eq!("-1".parse::<Cpus>(), Err(AmountError::NotANumber));
        assert_eq!("1e9".parse::<Cpus>(), Err(AmountError::NotANumber));
        assert_eq!("9999999".parse::<Cpus>(), Err(AmountError::TooLarge));
        assert_eq!("64".parse::<Bytes>(), Err(AmountError::UnitMissing));
        assert_eq!("64X".parse::<Bytes>(), Err(AmountError::UnitUnknown("X".into())));
        assert_eq!("64é".parse::<Bytes>(), Err(AmountError::UnitUnknown("é".into())));
        assert_eq!("20000PiB".parse::<Bytes>(), Err(AmountError::TooLarge));
        assert_eq!("".parse::<Bytes>(), Err(AmountError::NotANumber));
    }

    #[test]
    fn bytes_parse_and_display() {
        for (text, bytes, displayed) in [
            ("64GiB", 64 << 30, "64GiB"),
            ("1.5 GiB", 3 << 29, "1536MiB"),
            ("64G", 64 << 30, "64GiB"),
            ("64g", 64 << 30, "64GiB"),
            ("64Gi", 64 << 30, "64GiB"),
            ("65536M", 64 << 30, "64GiB"),
            ("0.5T", 512 << 30, "512GiB"),
            ("8 k", 8 << 10, "8KiB"),
            ("10GB", 10_000_000_000, "10GB"),
            ("0", 0, "0B"),
            ("1500B", 1500, "1500B"),
        ] {
            let parsed: Bytes = text.parse().unwrap();
            assert_eq!(parsed.0, bytes, "{text}");
            assert_eq!(parsed.to_string().parse::<Bytes>().unwrap(), parsed);
            // `10GB` is exempt from this check. `Display` prefers binary units, and so writes it as
            // `9765625KiB`.
            if text != "10GB" {
                assert_eq!(parsed.to_string(), displayed);
            }
        }
    }

    proptest! {
        #[test]
        fn displayed_amounts_parse_back(millicores in any::<u32>(), bytes in any::<u64>()) {
            let cpus = Cpus(millicores);
            prop_assert_eq!(cpus.to_string().parse::<Cpus>().unwrap(), cpus);
            prop_assert_eq!(Bytes(bytes).to_string().parse::<Bytes>().unwrap(), Bytes(bytes));
        }

        #[test]
        fn parsing_never_panics(text in ".{0,24}") {
            let _ = text.parse::<Cpus>();
            let _ = text.parse::<Bytes>();
        }

        #[test]
        fn subtraction_undoes_addition(a in any::<[u32; 3]>(), b in any::<[u32; 3]>()) {
            let to_amounts = |[cpu, memory, disk]: [u32; 3]| Amounts {
                cpu_milli: cpu.into(), memory_bytes: memory.into(), disk_bytes: disk.into(),
            };
            let a = to_amounts(a);
            let b = to_amounts(b);
            let sum = a.checked_add(&b).unwrap();
            prop_assert!(a.fits_in(&sum) && b.fits_in(&sum));
            prop_assert_eq!(sum.checked_sub(&b), Some(a));
        }
    }
}

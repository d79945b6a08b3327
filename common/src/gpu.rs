//! GPUs: the devices of a node, the GPUs that a task requests, and those granted to an assignment.
//!
//! A node lists its devices in a fixed order; an assignment names devices by their position in that
//! list, as a bit set. Each MIG instance is a separate device. Fractions of a GPU are counted
//! exactly, in *parts*: ten-thousandths of a GPU.

use crate::Bytes;
use crate::limits::LABEL_BYTES_MAX;
use minicbor::{Decode, Encode};
use std::fmt;
use std::str::FromStr;

/// The number of parts in one whole GPU.
pub const WHOLE_GPU_PARTS: u16 = 10_000;

/// A GPU, or one MIG instance of one, as NVML reports it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct GpuDevice {
    /// NVML's UUID, or the MIG instance's.
    #[n(0)]
    pub uuid: String,
    /// The model in lower case and without the vendor, as users request it: `h100`, `a100`.
    #[n(1)]
    pub model: String,
    /// Memory of the device.
    #[n(2)]
    pub memory: Bytes,
    /// The profile, if this is a MIG instance.
    #[n(3)]
    pub mig: Option<MigProfile>,
    /// Whether the device may be used. An unhealthy device stays in the list, so that positions do
    /// not change.
    #[n(4)]
    pub healthy: bool,
}

/// Splits a device name into words, and drops vendor and brand words.
pub(crate) fn model_words(name: &str) -> Vec<&str> {
    const VENDOR_WORDS: [&str; 4] = ["nvidia", "tesla", "geforce", "quadro"];
    let words = name.split(|c: char| c.is_whitespace() || c == '-');
    let is_vendor =
        |word: &str| VENDOR_WORDS.iter().any(|vendor| vendor.eq_ignore_ascii_case(word));
    words.filter(|word| !word.is_empty() && !is_vendor(word)).collect()
}

/// The model name that users request: `NVIDIA H100 80GB HBM3` becomes `h100`.
#[must_use]
pub fn model_name(name: &str) -> String {
    let words = model_words(name);
    // `RTX 4090` and `RTX A6000` need two words; `H100`, `A100`, `V100` and `T4` need one.
    let is_series_prefix =
        |word: &&str| ["rtx", "gtx"].iter().any(|prefix| prefix.eq_ignore_ascii_case(word));
    let word_count = if words.first().is_some_and(is_series_prefix) { 2 } else { 1 };
    let model: String = words.iter().take(word_count).flat_map(|word| word.chars()).collect();
    model.to_ascii_lowercase().chars().take(LABEL_BYTES_MAX).collect()
}

/// A MIG profile such as `1g.10gb`: compute slices and memory in GB.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct MigProfile {
    /// Compute slices, 1 to 7.
    #[n(0)]
    pub slices: u8,
    /// Memory in GB, as in the profile's name.
    #[n(1)]
    pub memory_gb: u16,
}

impl FromStr for MigProfile {
    type Err = ();

    fn from_str(text: &str) -> Result<MigProfile, ()> {
        let (slices, memory) = text.split_once("g.").ok_or(())?;
        let memory = memory.strip_suffix("gb").ok_or(())?;
        let is_number =
            |digits: &str| !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
        if !is_number(slices) || !is_number(memory) {
            return Err(());
        }
        let profile = MigProfile {
            slices: slices.parse().map_err(|_| ())?,
            memory_gb: memory.parse().map_err(|_| ())?,
        };
        if (1..=7).contains(&profile.slices) && profile.memory_gb > 0 {
            Ok(profile)
        } else {
            Err(())
        }
    }
}

impl fmt::Display for MigProfile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}g.{}gb", self.slices, self.memory_gb)
    }
}

/// The quantity of GPUs that one node of a gang needs: whole devices, a fraction, or MIG instances.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub enum GpuQuantity {
    /// No GPUs.
    #[default]
    #[n(0)]
    None,
    /// Whole devices, at least 1.
    #[n(1)]
    Whole(#[n(0)] u16),
    /// A fraction of one device. The value is its size in parts (see [`WHOLE_GPU_PARTS`]): 1 to
    /// 9,999.
    #[n(2)]
    Part(#[n(0)] u16),
    /// MIG instances: their profile, and their number, which is at least 1.
    #[n(3)]
    Mig(#[n(0)] MigProfile, #[n(1)] u16),
}

/// The GPUs that one node of a gang needs.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct GpuRequest {
    /// The number of devices, or the fraction of one.
    #[n(0)]
    pub count: GpuQuantity,
    /// The acceptable models, in order of preference; empty means any. All devices of a gang have
    /// the same model.
    #[n(1)]
    pub models: Vec<String>,
    /// The minimum memory of each device.
    #[n(2)]
    pub memory_min: Bytes,
}

impl GpuRequest {
    /// No GPUs.
    pub const NONE: GpuRequest =
        GpuRequest { count: GpuQuantity::None, models: Vec::new(), memory_min: Bytes(0) };

    /// Whether a device, healthy or not, is of a kind that the request accepts.
    #[must_use]
    pub fn accepts(&self, device: &GpuDevice) -> bool {
        let profile = match self.count {
            GpuQuantity::None => return false,
            GpuQuantity::Whole(_) | GpuQuantity::Part(_) => None,
            GpuQuantity::Mig(profile, _) => Some(profile),
        };
        device.mig == profile
            && device.memory >= self.memory_min
            && (self.models.is_empty() || self.models.contains(&device.model))
    }

    /// The size of the request in parts (see [`WHOLE_GPU_PARTS`]). A MIG instance counts as a whole
    /// GPU.
    #[must_use]
    pub fn parts(&self) -> u64 {
        match self.count {
            GpuQuantity::None => 0,
            GpuQuantity::Whole(count) | GpuQuantity::Mig(_, count) => {
                u64::from(count) * u64::from(WHOLE_GPU_PARTS)
            }
            GpuQuantity::Part(parts) => parts.into(),
        }
    }
}

/// A set of one node's devices, by their positions in its device list. The first field has the bits
/// of positions 0 to 63, and the second those of 64 to 127.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct DeviceSet(#[n(0)] u64, #[n(1)] u64);

impl DeviceSet {
    /// No device.
    pub const EMPTY: DeviceSet = DeviceSet(0, 0);

    /// The set that holds one device.
    ///
    /// # Panics
    /// If `position` is 128 or more. Inventories are checked against this limit when they are
    /// received.
    #[must_use]
    pub fn single(position: usize) -> DeviceSet {
        assert!(position < 128, "device position {position} out of range");
        if position < 64 { DeviceSet(1 << position, 0) } else { DeviceSet(0, 1 << (position - 64)) }
    }

    /// Devices in either set.
    #[must_use]
    pub fn union(self, other: DeviceSet) -> DeviceSet {
        DeviceSet(self.0 | other.0, self.1 | other.1)
    }

    /// Whether the sets share a device.
    #[must_use]
    pub fn intersects(self, other: DeviceSet) -> bool {
        self.0 & other.0 != 0 || self.1 & other.1 != 0
    }

    /// Whether the device is in the set.
    #[must_use]
    pub fn contains(self, position: usize) -> bool {
        position < 128 && self.intersects(DeviceSet::single(position))
    }

    /// Number of devices.
    #[must_use]
    pub fn len(self) -> u32 {
        self.0.count_ones() + self.1.count_ones()
    }

    /// Whether there is no device.
    #[must_use]
    pub fn is_empty(self) -> bool {
        self == DeviceSet::EMPTY
    }

    /// The positions in ascending order.
    pub fn positions(self) -> impl Iterator<Item = usize> {
        let mut remaining_bits = u128::from(self.1) << 64 | u128::from(self.0);
        std::iter::from_fn(move || {
            let position =
                (remaining_bits != 0).then(|| remaining_bits.trailing_zeros() as usize)?;
            remaining_bits &= remaining_bits - 1;
            Some(position)
        })
    }
}

impl FromIterator<usize> for DeviceSet {
    fn from_iter<I: IntoIterator<Item = usize>>(positions: I) -> DeviceSet {
        positions
            .into_iter()
            .fold(DeviceSet::EMPTY, |set, position| set.union(DeviceSet::single(position)))
    }
}

impl fmt::Debug for DeviceSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.positions()).finish()
    }
}

/// GPUs that an assignment holds on one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct GpuGrant {
    /// The devices.
    #[n(0)]
    pub devices: DeviceSet,
    /// The number of parts of each device that are granted: [`WHOLE_GPU_PARTS`], or fewer if the
    /// grant is a fraction of a single device.
    #[n(1)]
    pub parts: u16,
}

impl GpuGrant {
    /// No GPU.
    pub const NONE: GpuGrant = GpuGrant { devices: DeviceSet::EMPTY, parts: 0 };

    /// Whole devices.
    #[must_use]
    pub fn whole(devices: DeviceSet) -> GpuGrant {
        GpuGrant { devices, parts: if devices.is_empty() { 0 } else { WHOLE_GPU_PARTS } }
    }

    /// A fraction of the device at `position`.
    #[must_use]
    pub fn fraction(position: usize, parts: u16) -> GpuGrant {
        GpuGrant { devices: DeviceSet::single(position), parts }
    }

    /// The number of granted parts, summed over all devices.
    #[must_use]
    pub fn total_parts(&self) -> u64 {
        u64::from(self.devices.len()) * u64::from(self.parts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_names_are_reduced_to_short_model_names() {
        for (name, model) in [
            ("NVIDIA H100 80GB HBM3", "h100"),
            ("NVIDIA A100-SXM4-80GB", "a100"),
            ("Tesla V100-PCIE-16GB", "v100"),
            ("NVIDIA GeForce RTX 4090", "rtx4090"),
            ("NVIDIA RTX A6000", "rtxa6000"),
            ("Tesla T4", "t4"),
            ("", ""),
        ] {
            assert_eq!(model_name(name), model, "{name}");
        }
    }

    #[test]
    fn mig_profiles_parse_and_display() {
        let profile: MigProfile = "1g.10gb".parse().unwrap();
        assert_eq!(profile, MigProfile { slices: 1, memory_gb: 10 });
        assert_eq!(profile.to_string(), "1g.10gb");
        for invalid in ["", "1g10gb", "8g.10gb", "0g.5gb", "1g.gb", "+1g.5gb", "1g.0gb"] {
            assert!(invalid.parse::<MigProfile>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn device_sets_hold_positions_in_both_64_bit_halves() {
        let set: DeviceSet = [0, 63, 64, 127].into_iter().collect();
        assert_eq!(set.len(), 4);
        assert_eq!(set.positions().collect::<Vec<_>>(), [0, 63, 64, 127]);
        assert!(set.contains(64) && !set.contains(65));
    }
}

//! The arguments on one line of a scheduler scenario's script: positional ones and `key=value`
//! pairs.

use std::collections::BTreeMap;
use yard_common::Bytes;
use yard_common::gpu::{GpuQuantity, GpuRequest, WHOLE_GPU_PARTS};
use yard_common::id::TaskRange;
use yard_common::spec::time::DurationMs;

pub(crate) struct Args<'t> {
    pub(crate) positional: Vec<&'t str>,
    pairs: BTreeMap<&'t str, &'t str>,
}

impl<'t> Args<'t> {
    pub(crate) fn new(text: &'t str) -> Args<'t> {
        let mut args = Args { positional: Vec::new(), pairs: BTreeMap::new() };
        for argument in text.split_whitespace() {
            match argument.split_once('=') {
                Some((key, value)) => {
                    args.pairs.insert(key, value);
                }
                None => args.positional.push(argument),
            }
        }
        args
    }

    pub(crate) fn get(&self, key: &str) -> Option<&'t str> {
        self.pairs.get(key).copied()
    }

    pub(crate) fn has_flag(&self, flag: &str) -> bool {
        self.positional.contains(&flag)
    }

    pub(crate) fn number_or(&self, key: &str, default: u64) -> u64 {
        self.get(key).map_or(default, |text| text.parse().expect(key))
    }

    pub(crate) fn list(&self, key: &str) -> Vec<String> {
        self.get(key).map_or(Vec::new(), |text| text.split(',').map(String::from).collect())
    }

    pub(crate) fn byte_size(&self, key: &str) -> Option<u64> {
        self.get(key).map(|text| text.parse::<Bytes>().expect(key).0)
    }

    /// All pairs, with their values parsed as byte sizes.
    pub(crate) fn byte_sizes_by_key(&self) -> impl Iterator<Item = (&'t str, u64)> {
        self.pairs.iter().map(|(key, text)| (*key, text.parse::<Bytes>().expect(key).0))
    }

    pub(crate) fn duration_ms(&self, key: &str) -> Option<u64> {
        self.get(key).map(parse_duration_ms)
    }

    /// Parses labels such as `rack:r1,zone:z2`, and sorts them.
    pub(crate) fn labels(&self, key: &str) -> Vec<(String, String)> {
        let parse_label = |text: &String| {
            let (key, value) = text.split_once(':').expect("a label is key:value");
            (key.to_string(), value.to_string())
        };
        let mut labels: Vec<_> = self.list(key).iter().map(parse_label).collect();
        labels.sort();
        labels
    }
}

/// Parses a duration such as `500ms`, `10s`, `5m` or `2h`.
pub(crate) fn parse_duration_ms(text: &str) -> u64 {
    text.parse::<DurationMs>().expect(text).ms()
}

/// Parses a GPU request such as `8`, `0.5`, `h100:8`, `h100/a100:0.5` or `mig-1g.10gb:2`.
pub(crate) fn parse_gpu_request(text: &str) -> GpuRequest {
    let (models, count) = text.split_once(':').unwrap_or(("", text));
    if let Some(profile) = models.strip_prefix("mig-") {
        let profile = profile.parse().expect("a MIG profile");
        let count = GpuQuantity::Mig(profile, count.parse().expect("a count"));
        return GpuRequest { count, ..GpuRequest::NONE };
    }
    let count = match count.split_once('.') {
        Some((_, fraction)) => {
            let digits: u16 = fraction.parse().expect("a fraction");
            GpuQuantity::Part(digits * (WHOLE_GPU_PARTS / 10u16.pow(fraction.len() as u32)))
        }
        None => match count.parse().expect("a count") {
            0 => GpuQuantity::None,
            count => GpuQuantity::Whole(count),
        },
    };
    let models = models.split('/').filter(|model| !model.is_empty()).map(String::from).collect();
    GpuRequest { count, models, ..GpuRequest::NONE }
}

/// Parses a node count such as `4` or `2..8` into its minimum and maximum.
pub(crate) fn parse_node_range(text: &str) -> (u32, u32) {
    match text.split_once("..") {
        Some((min, max)) => (min.parse().expect(text), max.parse().expect(text)),
        None => (text.parse().expect(text), text.parse().expect(text)),
    }
}

/// Parses an array such as `0-99` or `0-99%8` into its tasks and its limit of concurrent tasks.
pub(crate) fn parse_array(text: &str) -> (TaskRange, Option<u32>) {
    let (range, running_max) = match text.split_once('%') {
        Some((range, running_max)) => (range, Some(running_max.parse().expect(text))),
        None => (text, None),
    };
    let (first, last) = range.split_once('-').expect("a range of tasks");
    let first: u32 = first.parse().expect(text);
    let last: u32 = last.parse().expect(text);
    (TaskRange::between(first, last + 1), running_max)
}

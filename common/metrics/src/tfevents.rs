//! Reads and writes the scalars of TensorBoard event files.
//!
//! A file is a sequence of TFRecords. Each has a length, the length's checksum, an `Event`, and the
//! event's checksum. The messages below have only the fields of TensorFlow's `event.proto`,
//! `summary.proto` and `tensor.proto` that this module needs.

use crate::limits::{SERIES_MAX, TENSORBOARD_EVENT_BYTES_MAX};
use crate::report::Report;
use prost::Message;
use std::collections::BTreeSet;

/// The size of a record's header: an 8-byte length, and the checksum of that length.
const HEADER_BYTES: usize = 12;
const CHECKSUM_BYTES: usize = 4;
// Values of TensorFlow's `DataType` enum.
const DT_FLOAT: i32 = 1;
const DT_DOUBLE: i32 = 2;

#[derive(Message)]
struct Event {
    #[prost(double, tag = "1")]
    wall_time: f64,
    #[prost(int64, tag = "2")]
    step: i64,
    #[prost(string, optional, tag = "3")]
    file_version: Option<String>,
    #[prost(message, optional, tag = "5")]
    summary: Option<Summary>,
}

#[derive(Message)]
struct Summary {
    #[prost(message, repeated, tag = "1")]
    values: Vec<Value>,
}

#[derive(Message)]
struct Value {
    #[prost(string, tag = "1")]
    tag: String,
    #[prost(float, optional, tag = "2")]
    simple_value: Option<f32>,
    #[prost(message, optional, tag = "8")]
    tensor: Option<Tensor>,
    #[prost(message, optional, tag = "9")]
    metadata: Option<Metadata>,
}

#[derive(Message)]
struct Metadata {
    #[prost(message, optional, tag = "1")]
    plugin: Option<Plugin>,
}

#[derive(Message)]
struct Plugin {
    #[prost(string, tag = "1")]
    name: String,
}

#[derive(Message)]
struct Tensor {
    #[prost(int32, tag = "1")]
    dtype: i32,
    #[prost(bytes = "vec", tag = "4")]
    content: Vec<u8>,
    #[prost(float, repeated, tag = "5")]
    floats: Vec<f32>,
    #[prost(double, repeated, tag = "6")]
    doubles: Vec<f64>,
}

impl Tensor {
    fn scalar(&self) -> Option<f64> {
        match (self.dtype, &self.floats[..], &self.doubles[..]) {
            (DT_FLOAT, [value], _) => Some((*value).into()),
            (DT_DOUBLE, _, [value]) => Some(*value),
            (DT_FLOAT, ..) => Some(f32::from_le_bytes(self.content[..].try_into().ok()?).into()),
            (DT_DOUBLE, ..) => Some(f64::from_le_bytes(self.content[..].try_into().ok()?)),
            _ => None,
        }
    }
}

/// Parses an event file while it grows.
#[derive(Debug, Default)]
pub struct EventReader {
    buffer: Vec<u8>,
    /// How many of the next input bytes to discard: the rest of a record that was already parsed,
    /// or that is too large to parse.
    bytes_to_skip: u64,
    /// The tags (TensorBoard's metric names) that are known to be scalars. They are remembered
    /// because a writer may name the `scalars` plugin only in the first value of a tag.
    scalar_tags: BTreeSet<String>,
    is_damaged: bool,
}

impl EventReader {
    /// Appends `bytes`, and returns the reports of the events that they complete.
    pub fn push(&mut self, bytes: &[u8]) -> Vec<Report> {
        let mut buffer = std::mem::take(&mut self.buffer);
        let mut reports = Vec::new();
        buffer.extend_from_slice(bytes);
        let mut rest = &buffer[..];
        while !self.is_damaged {
            let skipped_bytes = self.bytes_to_skip.min(rest.len() as u64);
            rest = &rest[skipped_bytes as usize..];
            self.bytes_to_skip -= skipped_bytes;
            let Some((header, body)) = rest.split_at_checked(HEADER_BYTES) else { break };
            let Some(len_field) =
                verify_and_strip_checksum(header).and_then(|bytes| bytes.try_into().ok())
            else {
                self.is_damaged = true;
                reports
                    .push(Report::from_problem("the rest of the file is damaged, and is not read"));
                break;
            };
            let body_len = u64::from_le_bytes(len_field).saturating_add(CHECKSUM_BYTES as u64);
            if body_len <= TENSORBOARD_EVENT_BYTES_MAX {
                let Some(event_with_checksum) = body.get(..body_len as usize) else { break };
                let event = verify_and_strip_checksum(event_with_checksum)
                    .and_then(|data| Event::decode(data).ok());
                reports.push(event.map_or_else(
                    || Report::from_problem("skipped a damaged event"),
                    |event| self.event_to_report(event),
                ));
            }
            rest = body;
            self.bytes_to_skip = body_len;
        }
        if !self.is_damaged {
            self.buffer = rest.to_vec();
        }
        reports
    }

    fn event_to_report(&mut self, event: Event) -> Report {
        let step = event.step.max(0) as u64;
        let wall_ms = (event.wall_time * 1e3) as u64;
        let mut report = Report { step: Some(step), wall_ms: Some(wall_ms), ..Report::default() };
        for Value { tag, simple_value, tensor, metadata } in
            event.summary.unwrap_or_default().values
        {
            let plugin = metadata.and_then(|metadata| metadata.plugin);
            let is_declared_scalar = plugin.is_some_and(|plugin| plugin.name == "scalars");
            if is_declared_scalar && self.scalar_tags.len() < SERIES_MAX {
                self.scalar_tags.insert(tag.clone());
            }
            if simple_value.is_some() || is_declared_scalar || self.scalar_tags.contains(&tag) {
                match simple_value.map(f64::from).or_else(|| tensor?.scalar()) {
                    Some(value) => report.values.push((tag, value)),
                    None => report.problems.push(format!("{tag} is not a 32- or 64-bit float")),
                }
            }
        }
        report
    }
}

/// The first record of an event file.
#[must_use]
pub fn file_header() -> Vec<u8> {
    encode_record(&Event { file_version: Some("brain.Event:2".into()), ..Event::default() })
}

/// Encodes one value as a record. The value is rounded to the 32-bit float that TensorBoard shows.
#[must_use]
pub fn scalar_record(name: &str, step: u64, wall_ms: u64, value: f64) -> Vec<u8> {
    let value = Value { tag: name.into(), simple_value: Some(value as f32), ..Value::default() };
    encode_record(&Event {
        wall_time: wall_ms as f64 / 1e3,
        step: i64::try_from(step).unwrap_or(i64::MAX),
        file_version: None,
        summary: Some(Summary { values: vec![value] }),
    })
}

fn encode_record(event: &Event) -> Vec<u8> {
    let data = event.encode_to_vec();
    let len = (data.len() as u64).to_le_bytes();
    [&len[..], &checksum(&len), &data, &checksum(&data)].concat()
}

/// The masked CRC-32C of the TFRecord format.
fn checksum(data: &[u8]) -> [u8; CHECKSUM_BYTES] {
    crc32c::crc32c(data).rotate_right(15).wrapping_add(0xa282_ead8).to_le_bytes()
}

/// Returns `bytes` without their trailing checksum; `None` if the checksum does not match.
fn verify_and_strip_checksum(bytes: &[u8]) -> Option<&[u8]> {
    let (data, stored_checksum) = bytes.split_last_chunk()?;
    (checksum(data) == *stored_checksum).then_some(data)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record_at_step(step: u64, value: f64) -> Vec<u8> {
        let wall_ms = 0;
        scalar_record("a", step, wall_ms, value)
    }

    /// Parses `file` in chunks. Returns the values, and the number of problems.
    fn read_in_chunks(file: &[u8], chunk_bytes: usize) -> (Vec<f64>, usize) {
        let mut reader = EventReader::default();
        let reports: Vec<Report> =
            file.chunks(chunk_bytes).flat_map(|chunk| reader.push(chunk)).collect();
        let values = reports.iter().flat_map(|report| &report.values).map(|(_, value)| *value);
        (values.collect(), reports.iter().map(|report| report.problems.len()).sum())
    }

    #[test]
    fn any_damage_is_reported_and_gives_no_wrong_value() {
        let file = [file_header(), record_at_step(1, 0.0), record_at_step(2, 2.0)].concat();
        assert_eq!(read_in_chunks(&file, 1), (vec![0.0, 2.0], 0));
        for offset in 0..file.len() {
            let mut damaged = file.clone();
            damaged[offset] ^= 4;
            let (values, problem_count) = read_in_chunks(&damaged, 7);
            assert!(
                problem_count == 1 && values.iter().all(|value| [0.0, 2.0].contains(value)),
                "{offset}"
            );
        }
    }

    #[test]
    fn a_large_event_is_skipped() {
        let large_record =
            scalar_record(&"x".repeat(TENSORBOARD_EVENT_BYTES_MAX as usize), 1, 0, 1.0);
        assert_eq!(
            read_in_chunks(&[large_record, record_at_step(2, 2.0)].concat(), 1 << 20),
            (vec![2.0], 0)
        );
    }
}

//! Reads the results of a task of a map. `python/src/yardwork/_function/_records.py` writes them.

use super::repr;

/// The path of the file among a task's outputs.
pub(crate) const PATH: &str = "map/results";

const VALUE: u8 = 1;
const RAISED: u8 = 2;
const ABORTED: u8 = 3;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Record {
    /// The position of the item among all items of the map.
    pub(crate) position: u64,
    /// The function's value, or its traceback.
    pub(crate) outcome: Result<String, String>,
}

/// The records at the start of a file. A value that is cut off is shown by its size.
pub(crate) fn parse(mut head: &[u8]) -> impl Iterator<Item = Record> {
    std::iter::from_fn(move || {
        let (&kind, rest) = head.split_first()?;
        let (position, rest) = rest.split_first_chunk()?;
        let (size, rest) = rest.split_first_chunk()?;
        let size_bytes = u64::from_le_bytes(*size);
        let parts = size_bytes.try_into().ok().and_then(|len| rest.split_at_checked(len));
        let payload = parts.map(|(payload, _)| payload);
        head = parts.unwrap_or_default().1;
        let outcome = match kind {
            VALUE => Ok(payload.map_or_else(|| repr::describe_size(size_bytes), repr::describe)),
            RAISED | ABORTED => {
                Err(payload.and_then(repr::first_text).unwrap_or("see the task's log".into()))
            }
            _ => return None,
        };
        Some(Record { position: u64::from_le_bytes(*position), outcome })
    })
}

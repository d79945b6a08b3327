//! Reads the results of a task of a map. `python/src/yardwork/_function/_records.py` writes them.

use super::repr;

/// The path of the file among a task's outputs.
pub(crate) const PATH: &str = "map/results";

const VALUE: u8 = 1;
const RAISED: u8 = 2;
const ABORTED: u8 = 3;
const HEADER_BYTES: u64 = 17;

pub(crate) struct Record<'a> {
    /// The position of the item among all items of the map.
    pub(crate) position: u64,
    pub(crate) is_error: bool,
    payload_bytes: u64,
    /// `None` if it is cut off.
    pub(crate) payload: Option<&'a [u8]>,
}

impl Record<'_> {
    /// The size in the file.
    pub(crate) fn size_bytes(&self) -> u64 {
        HEADER_BYTES.saturating_add(self.payload_bytes)
    }

    /// The function's value, or its traceback. A value that is cut off is shown by its size.
    pub(crate) fn outcome(&self) -> Result<String, String> {
        if self.is_error {
            return Err(self
                .payload
                .and_then(repr::first_text)
                .unwrap_or("see the task's log".into()));
        }
        Ok(self.payload.map_or_else(|| repr::describe_size(self.payload_bytes), repr::describe))
    }
}

/// The records in a part of a file that starts with one.
pub(crate) fn parse(mut bytes: &[u8]) -> impl Iterator<Item = Record<'_>> {
    std::iter::from_fn(move || {
        let (&kind, rest) = bytes.split_first()?;
        let (position, rest) = rest.split_first_chunk()?;
        let (size, rest) = rest.split_first_chunk()?;
        let payload_bytes = u64::from_le_bytes(*size);
        let parts = payload_bytes.try_into().ok().and_then(|len| rest.split_at_checked(len));
        bytes = parts.unwrap_or_default().1;
        [VALUE, RAISED, ABORTED].contains(&kind).then(|| Record {
            position: u64::from_le_bytes(*position),
            is_error: kind != VALUE,
            payload_bytes,
            payload: parts.map(|(payload, _)| payload),
        })
    })
}

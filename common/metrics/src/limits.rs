//! The limits of reports and series.

/// Bytes of one report. A longer one is rejected.
pub const REPORT_BYTES_MAX: usize = 16 * 1024;
/// Bytes of a metric's name. A value with a longer name is rejected.
pub const METRIC_NAME_BYTES_MAX: usize = 128;
/// Series of one attempt on one node. Values of further series are rejected.
pub const SERIES_MAX: usize = 1_000;
/// Points of one series. A longer series is downsampled.
pub const SERIES_POINTS_MAX: usize = 4_096;
/// The smallest size to downsample to: first, last, minimum, maximum, and a non-finite value.
pub const SERIES_POINTS_MIN: usize = 5;
/// Points of one attempt on one node. Above it, the longest series are downsampled further.
pub const RECORDING_POINTS_MAX: usize = 65_536;
/// Warnings of one attempt on one node. Further ones are not stored.
pub const WARNINGS_MAX: usize = 8;
/// Bytes of a warning. The rest is cut off.
pub const WARNING_BYTES_MAX: usize = 400;
/// Ranges of batch numbers of a recording. Above it, the oldest gap is treated as filled.
pub const BATCH_RANGES_MAX: usize = 1_024;
/// Python packages that are recorded of a job. Further ones are not compared by `yard diff`.
pub const PACKAGE_NAMES_MAX: usize = 1_000;
/// Bytes of a TensorBoard event. A larger one is an image or a graph, and is skipped.
pub const EVENT_BYTES_MAX: u64 = 4 << 20;
/// Log lines of the Hugging Face Trainer that wait for their step. Older ones get none.
pub const UNPAIRED_LINES_MAX: usize = 65_536;

const _: () = assert!(RECORDING_POINTS_MAX / SERIES_MAX >= SERIES_POINTS_MIN);

//! The limits of metrics. A *report* is one line of values that a job writes, a *series* is the
//! points of one metric, and a *recording* is all series of one attempt on one node.

/// The maximum size of one report. A longer report is rejected.
pub const REPORT_BYTES_MAX: usize = 16 * 1024;
/// The maximum length of a metric's name. A value with a longer name is rejected.
pub const METRIC_NAME_BYTES_MAX: usize = 128;
/// The maximum number of series in a recording. Values of further series are rejected.
pub const SERIES_MAX: usize = 1_000;
/// The maximum number of points in one series. A longer series is downsampled.
pub const SERIES_POINTS_MAX: usize = 4_096;
/// The fewest points to which a series is downsampled: the first point, the last, the minimum, the
/// maximum, and one non-finite value.
pub const SERIES_POINTS_MIN: usize = 5;
/// The maximum number of points in a recording. Above this limit, the longest series are
/// downsampled further.
pub const RECORDING_POINTS_MAX: usize = 65_536;
/// The maximum number of warnings in a recording. Further warnings are dropped.
pub const WARNINGS_MAX: usize = 8;
/// The maximum length of a warning. A longer warning is truncated.
pub const WARNING_BYTES_MAX: usize = 400;
/// Metrics arrive in numbered batches, and a recording stores the numbers that it has received in
/// at most this many ranges. Above this limit, the oldest ranges are joined, so the missing batches
/// between them count as received.
pub const BATCH_RANGES_MAX: usize = 1_024;
/// The maximum number of Python packages that are recorded per job. Further packages are not
/// compared by `yard diff`.
pub const PACKAGE_NAMES_MAX: usize = 1_000;
/// The maximum size of a TensorBoard event. A larger event, such as an image or a graph, is
/// skipped.
pub const TENSORBOARD_EVENT_BYTES_MAX: u64 = 4 << 20;
/// The maximum size of a JSON value in a metrics file. A larger one is read line by line.
pub const FILE_RECORD_BYTES_MAX: usize = 8 << 20;
/// How many values of a metrics file are remembered. Later ones are reported again if the job
/// rewrites the file.
pub const FILE_VALUES_REMEMBERED_MAX: usize = 4 << 20;
/// The maximum number of log lines of the Hugging Face Trainer that wait to be paired with a
/// progress bar update. Above this limit, the oldest lines are reported unpaired.
pub const UNPAIRED_LINES_MAX: usize = 65_536;
/// How many recent steps, and how many recent checkpoints, are kept to measure the duration of a
/// save. A save is not measured if its step has been dropped when its checkpoint is reported.
pub const RECENT_STEPS_MAX: usize = 512;

const _: () = assert!(RECORDING_POINTS_MAX / SERIES_MAX >= SERIES_POINTS_MIN);

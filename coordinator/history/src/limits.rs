//! The limits of the history database.

/// Bytes of one job's metrics. Above it, its oldest series are downsampled further.
pub const JOB_METRIC_BYTES_MAX: u64 = 256 << 20;
/// The default of the same limit for all jobs of one user.
pub const USER_METRIC_BYTES_MAX: u64 = 4 << 30;
/// Bytes after which a page of changes ends.
pub const CHANGE_PAGE_BYTES_MAX: usize = 512 << 10;
/// Records that one transaction deletes for their age.
pub const EXPIRED_RECORDS_MAX: usize = 500;
/// Points after which a page of series ends, and to which a single task is downsampled.
pub const PAGE_POINTS_MAX: usize = 100_000;
/// Values after which a page of latest values ends.
pub const PAGE_VALUES_MAX: usize = 20_000;
/// Rows of a usage report. Further ones are left out, with a warning.
pub const USAGE_REPORT_ROWS_MAX: usize = 50_000;
/// Bytes of a text in an audit record. The rest is cut off.
pub const AUDIT_TEXT_BYTES_MAX: usize = 512;
/// Connections that stay open for later reads.
pub const IDLE_READERS_MAX: usize = 4;
/// Job records and jobs' metrics that one transaction evicts. Later ones continue the work.
pub const EVICTIONS_MAX: usize = 500;
/// Damaged records that are remembered for repair. Further ones are found again by a later scrub.
pub const DAMAGED_RECORDS_MAX: usize = 10_000;
/// Bytes of records that one step of a scrub verifies.
pub const SCRUB_STEP_BYTES_MAX: usize = 4 << 20;

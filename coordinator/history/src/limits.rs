//! The limits of the history database.

/// The default retention period of the history, in days.
pub const DEFAULT_HISTORY_RETENTION_DAYS: u64 = 366;
/// The default size at which the history database evicts metrics and job records.
pub const DEFAULT_HISTORY_BYTES_MAX: u64 = 64 << 30;
/// Free disk space below which the history database evicts instead of growing.
pub const HISTORY_EVICT_BELOW_FREE_BYTES: u64 = 256 << 20;
/// The size to which the history database may grow even when free disk space is below
/// [`HISTORY_EVICT_BELOW_FREE_BYTES`].
pub const HISTORY_GUARANTEED_BYTES: u64 = 16 << 20;
/// Free disk space below which the history database refuses to grow. The cluster refuses new work
/// at a higher threshold, so each accepted change still gets its audit record.
pub const HISTORY_FREE_BYTES_MIN: u64 = 32 << 20;
/// Bytes of records in one batch. The recorder, which derives records from the Raft log, stores a
/// full batch before it derives more.
pub const HISTORY_BATCH_BYTES_MAX: usize = 4 << 20;
/// Log entries whose records form one batch.
pub const HISTORY_BATCH_ENTRIES_MAX: usize = 2_000;
/// Bytes of attempt details in the record of one job. The oldest attempts are left out.
pub const HISTORY_JOB_ATTEMPTS_BYTES_MAX: usize = 256 << 10;
/// Ranges of consecutive tasks with the same result that the history keeps per job.
pub const HISTORY_TASK_RANGES_MAX: usize = 100_000;
/// Bytes of one job's metrics. Above this, the job's oldest recordings are downsampled further.
pub const JOB_METRIC_BYTES_MAX: u64 = 256 << 20;
/// The default quota for the metrics of all jobs of one user, in bytes.
pub const DEFAULT_USER_METRIC_BYTES_MAX: u64 = 4 << 30;
/// Bytes of records in one page of changes that is sent to another coordinator or a backup. A page
/// may exceed this by part of its last record.
pub const CHANGE_PAGE_BYTES_MAX: usize = 512 << 10;
/// Expired records that one transaction deletes.
pub const EXPIRED_RECORDS_PER_TRANSACTION_MAX: usize = 500;
/// Points in one page of metric series. A page may exceed this by the points of its last task. A
/// single task with more points is downsampled to this.
pub const PAGE_POINTS_MAX: usize = 100_000;
/// Values in one page of latest metric values. A page may exceed this by the values of its last
/// task.
pub const PAGE_VALUES_MAX: usize = 20_000;
/// Rows of a usage report. Further rows are omitted, with a warning. A request that lists more days
/// than this is rejected.
pub const USAGE_REPORT_ROWS_MAX: usize = 50_000;
/// Bytes of each date in the request for a usage report. A longer date is rejected.
pub const USAGE_DATE_BYTES_MAX: usize = 32;
/// Entries (`UsageLine`) in the goodput record of one job. Each has the time spent in each phase,
/// for one period, pool and GPU model. Above this limit, the entries for the same day, pool and GPU
/// model become one. Reports then assume that its times are spread evenly over its period.
pub const GOODPUT_LINES_MAX: usize = 256;
/// Bytes of one text field in an audit record. Longer text is truncated.
pub const AUDIT_TEXT_BYTES_MAX: usize = 512;
/// Idle SQLite connections that stay open for later reads.
pub const IDLE_READERS_MAX: usize = 4;
/// Evictions in one transaction; each evicts one job's record or metrics. Later transactions evict
/// the rest.
pub const EVICTIONS_PER_TRANSACTION_MAX: usize = 500;
/// Damaged records that are remembered until they are replaced. Those beyond this limit are found
/// again by a later scrub (background verification).
pub const DAMAGED_RECORDS_MAX: usize = 10_000;
/// Bytes of records that one step of the background scrub verifies.
pub const SCRUB_STEP_BYTES_MAX: usize = 4 << 20;
/// Tasks of an array whose goodput is measured: the first ones that ran long enough to have system
/// metrics.
pub const GOODPUT_TASKS_MAX: usize = 256;
/// Attempts of one job whose goodput is measured. The time of older ones is unknown.
pub const GOODPUT_ATTEMPTS_MAX: usize = 2_000;
/// Attempts whose goodput one usage report measures, in all unfinished jobs together. Further jobs
/// are left out, with a warning.
pub const GOODPUT_UNFINISHED_JOB_ATTEMPTS_MAX: usize = 10_000;

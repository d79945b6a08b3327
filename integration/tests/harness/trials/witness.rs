//! Reads the timestamps that the ranks of `yard-witness` write. That test program imitates a
//! training job. The timestamps show when each rank ran, independently of what the cluster reports.

use crate::world::yard::built_binary;
use crate::world::{await_some, create_private_dir};
use rustix::time::{ClockId, clock_gettime};
use std::fs::{self, File};
use std::io::Read;
use std::path::PathBuf;

/// Reads the monotonic clock, which `yard-witness` also uses for its timestamps, in milliseconds.
pub fn now_ms() -> f64 {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec as f64 * 1e3 + now.tv_nsec as f64 / 1e6
}

/// The values that one rank of one attempt has recorded so far.
#[derive(Clone, Debug, PartialEq)]
pub struct RankRecord {
    pub attempt: u32,
    pub rank: u32,
    /// The number in the name of the rank's node: 2 for `n2`.
    pub host: u8,
    pub started_at_ms: f64,
    pub last_seen_at_ms: f64,
    /// The longest time between two consecutive timestamps.
    pub pause_ms_max: f64,
    /// The training step from which the rank resumed, or 0.
    pub resumed_step: u64,
    /// The latest training step.
    pub last_step: u64,
    /// The training step of the last checkpoint that the rank saved.
    pub saved_step: u64,
    pub is_alive: bool,
}

/// Returns how long a rank of the old attempt still ran after the first rank of the new one
/// started.
pub fn overlap_ms(old_ranks: &[RankRecord], new_ranks: &[RankRecord]) -> f64 {
    let old_ended_at_ms =
        old_ranks.iter().map(|record| record.last_seen_at_ms).fold(f64::MIN, f64::max);
    let new_started_at_ms =
        new_ranks.iter().map(|record| record.started_at_ms).fold(f64::MAX, f64::min);
    (old_ended_at_ms - new_started_at_ms).max(0.0)
}

/// Observes and controls the ranks of `yard-witness`, through the files in their directory.
pub struct Witness {
    directory: PathBuf,
}

impl Witness {
    pub fn new(directory: PathBuf) -> Witness {
        create_private_dir(&directory);
        Witness { directory }
    }

    /// Returns the command line that a job must run.
    pub fn command_line(&self) -> [String; 2] {
        let program = built_binary("yard-witness");
        [&program, &self.directory].map(|path| path.display().to_string())
    }

    /// Returns the records of all ranks that a job ever had, sorted by attempt and rank.
    pub fn all_ranks(&self, job: u64) -> Vec<RankRecord> {
        let files = fs::read_dir(&self.directory).expect("the directory exists").flatten();
        let names = files.filter_map(|file| file.file_name().into_string().ok());
        let mut records: Vec<RankRecord> =
            names.filter_map(|name| self.read_record(job, &name)).collect();
        records.sort_by_key(|record| (record.attempt, record.rank));
        records
    }

    /// Reads the record in the file `name`, which has the form `JOB.ATTEMPT.RANK.NODE.START_US`.
    /// Returns `None` if the file is not a complete record of `job`.
    fn read_record(&self, job: u64, name: &str) -> Option<RankRecord> {
        let parts: Vec<&str> = name.strip_prefix(&format!("{job}."))?.split('.').collect();
        let [attempt, rank, node, started_at_us] = parts[..] else { return None };
        let mut file = File::open(self.directory.join(name)).ok()?;
        // A running rank holds the lock. Test it before reading, so that a dead rank's timestamp is
        // final.
        let is_alive = file.try_lock_shared().is_err();
        let started_at_ms = started_at_us.parse::<f64>().ok()? / 1e3;
        let mut bytes = [[0; 8]; 5];
        file.read_exact(bytes.as_flattened_mut()).ok()?;
        let [last_seen_at_us, pause_us_max, resumed_step, last_step, saved_step] =
            bytes.map(u64::from_le_bytes);
        let last_seen_at_ms = last_seen_at_us as f64 / 1e3;
        let pause_ms_max = pause_us_max as f64 / 1e3;
        let attempt = attempt.parse().ok()?;
        let rank = rank.parse().ok()?;
        let host = node.strip_prefix('n')?.parse().ok()?;
        Some(RankRecord {
            attempt,
            rank,
            host,
            started_at_ms,
            last_seen_at_ms,
            pause_ms_max,
            resumed_step,
            last_step,
            saved_step,
            is_alive,
        })
    }

    /// Returns the records of one attempt's ranks.
    pub fn attempt_ranks(&self, job: u64, attempt: u32) -> Vec<RankRecord> {
        self.all_ranks(job).into_iter().filter(|record| record.attempt == attempt).collect()
    }

    /// Waits until `rank_count` ranks of an attempt later than `attempt` have started, and returns
    /// them. They need not belong to the very next attempt, because that one may have been placed
    /// on a host whose failure was not yet detected.
    pub fn await_later_attempt(
        &self,
        job: u64,
        attempt: u32,
        rank_count: usize,
    ) -> Vec<RankRecord> {
        await_some(&format!("job {job} runs {rank_count} ranks after attempt {attempt}"), || {
            let latest_attempt = self.all_ranks(job).last()?.attempt;
            let records = self.attempt_ranks(job, latest_attempt);
            (latest_attempt > attempt && records.len() >= rank_count).then_some(records)
        })
    }

    /// Waits until no rank of an attempt is alive, and returns their records.
    pub fn await_end(&self, job: u64, attempt: u32) -> Vec<RankRecord> {
        await_some(&format!("attempt {attempt} of job {job} has ended"), || {
            Some(self.attempt_ranks(job, attempt))
                .filter(|records| records.iter().all(|record| !record.is_alive))
        })
    }

    /// Makes an attempt save a checkpoint, and waits until its node has accepted the report.
    /// Returns the checkpoint's step.
    pub fn save_checkpoint(&self, job: u64, attempt: u32) -> u64 {
        let saved_step = || self.attempt_ranks(job, attempt)[0].saved_step;
        let previous_step = saved_step();
        self.send_instruction(job, attempt, "save");
        let description = format!("attempt {attempt} of job {job} has saved a checkpoint");
        await_some(&description, || Some(saved_step()).filter(|step| *step > previous_step))
    }

    /// Sends an instruction to the ranks of an attempt: `save` or `exit CODE`. They read it from
    /// the file `JOB.ATTEMPT.order`.
    pub fn send_instruction(&self, job: u64, attempt: u32, instruction: &str) {
        let temporary_file = self.directory.join("instruction.tmp");
        fs::write(&temporary_file, instruction).expect("a file can be written");
        fs::rename(temporary_file, self.directory.join(format!("{job}.{attempt}.order")))
            .expect("the path exists");
    }
}

//! A program that fault tests submit as a job, and that records the times at which it is running.
//! Every millisecond, each rank writes a timestamp to its own file in the given directory. Only the
//! test reads these files, not the cluster. All hosts of a test share one monotonic clock, so the
//! timestamps show which ranks ran when, and whether two attempts overlapped.
//!
//! The file is named `JOB.ATTEMPT.RANK.NODE.START_TIME`, and is locked while the process is alive.
//! It holds five little-endian `u64` values: the latest timestamp and the longest pause between two
//! timestamps, in microseconds; then the initial step, the latest step, and the last saved step.
//!
//! The program counts steps like a training job, and rank 0 saves a checkpoint on request. A test
//! controls the program by writing `save` or `exit CODE` to the control file, `JOB.ATTEMPT.order`
//! in the same directory.
#![forbid(unsafe_code)]

use rustix::time::{ClockId, clock_gettime};
use std::error::Error;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const TIMESTAMP_INTERVAL: Duration = Duration::from_millis(1);
const STEP_DURATION: Duration = Duration::from_millis(100);
// Byte offsets of the values in the file.
const LATEST_TIMESTAMP_OFFSET: u64 = 0;
const LATEST_STEP_OFFSET: u64 = 24;
const SAVED_STEP_OFFSET: u64 = 32;

type AnyError = Box<dyn Error>;

fn main() -> Result<(), AnyError> {
    let started_at_us = now_us();
    let directory =
        PathBuf::from(std::env::args_os().nth(1).ok_or("usage: yard-witness DIRECTORY")?);
    let job_and_attempt =
        format!("{}.{}", required_env_var("YARD_JOB_ID")?, required_env_var("YARD_ATTEMPT")?);
    let rank = required_env_var("YARD_RANK")?;
    let node = required_env_var("YARD_NODE_NAME")?;
    let initial_step: u64 = match required_env_var("YARD_RESUME_FROM")?.as_str() {
        "" => 0,
        path => fs::read_to_string(path)?.parse()?,
    };
    // The file gets its final name last, so that a reader always finds it complete and locked.
    let file_name = format!("{job_and_attempt}.{rank}.{node}.{started_at_us}");
    let temp_path = directory.join(format!("part-{file_name}"));
    let file = File::create(&temp_path)?;
    file.lock()?;
    let initial_values = [started_at_us, 0, initial_step, initial_step, 0];
    file.write_all_at(&initial_values.map(u64::to_le_bytes).concat(), LATEST_TIMESTAMP_OFFSET)?;
    fs::rename(temp_path, directory.join(file_name))?;
    let timestamp_file = file.try_clone()?;
    std::thread::spawn(move || {
        eprintln!("cannot write timestamps: {}", write_timestamps(&timestamp_file, started_at_us));
        std::process::exit(1);
    });
    let is_first_rank = rank == "0";
    run_steps(
        &file,
        initial_step,
        is_first_rank,
        &directory.join(format!("{job_and_attempt}.order")),
    )
}

fn required_env_var(name: &str) -> Result<String, AnyError> {
    let missing_error = |_| format!("{name} is not set: run it as a job with checkpoints");
    Ok(std::env::var(name).map_err(missing_error)?)
}

fn now_us() -> u64 {
    let now = clock_gettime(ClockId::Monotonic);
    (now.tv_sec * 1_000_000 + now.tv_nsec / 1_000).cast_unsigned()
}

/// Writes timestamps until a write fails, and returns that error.
fn write_timestamps(file: &File, started_at_us: u64) -> std::io::Error {
    let mut previous_us = started_at_us;
    let mut longest_pause_us = 0;
    loop {
        let now_us = now_us();
        longest_pause_us = longest_pause_us.max(now_us - previous_us);
        previous_us = now_us;
        // A single write updates the latest timestamp and the longest pause, which follows it.
        let packed = u128::from(longest_pause_us) << 64 | u128::from(now_us);
        if let Err(error) = file.write_all_at(&packed.to_le_bytes(), LATEST_TIMESTAMP_OFFSET) {
            return error;
        }
        std::thread::sleep(TIMESTAMP_INTERVAL);
    }
}

fn run_steps(
    file: &File,
    mut step: u64,
    should_save_checkpoints: bool,
    control_file: &Path,
) -> Result<(), AnyError> {
    let request_file = PathBuf::from(required_env_var("YARD_CHECKPOINT_REQUEST")?);
    loop {
        std::thread::sleep(STEP_DURATION);
        step += 1;
        file.write_all_at(&step.to_le_bytes(), LATEST_STEP_OFFSET)?;
        let instruction = fs::read_to_string(control_file).unwrap_or_default();
        if let Some(code) = instruction.strip_prefix("exit ") {
            std::process::exit(code.parse()?);
        }
        let is_save_instructed = should_save_checkpoints
            && instruction == "save"
            && fs::remove_file(control_file).is_ok();
        let is_save_due = is_save_instructed || (should_save_checkpoints && request_file.exists());
        if is_save_due && save_checkpoint(step)? {
            file.write_all_at(&step.to_le_bytes(), SAVED_STEP_OFFSET)?;
        }
    }
}

/// Saves a checkpoint and reports it. Returns whether the node accepted the report.
fn save_checkpoint(step: u64) -> Result<bool, AnyError> {
    let step = step.to_string();
    let directory = required_env_var("YARD_CHECKPOINT_DIR")?;
    let path = format!("{directory}/step-{step}");
    fs::write(&path, &step)?;
    let report_args = ["report", "--checkpoint", &path, "--step", &step];
    Ok(Command::new("yard").args(report_args).status()?.success())
}

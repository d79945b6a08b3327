//! Monitors free disk space. Before the node reports a shortage, it removes the logs of finished
//! jobs, oldest first. Outputs are never removed for this: if they fill the disk, the node stops
//! accepting work.

use super::{SessionState, health};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior, interval};
use yard_agent_base::disk::detect_shortage;
use yard_agent_base::logs::Retention;
use yard_agent_base::paths::Paths;
use yard_common::condition::ConditionKind;
use yard_common::id::JobId;
use yard_common::limits::DISK_RESERVE_PERCENT;
use yard_runtime::reserved_space;
use yard_runtime::shutdown::CancellationToken;

/// How often free space is checked. A job that hits a full disk between two checks fails, and is
/// retried on another node.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum interval between cleanups, each of which scans all logs.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(10);

/// Checks free space until `stop` is cancelled.
pub(crate) async fn run(session: Arc<SessionState>, stop: CancellationToken) {
    let mut ticks = interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last_cleanup = None;
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            _ = ticks.tick() => {}
        }
        let paths = session.paths.clone();
        let agent_dir = session.node_files.directory().to_path_buf();
        let mut cleanup = last_cleanup.take();
        let check_disk = move || {
            let shortage_message = reclaim_space(&paths, &mut cleanup);
            // Refill the files that reserve space for the agent, even on a nearly full disk, where
            // they are needed most. A failure is retried at the next check.
            let _ = reserved_space::refill_spare_files(&agent_dir);
            (shortage_message, cleanup)
        };
        match tokio::task::spawn_blocking(check_disk).await {
            Ok((shortage_message, cleanup)) => {
                last_cleanup = cleanup;
                health::set_health_problem(
                    &session.health_problems,
                    ConditionKind::DiskPressure,
                    shortage_message,
                );
            }
            Err(error) => tracing::error!(%error, "cannot check free disk space"),
        }
    }
}

/// The last removal of old logs.
struct Cleanup {
    finished_at: Instant,
    /// Advice for users on how to free more space, as a suffix for the message about the shortage.
    advice: String,
}

/// Removes old logs if space is short, at most once per `CLEANUP_INTERVAL`. Describes the shortage
/// that remains; `None` if there is enough space.
fn reclaim_space(paths: &Paths, last_cleanup: &mut Option<Cleanup>) -> Option<String> {
    let root = paths.root();
    detect_shortage(root)?;
    if last_cleanup.as_ref().is_none_or(|cleanup| cleanup.finished_at.elapsed() >= CLEANUP_INTERVAL)
    {
        let retention = Retention::new(paths);
        match retention.remove_oldest_if_low_on_space() {
            Ok(freed) if freed.attempt_count > 0 => {
                let attempt_count = freed.attempt_count;
                let bytes = freed.bytes;
                tracing::warn!(
                    attempts = attempt_count,
                    bytes,
                    "the disk is nearly full; old logs were removed"
                );
            }
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, "the disk is nearly full; cannot remove old logs"),
        }
        *last_cleanup = Some(Cleanup {
            finished_at: Instant::now(),
            advice: cleanup_advice(&retention.output_bytes_by_job()),
        });
    }
    let shortage = detect_shortage(root)?;
    let directory = root.display();
    let advice = last_cleanup.as_ref().map_or("", |cleanup| &cleanup.advice);
    Some(format!(
        "less than {DISK_RESERVE_PERCENT} % of the {shortage} of {directory} are free{advice}"
    ))
}

/// Advises users how to free the space that outputs take. The text is empty, or starts with `; `.
/// `output_bytes_by_job` is sorted largest first.
fn cleanup_advice(output_bytes_by_job: &[(JobId, u64)]) -> String {
    if output_bytes_by_job.is_empty() {
        return String::new();
    }
    let total_bytes =
        output_bytes_by_job.iter().map(|(_, bytes)| *bytes).fold(0, u64::saturating_add);
    let total_mib = total_bytes.div_ceil(1 << 20);
    let largest_jobs: Vec<String> =
        output_bytes_by_job.iter().take(3).map(|(job, _)| job.to_string()).collect();
    let largest_jobs = largest_jobs.join(" ");
    format!(
        "; outputs of finished jobs take {total_mib} MiB: download the largest, then yard rm \
         {largest_jobs}"
    )
}

// The suffix `_as_root` marks a test that must run as root, here to mount a tmpfs.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::SetupState;
    use nix::mount::{MntFlags, MsFlags, mount, umount2};
    use std::fs::File;
    use std::io::Write;
    use std::path::Path;
    use yard_agent_base::disk::Shortage;
    use yard_agent_base::node_files::NodeFiles;
    use yard_common::id::AttemptNumber;
    use yard_common::limits::{
        SETUP_SCRIPT_BYTES_MAX, SETUP_VARIABLE_BYTES_MAX, SETUP_VARIABLES_MAX,
    };
    use yard_core::command::PoolSetupScript;

    /// A tmpfs with 32 MiB and 1,000 inodes, which is unmounted on drop.
    struct SmallDisk<'a>(&'a Path);

    impl<'a> SmallDisk<'a> {
        fn mount(mount_point: &'a Path) -> SmallDisk<'a> {
            let options = Some("size=32m,nr_inodes=1000");
            mount(Some("tmpfs"), mount_point, Some("tmpfs"), MsFlags::empty(), options).unwrap();
            SmallDisk(mount_point)
        }
    }

    impl Drop for SmallDisk<'_> {
        fn drop(&mut self) {
            let _ = umount2(self.0, MntFlags::MNT_DETACH);
        }
    }

    #[yard_test::needs("root")]
    #[test]
    fn old_logs_are_removed_before_a_shortage_is_reported_as_root() {
        assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
        let temp = tempfile::tempdir().unwrap();
        let _disk = SmallDisk::mount(temp.path());
        let paths = Paths::new(temp.path());
        let write_mib = |name: &str, mib: usize| {
            std::fs::write(temp.path().join(name), vec![1; mib << 20]).unwrap();
        };
        assert_eq!(reclaim_space(&paths, &mut None), None);
        let log_dir = paths.attempt_logs(JobId(8), 0, AttemptNumber(1));
        std::fs::create_dir_all(&log_dir).unwrap();
        std::fs::write(log_dir.join("0.out"), vec![b'x'; 8 << 20]).unwrap();
        write_mib("other-data", 23);
        assert_eq!(detect_shortage(temp.path()), Some(Shortage::Bytes));
        assert_eq!(reclaim_space(&paths, &mut None), None, "the cleanup frees enough space");
        assert!(!log_dir.exists());
        write_mib("more-data", 8);
        let message = reclaim_space(&paths, &mut None).unwrap();
        assert!(message.starts_with("less than 5 % of the bytes of "), "{message}");
    }

    #[yard_test::needs("root")]
    #[test]
    fn a_full_disk_keeps_outputs_and_reports_how_to_free_space_as_root() {
        assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
        let temp = tempfile::tempdir().unwrap();
        let _disk = SmallDisk::mount(temp.path());
        let paths = Paths::new(temp.path());
        let model = paths.outputs(JobId(8), 0, AttemptNumber(1)).join("model/w");
        std::fs::create_dir_all(model.parent().unwrap()).unwrap();
        std::fs::write(&model, vec![b'x'; 8 << 20]).unwrap();
        std::fs::write(temp.path().join("dataset"), vec![1; 23 << 20]).unwrap();
        let message = reclaim_space(&paths, &mut None).unwrap();
        assert!(message.ends_with("take 8 MiB: download the largest, then yard rm 8"), "{message}");
        assert!(model.exists());
    }

    #[yard_test::needs("root")]
    #[test]
    fn an_inode_shortage_removes_the_oldest_logs_as_root() {
        assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
        let temp = tempfile::tempdir().unwrap();
        let _disk = SmallDisk::mount(temp.path());
        let paths = Paths::new(temp.path());
        let mut oldest_log_dir = None;
        for job in 0.. {
            let log_dir = paths.attempt_logs(JobId(job), 0, AttemptNumber(1));
            let create_result = yard_agent_base::own_files::create_directory(&log_dir, 0o711)
                .and_then(|()| std::fs::write(log_dir.join("0.out"), "1"));
            oldest_log_dir.get_or_insert(log_dir);
            if create_result.is_err() {
                break;
            }
        }
        assert_eq!(detect_shortage(temp.path()), Some(Shortage::Inodes));
        assert_eq!(reclaim_space(&paths, &mut None), None, "the cleanup frees enough inodes");
        let oldest_log_dir = oldest_log_dir.unwrap();
        assert!(!oldest_log_dir.parent().unwrap().exists(), "an empty job directory is removed");
        let remaining_job_count = std::fs::read_dir(paths.logs_root()).unwrap().count();
        assert!(
            remaining_job_count > 200,
            "too many logs were removed: {remaining_job_count} remain"
        );
    }

    #[yard_test::needs("root")]
    #[test]
    fn reserved_space_holds_the_largest_setup_state_on_a_full_disk_as_root() {
        assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
        let temp = tempfile::tempdir().unwrap();
        let _disk = SmallDisk::mount(temp.path());
        let node_files = NodeFiles::create(&temp.path().join("agent")).unwrap();
        // Besides the setup state, the file with the number of the last requested health check must
        // stay writable.
        node_files.save_requested_check_number(0).unwrap();
        SetupState::default().save(&node_files).unwrap();
        reserved_space::refill_spare_files(node_files.directory()).unwrap();
        let mut filler = File::create(temp.path().join("filler")).unwrap();
        while filler.write_all(&[0; 4_096]).is_ok() {}
        for check_number in 1..20 {
            node_files.save_requested_check_number(check_number).unwrap();
        }
        let name_len = 9;
        let variable_name = |index| format!("{index:0>name_len$}");
        let value = "x".repeat(SETUP_VARIABLE_BYTES_MAX - name_len);
        let variables =
            (0..SETUP_VARIABLES_MAX).map(|index| (variable_name(index), value.clone())).collect();
        let script = "x".repeat(SETUP_SCRIPT_BYTES_MAX);
        let mut setup_state = SetupState::default();
        setup_state.desired.setup = Some(PoolSetupScript { script, variables, timeout_ms: 1 });
        for run_number in 1..20 {
            setup_state.last_run_number = run_number;
            setup_state.save(&node_files).unwrap();
            assert_eq!(SetupState::load(&node_files).unwrap(), setup_state);
            node_files.save_requested_check_number(run_number).unwrap();
        }
    }
}

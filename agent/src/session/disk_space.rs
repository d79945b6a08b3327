//! Disk space for jobs. Before the node reports a shortage, it removes the logs of jobs that have
//! ended, the oldest first. It does not remove outputs: it stops taking work instead.

use super::{Shared, health};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior, interval};
use yard_agent_base::disk::shortage;
use yard_agent_base::logs::Retention;
use yard_agent_base::paths::Paths;
use yard_common::condition::ConditionKind;
use yard_common::id::JobId;
use yard_common::limits::DISK_RESERVE_PERCENT;
use yard_runtime::reserved_space;
use yard_runtime::shutdown::CancellationToken;

/// Between two looks. Whatever comes to a full disk meanwhile fails there, and is tried elsewhere.
const LOOK: Duration = Duration::from_secs(1);
/// Between two tries to make room, which look at all output that is there.
const CLEAR: Duration = Duration::from_secs(10);

/// Looks until it is stopped.
pub(crate) async fn watch(shared: Arc<Shared>, stop: CancellationToken) {
    let mut looks = interval(LOOK);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut cleared = None;
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            _ = looks.tick() => {}
        }
        let (paths, own) = (shared.paths.clone(), shared.node_files.folder().to_path_buf());
        let mut last = cleared.take();
        let look = move || {
            let why = is_short(&paths, &mut last);
            // Also of a disk that is nearly full: that is when it will be needed. What is missing
            // now is made with one of the next looks.
            let _ = reserved_space::keep(&own);
            (why, last)
        };
        match tokio::task::spawn_blocking(look).await {
            Ok((why, at)) => {
                cleared = at;
                health::set_finding(&shared.findings, ConditionKind::DiskPressure, why);
            }
            Err(error) => tracing::error!(%error, "cannot check free disk space"),
        }
    }
}

/// The last try to free space: when it was, and the advice for users that it left.
type Cleared = Option<(Instant, String)>;

/// Describes the shortage that remains after old logs are removed; none: there is enough space.
fn is_short(paths: &Paths, cleared: &mut Cleared) -> Option<String> {
    let root = paths.root();
    shortage(root)?;
    if cleared.as_ref().is_none_or(|(at, _)| at.elapsed() >= CLEAR) {
        let retention = Retention::new(paths);
        match retention.by_share() {
            Ok(freed) if freed.attempts > 0 => {
                let (attempts, bytes) = (freed.attempts, freed.bytes);
                tracing::warn!(attempts, bytes, "the disk is nearly full; old logs were removed");
            }
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, "the disk is nearly full; cannot remove old logs"),
        }
        *cleared = Some((Instant::now(), advice(&retention.jobs_with_outputs())));
    }
    let (shortage, at) = (shortage(root)?, root.display());
    let advice = cleared.as_ref().map_or("", |(_, advice)| advice);
    Some(format!("less than {DISK_RESERVE_PERCENT} % of the {shortage} of {at} are free{advice}"))
}

/// Says how users can free the space that outputs take. The largest jobs come first.
fn advice(jobs: &[(JobId, u64)]) -> String {
    if jobs.is_empty() {
        return String::new();
    }
    let mib = jobs.iter().map(|(_, bytes)| *bytes).fold(0, u64::saturating_add).div_ceil(1 << 20);
    let largest: Vec<String> = jobs.iter().take(3).map(|(job, _)| job.to_string()).collect();
    let largest = largest.join(" ");
    format!(
        "; outputs of finished jobs take {mib} MiB: download the largest, then yard rm \
         {largest}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::SetupFile;
    use nix::mount::{MntFlags, MsFlags, mount, umount2};
    use std::fs::File;
    use std::io::Write;
    use std::path::Path;
    use yard_agent_base::disk::Shortage;
    use yard_agent_base::node_files::NodeFiles;
    use yard_common::id::AttemptNumber;
    use yard_common::limits::{SETUP_BYTES_MAX, SETUP_VARIABLE_BYTES_MAX, SETUP_VARIABLES_MAX};
    use yard_core::command::Setup;

    /// A small disk.
    struct Disk<'a>(&'a Path);

    impl<'a> Disk<'a> {
        fn mount(at: &'a Path) -> Disk<'a> {
            let size = Some("size=32m,nr_inodes=1000");
            mount(Some("tmpfs"), at, Some("tmpfs"), MsFlags::empty(), size).unwrap();
            Disk(at)
        }
    }

    impl Drop for Disk<'_> {
        fn drop(&mut self) {
            let _ = umount2(self.0, MntFlags::MNT_DETACH);
        }
    }

    #[test]
    fn output_of_ended_jobs_goes_before_anything_is_said_as_root() {
        assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
        let folder = tempfile::tempdir().unwrap();
        let _disk = Disk::mount(folder.path());
        let paths = Paths::new(folder.path());
        let fill = |name: &str, mib: usize| {
            std::fs::write(folder.path().join(name), vec![1; mib << 20]).unwrap();
        };
        assert_eq!(is_short(&paths, &mut None), None);
        let output = paths.attempt_logs(JobId(8), 0, AttemptNumber(1));
        std::fs::create_dir_all(&output).unwrap();
        std::fs::write(output.join("0.out"), vec![b'x'; 8 << 20]).unwrap();
        fill("others", 23);
        assert_eq!(shortage(folder.path()), Some(Shortage::Bytes));
        assert_eq!(is_short(&paths, &mut None), None, "there is room after that");
        assert!(!output.exists());
        fill("more", 8);
        let why = is_short(&paths, &mut None).unwrap();
        assert!(why.starts_with("less than 5 % of the bytes of "), "{why}");
    }

    #[test]
    fn a_full_disk_keeps_outputs_and_says_how_to_free_space_as_root() {
        assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
        let folder = tempfile::tempdir().unwrap();
        let _disk = Disk::mount(folder.path());
        let paths = Paths::new(folder.path());
        let model = paths.outputs(JobId(8), 0, AttemptNumber(1)).join("model/w");
        std::fs::create_dir_all(model.parent().unwrap()).unwrap();
        std::fs::write(&model, vec![b'x'; 8 << 20]).unwrap();
        std::fs::write(folder.path().join("dataset"), vec![1; 23 << 20]).unwrap();
        let why = is_short(&paths, &mut None).unwrap();
        assert!(why.ends_with("take 8 MiB: download the largest, then yard rm 8"), "{why}");
        assert!(model.exists());
    }

    #[test]
    fn many_tiny_outputs_make_room_for_others_as_root() {
        assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
        let folder = tempfile::tempdir().unwrap();
        let _disk = Disk::mount(folder.path());
        let paths = Paths::new(folder.path());
        let mut oldest = None;
        for job in 0.. {
            let output = paths.attempt_logs(JobId(job), 0, AttemptNumber(1));
            let made = std::fs::create_dir_all(&output)
                .and_then(|()| std::fs::write(output.join("0.out"), "1"));
            oldest.get_or_insert(output);
            if made.is_err() {
                break;
            }
        }
        assert_eq!(shortage(folder.path()), Some(Shortage::Inodes));
        assert_eq!(is_short(&paths, &mut None), None, "there is room after that");
        let oldest = oldest.unwrap();
        assert!(!oldest.parent().unwrap().exists(), "nothing is left of a job without output");
        let left = std::fs::read_dir(paths.logs()).unwrap().count();
        assert!(left > 200, "no more went than had to: {left} are left");
    }

    #[test]
    fn a_full_disk_keeps_the_largest_setup_after_all_that_is_small_as_root() {
        assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
        let folder = tempfile::tempdir().unwrap();
        let _disk = Disk::mount(folder.path());
        let node_files = NodeFiles::create(&folder.path().join("agent")).unwrap();
        node_files.save_asked(0).unwrap();
        SetupFile::default().save(&node_files).unwrap();
        reserved_space::keep(node_files.folder()).unwrap();
        let mut filler = File::create(folder.path().join("filler")).unwrap();
        while filler.write_all(&[0; 4_096]).is_ok() {}
        for check in 1..20 {
            node_files.save_asked(check).unwrap();
        }
        let name = |nth| format!("{nth:0>9}");
        let value = "x".repeat(SETUP_VARIABLE_BYTES_MAX - 9);
        let variables = (0..SETUP_VARIABLES_MAX).map(|nth| (name(nth), value.clone())).collect();
        let command = "x".repeat(SETUP_BYTES_MAX);
        let mut file = SetupFile::default();
        file.wanted.setup = Some(Setup { command, variables, timeout_ms: 1 });
        for runs in 1..20 {
            file.runs = runs;
            file.save(&node_files).unwrap();
            assert_eq!(SetupFile::load(&node_files).unwrap(), file);
            node_files.save_asked(runs).unwrap();
        }
    }
}

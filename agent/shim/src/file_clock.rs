//! The clock from which a file system takes timestamps. It advances only every few milliseconds, so
//! two changes of a file can have the same ctime.

use rustix::fs::{Timespec, Timestamps, UTIME_NOW, fstat, futimens};
use std::os::fd::BorrowedFd;
use std::time::Duration;

/// The maximum number of times that the clock is polled, one millisecond apart. The longest kernel
/// tick is 10 ms.
const POLLS_MAX: u32 = 12;

/// Sleeps until the clock has advanced, and returns whether it did. If so, every change after the
/// call has a newer ctime than every change before it. The clock is read by touching `file`, which
/// then has the new time.
pub(crate) fn wait_for_tick(file: BorrowedFd<'_>) -> bool {
    let touch = || {
        let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
        futimens(file, &Timestamps { last_access: now, last_modification: now }).ok()?;
        fstat(file).ok().map(|stat| (stat.st_ctime, stat.st_ctime_nsec))
    };
    let Some(first_ctime) = touch() else { return false };
    (0..POLLS_MAX).any(|_| {
        std::thread::sleep(Duration::from_millis(1));
        touch().is_some_and(|ctime| ctime > first_ctime)
    })
}

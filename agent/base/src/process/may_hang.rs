//! Reads that may hang because the kernel serves them from another process's memory, such as reads
//! of `/proc/PID/environ`.
//!
//! Such a read waits for the process's memory lock. A process that maps a file on an unresponsive
//! network file system holds that lock indefinitely, and blocks all readers, including `ps`. So
//! reads run on a separate thread, which is abandoned if one hangs. The process is then skipped
//! until that read returns. Shims must not use this module, since they are single-threaded.

use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::thread::Builder;
use std::time::Duration;

/// How long a read may take. This exceeds `super::EXEC_TIMEOUT`, the time for which a read may wait
/// for a process to finish an `exec`.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// The most threads that may hang. At this limit, no more reads are started.
const HANGING_THREADS_MAX: usize = 64;
const READER_THREAD_NAME: &str = "yard-ask";

/// The PIDs on which an abandoned thread is still blocked. The set is global, since such a process
/// would block any caller.
static HANGING_PIDS: Mutex<BTreeSet<i32>> = Mutex::new(BTreeSet::new());

fn with_hanging_pids<T>(operation: impl FnOnce(&mut BTreeSet<i32>) -> T) -> T {
    operation(&mut HANGING_PIDS.lock())
}

/// For tests: treats a process as if reading its memory hung.
#[doc(hidden)]
pub fn simulate_hang(pid: i32, is_hanging: bool) {
    with_hanging_pids(|pids| if is_hanging { pids.insert(pid) } else { pids.remove(&pid) });
}

/// Calls `read` for each process. The result omits a process whose read times out, or still hangs
/// from an earlier call. It omits all remaining processes if no further thread can be started.
pub(super) fn read_each_with_timeout<T: Send + 'static>(
    pids: &[i32],
    read: impl Fn(i32) -> T + Clone + Send + 'static,
) -> Vec<(i32, T)> {
    // A stack: the PID on top is read next.
    let mut pending_pids = pids.to_vec();
    pending_pids.reverse();
    let mut results = Vec::new();
    loop {
        let is_below_limit = with_hanging_pids(|hanging_pids| {
            pending_pids.retain(|pid| !hanging_pids.contains(pid));
            hanging_pids.len() < HANGING_THREADS_MAX
        });
        if pending_pids.is_empty() || !is_below_limit {
            return results;
        }
        // The channel has no buffer. So if a read returns after its timeout, the thread's send
        // fails, and the thread removes that PID from `HANGING_PIDS`.
        let (result_tx, result_rx) = sync_channel(0);
        let thread_pids = pending_pids.clone();
        let read = read.clone();
        let read_pending = move || {
            for pid in thread_pids.into_iter().rev() {
                if result_tx.send((pid, read(pid))).is_err() {
                    with_hanging_pids(|hanging_pids| hanging_pids.remove(&pid));
                    return;
                }
            }
        };
        if Builder::new().name(READER_THREAD_NAME.into()).spawn(read_pending).is_err() {
            return results;
        }
        loop {
            match result_rx.recv_timeout(READ_TIMEOUT) {
                Ok(result) => {
                    pending_pids.pop();
                    results.push(result);
                }
                Err(RecvTimeoutError::Disconnected) => return results,
                Err(RecvTimeoutError::Timeout) => break,
            }
        }
        if let Some(pid) = pending_pids.pop() {
            with_hanging_pids(|hanging_pids| hanging_pids.insert(pid));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::mpsc::channel;

    /// PIDs that no real process has, and that no other test uses.
    const PIDS: [i32; 4] = [i32::MAX - 3, i32::MAX - 2, i32::MAX - 1, i32::MAX];
    const BLOCKED_PID: i32 = PIDS[1];
    const RESPONSIVE_PIDS: [i32; 3] = [PIDS[0], PIDS[2], PIDS[3]];

    #[test]
    fn a_hanging_read_does_not_block_other_reads() {
        let (unblock_tx, unblock_rx) = channel::<()>();
        let unblock_rx = Arc::new(Mutex::new(unblock_rx));
        let attempted_pids = Arc::new(Mutex::new(Vec::new()));
        let read = {
            let attempted_pids = attempted_pids.clone();
            move |pid: i32| {
                attempted_pids.lock().push(pid);
                if pid == BLOCKED_PID {
                    let _ = unblock_rx.lock().recv();
                }
                pid / 2
            }
        };
        let pids_of = |results: Vec<(i32, i32)>| results.into_iter().map(|(pid, _)| pid);
        let first_results = read_each_with_timeout(&PIDS, read.clone());
        assert!(pids_of(first_results).eq(RESPONSIVE_PIDS));
        let second_results = read_each_with_timeout(&PIDS, read.clone());
        assert!(pids_of(second_results).eq(RESPONSIVE_PIDS));
        let blocked_read_count =
            attempted_pids.lock().iter().filter(|pid| **pid == BLOCKED_PID).count();
        assert_eq!(blocked_read_count, 1, "a process is not read again while its read hangs");
        drop(unblock_tx);
        while with_hanging_pids(|hanging_pids| hanging_pids.contains(&BLOCKED_PID)) {
            std::thread::sleep(Duration::from_millis(2));
        }
        assert!(pids_of(read_each_with_timeout(&PIDS, read)).eq(PIDS));
    }
}

//! Reads that the kernel answers out of the memory of another process, such as what it was started
//! with: they may hang.
//!
//! It waits for whoever holds that memory. A process that maps a file of a share that never answers
//! holds its own for as long, and all that ask wait with it, as `ps` does. So a thread of its own
//! asks, and is left behind if it hangs; nobody else is asked about that process until it is back.
//! Not for shims, which have one thread.

use std::collections::BTreeSet;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::sync::{Mutex, PoisonError};
use std::thread::Builder;
use std::time::Duration;

/// How long an answer may take. One about a process that becomes another program takes a second at
/// most, see `environment`.
const ANSWER_MAX: Duration = Duration::from_secs(2);
/// Threads that may hang. With so many, nothing is asked any more.
const HANGING_MAX: usize = 64;

/// Processes of which an answer is still waited for by a thread that was left behind. They are
/// those of the machine, whoever asks.
static HANGING: Mutex<BTreeSet<i32>> = Mutex::new(BTreeSet::new());

fn hanging<T>(with: impl FnOnce(&mut BTreeSet<i32>) -> T) -> T {
    // Nothing panics while it is held.
    with(&mut HANGING.lock().unwrap_or_else(PoisonError::into_inner))
}

/// For tests: treats a process as if reading its memory hung.
#[doc(hidden)]
pub fn simulate_hang(pid: i32, hangs: bool) {
    hanging(|hanging| if hangs { hanging.insert(pid) } else { hanging.remove(&pid) });
}

/// Asks about each of these processes. Those of which there is no answer in time are left out.
pub(super) fn ask<T: Send + 'static>(
    pids: &[i32],
    question: impl Fn(i32) -> T + Clone + Send + 'static,
) -> Vec<(i32, T)> {
    let mut left = pids.to_vec();
    left.reverse();
    let mut answers = Vec::new();
    loop {
        let has_room = hanging(|hanging| {
            left.retain(|pid| !hanging.contains(pid));
            hanging.len() < HANGING_MAX
        });
        if left.is_empty() || !has_room {
            return answers;
        }
        // Without room for anything in between: who gives up knows that no answer is on its way.
        let (tell, told) = sync_channel(0);
        let (pids, question) = (left.clone(), question.clone());
        let run = move || {
            for pid in pids.into_iter().rev() {
                if tell.send((pid, question(pid))).is_err() {
                    hanging(|hanging| hanging.remove(&pid));
                    return;
                }
            }
        };
        if Builder::new().name("yard-ask".into()).spawn(run).is_err() {
            return answers;
        }
        loop {
            match told.recv_timeout(ANSWER_MAX) {
                Ok(answer) => {
                    left.pop();
                    answers.push(answer);
                }
                Err(RecvTimeoutError::Disconnected) => return answers,
                Err(RecvTimeoutError::Timeout) => break,
            }
        }
        if let Some(pid) = left.pop() {
            hanging(|hanging| hanging.insert(pid));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::mpsc::channel;

    /// No process has these numbers, which are those of this test alone.
    const PIDS: [i32; 4] = [i32::MAX - 3, i32::MAX - 2, i32::MAX - 1, i32::MAX];

    #[test]
    fn one_that_never_answers_holds_up_nobody() {
        let (answer, answers) = channel::<()>();
        let (answers, asked) = (Arc::new(Mutex::new(answers)), Arc::new(Mutex::new(Vec::new())));
        let question = {
            let asked = asked.clone();
            move |pid: i32| {
                asked.lock().unwrap().push(pid);
                if pid == PIDS[1] {
                    let _ = answers.lock().unwrap().recv();
                }
                pid / 2
            }
        };
        let known = |answers: Vec<(i32, i32)>| answers.into_iter().map(|(pid, _)| pid);
        let first = ask(&PIDS, question.clone());
        assert!(known(first).eq([PIDS[0], PIDS[2], PIDS[3]]));
        let second = ask(&PIDS, question.clone());
        assert!(known(second).eq([PIDS[0], PIDS[2], PIDS[3]]));
        let count = asked.lock().unwrap().iter().filter(|pid| **pid == PIDS[1]).count();
        assert_eq!(count, 1, "it is not asked again while it hangs");
        drop(answer);
        while hanging(|hanging| hanging.contains(&PIDS[1])) {
            std::thread::sleep(Duration::from_millis(2));
        }
        assert!(known(ask(&PIDS, question)).eq(PIDS));
    }
}

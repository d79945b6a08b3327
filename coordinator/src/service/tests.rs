//! Tests of the launchers, and of binding the listener.

use super::*;
use std::cell::Cell;
use std::io::ErrorKind;
use yard_common::spec::run::Launch;
use yard_core::launch::find_launcher;

#[test]
fn every_launch_kind_has_a_launcher() {
    for launch in Launch::ALL.iter().copied() {
        assert!(find_launcher(launch).is_some(), "{launch}");
    }
}

/// Binds with a fake that first fails `failures` times. Returns the result and the try count.
async fn bind_after_failures(failures: u32, kind: ErrorKind) -> (io::Result<()>, u32) {
    let tries = Cell::new(0);
    let bind = || {
        tries.set(tries.get() + 1);
        let should_fail = tries.get() <= failures;
        std::future::ready(if should_fail { Err(kind.into()) } else { Ok(()) })
    };
    (bind_with_retry(bind).await, tries.get())
}

#[tokio::test(start_paused = true)]
async fn bind_retries_only_while_the_address_is_in_use() {
    let (result, tries) = bind_after_failures(20, ErrorKind::AddrInUse).await;
    assert!(result.is_ok() && tries == 21);
    let started_at = Instant::now();
    let (result, _) = bind_after_failures(u32::MAX, ErrorKind::AddrInUse).await;
    assert_eq!(result.unwrap_err().kind(), ErrorKind::AddrInUse);
    assert_eq!(started_at.elapsed(), BIND_TIMEOUT);
    let (result, tries) = bind_after_failures(1, ErrorKind::AddrNotAvailable).await;
    assert!(result.is_err() && tries == 1, "other errors are not retried");
}

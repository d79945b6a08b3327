//! Checks which coordinators respond, for the overview.
//!
//! A full status request waits for every coordinator, and so is slow exactly when one is down. All
//! users therefore share one check, which runs in the background at most once per interval.

use crate::error::Result;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};
use yard_client::Client;
use yard_proto::v1;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long the request that starts a check waits for its result.
const WAIT_MAX: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(crate) struct CoordinatorCheck(Mutex<State>);

#[derive(Default)]
struct State {
    is_running: bool,
    finished_at: Option<Instant>,
    members: Vec<v1::Member>,
    /// The alarms that concern a specific coordinator. The other alarms depend on the user, and are
    /// not shared.
    alarms: Vec<v1::Alarm>,
}

impl CoordinatorCheck {
    /// The cluster's current status, with the coordinators as of the last check.
    pub(crate) async fn status(self: &Arc<Self>, client: &Client) -> Result<v1::StatusResponse> {
        let brief_status = client.status(v1::StatusRequest { brief: true });
        let (status, ()) = tokio::join!(brief_status, self.check_if_due(client));
        let mut status = status?;
        let state = self.0.lock();
        status.members.clone_from(&state.members);
        for alarm in &state.alarms {
            let is_same =
                |other: &v1::Alarm| other.member_id == alarm.member_id && other.code == alarm.code;
            if !status.alarms.iter().any(is_same) {
                status.alarms.push(alarm.clone());
            }
        }
        Ok(status)
    }

    async fn check_if_due(self: &Arc<Self>, client: &Client) {
        if self.try_begin() {
            let task = tokio::spawn(Arc::clone(self).check(client.clone()));
            // After the timeout, the task continues, and a later request uses its result.
            let _ = tokio::time::timeout(WAIT_MAX, task).await;
        }
    }

    /// If a check is due, marks it as running and returns true. The caller must then run it.
    fn try_begin(&self) -> bool {
        let mut state = self.0.lock();
        let is_due = !state.is_running
            && state.finished_at.is_none_or(|time| time.elapsed() >= CHECK_INTERVAL);
        state.is_running |= is_due;
        is_due
    }

    async fn check(self: Arc<Self>, client: Client) {
        let result = client.status(v1::StatusRequest { brief: false }).await;
        let mut state = self.0.lock();
        state.is_running = false;
        state.finished_at = Some(Instant::now());
        match result {
            Ok(status) => {
                state.members = status.members;
                state.alarms = status.alarms;
                state.alarms.retain(|alarm| alarm.member_id != 0);
            }
            Err(error) => tracing::warn!(%error, "cannot check the coordinators"),
        }
    }
}

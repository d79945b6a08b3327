//! Keeps the archives that an earlier incarnation of the cluster has listed, and reports them to
//! the leader of the restored cluster (docs/adr/backups.md).

use crate::checkpoints::NewSurvivor;
use crate::cluster::link;
use crate::session::SessionState;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use yard_agent_base::paths::{Paths, parse_assignment_tag};
use yard_agent_base::shim_dir::SIGNED_ATTEMPT_FILE;
use yard_common::limits::SURVIVING_PARTS_MAX;
use yard_convert::wire::Payload;
use yard_core::checkpoints::{NodeIndex, NodeWork, PartId, PartRecord};
use yard_proto::internal::ReportSurvivingPartsRequest;
use yard_runtime::digest::Hash;

/// How often a node that has survivors reports them, to find out whether they are obsolete.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// The delay before a failed report is sent again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// How often the node checks whether the assignments from before the restore have finished.
const UNSAVED_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// What the node reports to the leader.
#[derive(Clone, PartialEq, Eq)]
struct Report {
    records: Vec<PartRecord>,
    has_unsaved_parts: bool,
}

/// A reason to update the index.
pub(super) enum Change {
    /// The leader has reported these survivors as obsolete.
    Obsolete(Vec<PartId>),
    /// An assignment from before the restore has captured its last checkpoint.
    Captured(Box<NewSurvivor>),
    /// Such an assignment may have finished.
    Poll,
}

/// The node's index of archives, and the Tokio task that reports its survivors.
pub(super) struct Survivors {
    index: NodeIndex,
    /// The index as it is on the disk.
    stored_index: NodeIndex,
    /// `None` unless the cluster was restored.
    report_tx: watch::Sender<Option<Report>>,
    obsolete_rx: mpsc::Receiver<Vec<PartId>>,
    _reporter: AbortOnDropHandle<()>,
}

impl Survivors {
    pub(super) fn start(session: &Arc<SessionState>) -> Survivors {
        let index = session.checkpoints.store.read_index();
        let (report_tx, report_rx) = watch::channel(None);
        let (obsolete_tx, obsolete_rx) = mpsc::channel(1);
        let reporter = tokio::spawn(report_on_changes(session.clone(), report_rx, obsolete_tx));
        Survivors {
            stored_index: index.clone(),
            index,
            report_tx,
            obsolete_rx,
            _reporter: AbortOnDropHandle::new(reporter),
        }
    }

    /// Records the current work, and returns the hashes of the archives to keep although the work
    /// does not list them.
    pub(super) async fn update(&mut self, session: &SessionState, work: &NodeWork) -> Vec<Hash> {
        let store = &session.checkpoints.store;
        self.index.update(work);
        // The node may have been asked for a replica that it had not fetched yet.
        let is_missing = |error: std::io::Error| error.kind() == std::io::ErrorKind::NotFound;
        let survivors = &mut self.index.survivors;
        survivors.retain(|record| {
            !record.archive.hashes().any(|hash| store.open(&hash.0).is_err_and(is_missing))
        });
        if self.index != self.stored_index {
            match store.write_index(&self.index).await {
                Ok(()) => self.stored_index = self.index.clone(),
                Err(error) => tracing::warn!(%error, "cannot write the index of checkpoints"),
            }
        }
        let survivors = &self.index.survivors;
        let first_number = work.incarnation.map_or(0, |current| current.first_number());
        let report = (first_number > 0).then(|| Report {
            records: survivors.iter().take(SURVIVING_PARTS_MAX).cloned().collect(),
            has_unsaved_parts: has_unsaved_parts(&session.paths, first_number),
        });
        if *self.report_tx.borrow() != report {
            self.report_tx.send_replace(report);
        }
        survivors.iter().flat_map(|record| record.archive.hashes()).map(|hash| hash.0).collect()
    }

    /// Waits for a change. Cancelling this loses none.
    pub(super) async fn next_change(&mut self, session: &SessionState) -> Change {
        let is_polling =
            self.report_tx.borrow().as_ref().is_some_and(|report| report.has_unsaved_parts);
        let mut new_survivor_rx = session.checkpoints.new_survivor_rx.lock().await;
        tokio::select! {
            Some(parts) = self.obsolete_rx.recv() => Change::Obsolete(parts),
            Some(survivor) = new_survivor_rx.recv() => Change::Captured(Box::new(survivor)),
            () = sleep(UNSAVED_POLL_INTERVAL), if is_polling => Change::Poll,
        }
    }

    pub(super) async fn apply(&mut self, session: &SessionState, change: Change) {
        match change {
            Change::Obsolete(parts) => {
                let parts = BTreeSet::from_iter(parts);
                self.index.survivors.retain(|record| !parts.contains(&record.id));
            }
            Change::Captured(survivor) => {
                let NewSurvivor { record, archive, done_tx } = *survivor;
                match session.checkpoints.store.add_survivor(archive, record.archive.hash.0).await {
                    Ok(()) => self.index.survivors.push(record),
                    Err(error) => tracing::warn!(%error, "cannot store a checkpoint's archive"),
                }
                drop(done_tx);
            }
            Change::Poll => {}
        }
    }
}

/// Whether an assignment from before the restore may still add a survivor. The restored cluster
/// numbers its allocations from `first_number`.
fn has_unsaved_parts(paths: &Paths, first_number: u64) -> bool {
    let entries = std::fs::read_dir(paths.shim_dirs_root()).into_iter().flatten().flatten();
    let mut ids = entries.filter_map(|entry| parse_assignment_tag(entry.file_name().to_str()?));
    ids.any(|id| {
        id.allocation.0 < first_number && paths.shim_dir(id).join(SIGNED_ATTEMPT_FILE).exists()
    })
}

/// Reports the records whenever they or the leader change. A report without records matters too:
/// the restored jobs wait for one from each node.
async fn report_on_changes(
    session: Arc<SessionState>,
    mut report_rx: watch::Receiver<Option<Report>>,
    obsolete_tx: mpsc::Sender<Vec<PartId>>,
) {
    let mut leader_rx = session.cluster.control_client.subscribe();
    loop {
        let is_connected = leader_rx.borrow_and_update().is_some();
        let current = report_rx.borrow_and_update().clone().filter(|_| is_connected);
        let report_repeatedly = async {
            while let Some(report) = &current {
                match send(&session, report).await {
                    Ok(_) if report.records.is_empty() => break,
                    Ok(obsolete_parts) => {
                        if !obsolete_parts.is_empty() {
                            let _ = obsolete_tx.send(obsolete_parts).await;
                        }
                        sleep(REPORT_INTERVAL).await;
                    }
                    Err(cause) => {
                        tracing::warn!(cause, "cannot report checkpoints from before the restore");
                        sleep(RETRY_DELAY).await;
                    }
                }
            }
            std::future::pending::<()>().await;
        };
        let change_result = tokio::select! {
            () = report_repeatedly => Ok(()),
            result = report_rx.changed() => result,
            result = leader_rx.changed() => result,
        };
        if change_result.is_err() {
            return;
        }
    }
}

/// Sends one report, and returns the parts that are obsolete.
async fn send(session: &SessionState, report: &Report) -> Result<Vec<PartId>, String> {
    let records = report.records.to_payload().map_err(|error| error.to_string())?;
    let has_unsaved_parts = report.has_unsaved_parts;
    let call = |mut client: link::Client| {
        let request = ReportSurvivingPartsRequest { records: records.clone(), has_unsaved_parts };
        async move { client.report_surviving_parts(request).await }
    };
    let response = link::call_any_coordinator_leader_first(&session.cluster, &call).await?;
    Vec::<PartId>::from_payload(&response.obsolete_parts).map_err(|error| error.to_string())
}

//! Keeps the archives that an earlier incarnation of the cluster has listed, and reports them to
//! the leader of the restored cluster (docs/adr/0106).

use crate::checkpoint_store::ArchiveStore;
use crate::cluster::link;
use crate::session::SessionState;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use yard_common::limits::SURVIVING_PARTS_MAX;
use yard_convert::wire::Payload;
use yard_core::checkpoints::{NodeIndex, NodeWork, PartId, PartRecord};
use yard_proto::internal::ReportSurvivingPartsRequest;
use yard_runtime::digest::Hash;

/// How often a node that has survivors reports them, to find out whether they are obsolete.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// The delay before a failed report is sent again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The node's index of archives, and the Tokio task that reports its survivors.
pub(super) struct Survivors {
    index: NodeIndex,
    /// The index as it is on the disk.
    stored_index: NodeIndex,
    /// The records to report; `None` unless the cluster was restored.
    report_tx: watch::Sender<Option<Vec<PartRecord>>>,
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
    pub(super) async fn update(&mut self, store: &ArchiveStore, work: &NodeWork) -> Vec<Hash> {
        self.index.update(work);
        // The node may have been asked for a replica that it had not fetched yet.
        let is_missing = |error: std::io::Error| error.kind() == std::io::ErrorKind::NotFound;
        let survivors = &mut self.index.survivors;
        survivors.retain(|record| !store.open(&record.archive.hash.0).is_err_and(is_missing));
        if self.index != self.stored_index {
            match store.write_index(&self.index).await {
                Ok(()) => self.stored_index = self.index.clone(),
                Err(error) => tracing::warn!(%error, "cannot write the index of checkpoints"),
            }
        }
        let survivors = &self.index.survivors;
        let is_restored = work.incarnation.is_some_and(|current| current.first_number() > 0);
        let report =
            is_restored.then(|| survivors.iter().take(SURVIVING_PARTS_MAX).cloned().collect());
        if *self.report_tx.borrow() != report {
            self.report_tx.send_replace(report);
        }
        survivors.iter().map(|record| record.archive.hash.0).collect()
    }

    /// Waits until the leader reports survivors as obsolete, and forgets them.
    pub(super) async fn forget_obsolete(&mut self) {
        let Some(parts) = self.obsolete_rx.recv().await else {
            return std::future::pending().await;
        };
        let parts = BTreeSet::from_iter(parts);
        self.index.survivors.retain(|record| !parts.contains(&record.id));
    }
}

/// Reports the records whenever they or the leader change. A report without records matters too:
/// the restored jobs wait for one from each node.
async fn report_on_changes(
    session: Arc<SessionState>,
    mut report_rx: watch::Receiver<Option<Vec<PartRecord>>>,
    obsolete_tx: mpsc::Sender<Vec<PartId>>,
) {
    let mut leader_rx = session.cluster.control_client.subscribe();
    loop {
        let is_connected = leader_rx.borrow_and_update().is_some();
        let records = report_rx.borrow_and_update().clone().filter(|_| is_connected);
        let report_repeatedly = async {
            while let Some(records) = &records {
                match report(&session, records).await {
                    Ok(_) if records.is_empty() => break,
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
async fn report(session: &SessionState, records: &[PartRecord]) -> Result<Vec<PartId>, String> {
    let records = records.to_vec().to_payload().map_err(|error| error.to_string())?;
    let call = |mut client: link::Client| {
        let request = ReportSurvivingPartsRequest { records: records.clone() };
        async move { client.report_surviving_parts(request).await }
    };
    let response = link::call_any_coordinator_leader_first(&session.cluster, &call).await?;
    Vec::<PartId>::from_payload(&response.obsolete_parts).map_err(|error| error.to_string())
}

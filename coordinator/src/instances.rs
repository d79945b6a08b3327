//! The instances of services that are connected to the leader (docs/adr/0062).
//!
//! **Invariants.** A service has at most one active instance: the one that has been connected
//! longest. An instance becomes active only after that is committed to the state. All instances are
//! disconnected when this coordinator stops leading.

use crate::limits::SERVICE_INSTANCES_MAX;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use yard_common::format_duration;
use yard_common::id::PrincipalId;
use yard_core::provision::Instance;
use yard_proto::instance::{QUERIES_MAX, TIMEOUT};

/// The connected instances of all services.
#[derive(Default)]
pub(crate) struct Instances {
    registry: Mutex<Registry>,
    /// Notified when an instance connects or disconnects.
    pub(crate) changed: Notify,
}

/// Why the stream of an instance is closed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Close {
    /// The instance should reconnect, to the current leader.
    Redirect(String),
    /// The instance cannot connect until an operator fixes the problem.
    Refuse(String),
}

/// The payload of a query, and the channel for its answer.
pub(crate) type Query = (Bytes, oneshot::Sender<Bytes>);

/// The handle that an instance's stream gets when the instance is registered.
pub(crate) struct Attachment {
    /// Identifies the instance in the registry.
    pub(crate) serial: u64,
    /// Cancelled when the instance becomes active.
    pub(crate) activated: CancellationToken,
    /// Resolves when the instance is removed from the registry.
    pub(crate) closed: oneshot::Receiver<Close>,
    /// Queries to forward to the instance.
    pub(crate) queries: mpsc::Receiver<Query>,
}

/// The instance of a service that is active, or is about to be activated.
pub(crate) struct Candidate {
    pub(crate) serial: u64,
    pub(crate) instance: Instance,
    pub(crate) activated: CancellationToken,
}

#[derive(Default)]
struct Registry {
    is_open: bool,
    serial: u64,
    /// The instances of each service, in order of arrival.
    services: BTreeMap<PrincipalId, Vec<Entry>>,
}

struct Entry {
    serial: u64,
    instance: Instance,
    deadline: Instant,
    activated: CancellationToken,
    close: oneshot::Sender<Close>,
    queries: mpsc::Sender<Query>,
}

impl Close {
    /// The reason to give when this coordinator is not the leader.
    pub(crate) fn not_leader() -> Close {
        Close::Redirect("this coordinator is not the leader".into())
    }
}

impl Instances {
    fn lock(&self) -> MutexGuard<'_, Registry> {
        self.registry.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts or stops accepting instances. In both cases, disconnects all current ones.
    pub(crate) fn set_open(&self, is_accepting: bool) {
        let mut registry = self.lock();
        registry.is_open = is_accepting;
        registry.services.clear();
    }

    /// Registers an instance as the last of its service.
    pub(crate) fn attach(
        &self,
        service: PrincipalId,
        instance: Instance,
    ) -> Result<Attachment, Close> {
        let mut registry = self.lock();
        if !registry.is_open {
            return Err(Close::not_leader());
        }
        registry.serial += 1;
        let serial = registry.serial;
        let entries = registry.services.entry(service).or_default();
        if entries.len() >= SERVICE_INSTANCES_MAX {
            // Redirect rather than refuse, since some entries may be dead streams that are about to
            // expire.
            return Err(Close::Redirect(format!(
                "the service has reached its limit of {SERVICE_INSTANCES_MAX} instances; stop one"
            )));
        }
        let activated = CancellationToken::new();
        let (close_tx, closed) = oneshot::channel();
        let deadline = Instant::now() + TIMEOUT;
        let (query_tx, queries) = mpsc::channel(QUERIES_MAX);
        entries.push(Entry {
            serial,
            instance,
            deadline,
            activated: activated.clone(),
            close: close_tx,
            queries: query_tx,
        });
        self.changed.notify_one();
        Ok(Attachment { serial, activated, closed, queries })
    }

    /// Removes an instance, and closes its stream.
    pub(crate) fn detach(&self, service: PrincipalId, serial: u64, reason: Close) {
        let mut registry = self.lock();
        let Some(entries) = registry.services.get_mut(&service) else { return };
        if let Some(index) = entries.iter().position(|entry| entry.serial == serial) {
            // The stream may already be closed.
            let _ = entries.remove(index).close.send(reason);
            self.changed.notify_one();
        }
    }

    /// Extends the deadline of an instance from which a message was received.
    pub(crate) fn touch(&self, service: PrincipalId, serial: u64) {
        let mut registry = self.lock();
        let mut entries = registry.services.get_mut(&service).into_iter().flatten();
        if let Some(entry) = entries.find(|entry| entry.serial == serial) {
            entry.deadline = Instant::now() + TIMEOUT;
        }
    }

    /// Removes the instances that have timed out, and returns the earliest remaining deadline.
    ///
    /// The streams cannot do this themselves: the stream of a frozen instance may be blocked in a
    /// write.
    pub(crate) fn expire(&self) -> Option<Instant> {
        let mut registry = self.lock();
        let now = Instant::now();
        for entries in registry.services.values_mut() {
            for entry in entries.extract_if(.., |entry| entry.deadline <= now) {
                tracing::warn!(host = &*entry.instance.host, "a service instance timed out");
                let limit = format_duration(TIMEOUT.as_millis());
                let reason = format!("no heartbeat was received for {limit}");
                let _ = entry.close.send(Close::Redirect(reason));
            }
        }
        registry.services.values().flatten().map(|entry| entry.deadline).min()
    }

    /// The instance of a service that has been connected longest.
    pub(crate) fn first(&self, service: PrincipalId) -> Option<Candidate> {
        let registry = self.lock();
        let Entry { serial, instance, activated, .. } = registry.services.get(&service)?.first()?;
        Some(Candidate {
            serial: *serial,
            instance: instance.clone(),
            activated: activated.clone(),
        })
    }

    /// Queries the active instance of a service. Returns `None` if there is none, or if it
    /// disconnects or has too many pending queries.
    pub(crate) async fn ask(&self, service: PrincipalId, payload: Bytes) -> Option<Bytes> {
        let (answer_tx, answer_rx) = oneshot::channel();
        self.lock().services.get(&service)?.first()?.queries.try_send((payload, answer_tx)).ok()?;
        answer_rx.await.ok()
    }

    /// All instances of a service except the oldest, in order of arrival.
    pub(crate) fn standby(&self, service: PrincipalId) -> Vec<Instance> {
        let registry = self.lock();
        let entries = registry.services.get(&service).into_iter().flatten().skip(1);
        entries.map(|entry| entry.instance.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVICE: PrincipalId = PrincipalId(3);

    fn attach(instances: &Instances, host: &str) -> Result<Attachment, Close> {
        let version = "1".into();
        let driver = "d".into();
        let account = "a".into();
        instances.attach(SERVICE, Instance { host: host.into(), version, driver, account })
    }

    #[tokio::test(start_paused = true)]
    async fn an_instance_without_heartbeats_yields_to_the_next() {
        let instances = Instances::default();
        assert_eq!(attach(&instances, "a").err(), Some(Close::not_leader()));
        instances.set_open(true);
        let mut frozen = attach(&instances, "a").unwrap();
        let standby = attach(&instances, "b").unwrap();
        tokio::time::advance(TIMEOUT / 2).await;
        instances.touch(SERVICE, standby.serial);
        tokio::time::sleep_until(instances.expire().unwrap()).await;
        assert_eq!(instances.first(SERVICE).unwrap().serial, frozen.serial);
        instances.expire();
        assert_eq!(instances.first(SERVICE).unwrap().serial, standby.serial);
        assert!(matches!(frozen.closed.try_recv(), Ok(Close::Redirect(_))));
        instances.set_open(false);
        assert!(standby.closed.await.is_err() && instances.first(SERVICE).is_none());
    }

    #[tokio::test]
    async fn the_instances_of_a_service_are_limited() {
        let instances = Instances::default();
        instances.set_open(true);
        let attachments: Vec<_> =
            (0..SERVICE_INSTANCES_MAX).map(|_| attach(&instances, "a").unwrap()).collect();
        assert!(attach(&instances, "b").is_err());
        instances.detach(SERVICE, attachments[1].serial, Close::not_leader());
        assert!(attach(&instances, "b").is_ok());
    }
}

//! Two instances of the provider service, and the networks between them, the leader and the cloud.

use super::cloud::{Flavor, error};
use super::scenario::{MINUTE, SECOND};
use super::world::{Event, World};
use yard_autoscaler::reconcile::{Action, Call, CallId, Reconciler, Reply, Settings};
use yard_core::command::{Actor, Command};
use yard_core::provision::{
    ErrorKind, Instance, Observation, ProviderError, ProviderWork, ProvisionCommand, work_for,
};

/// One instance.
pub(super) struct Provider {
    reconciler: Reconciler,
    /// Counts its crashes. Replies to an earlier process are lost.
    process: u32,
    is_running: bool,
    /// Counts its connections.
    connection: u32,
    /// Whether the instance considers itself connected.
    is_connected: bool,
    /// Whether the leader does too.
    is_active: bool,
    sent: Option<ProviderWork>,
    /// When the last message in each direction arrives: a stream keeps their order.
    work_ms: u64,
    observations_ms: u64,
    wake_ms: Option<u64>,
}

/// What happens to an instance.
pub(super) enum ProviderEvent {
    Start,
    Wake,
    /// It notices that the connection with this number is broken.
    Disconnect(u32),
    /// Work arrives on the connection with this number.
    Work(u32, ProviderWork),
    /// Its observations arrive at the leader of this term.
    Observe(u64, Vec<Observation>),
    /// A call arrives at the cloud, from this process; none: the caller has given up.
    Request(Option<u32>, Call),
    /// A result arrives for this process.
    Reply(u32, CallId, Result<Reply, ProviderError>),
}

impl Provider {
    pub(super) fn new(flavor: Flavor) -> Provider {
        let settings = Settings { visibility_ms: flavor.visibility_ms(), list_interval_ms: MINUTE };
        Provider {
            reconciler: Reconciler::new(settings),
            process: 0,
            is_running: true,
            connection: 0,
            is_connected: false,
            is_active: false,
            sent: None,
            work_ms: 0,
            observations_ms: 0,
            wake_ms: None,
        }
    }
}

impl World {
    pub(super) fn provider_event(&mut self, instance: usize, event: ProviderEvent) {
        let provider = &mut self.providers[instance];
        let now_ms = self.now_ms;
        match event {
            ProviderEvent::Start => {
                provider.is_running = true;
                return self.connect_providers();
            }
            ProviderEvent::Disconnect(connection) if connection == provider.connection => {
                provider.is_connected = false;
                provider.reconciler.disconnect();
                return self.connect_providers();
            }
            ProviderEvent::Observe(term, observations) if term == self.leader.term => {
                if self.leader.is_up {
                    let command = Command::Provision(ProvisionCommand::Observe(observations));
                    self.must(Actor::User(self.service), &command);
                }
                return;
            }
            ProviderEvent::Request(process, call) => return self.serve(instance, process, &call),
            ProviderEvent::Wake if provider.wake_ms == Some(now_ms) => provider.wake_ms = None,
            ProviderEvent::Work(connection, work)
                if connection == provider.connection && provider.is_connected =>
            {
                provider.reconciler.set_work(work, now_ms);
            }
            ProviderEvent::Reply(process, id, result) if process == provider.process => {
                provider.reconciler.finish(id, result, now_ms);
            }
            _ => return,
        }
        self.step_provider(instance);
    }

    /// Connects the instances that may be active, and records one of them in the state.
    pub(super) fn connect_providers(&mut self) {
        if !self.leader.is_up {
            return;
        }
        for instance in 0..self.providers.len() {
            let is_taken = self.providers.iter().any(|provider| provider.is_active);
            let provider = &mut self.providers[instance];
            if provider.is_running
                && !provider.is_connected
                && (!is_taken || self.scenario.is_split_brain)
            {
                (provider.is_connected, provider.is_active, provider.sent) = (true, true, None);
                provider.connection += 1;
            }
        }
        let active = self.providers.iter().position(|provider| provider.is_active);
        let active = active.map(|instance| Instance {
            host: format!("host{instance}").into(),
            version: "1".into(),
            driver: "fake".into(),
            account: "account".into(),
        });
        if self.state.services.get(&self.service).is_some_and(|service| service.active != active) {
            let command = ProvisionCommand::SetInstance(self.service, active);
            self.must(Actor::Leader, &Command::Provision(command));
        }
        self.send_work();
    }

    /// Breaks a connection. Until the instance notices that, it continues with its old work.
    pub(super) fn cut_provider(&mut self, instance: usize, unnoticed_ms: u64) {
        let provider = &mut self.providers[instance];
        if std::mem::take(&mut provider.is_active) {
            let event = ProviderEvent::Disconnect(provider.connection);
            self.after(unnoticed_ms, Event::Provider(instance, event));
            self.connect_providers();
        }
    }

    /// An instance loses its memory. Its calls still take effect.
    pub(super) fn crash_provider(&mut self, instance: usize) {
        let old = &self.providers[instance];
        if old.is_running {
            let process = old.process + 1;
            let connection = old.connection + 1;
            let new = Provider::new(self.scenario.flavor);
            self.providers[instance] = Provider { process, connection, is_running: false, ..new };
            self.count("provider_crash");
            let down_ms = self.fault_ms(SECOND, 30 * MINUTE);
            self.after(down_ms, Event::Provider(instance, ProviderEvent::Start));
            self.connect_providers();
        }
    }

    /// Sends the work to the active instances if it has changed.
    pub(super) fn send_work(&mut self) {
        for instance in 0..self.providers.len() {
            if !self.providers[instance].is_active {
                continue;
            }
            let work = work_for(&self.state, self.service, |machine| machine.name.clone());
            if self.providers[instance].sent.as_ref() != Some(&work) {
                let at_ms = self.now_ms + self.stream_delay_ms();
                let provider = &mut self.providers[instance];
                (provider.sent, provider.work_ms) =
                    (Some(work.clone()), provider.work_ms.max(at_ms));
                let event = ProviderEvent::Work(provider.connection, work);
                let delay_ms = provider.work_ms - self.now_ms;
                self.after(delay_ms, Event::Provider(instance, event));
            }
        }
    }

    fn stream_delay_ms(&mut self) -> u64 {
        let is_slow = self.strikes("slow_stream", self.scenario.call_faults);
        self.rng.magnitude(1, if is_slow { 8 * SECOND } else { 20 })
    }

    fn step_provider(&mut self, instance: usize) {
        let provider = &mut self.providers[instance];
        let step = provider.reconciler.step(self.now_ms);
        let is_active = provider.is_active;
        if let Some(at_ms) = step.wake_ms
            && provider.wake_ms.is_none_or(|wake_ms| at_ms < wake_ms)
        {
            provider.wake_ms = Some(at_ms);
            self.after(at_ms - self.now_ms, Event::Provider(instance, ProviderEvent::Wake));
        }
        if is_active
            && !step.observations.is_empty()
            && !self.strikes("lost_observation", self.scenario.call_faults)
        {
            let at_ms = self.now_ms + self.stream_delay_ms();
            let provider = &mut self.providers[instance];
            provider.observations_ms = provider.observations_ms.max(at_ms);
            let delay_ms = provider.observations_ms - self.now_ms;
            let event = ProviderEvent::Observe(self.leader.term, step.observations);
            self.after(delay_ms, Event::Provider(instance, event));
        }
        let changes = step.calls.iter().any(|call| {
            matches!(call.action, Action::Create(_) | Action::Delete(_) | Action::Reboot(_))
        });
        for call in step.calls {
            self.check_call(&call);
            self.send_call(instance, call);
        }
        if changes && self.strikes("crash_between_call_and_reply", self.scenario.call_faults / 4) {
            self.crash_provider(instance);
        }
    }

    fn send_call(&mut self, instance: usize, call: Call) {
        let process = self.providers[instance].process;
        let faults = self.scenario.call_faults;
        let id = call.id;
        let delay_ms = self.rng.magnitude(10, 2 * SECOND);
        let request =
            |process, call| Event::Provider(instance, ProviderEvent::Request(process, call));
        if matches!(call.action, Action::Create(_)) && self.strikes("delayed_create", faults) {
            let delay_ms = self.rng.between(10 * SECOND, 10 * MINUTE);
            self.after(delay_ms, request(None, call));
        } else if self.strikes("lost_reply", faults) {
            self.after(delay_ms, request(None, call));
        } else if !self.strikes("lost_request", faults) {
            return self.after(delay_ms, request(Some(process), call));
        }
        let timeout = ProviderEvent::Reply(process, id, Err(error(ErrorKind::Transient)));
        let timeout_ms = delay_ms + self.rng.magnitude(1, 30 * SECOND);
        self.after(timeout_ms, Event::Provider(instance, timeout));
    }

    fn serve(&mut self, instance: usize, process: Option<u32>, call: &Call) {
        let result = self.call_cloud(call);
        *self.counts.entry("calls").or_default() += 1;
        self.log(format_args!("instance {instance}: {} -> {result:?}", call.action));
        if let Some(process) = process {
            let delay_ms = self.rng.magnitude(10, 2 * SECOND);
            let reply = ProviderEvent::Reply(process, call.id, result);
            self.after(delay_ms, Event::Provider(instance, reply));
        }
    }
}

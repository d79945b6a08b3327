//! Two instances of the provider service, and their unreliable connections to the leader and to the
//! cloud. The leader sends an instance its *intents*, the desired state of all machines, and the
//! instance returns *observations* of their VMs.

use super::cloud::{CloudKind, simulated_error};
use super::scenario::{MINUTE_MS, SECOND_MS};
use super::world::{Event, World};
use yard_autoscaler::reconcile::{Action, Call, CallId, PollingSettings, Reconciler, Reply};
use yard_core::command::{Actor, Command};
use yard_core::provision::{
    IntentList, Observation, ProviderError, ProviderFailureKind, ProvisionCommand, ServiceInstance,
    build_intent_list,
};

/// One instance of the provider service.
pub(super) struct ProviderInstance {
    reconciler: Reconciler,
    /// Increases with each crash, so that replies to an earlier process are dropped.
    process_number: u32,
    is_running: bool,
    /// Increases with each connection, so that messages of an earlier one are dropped.
    connection_number: u32,
    /// Whether the instance considers itself connected.
    is_connected: bool,
    /// Whether the leader considers the instance connected, and so sends intents to it.
    is_active: bool,
    last_sent_intents: Option<IntentList>,
    /// The arrival time of the intents that were sent last. Later ones do not overtake them, since
    /// a stream preserves order.
    intents_arrive_at_ms: u64,
    /// Likewise for the observations that were last sent to the leader.
    observations_arrive_at_ms: u64,
    wake_at_ms: Option<u64>,
}

/// An event of one provider instance.
pub(super) enum ProviderEvent {
    Start,
    WakeUp,
    /// The instance detects that the connection with this number is broken.
    DisconnectDetected(u32),
    /// Intents arrive on the connection with this number.
    IntentsArrived(u32, IntentList),
    /// The instance's observations arrive at the leader. The number is the leader's term when they
    /// were sent.
    ObservationsArrived(u64, Vec<Observation>),
    /// A call arrives at the cloud. The number is that of the process that gets the reply, or
    /// `None` if the reply is lost or comes after the caller's timeout.
    CallArrived(Option<u32>, Call),
    /// A call's result arrives for the process with this number.
    ReplyArrived(u32, CallId, Result<Reply, ProviderError>),
}

impl ProviderInstance {
    pub(super) fn new(cloud_kind: CloudKind) -> ProviderInstance {
        let settings = PollingSettings {
            visibility_delay_ms: cloud_kind.visibility_delay_max_ms(),
            list_interval_ms: MINUTE_MS,
        };
        ProviderInstance {
            reconciler: Reconciler::new(settings),
            process_number: 0,
            is_running: true,
            connection_number: 0,
            is_connected: false,
            is_active: false,
            last_sent_intents: None,
            intents_arrive_at_ms: 0,
            observations_arrive_at_ms: 0,
            wake_at_ms: None,
        }
    }
}

impl World {
    pub(super) fn on_provider_event(&mut self, instance_index: usize, event: ProviderEvent) {
        let provider = &mut self.providers[instance_index];
        let now_ms = self.now_ms;
        match event {
            ProviderEvent::Start => {
                provider.is_running = true;
                return self.connect_providers();
            }
            ProviderEvent::DisconnectDetected(connection_number)
                if connection_number == provider.connection_number =>
            {
                provider.is_connected = false;
                provider.reconciler.disconnect();
                return self.connect_providers();
            }
            ProviderEvent::ObservationsArrived(term, observations) if term == self.leader.term => {
                if self.leader.is_up {
                    let command =
                        Command::Provision(ProvisionCommand::RecordObservations(observations));
                    self.apply_expecting_success(Actor::User(self.provider_service), &command);
                }
                return;
            }
            ProviderEvent::CallArrived(process_number, call) => {
                return self.serve_call(instance_index, process_number, &call);
            }
            ProviderEvent::WakeUp if provider.wake_at_ms == Some(now_ms) => {
                provider.wake_at_ms = None
            }
            ProviderEvent::IntentsArrived(connection_number, intents)
                if connection_number == provider.connection_number && provider.is_connected =>
            {
                provider.reconciler.set_intents(intents, now_ms);
            }
            ProviderEvent::ReplyArrived(process_number, call_id, result)
                if process_number == provider.process_number =>
            {
                provider.reconciler.finish_call(call_id, result, now_ms);
            }
            _ => return,
        }
        self.step_provider(instance_index);
    }

    /// Connects the first running instance if none is active. If the scenario allows two active
    /// instances, connects every running instance. Records the first active instance in the state.
    pub(super) fn connect_providers(&mut self) {
        if !self.leader.is_up {
            return;
        }
        for instance_index in 0..self.providers.len() {
            let has_active_instance = self.providers.iter().any(|provider| provider.is_active);
            let provider = &mut self.providers[instance_index];
            if provider.is_running
                && !provider.is_connected
                && (!has_active_instance || self.scenario.has_two_active_instances)
            {
                provider.is_connected = true;
                provider.is_active = true;
                provider.last_sent_intents = None;
                provider.connection_number += 1;
            }
        }
        let active_index = self.providers.iter().position(|provider| provider.is_active);
        let active_instance = active_index.map(|instance_index| ServiceInstance {
            host: format!("host{instance_index}").into(),
            version: "1".into(),
            driver_or_issuer: "fake".into(),
            account_or_url: "account".into(),
        });
        if self
            .state
            .services
            .get(&self.provider_service)
            .is_some_and(|service| service.active_instance != active_instance)
        {
            let command = ProvisionCommand::SetInstance(self.provider_service, active_instance);
            self.apply_expecting_success(Actor::Leader, &Command::Provision(command));
        }
        self.send_intents();
    }

    /// Breaks an instance's connection to the leader. Until the instance detects that, it continues
    /// with its old intents.
    pub(super) fn disconnect_provider(&mut self, instance_index: usize, detection_delay_ms: u64) {
        let provider = &mut self.providers[instance_index];
        let was_active = std::mem::take(&mut provider.is_active);
        if was_active {
            let event = ProviderEvent::DisconnectDetected(provider.connection_number);
            self.schedule_after(detection_delay_ms, Event::Provider(instance_index, event));
            self.connect_providers();
        }
    }

    /// Crashes an instance, and schedules its restart. Its calls in flight still take effect.
    pub(super) fn crash_provider(&mut self, instance_index: usize) {
        let crashed_instance = &self.providers[instance_index];
        if crashed_instance.is_running {
            let process_number = crashed_instance.process_number + 1;
            let connection_number = crashed_instance.connection_number + 1;
            let new_instance = ProviderInstance::new(self.scenario.cloud_kind);
            self.providers[instance_index] = ProviderInstance {
                process_number,
                connection_number,
                is_running: false,
                ..new_instance
            };
            self.count_coverage("provider_crash");
            let downtime_ms = self.draw_fault_duration_ms(SECOND_MS, 30 * MINUTE_MS);
            self.schedule_after(downtime_ms, Event::Provider(instance_index, ProviderEvent::Start));
            self.connect_providers();
        }
    }

    /// Sends the intents to the active instances if they have changed.
    pub(super) fn send_intents(&mut self) {
        for instance_index in 0..self.providers.len() {
            if !self.providers[instance_index].is_active {
                continue;
            }
            let intents = build_intent_list(&self.state, self.provider_service, |machine| {
                machine.name.clone()
            });
            if self.providers[instance_index].last_sent_intents.as_ref() != Some(&intents) {
                let arrives_at_ms = self.now_ms + self.draw_stream_delay_ms();
                let provider = &mut self.providers[instance_index];
                provider.last_sent_intents = Some(intents.clone());
                provider.intents_arrive_at_ms = provider.intents_arrive_at_ms.max(arrives_at_ms);
                let event = ProviderEvent::IntentsArrived(provider.connection_number, intents);
                let delay_ms = provider.intents_arrive_at_ms - self.now_ms;
                self.schedule_after(delay_ms, Event::Provider(instance_index, event));
            }
        }
    }

    fn draw_stream_delay_ms(&mut self) -> u64 {
        let is_slow = self.draw_fault("slow_stream", self.scenario.call_fault_permille);
        self.rng.log_uniform(1, if is_slow { 8 * SECOND_MS } else { 20 })
    }

    fn step_provider(&mut self, instance_index: usize) {
        let provider = &mut self.providers[instance_index];
        let step = provider.reconciler.step(self.now_ms);
        let is_active = provider.is_active;
        if let Some(wake_at_ms) = step.wake_at_ms
            && provider.wake_at_ms.is_none_or(|scheduled_at_ms| wake_at_ms < scheduled_at_ms)
        {
            provider.wake_at_ms = Some(wake_at_ms);
            self.schedule_after(
                wake_at_ms - self.now_ms,
                Event::Provider(instance_index, ProviderEvent::WakeUp),
            );
        }
        if is_active
            && !step.observations.is_empty()
            && !self.draw_fault("lost_observation", self.scenario.call_fault_permille)
        {
            let arrives_at_ms = self.now_ms + self.draw_stream_delay_ms();
            let provider = &mut self.providers[instance_index];
            provider.observations_arrive_at_ms =
                provider.observations_arrive_at_ms.max(arrives_at_ms);
            let delay_ms = provider.observations_arrive_at_ms - self.now_ms;
            let event = ProviderEvent::ObservationsArrived(self.leader.term, step.observations);
            self.schedule_after(delay_ms, Event::Provider(instance_index, event));
        }
        let has_mutating_call = step.calls.iter().any(|call| {
            matches!(call.action, Action::Create(_) | Action::Delete(_) | Action::Reboot(_))
        });
        for call in step.calls {
            self.check_call(&call);
            self.send_call(instance_index, call);
        }
        if has_mutating_call
            && self
                .draw_fault("crash_between_call_and_reply", self.scenario.call_fault_permille / 4)
        {
            self.crash_provider(instance_index);
        }
    }

    /// Sends a call to the cloud. If the call is delayed or lost, or its reply is lost, the
    /// instance gets a timeout instead of the result.
    fn send_call(&mut self, instance_index: usize, call: Call) {
        let process_number = self.providers[instance_index].process_number;
        let fault_permille = self.scenario.call_fault_permille;
        let call_id = call.id;
        let delay_ms = self.rng.log_uniform(10, 2 * SECOND_MS);
        let arrival_event = |process_number, call| {
            Event::Provider(instance_index, ProviderEvent::CallArrived(process_number, call))
        };
        if matches!(call.action, Action::Create(_))
            && self.draw_fault("delayed_create", fault_permille)
        {
            let delay_ms = self.rng.between(10 * SECOND_MS, 10 * MINUTE_MS);
            self.schedule_after(delay_ms, arrival_event(None, call));
        } else if self.draw_fault("lost_reply", fault_permille) {
            self.schedule_after(delay_ms, arrival_event(None, call));
        } else if !self.draw_fault("lost_request", fault_permille) {
            return self.schedule_after(delay_ms, arrival_event(Some(process_number), call));
        }
        let timeout = ProviderEvent::ReplyArrived(
            process_number,
            call_id,
            Err(simulated_error(ProviderFailureKind::Transient)),
        );
        let timeout_ms = delay_ms + self.rng.log_uniform(1, 30 * SECOND_MS);
        self.schedule_after(timeout_ms, Event::Provider(instance_index, timeout));
    }

    /// Executes a call at the cloud, and schedules its reply if `process_number` is set.
    fn serve_call(&mut self, instance_index: usize, process_number: Option<u32>, call: &Call) {
        let result = self.call_cloud(call);
        *self.counts.entry("calls").or_default() += 1;
        self.write_trace(format_args!("instance {instance_index}: {} -> {result:?}", call.action));
        if let Some(process_number) = process_number {
            let delay_ms = self.rng.log_uniform(10, 2 * SECOND_MS);
            let reply = ProviderEvent::ReplyArrived(process_number, call.id, result);
            self.schedule_after(delay_ms, Event::Provider(instance_index, reply));
        }
    }
}

//! A run in which users try to defeat the scheduling policies, with extreme job settings and
//! commands. Fair share, preemption, reservations and the recommended queue rules are on.
//!
//! `users` and `operator` draw the commands, `borrowers` has a fixed workload for a second run, and
//! `nodes` runs the attempts. `guarantees`, `promises` and `reservations` check that the policies
//! hold nevertheless.

mod borrowers;
mod guarantees;
mod nodes;
mod operator;
mod promises;
mod reservations;
mod users;

use super::oracle::Round;
use super::{Recorder, check_plan_and_state};
use crate::instant_cluster::{ADMIN, InstantCluster};
use crate::invariants::Violation;
use crate::rng::Rng;
use guarantees::GuaranteeChecker;
use nodes::Nodes;
use promises::PromiseChecker;
use reservations::ReservationChecker;
use users::Users;
use yard_common::id::NodeId;
use yard_core::command::{Actor, ClusterCommand, Command};
use yard_core::sharing::ReservationWindow;
use yard_scheduler::{Cache, SchedulerInputs, WorkBudget, plan};

const SECOND_MS: u64 = 1_000;
const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// The number of commands that the users and the operator send in a run.
const ACTION_COUNT: u32 = 90;
/// The number of pauses between actions in the run with borrowers. The last ones have no action.
const BORROWER_ACTION_COUNT: u32 = 12;
/// The most iterations of the event loop. Jobs that restart immediately need many, so a run may end
/// before its last action.
const STEPS_MAX: u32 = 400;
/// More rounds than this at one instant are a livelock.
const ROUNDS_PER_STEP_MAX: u32 = 50;

struct World<'r> {
    recorder: &'r mut Recorder,
    cluster: InstantCluster,
    rng: Rng,
    scheduler_cache: Cache,
    users: Users,
    nodes: Nodes,
    /// The nodes of each reservation in the last round.
    reserved_nodes: Vec<(ReservationWindow, Vec<NodeId>)>,
    guarantee_checker: GuaranteeChecker,
    promise_checker: PromiseChecker,
    reservation_checker: ReservationChecker,
}

/// Runs one seed, until it ends or an invariant is violated.
pub(super) fn run(seed: u64, recorder: &mut Recorder) -> Result<(), Violation> {
    let [random_stream, borrower_stream] = [1, 2];
    World::new(Rng::new(seed, random_stream), recorder)
        .run(ACTION_COUNT, World::perform_random_action)?;
    recorder.trace(0, || "the run with borrowers that take turns begins".into());
    let mut world = World::new(Rng::new(seed, borrower_stream), recorder);
    let node_count = world.cluster.state.nodes.len() as u32;
    let mut submissions = borrowers::submissions(&world.users, node_count).into_iter();
    world.run(BORROWER_ACTION_COUNT, |world| {
        if let Some((actor, command)) = submissions.next() {
            world.cluster.apply(actor, &command);
        }
    })
}

impl<'r> World<'r> {
    fn new(mut rng: Rng, recorder: &'r mut Recorder) -> World<'r> {
        let mut cluster = InstantCluster::new();
        let users = Users::new(&mut cluster, &mut rng);
        for command in operator::set_up_cluster(&mut cluster, &mut rng, &users) {
            recorder.trace(cluster.now_ms, || format!("{command:?}"));
            cluster.apply(ADMIN, &command);
        }
        World {
            recorder,
            cluster,
            rng,
            scheduler_cache: Cache::default(),
            users,
            nodes: Nodes::default(),
            reserved_nodes: Vec::new(),
            guarantee_checker: GuaranteeChecker::default(),
            promise_checker: PromiseChecker::default(),
            reservation_checker: ReservationChecker::default(),
        }
    }

    fn run(
        &mut self,
        action_count: u32,
        mut perform_action: impl FnMut(&mut Self),
    ) -> Result<(), Violation> {
        let mut remaining_actions = action_count;
        let mut next_action_at_ms = self.cluster.now_ms;
        let mut wake_at_ms = None;
        for _ in 0..STEPS_MAX {
            let state = &self.cluster.state;
            let event_times =
                [wake_at_ms, self.nodes.next_event_at_ms(state), state.timers.next_due_at_ms()];
            let now_ms = event_times.into_iter().flatten().fold(next_action_at_ms, u64::min);
            self.cluster.now_ms = now_ms.max(self.cluster.now_ms);
            self.cluster.apply(Actor::Leader, &Command::Cluster(ClusterCommand::Tick));
            if next_action_at_ms == now_ms {
                if remaining_actions == 0 {
                    break;
                }
                remaining_actions -= 1;
                next_action_at_ms += 1 + self.rng.below(4 * MINUTE_MS);
                perform_action(self);
            }
            wake_at_ms = self.run_rounds()?;
            self.reservation_checker.check(&self.cluster.state, self.recorder)?;
        }
        Ok(())
    }

    fn perform_random_action(&mut self) {
        let state = &self.cluster.state;
        let (actor, command) = if self.rng.chance_permille(30) {
            (ADMIN, operator::draw_reservation(state, &mut self.rng, &self.users))
        } else {
            self.users.draw_command(state, &mut self.rng)
        };
        // Many extreme commands are rejected, as they should be.
        let result = self.cluster.try_apply(actor, &command);
        self.recorder.trace(self.cluster.now_ms, || format!("{actor:?}: {command:?}: {result:?}"));
        if result.is_ok() {
            self.promise_checker.observe_command(&command);
            self.guarantee_checker.observe_command(&command);
        }
    }

    /// Resets the promise and guarantee checkers if a reservation is new, or its nodes or times
    /// have changed. Such a change counts as an intervention of the operator, which may delay any
    /// job beyond the start time that the checkers expect.
    fn restart_checks_if_nodes_were_reserved(&mut self) {
        let reservations = self.cluster.state.sharing.reservations.iter();
        let reserved_nodes: Vec<_> = reservations
            .map(|(_, reservation)| (reservation.window, reservation.nodes.clone()))
            .collect();
        if reserved_nodes.iter().any(|entry| !self.reserved_nodes.contains(entry)) {
            self.recorder.trace(self.cluster.now_ms, || format!("reserved: {reserved_nodes:?}"));
            self.promise_checker = PromiseChecker::default();
            self.guarantee_checker = GuaranteeChecker::default();
        }
        self.reserved_nodes = reserved_nodes;
    }

    /// Lets the nodes report and the scheduler plan, until neither has anything to do now. Returns
    /// the time at which the next round is due, if any.
    fn run_rounds(&mut self) -> Result<Option<u64>, Violation> {
        let now_ms = self.cluster.now_ms;
        for _ in 0..ROUNDS_PER_STEP_MAX {
            self.nodes.report(&mut self.cluster, &mut self.rng, self.recorder);
            self.restart_checks_if_nodes_were_reserved();
            let state = &self.cluster.state;
            let inputs = SchedulerInputs { chain_len_max: 1, ..SchedulerInputs::default() };
            let result =
                plan(&mut self.scheduler_cache, state, now_ms, &inputs, WorkBudget::UNLIMITED);
            self.recorder.trace(now_ms, || format!("{result:?}"));
            let round = Round { state, now_ms, result: &result };
            self.promise_checker.check(&round, self.recorder)?;
            self.guarantee_checker.check(&round, self.recorder)?;
            if self.rng.chance_permille(50) {
                check_plan_and_state(&round, &inputs)?;
            }
            if result.plan.is_empty() {
                return Ok(result.wake_at_ms);
            }
            self.cluster.commit_plan(result.plan);
        }
        let description = "the scheduler plans without end".into();
        Err(Violation { rule: "no_starvation", description })
    }
}

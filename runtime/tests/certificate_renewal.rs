//! Simulates two years of certificate renewals, some missed, late or early. Machines are off for
//! weeks, and their clocks are sometimes wrong, individually or all together.
//!
//! The certificates, CA keys and verification are real; clocks and randomness come from a seed. Two
//! documented guarantees must always hold. First, the root user on a running coordinator can issue
//! itself a certificate with the CA keys. Second, a principal that connects often enough keeps a
//! valid certificate.
//!
//! Throughout, `now_ms` is the true time, and a `clock_ms` is the time on one machine's clock.

use rustls::pki_types::{CertificateDer, UnixTime};
use std::time::Duration;
use yard_common::id::{ClusterId, MemberId, NodeId, PrincipalId};
use yard_runtime::identity::{
    Authority, CERTIFICATE_LIFETIME_MS, IssuedCertificate, KeyWithCsr, Principal, Trust,
};

const HOUR_MS: u64 = 3_600 * 1_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// The simulated time between two steps.
const STEP_MS: u64 = 12 * HOUR_MS;
/// The start of the simulation, as Unix time: midnight of an arbitrary day.
const START_WALL_MS: u64 = 20_500 * DAY_MS;
/// The longest absence (time without contact to a coordinator) during which a certificate cannot
/// expire. Renewal is due after two thirds of the lifetime, plus a jitter of up to a tenth. So more
/// than a fifth of the lifetime remains.
const SAFE_ABSENCE_MS_MAX: u64 = CERTIFICATE_LIFETIME_MS / 5;

/// The number of simulated runs.
const SEED_COUNT: u64 = 3;

/// A seeded random number generator: splitmix64.
struct Rng(u64);

impl Rng {
    fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Returns a number in `0..end`.
    fn next_below(&mut self, end: u64) -> u64 {
        self.next_u64() % end
    }

    /// Returns `true` with a probability of one in `count`.
    fn one_in(&mut self, count: u64) -> bool {
        self.next_below(count) == 0
    }

    /// Draws the offset of a wrong clock from the true time.
    fn draw_clock_error_ms(&mut self, now_ms: u64) -> i64 {
        let hour_ms = HOUR_MS.cast_signed();
        let day_ms = DAY_MS.cast_signed();
        let offsets_ms = [
            // Local time instead of UTC, a mistyped date, a wrong time server, or a dead battery.
            -9 * hour_ms,
            9 * hour_ms,
            -3 * day_ms,
            25 * day_ms,
            45 * day_ms,
            -45 * day_ms,
            400 * day_ms,
            -400 * day_ms,
            -now_ms.cast_signed(),
        ];
        let index =
            usize::try_from(self.next_below(offsets_ms.len() as u64)).expect("the index is small");
        offsets_ms[index]
    }
}

#[derive(Clone, Default)]
struct Machine {
    off_until_ms: u64,
    clock_wrong_until_ms: u64,
    clock_offset_ms: i64,
}

impl Machine {
    fn is_on(&self, now_ms: u64) -> bool {
        now_ms >= self.off_until_ms
    }

    fn has_correct_clock(&self, now_ms: u64) -> bool {
        self.is_on(now_ms) && now_ms >= self.clock_wrong_until_ms
    }

    /// The time on this machine's clock.
    fn clock_ms(&self, now_ms: u64) -> u64 {
        if self.has_correct_clock(now_ms) {
            now_ms
        } else {
            now_ms.saturating_add_signed(self.clock_offset_ms)
        }
    }

    fn inject_faults(&mut self, rng: &mut Rng, now_ms: u64) {
        if rng.one_in(150) {
            self.off_until_ms = now_ms + rng.next_below(60 * DAY_MS);
        }
        if rng.one_in(100) {
            self.clock_offset_ms = rng.draw_clock_error_ms(now_ms);
            self.clock_wrong_until_ms = now_ms + rng.next_below(6 * DAY_MS);
        }
    }
}

/// A coordinator, agent or user, with its machine and certificate.
struct Participant {
    principal: Principal,
    machine: Machine,
    /// The current certificate.
    certificate: IssuedCertificate,
    /// The random value from which the jitter of the renewal time is computed.
    renewal_jitter_seed: u64,
    /// The number of steps between two of the participant's actions.
    steps_between_actions: u64,
    /// When the participant last had an opportunity to renew its certificate.
    last_contact_at_ms: u64,
}

struct Simulation {
    rng: Rng,
    authority: Authority,
    /// One key for all certificates, since the key does not affect renewal.
    key_with_csr: KeyWithCsr,
    coordinators: Vec<Participant>,
    /// The agents and the users.
    clients: Vec<Participant>,
    /// How often a client was absent for too long, and needed a token to get a new certificate.
    token_recovery_count: u32,
}

fn issue_certificate(
    authority: &Authority,
    key_with_csr: &KeyWithCsr,
    principal: Principal,
    clock_ms: u64,
) -> IssuedCertificate {
    authority
        .issue(key_with_csr.der(), principal, &[], clock_ms, CERTIFICATE_LIFETIME_MS)
        .expect("the CSR is valid")
}

/// Whether a connection succeeds. Each side is given as its certificate and the time on its
/// machine's clock, against which it verifies the other side's certificate.
fn can_connect(
    trust: &Trust,
    (client, client_clock_ms): (&IssuedCertificate, u64),
    (server, server_clock_ms): (&IssuedCertificate, u64),
) -> bool {
    let unix_time = |clock_ms: u64| UnixTime::since_unix_epoch(Duration::from_millis(clock_ms));
    let leaf = |issued: &IssuedCertificate| CertificateDer::from(issued.certificate.clone());
    trust.verify_server(&leaf(server), unix_time(client_clock_ms)).is_ok()
        && trust.verify_client(&leaf(client), unix_time(server_clock_ms)).is_ok()
        && client.info.is_unexpired(server_clock_ms)
}

impl Simulation {
    fn new(seed: u64) -> Simulation {
        let mut rng = Rng(seed);
        let authority =
            Authority::create(ClusterId::from_u128(7), START_WALL_MS).expect("the CAs are created");
        let key_with_csr = KeyWithCsr::new().expect("a key is generated");
        let mut new_participant = |principal, steps_between_actions| Participant {
            principal,
            machine: Machine::default(),
            certificate: issue_certificate(&authority, &key_with_csr, principal, START_WALL_MS),
            renewal_jitter_seed: rng.next_u64(),
            steps_between_actions,
            last_contact_at_ms: START_WALL_MS,
        };
        let coordinators =
            (1..=3).map(|id| new_participant(Principal::Member(MemberId(id)), 1)).collect();
        // The agents are active daily, which is every second step.
        let agents = (0..4).map(|id| (Principal::Node(NodeId(id)), 2));
        // The users are active daily, weekly, and every 25 days.
        let steps_between_user_actions = [2, 14, 50];
        let users =
            steps_between_user_actions.into_iter().zip(0..).map(|(steps_between_actions, id)| {
                (Principal::User(PrincipalId(id)), steps_between_actions)
            });
        let clients = agents
            .chain(users)
            .map(|(principal, steps_between_actions)| {
                new_participant(principal, steps_between_actions)
            })
            .collect();
        Simulation { rng, authority, key_with_csr, coordinators, clients, token_recovery_count: 0 }
    }

    fn step(&mut self, step_number: u64) {
        let now_ms = START_WALL_MS + step_number * STEP_MS;
        self.inject_all_faults(now_ms);
        for index in 0..self.coordinators.len() {
            self.step_coordinator(index, now_ms);
        }
        for index in 0..self.clients.len() {
            let participant = &self.clients[index];
            if participant.machine.is_on(now_ms)
                && step_number.is_multiple_of(participant.steps_between_actions)
            {
                self.step_client(index, now_ms);
            }
        }
    }

    fn inject_all_faults(&mut self, now_ms: u64) {
        let Simulation { rng, coordinators, clients, .. } = self;
        let machines =
            coordinators.iter_mut().chain(clients).map(|participant| &mut participant.machine);
        if rng.one_in(120) {
            // A power outage, after which all clocks have the same error until they are
            // synchronized.
            let offset_ms = rng.draw_clock_error_ms(now_ms);
            let clock_wrong_until_ms = now_ms + rng.next_below(3 * DAY_MS);
            machines.for_each(|machine| {
                machine.clock_offset_ms = offset_ms;
                machine.clock_wrong_until_ms = clock_wrong_until_ms;
            });
        } else {
            machines.for_each(|machine| machine.inject_faults(rng, now_ms));
        }
    }

    /// Lets a coordinator renew its certificate if that is due, and checks that the root user on
    /// its machine can log in.
    fn step_coordinator(&mut self, index: usize, now_ms: u64) {
        let Simulation { rng, authority, key_with_csr, coordinators, .. } = self;
        let coordinator = &mut coordinators[index];
        if !coordinator.machine.is_on(now_ms) {
            return;
        }
        let clock_ms = coordinator.machine.clock_ms(now_ms);
        if coordinator.certificate.info.should_reissue(clock_ms, coordinator.renewal_jitter_seed) {
            coordinator.certificate =
                issue_certificate(authority, key_with_csr, coordinator.principal, clock_ms);
        } else if coordinator.machine.has_correct_clock(now_ms) && !rng.one_in(10) {
            // The certificate is unchanged and the clock is correct, so check the login only in one
            // step out of ten.
            return;
        }
        let root_user_certificate =
            issue_certificate(authority, key_with_csr, Principal::User(PrincipalId(0)), clock_ms);
        let can_log_in = can_connect(
            authority.trust(),
            (&root_user_certificate, clock_ms),
            (&coordinator.certificate, clock_ms),
        );
        assert!(can_log_in, "root is locked out of {} at {clock_ms}", coordinator.principal);
    }

    /// Simulates one action of a client: an agent checks its certificate, or a user runs a command.
    /// A client that cannot connect must have been absent for longer than `SAFE_ABSENCE_MS_MAX`.
    fn step_client(&mut self, index: usize, now_ms: u64) {
        let Simulation { authority, key_with_csr, coordinators, clients, .. } = self;
        let client = &mut clients[index];
        let clock_ms = client.machine.clock_ms(now_ms);
        let mut has_connected = false;
        let mut must_be_able_to_connect = false;
        for coordinator in
            coordinators.iter().filter(|coordinator| coordinator.machine.is_on(now_ms))
        {
            let server_clock_ms = coordinator.machine.clock_ms(now_ms);
            must_be_able_to_connect |= client.machine.has_correct_clock(now_ms)
                && coordinator.machine.has_correct_clock(now_ms);
            let client_side = (&client.certificate, clock_ms);
            let server_side = (&coordinator.certificate, server_clock_ms);
            let should_renew = client
                .certificate
                .info
                .should_request_renewal(clock_ms, client.renewal_jitter_seed);
            let needs_connection = !has_connected || should_renew;
            if !needs_connection || !can_connect(authority.trust(), client_side, server_side) {
                continue;
            }
            has_connected = true;
            if should_renew {
                let renewed_certificate =
                    issue_certificate(authority, key_with_csr, client.principal, server_clock_ms);
                if renewed_certificate.info.may_replace(&client.certificate.info, clock_ms) {
                    client.certificate = renewed_certificate;
                }
            }
        }
        if !must_be_able_to_connect {
            return;
        }
        let absence_ms = now_ms - client.last_contact_at_ms;
        client.last_contact_at_ms = now_ms;
        if !has_connected {
            let principal = client.principal;
            assert!(
                absence_ms > SAFE_ABSENCE_MS_MAX,
                "{principal} is locked out after {} h",
                absence_ms / HOUR_MS
            );
            // Recover with a token from a user who still has access. The root user on a coordinator
            // always has access.
            client.certificate =
                issue_certificate(authority, key_with_csr, client.principal, now_ms);
            self.token_recovery_count += 1;
        }
    }
}

#[test]
fn the_cluster_stays_accessible_for_two_years() {
    let mut token_recovery_count = 0;
    for seed in 0..SEED_COUNT {
        let mut simulation = Simulation::new(seed);
        let step_count = 2 * 365 * DAY_MS / STEP_MS;
        for step_number in 0..step_count {
            simulation.step(step_number);
        }
        token_recovery_count += simulation.token_recovery_count;
    }
    assert!(token_recovery_count > 0, "no client was absent for too long: {token_recovery_count}");
}

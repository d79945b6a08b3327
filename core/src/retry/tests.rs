//! Tests of retry budgets, retry rules and backoff.
//!
//! A cause that no rule matches is charged to its *class budget*: `user`, `infra` or `preempted`.

use super::*;
use proptest::prelude::*;
use yard_common::cause::{LostReason, PrepareStep};

/// A selection of exit causes, each with its expected effect on the task and its budgets.
const CAUSES_WITH_EFFECTS: &[(ExitCause, Effect)] = &[
    (ExitCause::Exited(0), Effect::Finish(TaskOutcome::Succeeded)),
    (ExitCause::Exited(1), Effect::UserRetry),
    (ExitCause::Exited(137), Effect::UserRetry),
    (ExitCause::Signaled(11), Effect::UserRetry),
    (ExitCause::OutOfMemory, Effect::UserRetry),
    (ExitCause::TimedOut, Effect::UserRetry),
    (ExitCause::Stalled, Effect::UserRetry),
    (ExitCause::StartFailed(2), Effect::UserRetry),
    (ExitCause::Preempted, Effect::PreemptedRetry),
    (ExitCause::Drained, Effect::PreemptedRetry),
    (ExitCause::PlannedEvent, Effect::PreemptedRetry),
    (ExitCause::Resized, Effect::FreeRetry),
    (ExitCause::Suspended, Effect::FreeRetry),
    (ExitCause::Requeued, Effect::FreeRetry),
    (ExitCause::Cancelled, Effect::Finish(TaskOutcome::Cancelled)),
    (ExitCause::DependencyFailed, Effect::Finish(TaskOutcome::Failed)),
    (ExitCause::NodeLost, Effect::InfraRetry),
    (ExitCause::GpuFault(79), Effect::InfraRetry),
    (ExitCause::DiskFull, Effect::UserRetry),
    (ExitCause::StoppedWithGang, Effect::InfraRetry),
    (ExitCause::PrepareFailed(PrepareStep::Workdir), Effect::UserRetry),
    (ExitCause::PrepareFailed(PrepareStep::Mount), Effect::InfraRetry),
    (ExitCause::Lost(LostReason::Reboot), Effect::InfraRetry),
    (ExitCause::Lost(LostReason::LeaseExpired), Effect::InfraRetry),
];

/// The expected effect of an exit cause: it finishes the task, or spends one budget or none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Effect {
    Finish(TaskOutcome),
    FreeRetry,
    UserRetry,
    InfraRetry,
    PreemptedRetry,
}

/// Decides at the highest feature level.
fn decide(cause: ExitCause, policy: &RetryPolicy, counts: RetryCounts) -> RetryVerdict {
    super::decide(crate::command::FEATURE_LEVEL_MAX, cause, policy, counts)
}

/// A policy with these retry limits.
fn policy_with_limits(infra: u16, user: u16, preempted: Option<u16>) -> RetryPolicy {
    RetryPolicy { infra, user, preempted, ..RetryPolicy::default() }
}

fn rule(pattern: CausePattern, limit: u16) -> RetryRule {
    RetryRule { pattern, limit }
}

#[test]
fn exit_cause_determines_which_budget_is_charged_if_any() {
    let first_backoff_ms = RetryPolicy::default().backoff_min_ms;
    for &(cause, effect) in CAUSES_WITH_EFFECTS {
        for (infra, user, preempted) in
            [(0, 0, Some(0)), (1, 0, Some(0)), (0, 1, Some(0)), (0, 0, Some(1)), (1, 1, None)]
        {
            let verdict =
                decide(cause, &policy_with_limits(infra, user, preempted), RetryCounts::default());
            let (may_retry, delay_ms, counts) = match effect {
                Effect::Finish(outcome) => {
                    assert_eq!(verdict, RetryVerdict::Finish(outcome), "{cause}");
                    continue;
                }
                Effect::FreeRetry => (true, 0, RetryCounts::default()),
                Effect::UserRetry => {
                    (user > 0, first_backoff_ms, RetryCounts { user: 1, ..RetryCounts::default() })
                }
                Effect::InfraRetry => {
                    let delay_ms = if cause == ExitCause::NodeLost { 0 } else { first_backoff_ms };
                    (infra > 0, delay_ms, RetryCounts { infra: 1, ..RetryCounts::default() })
                }
                Effect::PreemptedRetry => (
                    preempted != Some(0),
                    0,
                    RetryCounts { preempted: 1, ..RetryCounts::default() },
                ),
            };
            let expected = if may_retry {
                RetryVerdict::Retry { delay_ms, counts }
            } else {
                RetryVerdict::Finish(TaskOutcome::Failed)
            };
            assert_eq!(verdict, expected, "{cause} with {infra}, {user}, {preempted:?}");
        }
    }
}

#[test]
fn outcomes_map_to_terminal_states() {
    for outcome in [TaskOutcome::Succeeded, TaskOutcome::Failed, TaskOutcome::Cancelled] {
        assert!(outcome.state().is_terminal());
        assert_eq!(outcome.state().to_string(), format!("{outcome:?}"));
    }
}

#[test]
fn the_defaults_are_those_of_the_job_file() {
    let policy = RetryPolicy::default();
    assert_eq!((policy.infra, policy.user, policy.preempted), (20, 0, None));
    assert_eq!((policy.backoff_min_ms, policy.backoff_max_ms), (10_000, 300_000));
    assert!(policy.rules.is_empty());
}

#[test]
fn a_rule_replaces_the_class_budget() {
    let mut policy = policy_with_limits(20, 1, None);
    policy.rules = vec![
        // `Kind` ignores the payload, so this rule matches any exit code.
        rule(CausePattern::Kind(ExitCause::Exited(0)), 0),
        rule(CausePattern::Kind(ExitCause::OutOfMemory), 1),
        rule(CausePattern::Exactly(ExitCause::Exited(75)), 2),
    ];
    let no_retries = RetryCounts::default();
    assert_eq!(
        decide(ExitCause::Exited(1), &policy, no_retries),
        RetryVerdict::Finish(TaskOutcome::Failed)
    );
    // An exact rule takes precedence over a rule for the kind, regardless of their order.
    let mut counts = no_retries;
    for expected_delay_ms in [10_000, 20_000] {
        let RetryVerdict::Retry { delay_ms, counts: new_counts } =
            decide(ExitCause::Exited(75), &policy, counts)
        else {
            panic!("the rule allows two retries");
        };
        assert_eq!(delay_ms, expected_delay_ms);
        counts = new_counts;
    }
    assert_eq!(counts, RetryCounts { rules: [0, 0, 2, 0, 0, 0, 0, 0], ..no_retries });
    assert_eq!(
        decide(ExitCause::Exited(75), &policy, counts),
        RetryVerdict::Finish(TaskOutcome::Failed)
    );
    // Another cause of the same class still has the whole class budget.
    assert!(matches!(decide(ExitCause::Stalled, &policy, counts), RetryVerdict::Retry { .. }));
    let oom_rule_spent = RetryCounts { rules: [0, 1, 0, 0, 0, 0, 0, 0], ..no_retries };
    assert_eq!(
        decide(ExitCause::OutOfMemory, &policy, oom_rule_spent),
        RetryVerdict::Finish(TaskOutcome::Failed)
    );
}

#[test]
fn a_lost_node_is_retried_without_backoff() {
    let policy = RetryPolicy::default();
    let backoff_ms = |level_number, cause| {
        let verdict =
            super::decide(FeatureLevel(level_number), cause, &policy, RetryCounts::default());
        let RetryVerdict::Retry { delay_ms, counts } = verdict else { panic!("{verdict:?}") };
        assert_eq!(counts.infra, 1);
        delay_ms
    };
    assert_eq!(backoff_ms(1, ExitCause::NodeLost), 0);
    assert_eq!(backoff_ms(0, ExitCause::NodeLost), 10_000, "level 0 still backs off");
    assert_eq!(backoff_ms(1, ExitCause::GpuFault(79)), 10_000);
}

#[test]
fn rules_do_not_apply_to_final_causes_or_requested_stops() {
    let mut policy = policy_with_limits(20, 20, None);
    let causes = [
        ExitCause::Exited(0),
        ExitCause::Cancelled,
        ExitCause::DependencyFailed,
        ExitCause::Suspended,
    ];
    policy.rules = causes.iter().map(|cause| rule(CausePattern::Exactly(*cause), 9)).collect();
    let counts = RetryCounts::default();
    let outcomes = [TaskOutcome::Succeeded, TaskOutcome::Cancelled, TaskOutcome::Failed];
    for (cause, outcome) in causes.iter().zip(outcomes) {
        assert_eq!(decide(*cause, &policy, counts), RetryVerdict::Finish(outcome));
    }
    let suspended_verdict = decide(ExitCause::Suspended, &policy, counts);
    assert_eq!(suspended_verdict, RetryVerdict::Retry { delay_ms: 0, counts });
}

/// A job on spot machines may be preempted more often than its `u16` counter can count.
#[test]
fn a_million_preemptions_neither_fail_the_task_nor_overflow_its_counter() {
    let policy = RetryPolicy::default();
    let mut counts = RetryCounts::default();
    for _ in 0..1_000_000 {
        let RetryVerdict::Retry { delay_ms: 0, counts: new_counts } =
            decide(ExitCause::Preempted, &policy, counts)
        else {
            panic!("retries after preemption are unlimited, and have no backoff");
        };
        counts = new_counts;
    }
    assert_eq!(counts, RetryCounts { preempted: u16::MAX, ..RetryCounts::default() });
}

#[test]
#[should_panic(expected = "9 retry rules")]
fn a_policy_with_more_rules_than_counters_panics() {
    let pattern = CausePattern::Kind(ExitCause::Stalled);
    let policy = RetryPolicy { rules: vec![rule(pattern, 1); 9], ..RetryPolicy::default() };
    let _ = decide(ExitCause::Stalled, &policy, RetryCounts::default());
}

#[test]
fn a_task_whose_code_is_lost_is_not_retried() {
    let code_lost = ExitCause::PrepareFailed(PrepareStep::CodeLost);
    let verdict = decide(code_lost, &RetryPolicy::default(), RetryCounts::default());
    assert_eq!(
        (verdict, code_lost.fault()),
        (RetryVerdict::Finish(TaskOutcome::Failed), Fault::Infra)
    );
}

#[test]
fn a_task_waits_for_the_key_of_its_secret_without_using_up_the_infra_budget() {
    let policy = RetryPolicy { infra: 0, ..RetryPolicy::default() };
    let exit_cause = SECRET_KEY_LOST;
    let verdict = decide(exit_cause, &policy, RetryCounts::default());
    assert!(matches!(verdict, RetryVerdict::Retry { delay_ms: 1.., .. }), "{verdict:?}");
    assert_eq!(exit_cause.fault(), Fault::Infra);
}

#[test]
fn expired_registry_credentials_back_off_without_using_up_the_infra_budget() {
    let exit_cause = IMAGE_CREDENTIALS_EXPIRED;
    let policy = RetryPolicy::default();
    let mut counts = RetryCounts::default();
    let mut delays_ms = Vec::new();
    for _ in 0..100 {
        let RetryVerdict::Retry { delay_ms, counts: new_counts } =
            decide(exit_cause, &policy, counts)
        else {
            panic!("the task has failed after {counts:?}");
        };
        counts = new_counts;
        delays_ms.push(delay_ms);
    }
    assert_eq!((counts.infra, delays_ms[0], delays_ms[99]), (0, 10_000, policy.backoff_max_ms));
}

#[test]
fn retry_counts_are_small_in_memory_and_in_snapshots() {
    assert!(std::mem::size_of::<RetryCounts>() <= 24, "every task range stores one");
    let bytes = minicbor::to_vec(RetryCounts::default()).unwrap();
    assert!(bytes.len() <= 16, "{} bytes in every snapshot row", bytes.len());
    assert_eq!(minicbor::decode::<RetryCounts>(&bytes).unwrap(), RetryCounts::default());
}

fn any_cause() -> impl Strategy<Value = ExitCause> {
    (0..CAUSES_WITH_EFFECTS.len()).prop_map(|index| {
        let (cause, _) = CAUSES_WITH_EFFECTS[index];
        cause
    })
}

fn any_policy() -> impl Strategy<Value = RetryPolicy> {
    let pattern = (any_cause(), any::<bool>()).prop_map(|(cause, is_exact)| {
        if is_exact { CausePattern::Exactly(cause) } else { CausePattern::Kind(cause) }
    });
    let rules = prop::collection::vec((pattern, 0u16..4), 0..=RETRY_RULES_MAX);
    let preempted = prop::option::of(0u16..4);
    let limits = (0u16..6, 0u16..6, preempted);
    (limits, rules, any::<u64>(), any::<u64>()).prop_map(
        |((infra, user, preempted), rules, backoff_a_ms, backoff_b_ms)| RetryPolicy {
            infra,
            user,
            preempted,
            backoff_min_ms: backoff_a_ms.min(backoff_b_ms),
            backoff_max_ms: backoff_a_ms.max(backoff_b_ms),
            rules: rules.into_iter().map(|(pattern, limit)| rule(pattern, limit)).collect(),
            reset_runtime_ms: None,
        },
    )
}

/// Pairs every counter with its limit.
fn counters_with_limits(counts: RetryCounts, policy: &RetryPolicy) -> Vec<(u16, u16)> {
    let mut counters = vec![
        (counts.infra, policy.infra),
        (counts.user, policy.user),
        (counts.preempted, policy.preempted.unwrap_or(u16::MAX)),
    ];
    let limits = policy.rules.iter().map(|rule| rule.limit).chain(std::iter::repeat(0));
    counters.extend(counts.rules.into_iter().zip(limits));
    counters
}

proptest! {
    /// No sequence of causes exceeds a budget, and each retry is charged to at most one budget. The
    /// backoff of each budget stays between the minimum and the maximum, and never shrinks.
    #[test]
    fn budgets_are_never_exceeded_and_backoffs_never_shrink(
        policy in any_policy(),
        causes in prop::collection::vec(any_cause(), 1..60),
    ) {
        let mut counts = RetryCounts::default();
        // One entry for each of the three fault classes, and one for each rule.
        let mut longest_delays_ms = [0u64; 3 + RETRY_RULES_MAX];
        for cause in causes {
            let verdict = decide(cause, &policy, counts);
            let RetryVerdict::Retry { delay_ms, counts: new_counts } = verdict else {
                continue;
            };
            let old_counters = counters_with_limits(counts, &policy);
            let new_counters = counters_with_limits(new_counts, &policy);
            let has_changed = |index: &usize| new_counters[*index] != old_counters[*index];
            let charged_budgets: Vec<usize> = (0..new_counters.len()).filter(has_changed).collect();
            // A resize is treated like a stop that a user requested.
            let fault = if cause == ExitCause::Resized { Fault::Request } else { cause.fault() };
            match fault {
                Fault::Request => {
                    prop_assert!(charged_budgets.is_empty());
                    prop_assert_eq!(delay_ms, 0);
                }
                Fault::Infra | Fault::Reclaim
                    if cause == ExitCause::NodeLost || cause.fault() == Fault::Reclaim =>
                {
                    prop_assert_eq!(charged_budgets.len(), 1);
                    prop_assert_eq!(delay_ms, 0);
                }
                Fault::None => prop_assert!(false, "a success is not retried"),
                Fault::User | Fault::Infra | Fault::Reclaim => {
                    prop_assert_eq!(charged_budgets.len(), 1);
                    let budget_index = charged_budgets[0];
                    prop_assert!(delay_ms >= policy.backoff_min_ms);
                    prop_assert!(delay_ms <= policy.backoff_max_ms);
                    prop_assert!(delay_ms >= longest_delays_ms[budget_index]);
                    longest_delays_ms[budget_index] = delay_ms;
                }
            }
            for (index, (count, limit)) in new_counters.iter().enumerate() {
                prop_assert!(count <= limit, "counter {} at {} of {}", index, count, limit);
            }
            counts = new_counts;
        }
    }

    #[test]
    fn a_policy_round_trips_through_cbor(policy in any_policy()) {
        let bytes = minicbor::to_vec(&policy).unwrap();
        prop_assert_eq!(minicbor::decode::<RetryPolicy>(&bytes).unwrap(), policy);
    }
}

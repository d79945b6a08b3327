//! Tests of the conversions to and from protobuf: valid values survive a round trip, and invalid
//! messages are rejected.

use proptest::prelude::*;
use yard_common::cause::{Fault, LostReason, PrepareStep};
use yard_common::condition::{BlockScope, ConditionKind};
use yard_common::id::{ClusterId, RequestId, TaskRange, TokenId};
use yard_common::state::{AssignmentState, AttemptState, JobState, NodeState, TaskState};
use yard_common::{Amounts, ExitCause, PendingReason};
use yard_convert::{FromProto, FromProtoEnum, TaskIndices, ToProto};
use yard_core::command::{PoolConfig, QuotaLimits, Role, SetupStage, Stamp};
use yard_core::fit::Unfit;
use yard_core::job::IsolationClass;
use yard_core::notice::NoticeKind;
use yard_proto::convert::{self, ConvertError, decode_enum, decode_enums};
use yard_proto::v1;

/// Asserts that each enum has `$count` variants, each of which keeps its protobuf number, and that
/// zero and unknown numbers are rejected.
macro_rules! assert_enums_round_trip {
    ($(($domain:ty, $proto:ty, $count:literal)),+ $(,)?) => {$(
        let mut variant_count = 0;
        for number in 1..100 {
            let Ok(value) = decode_enum::<$proto, $domain>("field", number) else { continue };
            assert_eq!(<$proto>::from(value) as i32, number, stringify!($domain));
            variant_count += 1;
        }
        assert_eq!(variant_count, $count, stringify!($domain));
        let unspecified = decode_enum::<$proto, $domain>("field", 0);
        assert_eq!(unspecified, Err(ConvertError::Unknown { field: "field", found: 0 }));
        assert!(decode_enum::<$proto, $domain>("field", UNKNOWN_NUMBER).is_err());
    )+};
}

/// A number that no enum uses.
const UNKNOWN_NUMBER: i32 = 4_711;

#[test]
fn enums_have_the_same_values_on_both_sides() {
    assert_enums_round_trip!(
        (JobState, v1::JobState, 7),
        (TaskState, v1::TaskState, 9),
        (AttemptState, v1::AttemptState, 4),
        (AssignmentState, v1::AssignmentState, 6),
        (NodeState, v1::NodeState, 4),
        (PendingReason, v1::PendingReason, 15),
        (PrepareStep, v1::PrepareStep, 18),
        (LostReason, v1::LostReason, 5),
        (Fault, v1::Fault, 5),
        (ConditionKind, v1::ConditionKind, 24),
        // `Bars` is the API's name for the scope that a health condition blocks.
        (BlockScope, v1::Bars, 3),
    );
    let states = decode_enums::<v1::JobState, JobState>("states", &[1, 6]).unwrap();
    assert_eq!(states, [JobState::Queued, JobState::Failed]);
    assert!(decode_enums::<v1::JobState, JobState>("states", &[1, 99]).is_err());
}

/// Asserts that an enum of `yard-core` has `count` variants, each of which keeps its number.
fn assert_core_enum_round_trips<E: FromProtoEnum + ToProto<Proto: Into<i32>>>(count: usize) {
    let name = std::any::type_name::<E>();
    let mut variant_count = 0;
    for number in 1..100 {
        let Ok(value) = E::from_number("field", number) else { continue };
        assert_eq!(value.to_proto().into(), number, "{name}");
        variant_count += 1;
    }
    assert_eq!(variant_count, count, "{name}");
    for number in [0, UNKNOWN_NUMBER] {
        let unknown = ConvertError::Unknown { field: "field", found: number };
        assert_eq!(E::from_number("field", number).err(), Some(unknown), "{name}");
    }
}

#[test]
fn core_enums_have_the_same_values_on_both_sides() {
    assert_core_enum_round_trips::<IsolationClass>(3);
    assert_core_enum_round_trips::<NoticeKind>(4);
    assert_core_enum_round_trips::<Role>(4);
    assert_core_enum_round_trips::<SetupStage>(4);
    assert_core_enum_round_trips::<Unfit>(25);
}

fn any_cause() -> impl Strategy<Value = ExitCause> {
    prop_oneof![
        any::<i32>().prop_map(ExitCause::Exited),
        any::<i32>().prop_map(ExitCause::Signaled),
        any::<u32>().prop_map(ExitCause::GpuFault),
        any::<i32>().prop_map(ExitCause::StartFailed),
        (1..=11).prop_map(|number| {
            ExitCause::PrepareFailed(decode_enum::<v1::PrepareStep, _>("step", number).unwrap())
        }),
        (1..=5).prop_map(|number| {
            ExitCause::Lost(decode_enum::<v1::LostReason, _>("lost", number).unwrap())
        }),
        prop::sample::select(vec![
            ExitCause::OutOfMemory,
            ExitCause::TimedOut,
            ExitCause::Preempted,
            ExitCause::Drained,
            ExitCause::Suspended,
            ExitCause::PlannedEvent,
            ExitCause::Resized,
            ExitCause::Requeued,
            ExitCause::Cancelled,
            ExitCause::DependencyFailed,
            ExitCause::NodeLost,
            ExitCause::DiskFull,
            ExitCause::Stalled,
            ExitCause::StoppedWithGang,
        ]),
    ]
}

/// Generates an array's indices, usually with gaps: as the text of a job file, and as a list.
fn any_indices() -> impl Strategy<Value = (String, Vec<u32>)> {
    prop::collection::btree_set(0u32..40, 1..30).prop_map(|indices| {
        let texts: Vec<String> = indices.iter().map(u32::to_string).collect();
        (texts.join(","), indices.into_iter().collect())
    })
}

proptest! {
    #[test]
    fn exit_causes_round_trip(cause in any_cause()) {
        let message = v1::ExitCause::from(cause);
        prop_assert_eq!(ExitCause::try_from(&message), Ok(cause));
        let fault = v1::Fault::from(cause.fault());
        prop_assert_eq!(message.fault(), fault);
    }

    #[test]
    fn any_exit_cause_message_is_converted_or_rejected(
        kind in -2i32..30, number in any::<i64>(), step in -2i32..20, lost in -2i32..10,
    ) {
        let message = v1::ExitCause { kind, number, step, lost, fault: 0 };
        if let Ok(cause) = ExitCause::try_from(&message) {
            prop_assert_eq!(v1::ExitCause::from(cause).kind, kind);
        }
    }

    #[test]
    fn ids_round_trip(value in any::<u128>()) {
        let request_id = RequestId::from_u128(value);
        let request_id_bytes = convert::request_id_to_bytes(request_id);
        prop_assert_eq!(convert::request_id_from_bytes(&request_id_bytes), Ok(request_id));
        let token = TokenId::from_u128(value);
        let token_bytes = convert::token_id_to_bytes(token);
        prop_assert_eq!(convert::token_id_from_bytes(&token_bytes), Ok(token));
        let cluster = ClusterId::from_u128(value);
        let cluster_bytes = convert::cluster_id_to_bytes(cluster);
        prop_assert_eq!(convert::cluster_id_from_bytes(&cluster_bytes), Ok(cluster));
    }

    #[test]
    fn amounts_quotas_and_pool_settings_round_trip(
        numbers in any::<[u64; 3]>(),
        gpu_parts in any::<Option<u64>>(),
        tasks in any::<Option<u64>>(),
    ) {
        let [cpu_milli, memory_bytes, disk_bytes] = numbers;
        let amounts = Amounts { cpu_milli, memory_bytes, disk_bytes };
        prop_assert_eq!(Amounts::from(&v1::ResourceAmounts::from(&amounts)), amounts);
        let quota = QuotaLimits { amounts, gpu_parts, tasks, jobs: Some(1), job_bytes: tasks };
        prop_assert_eq!(QuotaLimits::from_proto(&quota.to_proto()), quota);
        let [cluster_ms, wall_ms, duration_ms] = numbers;
        let stamp = Stamp { cluster_ms, wall_ms };
        prop_assert_eq!(stamp.to_proto(), v1::Stamp { cluster_ms, wall_ms });
        // An absent list means "unchanged" and an empty list "cleared", so the two must stay
        // distinct.
        let required_mounts = match numbers[0] % 3 {
            0 => None,
            1 => Some(vec![]),
            _ => Some(vec!["/share".into()]),
        };
        let config = PoolConfig {
            description: "x".into(),
            lease_ms: duration_ms,
            required_mounts,
            volumes: None,
            fence_ms: Some(duration_ms),
            isolation: Some(IsolationClass::Strict),
            image: Some("a:1".into()),
            preload_images: Some(vec!["b:2".into()]),
            networks: None,
        };
        prop_assert_eq!(PoolConfig::from_proto(&config.to_proto()), config);
    }

    /// Compares `TaskIndices` with a plain list of the user indices (those that users see), ordered
    /// by the tasks' positions in the job.
    #[test]
    fn user_indices_map_to_positions_and_back(
        (text, user_indices) in any_indices(), first in 0u32..45, len in 1u32..45,
    ) {
        let yaml = format!("command: 'true'\narray: '{text}'\n");
        let spec = yard_common::spec::JobSpec::from_yaml(&yaml).unwrap();
        let context = yard_core::compile::CompileContext::EMPTY;
        let compiled = yard_core::compile::compile(&spec, &context);
        let indices = TaskIndices::for_job(&compiled);
        // The first position is not always 0: in an array without gaps, each task's position equals
        // its user index.
        let first_position = compiled.tasks().first;
        for (position, index) in (first_position..).zip(&user_indices) {
            prop_assert_eq!(indices.to_user_index(position), *index);
        }
        let user_range = TaskRange { first, len };
        let tasks = (first_position..).zip(&user_indices);
        let tasks_in_range = tasks.filter(|(_, index)| user_range.contains(**index));
        let expected: Vec<u32> = tasks_in_range.map(|(position, _)| position).collect();
        let task_count = user_indices.len() as u32;
        let all_positions = first_position..first_position + task_count;
        let has_gaps = !user_indices.iter().copied().eq(all_positions);
        if has_gaps {
            let positions = indices.to_positions(user_range);
            let actual: Vec<u32> = positions.into_iter().flat_map(TaskRange::indices).collect();
            prop_assert_eq!(actual, expected);
            let user_ranges = indices.to_user_ranges(TaskRange { first: 0, len: task_count });
            let converted_indices = user_ranges.into_iter().flat_map(TaskRange::indices);
            prop_assert_eq!(converted_indices.collect::<Vec<_>>(), user_indices);
        }
    }
}

#[test]
fn an_id_of_the_wrong_length_is_rejected_with_the_expected_length() {
    let error = convert::request_id_from_bytes(&[1; 15]).unwrap_err();
    assert_eq!(error.to_string(), "request_id: 15 bytes; give 16");
}

#[test]
fn empty_and_overflowing_task_ranges_are_rejected() {
    let convert_range =
        |first, len| convert::task_range_from_proto(Some(&v1::TaskRange { first, len }));
    assert_eq!(convert_range(3, 2), Ok(Some(TaskRange { first: 3, len: 2 })));
    assert_eq!(convert::task_range_from_proto(None), Ok(None));
    assert!(convert_range(3, 0).is_err());
    assert!(convert_range(u32::MAX, 2).is_err());
}

#[test]
fn cluster_time_converts_to_wall_time() {
    let now = v1::Stamp { cluster_ms: 5_000, wall_ms: 1_000_000 };
    assert_eq!(convert::estimate_wall_ms(4_000, &now), 999_000);
    assert_eq!(convert::estimate_wall_ms(6_500, &now), 1_001_500);
    assert_eq!(convert::estimate_wall_ms(0, &v1::Stamp { cluster_ms: 9, wall_ms: 3 }), 0);
}

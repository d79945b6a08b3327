//! Tests of gRPC errors. Each `Rejection` of a command becomes an `ErrorStatus`, with a gRPC status
//! code (`code`) and a stable error code (`reason`). A client decodes the same `ErrorStatus` that
//! the server sent.

use prost::Message;
use std::collections::BTreeSet;
use tonic::{Code, Status};
use yard_common::id::{FeatureLevel, JobId, QueueId};
use yard_common::limits::JOB_FILE_PROBLEMS_MAX;
use yard_common::spec::Draft;
use yard_common::{Diagnostic, ErrorCode};
use yard_convert::ToProto;
use yard_core::command::{Detail, Object, Rejection};
use yard_proto::convert::ConvertError;
use yard_proto::convert::error::{DOMAIN, ErrorStatus};
use yard_proto::v1;

fn sample_job() -> Object {
    Object::Job(JobId(812))
}

/// One rejection of each kind, with its expected status code.
fn rejection_cases() -> Vec<(Rejection, Code)> {
    vec![
        (Rejection::NotFound(sample_job()), Code::NotFound),
        (Rejection::AlreadyExists(sample_job()), Code::AlreadyExists),
        (Rejection::NotAllowed(Detail::from_key("the role operator")), Code::PermissionDenied),
        (Rejection::WrongState(sample_job(), Detail::from_key("ended")), Code::FailedPrecondition),
        (
            Rejection::LimitReached { detail: Detail::from_key("jobs"), limit: 7 },
            Code::ResourceExhausted,
        ),
        (Rejection::invalid("plan.name", Detail::from_key("give a name")), Code::InvalidArgument),
        (Rejection::Changed(sample_job()), Code::Aborted),
        (Rejection::StaleLeader, Code::Unavailable),
        (Rejection::Stale(sample_job()), Code::Aborted),
        (Rejection::DoesNotFit(Detail::from_key("no capacity")), Code::Aborted),
        (Rejection::InUse(sample_job(), Detail::from_key("3 jobs")), Code::FailedPrecondition),
        (Rejection::BadToken, Code::Unauthenticated),
        (
            Rejection::FeatureLevelTooLow { required: FeatureLevel(2), current: FeatureLevel(1) },
            Code::FailedPrecondition,
        ),
        (Rejection::QueueClosed(Object::Queue(QueueId(1))), Code::FailedPrecondition),
        (Rejection::Revoked(sample_job()), Code::PermissionDenied),
        (Rejection::BreaksInvariant, Code::Internal),
    ]
}

#[test]
fn every_rejection_reaches_the_client() {
    let mut error_codes = BTreeSet::new();
    for (rejection, status_code) in rejection_cases() {
        let error_status = rejection.to_proto();
        assert_eq!(error_status.code, status_code, "{rejection:?}");
        assert_eq!(error_status.reason, rejection.code().to_string());
        assert_eq!(error_status.message, rejection.to_string());
        error_codes.insert(rejection.code());
        let status = Status::from(error_status.clone());
        assert_eq!((status.code(), status.message()), (status_code, &*error_status.message));
        assert_eq!(ErrorStatus::from_status(&status), error_status);
    }
    assert_eq!(error_codes.len(), rejection_cases().len(), "each rejection has its own error code");
    assert!(error_codes.contains(&ErrorCode::Revoked));
}

#[test]
fn metadata_and_retry_delay_reach_the_client() {
    let error_status =
        Rejection::LimitReached { detail: Detail::from_key("jobs"), limit: 7 }.to_proto();
    let received = ErrorStatus::from_status(&Status::from(error_status.retry_after(1_500)));
    assert_eq!(received.metadata["what"], "jobs");
    assert_eq!(received.metadata["limit"], "7");
    assert_eq!(received.retry_after_ms, Some(1_500));
}

#[test]
fn a_conversion_error_names_the_field_or_object() {
    let error = ConvertError::Missing { field: "scope" };
    let error_status = ErrorStatus::from(&error);
    assert_eq!((error_status.code, &*error_status.reason), (Code::InvalidArgument, "Y2006"));
    assert_eq!(error_status.metadata["field"], "scope");
    let error = ConvertError::NoSuch { what: "queue", name: "fast".into() };
    let error_status = ErrorStatus::from(&error);
    assert_eq!((error_status.code, &*error_status.reason), (Code::NotFound, "Y2001"));
    assert_eq!(error_status.message, "there is no queue \"fast\"");
}

#[test]
fn every_problem_of_a_job_file_reaches_the_client() {
    let job_file = b"nodez: 2\ncommand: 'true'\nresources: { gpus: many }\n";
    let problems = Draft::read(job_file, Some("job.yaml")).validate().unwrap_err();
    assert!(problems.list().len() >= 2);
    let received = ErrorStatus::from_status(&Status::from(ErrorStatus::from(&problems)));
    assert_eq!(received.code, Code::InvalidArgument);
    assert_eq!(Some(received.reason), problems.list()[0].code);
    assert_eq!(received.message, format!("{} problems in job.yaml", problems.list().len()));
    let received_list = received.problems.unwrap();
    // `left_out` is the number of problems that were omitted.
    assert_eq!(received_list.left_out, 0);
    let without_line =
        |problem: &Diagnostic| Diagnostic { at: Default::default(), ..problem.clone() };
    assert_eq!(
        Vec::from_iter(received_list.problems.iter().map(Diagnostic::from)),
        Vec::from_iter(problems.list().iter().map(without_line))
    );
    for (received, problem) in received_list.problems.iter().zip(problems.list()) {
        assert_eq!((received.line, received.column), (problem.at.line, problem.at.column));
    }
}

#[test]
fn a_refusal_names_the_field_and_has_the_flag_as_a_hint() {
    let rejection = Rejection::invalid("boot_timeout_ms", Detail::from_key("too long"));
    let received = ErrorStatus::from_status(&Status::from(rejection.to_proto())).into_diagnostic();
    assert_eq!(received.summary(), "boot_timeout: too long");
    assert_eq!(received.field, "boot_timeout_ms");
    assert_eq!(received.cli_hint, "pass a valid --boot-timeout");
}

/// The size of the headers that carry a gRPC status, as HTTP/2 counts it: with 32 bytes of overhead
/// for each header.
fn header_bytes(status: &Status) -> usize {
    let response = status.clone().into_http::<()>();
    response.headers().iter().map(|(name, value)| name.as_str().len() + value.len() + 32).sum()
}

/// The header size that clients based on gRPC's C core accept, minus a margin for the headers that
/// the coordinator's authentication layer and HTTP add.
const CLIENT_HEADER_BYTES_MAX: usize = 8 * 1024 - 512;

#[test]
fn problems_that_do_not_fit_into_the_headers_are_only_counted() {
    let long_key = "x".repeat(200);
    let mut job_file: String = (0..150).map(|number| format!("{long_key}{number}: 1\n")).collect();
    job_file.insert_str(0, "nodes: many\n");
    let problems = Draft::read(job_file.as_bytes(), None).validate().unwrap_err();
    assert_eq!(problems.list().len(), JOB_FILE_PROBLEMS_MAX);
    let status = Status::from(ErrorStatus::from(&problems));
    assert!(header_bytes(&status) <= CLIENT_HEADER_BYTES_MAX, "{}", header_bytes(&status));
    let list = ErrorStatus::from_status(&status).problems.unwrap();
    assert!(list.problems.len() > 5, "{}", list.problems.len());
    let problem_count = problems.list().len() + problems.omitted_count();
    assert_eq!(list.problems.len() + list.left_out as usize, problem_count);
}

#[test]
fn no_error_status_is_too_long_for_a_client() {
    let new_problem = |code: &str, number: usize| v1::Problem {
        code: code.into(),
        field: format!("env.V{number}"),
        message: "wrong ".repeat(40),
        ..v1::Problem::default()
    };
    let mut problems: Vec<v1::Problem> =
        (0..90).map(|number| new_problem("Y1001", number)).collect();
    // The first problem is too large for any response, so it must be dropped. The last is the only
    // one with its error code, so it must be kept.
    problems.insert(0, v1::Problem { value: "v".repeat(9_000), ..new_problem("Y1003", 90) });
    problems.push(new_problem("Y1002", 91));
    for error_message in ["short", &"Überlänge ".repeat(2_000)] {
        let error_status =
            ErrorStatus::new(Code::InvalidArgument, ErrorCode::InvalidArgument, error_message);
        let already_omitted_count: u32 = 3;
        let list = v1::ProblemList { problems: problems.clone(), left_out: already_omitted_count };
        let status =
            Status::from(ErrorStatus { problems: Some(list), ..error_status.retry_after(5) });
        assert!(header_bytes(&status) <= CLIENT_HEADER_BYTES_MAX, "{}", header_bytes(&status));
        let received = ErrorStatus::from_status(&status);
        assert_eq!((&*received.reason, received.retry_after_ms), ("Y2006", Some(5)));
        assert!(
            error_message.starts_with(received.message.trim_end_matches(" ...")),
            "{}",
            received.message
        );
        let received_list = received.problems.unwrap();
        assert_eq!(
            received_list.problems.len() + received_list.left_out as usize,
            problems.len() + already_omitted_count as usize
        );
        let codes: Vec<&str> =
            received_list.problems.iter().map(|problem| &*problem.code).collect();
        assert_eq!((codes[0], codes[codes.len() - 1]), ("Y1001", "Y1002"));
    }
}

#[test]
fn error_info_of_another_domain_is_ignored() {
    let info = tonic_types::pb::ErrorInfo {
        reason: "Y2001".into(),
        domain: "elsewhere".into(),
        metadata: Default::default(),
    };
    let foreign_error_detail = prost_types::Any {
        type_url: "type.googleapis.com/google.rpc.ErrorInfo".into(),
        value: info.encode_to_vec(),
    };
    let status_details = tonic_types::Status {
        code: Code::NotFound as i32,
        message: String::new(),
        details: vec![foreign_error_detail],
    };
    let bytes = status_details.encode_to_vec().into();
    let received = ErrorStatus::from_status(&Status::with_details(Code::NotFound, "gone", bytes));
    assert_eq!(received, ErrorStatus::without_error_code(Code::NotFound, "gone"));
    assert_ne!(DOMAIN, "elsewhere");
}

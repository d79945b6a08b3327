//! Reports the workspace, queue and pool names in a job file that do not exist.

use crate::api::shared::refusal::Refusal;
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::spec::closest_match;
use yard_common::spec::problem::escaped_excerpt;
use yard_proto::convert::error::ErrorStatus;
use yard_proto::v1;

/// The maximum number of existing names among which the most similar one is suggested.
const SUGGESTION_CANDIDATES_MAX: usize = 1_000;

/// Collects unknown names, so that all of them are reported in one error.
#[derive(Default)]
pub(crate) struct UnknownNameCollector {
    problems: Vec<v1::Problem>,
}

impl UnknownNameCollector {
    /// Returns `resolved`, the result of looking up `name`. If it is `None`, records a problem that
    /// suggests the most similar of `existing_names`.
    pub(crate) fn record_if_unknown<'a, T>(
        &mut self,
        field: &str,
        name: &str,
        resolved: Option<T>,
        existing_names: impl Iterator<Item = &'a str>,
    ) -> Option<T> {
        if resolved.is_none() {
            let similar_name = closest_match(name, existing_names.take(SUGGESTION_CANDIDATES_MAX));
            self.problems.push(v1::Problem {
                code: ErrorCode::NotFound.to_string(),
                field: field.into(),
                value: escaped_excerpt(name),
                message: format!("there is no {field} of this name, or none that you may use"),
                nearest: similar_name.unwrap_or_default().to_string(),
                fix: format!("name a {field} that exists"),
                ..v1::Problem::default()
            });
        }
        resolved
    }

    /// Replaces the suggested fix of the last recorded problem, if `fix` is `Some`.
    pub(crate) fn replace_last_fix(&mut self, fix: Option<String>) {
        if let Some((problem, fix)) = self.problems.last_mut().zip(fix) {
            problem.fix = fix;
        }
    }

    /// Fails with all recorded problems, if there are any.
    pub(crate) fn into_result(self) -> Result<(), Refusal> {
        let Some(first_problem) = self.problems.first() else { return Ok(()) };
        let message = format!(
            "cannot submit the job: unknown {} {}",
            first_problem.field, first_problem.value
        );
        let error_details = ErrorStatus::new(Code::NotFound, ErrorCode::NotFound, message);
        let problems = Some(v1::ProblemList { problems: self.problems, left_out: 0 });
        Err(ErrorStatus { problems, ..error_details }.into())
    }
}

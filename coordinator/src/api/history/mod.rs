//! Calls that the history database answers: audit, usage and experiments here, and also metrics and
//! jobs that have left the state.

mod jobs;
mod metrics;

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::read::{View, page_of};
use crate::api::shared::refusal::Refusal;
use crate::api::shared::serve::serve;
use crate::history;
use tonic::Code;
use yard_common::ErrorCode;
use yard_coordinator_history::jobs::{Scopes, scope, workspace_name};
use yard_coordinator_history::limits::USAGE_REPORT_ROWS_MAX;
use yard_coordinator_history::{DAY_MS, HistoryError, usage};
use yard_core::command::{Actor, Role};
use yard_present::text::moment;
use yard_proto::convert::page;
use yard_proto::v1;
use yard_proto::v1::history_service_server::HistoryService;

serve!(HistoryService [] {
    list_audit: v1::AuditRequest => v1::AuditResponse = audit_records;
    usage: v1::UsageReportRequest => v1::UsageReportResponse = report_usage;
    list_experiments: v1::ExperimentsRequest => v1::ExperimentsResponse = summarize_experiments;
});

impl From<HistoryError> for Refusal {
    fn from(error: HistoryError) -> Refusal {
        Refusal::plain(Code::DataLoss, format!("cannot read the job history: {error}"))
    }
}

/// The warning for a list from which evicted jobs may be missing, given the end of the last one.
fn eviction_warning(last_ended_wall_ms: u64) -> String {
    format!(
        "jobs that finished by {} may be missing: they were evicted, because the history database \
         was full; an operator can raise history_mib",
        moment(last_ended_wall_ms)
    )
}

impl View {
    /// The workspaces that the caller sees, or only the one with this name.
    fn scopes(&self, workspace: &str) -> Result<Scopes, Refusal> {
        let ids = match workspace {
            "" if self.has_everywhere(Role::Viewer) => return Ok(Scopes(None)),
            "" => {
                self.state.workspaces.iter().map(|(id, _)| id).filter(|id| self.sees(*id)).collect()
            }
            name => vec![self.workspace(name)?],
        };
        Ok(Scopes(Some(ids.into_iter().map(|id| scope(&self.state, id)).collect())))
    }

    fn user_name(&self) -> String {
        self.state.name_of_actor(Actor::User(self.user))
    }
}

impl Api {
    /// Why an answer may be incomplete: the condition of the database, and further causes.
    fn history_warnings(&self, causes: impl IntoIterator<Item = String>) -> Vec<String> {
        let health = self.history.health();
        let all = health.failures().chain(health.damage()).chain(causes);
        all.map(|problem| format!("coordinator {}: {problem}", self.id)).collect()
    }

    /// The same for audit and usage records from a time on. `backlog` is the result of the flush.
    fn period_warnings(&self, since_wall_ms: u64, backlog: Option<String>) -> Vec<String> {
        let days = self.history.days();
        let kept_since_wall_ms = self.env.wall_ms().saturating_sub(days * DAY_MS);
        let has_expired = self.raft.time_ms() > days * DAY_MS;
        let expired =
            (has_expired && (1..kept_since_wall_ms).contains(&since_wall_ms)).then(|| {
                let date = moment(kept_since_wall_ms);
                format!("records from before {date} have expired, because history_days is {days}")
            });
        let gap = self.history.health().gap(since_wall_ms);
        self.history_warnings([backlog, gap, expired].into_iter().flatten())
    }

    async fn audit_records(
        &self,
        who: &ApiCaller,
        mut request: v1::AuditRequest,
    ) -> Result<v1::AuditResponse, Refusal> {
        let view = self.view(who, request.page.as_ref()).await?;
        if !view.has_everywhere(Role::Operator) {
            if !request.user.is_empty() && request.user != view.user_name() {
                let message = "only a cluster operator can see the actions of other users";
                return Err(Refusal::new(Code::PermissionDenied, ErrorCode::NotAllowed, message));
            }
            request.user = view.user_name();
        }
        let backlog = history::flush(self).await;
        let since_wall_ms = request.since_wall_ms;
        let (page, rows_max) = (request.page.clone(), page::rows_max(request.page.as_ref()));
        let found = self.history.read(move |db| db.audit(&request, rows_max + 1)).await?;
        let (records, next) = page_of(found.into_iter(), page.as_ref());
        Ok(v1::AuditResponse {
            records,
            page: Some(view.page_info(next)),
            warnings: self.period_warnings(since_wall_ms, backlog),
        })
    }

    async fn report_usage(
        &self,
        who: &ApiCaller,
        request: v1::UsageReportRequest,
    ) -> Result<v1::UsageReportResponse, Refusal> {
        let view = self.view(who, None).await?;
        let scopes = view.scopes(&request.workspace)?;
        let now = self.now(&view.state);
        let group = v1::UsageGroup::try_from(request.group)
            .map_err(|_| Refusal::invalid("group", "unknown value"))?;
        let day = |day: u64| u32::try_from(day).unwrap_or(u32::MAX);
        let first = request.since_wall_ms / DAY_MS;
        let end = request.until_wall_ms.unwrap_or(u64::MAX).div_ceil(DAY_MS);
        let days = day(first)..day(end);
        let backlog = history::flush(self).await;
        let report = self.history.read(move |db| {
            let held = |(id, _)| usage::held(&view.state, id, now, usage::Lost::default());
            db.usage(
                group,
                days,
                &scopes,
                &view.state.allocations.iter().filter_map(held).collect::<Vec<_>>(),
            )
        });
        let mut rows = report.await?;
        let mut warnings = self.period_warnings(first * DAY_MS, backlog);
        if rows.len() > USAGE_REPORT_ROWS_MAX {
            rows.truncate(USAGE_REPORT_ROWS_MAX);
            warnings.push(format!(
                "only {USAGE_REPORT_ROWS_MAX} rows are shown; choose a shorter period"
            ));
        }
        let until_wall_ms = end.saturating_mul(DAY_MS).min(now.wall_ms);
        Ok(v1::UsageReportResponse { rows, since_wall_ms: first * DAY_MS, until_wall_ms, warnings })
    }

    async fn summarize_experiments(
        &self,
        who: &ApiCaller,
        request: v1::ExperimentsRequest,
    ) -> Result<v1::ExperimentsResponse, Refusal> {
        let view = self.view(who, request.page.as_ref()).await?;
        let scopes = view.scopes(&request.workspace)?;
        let state = view.state.clone();
        let rows_max = page::rows_max(request.page.as_ref());
        let after = request.page.unwrap_or_default().after_key;
        let backlog = history::flush(self).await;
        let found = self.history.read(move |db| {
            let mut found = db.experiments(&scopes, &after, rows_max)?;
            for (id, job) in state.jobs.iter().filter(|(_, job)| job.ended.is_none()) {
                let Some(experiment) = job.experiment.and_then(|id| state.experiments.get(id))
                else {
                    continue;
                };
                let scope = scope(&state, job.workspace);
                if *experiment.name > *after
                    && scopes.contains(&scope)
                    && db.job(id, &scopes)?.is_none()
                {
                    let summary = found.entry((experiment.name.to_string(), scope)).or_default();
                    summary.jobs += 1;
                    summary.unfinished_jobs += 1;
                    summary.last_job_id = summary.last_job_id.max(id.0);
                }
            }
            Ok((found, db.last_evicted_end(&scopes, "", 0..u64::MAX)?))
        });
        let summary = |((name, scope), counts): ((String, String), _)| v1::ExperimentSummary {
            name,
            workspace: workspace_name(&scope).into(),
            ..counts
        };
        let (found, evicted) = found.await?;
        let mut experiments: Vec<_> = found.into_iter().map(summary).collect();
        // A page holds all experiments of a name.
        let next = (experiments.len() > rows_max).then(|| experiments[rows_max - 1].name.clone());
        experiments.retain(|it| next.as_ref().is_none_or(|last| it.name <= *last));
        Ok(v1::ExperimentsResponse {
            experiments,
            page: Some(view.page_info(next)),
            warnings: self
                .history_warnings(backlog.into_iter().chain(evicted.map(eviction_warning))),
        })
    }
}

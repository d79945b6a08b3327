//! Calls that are served from the history database. This file implements the gRPC service
//! `HistoryService` (audit, usage and experiments). The submodules serve goodput, metrics and
//! archived jobs, and give the history crate access to this coordinator.

mod goodput;
mod host;
mod jobs;
mod metrics;

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::read::{View, collect_page};
use crate::api::shared::refusal::Refusal;
use crate::api::shared::serve::serve;
use std::sync::Arc;
use tonic::Code;
use yard_common::ErrorCode;
use yard_coordinator_history::goodput::GoodputSources;
use yard_coordinator_history::jobs::{WorkspaceScopes, workspace_name, workspace_scope};
use yard_coordinator_history::limits::{
    GOODPUT_UNFINISHED_JOB_ATTEMPTS_MAX, USAGE_REPORT_ROWS_MAX,
};
use yard_coordinator_history::{DAY_MS, HistoryError, usage};
use yard_core::command::{Actor, Role};
use yard_present::text::timestamp;
use yard_proto::convert::page;
use yard_proto::v1;
use yard_proto::v1::history_service_server::HistoryService;

// The brackets list the service's stream types: it has none.
serve!(HistoryService [] {
    list_audit: v1::AuditRequest => v1::AuditResponse = list_audit_records;
    usage: v1::UsageReportRequest => v1::UsageReportResponse = report_usage;
    list_experiments: v1::ExperimentsRequest => v1::ExperimentsResponse = summarize_experiments;
    get_goodput: v1::GetGoodputRequest => v1::GetGoodputResponse = get_job_goodput;
});

/// The workspace name that selects every workspace visible to the caller.
const ALL_WORKSPACES: &str = "";

const ROUNDING_WARNING: &str = "some usage was recorded before version 0.17.0, without times of \
    day; for that usage, each period starts and ends at the nearest midnight in UTC";

impl From<HistoryError> for Refusal {
    fn from(error: HistoryError) -> Refusal {
        Refusal::without_error_code(Code::DataLoss, format!("cannot read the job history: {error}"))
    }
}

/// The warning that evicted jobs may be missing from a list. `last_ended_wall_ms` is when the last
/// of those jobs finished.
fn eviction_warning(last_ended_wall_ms: u64) -> String {
    format!(
        "jobs that finished by {} may be missing: they were evicted, because the history database \
         was full; an operator can raise history_mib",
        timestamp(last_ended_wall_ms)
    )
}

impl View {
    /// The workspaces that a history query covers: the one named `workspace`, or all that the
    /// caller can see if the name is empty. The database identifies a workspace by its *scope*, a
    /// string of its id and name. `WorkspaceScopes(None)` is unrestricted.
    fn history_scopes(&self, workspace: &str) -> Result<WorkspaceScopes, Refusal> {
        let ids = match workspace {
            ALL_WORKSPACES if self.has_cluster_role(Role::Viewer) => {
                return Ok(WorkspaceScopes(None));
            }
            ALL_WORKSPACES => self
                .state
                .workspaces
                .iter()
                .map(|(id, _)| id)
                .filter(|id| self.can_see_workspace(*id))
                .collect(),
            name => vec![self.workspace(name)?],
        };
        Ok(WorkspaceScopes(Some(
            ids.into_iter().map(|id| workspace_scope(&self.state, id)).collect(),
        )))
    }

    fn user_name(&self) -> String {
        self.state.name_of_actor(Actor::User(self.user))
    }
}

impl Api {
    /// Warnings that a response may be incomplete: those about the database's health, and
    /// `extra_warnings`. Each is prefixed with this coordinator's id.
    fn history_warnings(&self, extra_warnings: impl IntoIterator<Item = String>) -> Vec<String> {
        let health = self.history.health();
        let warnings =
            health.concern_descriptions().chain(health.damage_warning()).chain(extra_warnings);
        warnings.map(|warning| format!("coordinator {}: {warning}", self.id)).collect()
    }

    /// Like [`Api::history_warnings`], for audit or usage records since `since_wall_ms`: also warns
    /// about gaps and expired records. `backlog_warning` is set if the database has not recorded
    /// the latest log entries yet.
    fn period_warnings(&self, since_wall_ms: u64, backlog_warning: Option<String>) -> Vec<String> {
        let retention_days = self.history.retention_days();
        let retained_since_wall_ms = self.env.wall_ms().saturating_sub(retention_days * DAY_MS);
        let is_cluster_older_than_retention =
            self.raft.local_cluster_ms() > retention_days * DAY_MS;
        // A `since_wall_ms` of 0 requests all retained records, and needs no warning.
        let includes_expired_period =
            is_cluster_older_than_retention && (1..retained_since_wall_ms).contains(&since_wall_ms);
        let expiry_warning = includes_expired_period.then(|| {
            let date = timestamp(retained_since_wall_ms);
            format!(
                "records from before {date} have expired, because history_days is {retention_days}"
            )
        });
        let gap_warning = self.history.health().gap_warning(since_wall_ms);
        self.history_warnings([backlog_warning, gap_warning, expiry_warning].into_iter().flatten())
    }

    async fn list_audit_records(
        &self,
        caller: &ApiCaller,
        mut request: v1::AuditRequest,
    ) -> Result<v1::AuditResponse, Refusal> {
        let view = self.view(caller, request.page.as_ref()).await?;
        if !view.has_cluster_role(Role::Operator) {
            if !request.user.is_empty() && request.user != view.user_name() {
                let message = "only a cluster operator can see the actions of other users";
                return Err(Refusal::new(Code::PermissionDenied, ErrorCode::NotAllowed, message));
            }
            request.user = view.user_name();
        }
        let backlog_warning = self.history.wait_until_recorded().await;
        let since_wall_ms = request.since_wall_ms;
        let page = request.page.clone();
        let rows_max = page::rows_max(request.page.as_ref());
        // One extra row shows whether there is a next page.
        let rows = self.history.read(move |db| db.list_audit(&request, rows_max + 1)).await?;
        let (records, next_key) = collect_page(rows.into_iter(), page.as_ref());
        Ok(v1::AuditResponse {
            records,
            page: Some(view.page_info(next_key)),
            warnings: self.period_warnings(since_wall_ms, backlog_warning),
        })
    }

    async fn report_usage(
        &self,
        caller: &ApiCaller,
        request: v1::UsageReportRequest,
    ) -> Result<v1::UsageReportResponse, Refusal> {
        let view = self.view(caller, None).await?;
        let scopes = view.history_scopes(&request.workspace)?;
        let now = self.now(&view.state);
        let usage_query = usage::UsageQuery::new(&request, scopes.clone(), now.wall_ms)
            .map_err(|error| Refusal::invalid(error.field, &error.problem))?;
        let period = usage_query.effective_period();
        let groups = usage_query.groups.iter().map(|group| *group as i32).collect();
        let backlog_warning = self.history.wait_until_recorded().await;
        let coordinator = Arc::clone(&self.0);
        let query = self.history.read(move |db| {
            let state = &view.state;
            let attempts = &coordinator.attempts;
            let goodput = db.running_goodput(GoodputSources { state, attempts, now }, &scopes)?;
            // The database has no records yet of the allocations that are still running.
            let usage_so_far = |(id, _)| {
                usage::allocation_record(state, attempts, id, now, usage::LostWork::default())
            };
            let mut running_records = goodput.records;
            running_records.extend(state.allocations.iter().filter_map(usage_so_far));
            Ok((db.usage_report(&usage_query, &running_records)?, goodput.is_incomplete))
        });
        let (mut rows, is_goodput_incomplete) = query.await?;
        let mut warnings = self.period_warnings(period.start, backlog_warning);
        if rows.iter().any(|row| row.is_rounded) {
            warnings.push(ROUNDING_WARNING.into());
        }
        if is_goodput_incomplete {
            warnings.push(format!(
                "goodput covers only {GOODPUT_UNFINISHED_JOB_ATTEMPTS_MAX} attempts of unfinished \
                 jobs; choose a workspace"
            ));
        }
        if rows.len() > USAGE_REPORT_ROWS_MAX {
            rows.truncate(USAGE_REPORT_ROWS_MAX);
            warnings.push(format!(
                "only {USAGE_REPORT_ROWS_MAX} rows are shown; choose a shorter period"
            ));
        }
        Ok(v1::UsageReportResponse {
            rows,
            groups,
            since_wall_ms: period.start,
            until_wall_ms: period.end,
            warnings,
        })
    }

    async fn summarize_experiments(
        &self,
        caller: &ApiCaller,
        request: v1::ExperimentsRequest,
    ) -> Result<v1::ExperimentsResponse, Refusal> {
        let view = self.view(caller, request.page.as_ref()).await?;
        let scopes = view.history_scopes(&request.workspace)?;
        let state = view.state.clone();
        let rows_max = page::rows_max(request.page.as_ref());
        let after_name = request.page.unwrap_or_default().after_key;
        let backlog_warning = self.history.wait_until_recorded().await;
        let query = self.history.read(move |db| {
            let mut summaries = db.experiments(&scopes, &after_name, rows_max)?;
            // Add the unfinished jobs, which the database has not recorded yet.
            for (id, job) in state.jobs.iter().filter(|(_, job)| job.finished_at.is_none()) {
                let Some(experiment) = job.experiment.and_then(|id| state.experiments.get(id))
                else {
                    continue;
                };
                let scope = workspace_scope(&state, job.workspace);
                if *experiment.name > *after_name
                    && scopes.contains(&scope)
                    && db.job(id, &scopes)?.is_none()
                {
                    let summary =
                        summaries.entry((experiment.name.to_string(), scope)).or_default();
                    summary.jobs += 1;
                    summary.unfinished_jobs += 1;
                    summary.last_job_id = summary.last_job_id.max(id.0);
                }
            }
            let any_owner = "";
            Ok((summaries, db.last_evicted_job_end_wall_ms(&scopes, any_owner, 0..u64::MAX)?))
        });
        let to_summary = |((name, scope), counts): ((String, String), _)| v1::ExperimentSummary {
            name,
            workspace: workspace_name(&scope).into(),
            ..counts
        };
        let (summaries, last_evicted_job_end_wall_ms) = query.await?;
        let mut experiments: Vec<_> = summaries.into_iter().map(to_summary).collect();
        // The page key is a name, so experiments of the same name in several workspaces stay on one
        // page.
        let last_name_on_page =
            (experiments.len() > rows_max).then(|| experiments[rows_max - 1].name.clone());
        experiments.retain(|summary| {
            last_name_on_page
                .as_ref()
                .is_none_or(|last_name_on_page| summary.name <= *last_name_on_page)
        });
        Ok(v1::ExperimentsResponse {
            experiments,
            page: Some(view.page_info(last_name_on_page)),
            warnings: self.history_warnings(
                backlog_warning
                    .into_iter()
                    .chain(last_evicted_job_end_wall_ms.map(eviction_warning)),
            ),
        })
    }
}

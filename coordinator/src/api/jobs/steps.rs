//! Lists the steps of an attempt, from the records that its first node keeps with its logs.

use super::task_position;
use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::attempt_location::node_display_name;
use crate::api::shared::evacuated_logs::EvacuatedLogs;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::env::run_blocking;
use crate::lost_nodes::is_lost_or_removed;
use crate::sessions::call_agent;
use std::time::Duration;
use tokio::time::timeout;
use tonic::Code;
use yard_common::ExitCause;
use yard_common::id::{AttemptNumber, JobId, NodeId, TaskIndex};
use yard_core::state::{Job, TaskPhase, TaskStatus};
use yard_present::view::{remark, steps};
use yard_proto::convert::page;
use yard_proto::internal::agent_data_message::Payload as AgentPayload;
use yard_proto::internal::{LogSource, ReadLogsRequest, coordinator_data_message};
use yard_proto::v1;
use yard_steps::limits::RECORDS_BYTES_MAX;
use yard_steps::record::{RECORDS_LOCAL_RANK, StepRecord, parse_records};

/// How long a node may take to send its records.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

impl Api {
    pub(super) async fn list_job_steps(
        &self,
        caller: &ApiCaller,
        request: v1::ListStepsRequest,
    ) -> Result<v1::ListStepsResponse, Refusal> {
        let view = self.view(caller, request.page.as_ref()).await?;
        self.check_not_archived(&view, request.job_id).await?;
        let (id, job) = view.job(request.job_id)?;
        let task = task_position(job, request.task, /* legacy_index */ 0)?;
        let steps = self.read_steps(&view, (id, job), task, AttemptNumber(request.attempt)).await?;
        // The page key is the number of steps on earlier pages.
        let skipped_count = page::after_number::<usize>(request.page.as_ref())?.unwrap_or(0);
        let end = skipped_count.saturating_add(page::rows_max(request.page.as_ref()));
        let next_key = (end < steps.len()).then(|| end.to_string());
        let steps = steps.into_iter().take(end).skip(skipped_count).collect();
        Ok(v1::ListStepsResponse { steps, page: Some(view.page_info(next_key)) })
    }

    /// The notes about the steps of a task's last attempt, for an explanation.
    pub(crate) async fn step_remarks(
        &self,
        view: &View,
        (id, job): (JobId, &Job),
        (task, status): (TaskIndex, &TaskStatus),
    ) -> Vec<v1::Remark> {
        // Ignore errors: the explanation already reports an unavailable node.
        let steps =
            self.read_steps(view, (id, job), task, status.attempt).await.unwrap_or_default();
        let hidden_failure =
            steps::describe_hidden_failure(&steps).filter(|_| status.phase == TaskPhase::Succeeded);
        let notes = steps::describe_notable(&steps).into_iter().map(remark::note);
        notes.chain(hidden_failure.map(remark::warning)).collect()
    }

    async fn read_steps(
        &self,
        view: &View,
        (id, job): (JobId, &Job),
        task: TaskIndex,
        attempt: AttemptNumber,
    ) -> Result<Vec<v1::Step>, Refusal> {
        let status = job.tasks.get(task).filter(|status| status.attempt.0 > 0);
        let Some(status) = status.filter(|_| job.compiled.has_steps()) else {
            return Ok(Vec::new());
        };
        let location = self.locate_attempt(view, id, job, task, attempt)?;
        let Some(first_assignment) = location.assignments.first() else { return Ok(Vec::new()) };
        let stream = v1::LogStream::Stderr.into();
        // With the special rank `RECORDS_LOCAL_RANK`, a request for the prepare log returns the
        // step records instead.
        let request = ReadLogsRequest {
            assignment: Some(first_assignment.assignment),
            sources: vec![LogSource {
                local_rank: RECORDS_LOCAL_RANK,
                stream,
                ..LogSource::default()
            }],
            read_prepare_log: true,
            ..ReadLogsRequest::default()
        };
        let file =
            timeout(READ_TIMEOUT, self.read_records_file(first_assignment.node, request)).await;
        let file = file.ok().flatten().ok_or_else(|| {
            let node = node_display_name(&view.state, first_assignment.node);
            let message = format!("cannot read the steps of job {id}: node {node} is unavailable");
            Refusal::without_error_code(Code::FailedPrecondition, message)
        })?;
        let file = self.mask_secrets(&view.state, job, &file).await;
        let records =
            run_blocking(&*self.env, move || std::io::Result::Ok(parse_records(&file))).await;
        let is_attempt_over = status.phase.allocation().is_none()
            || first_assignment.assignment.attempt != status.attempt.0;
        let to_proto = |record| step_to_proto(record, is_attempt_over);
        Ok(records.unwrap_or_default().into_iter().map(to_proto).collect())
    }

    /// Reads a node's file of step records: from its agent, or from its evacuated logs if the node
    /// is lost or removed. `None` if that source is unavailable.
    async fn read_records_file(&self, node: NodeId, request: ReadLogsRequest) -> Option<Vec<u8>> {
        let mut file = Vec::new();
        let mut append = |message| {
            if let AgentPayload::Log(log) = message {
                file.extend_from_slice(&log.data);
            }
            file.len() < RECORDS_BYTES_MAX
        };
        if is_lost_or_removed(self, node) {
            let first_rank = 0;
            let mut logs = EvacuatedLogs::open(self, node, first_rank, &request).await?;
            while logs.next().await.ok()?.is_some_and(&mut append) {}
        } else {
            let charged_user = None;
            let request = coordinator_data_message::Payload::Log(request);
            let mut replies = call_agent(self, node, charged_user, request).await.ok()?;
            while replies.next().await.ok()?.is_some_and(&mut append) {}
        }
        Some(file)
    }
}

fn step_to_proto(record: StepRecord, is_attempt_over: bool) -> v1::Step {
    let exit = record.outcome.and_then(|outcome| outcome.exit);
    let state = match record.outcome {
        Some(outcome) if outcome.is_canceled => v1::StepState::Cancelled,
        Some(_) if exit.is_some_and(|exit| exit.is_success()) => v1::StepState::Succeeded,
        Some(_) => v1::StepState::Failed,
        // The step's outcome was never recorded, because the shim died or its node restarted.
        None if is_attempt_over => v1::StepState::Cancelled,
        None if record.number.is_some() => v1::StepState::Running,
        None => v1::StepState::Waiting,
    };
    let is_out_of_memory = record.outcome.is_some_and(|it| it.out_of_memory_marker.is_some());
    let cause = if is_out_of_memory { Some(ExitCause::OutOfMemory) } else { exit.map(Into::into) };
    v1::Step {
        number: record.number,
        name: record.name,
        state: state.into(),
        nodes: record.nodes,
        ranks: record.ranks,
        cpus: record.cpus,
        gpus: record.gpus,
        started_wall_ms: record.started_wall_ms,
        finished_wall_ms: record.finished_wall_ms,
        cause: cause.map(Into::into),
    }
}

//! Serves the agents' calls for managed checkpoints (docs/adr/checkpoints.md).

use crate::api::Api;
use crate::api::shared::refusal::Refusal;
use crate::checkpoint_copies;
use crate::sessions::ResponseStream;
use crate::survivors::{self, NodeReport};
use futures_util::TryStreamExt;
use tonic::{Code, Status};
use yard_common::id::{AllocationId, LogIndex, NodeId};
use yard_common::limits::SURVIVING_PARTS_MAX;
use yard_convert::wire::Payload;
use yard_core::checkpoints::{CheckpointEvent, PartId, PartOffer, PartRecord, ResumePlan};
use yard_core::command::{Actor, Command, NodeCommand};
use yard_proto::internal::{
    ContentPiece, GetResumePlanRequest, GetResumePlanResponse, OfferInterruptedPartRequest,
    OfferInterruptedPartResponse, ReadCheckpointPartRequest, ReportCheckpointEventRequest,
    ReportSurvivingPartsRequest, ReportSurvivingPartsResponse,
};

impl Api {
    /// Commits a checkpoint event that a node reports.
    pub(crate) async fn commit_checkpoint_event(
        &self,
        node: NodeId,
        request: &ReportCheckpointEventRequest,
    ) -> Result<(), Refusal> {
        let event = CheckpointEvent::from_payload(&request.event)?;
        let command = Command::Node(NodeCommand::ReportCheckpointEvent { node, event });
        self.write(Actor::Node(node), &self.random_request_id(), command).await?;
        Ok(())
    }

    /// Returns the checkpoint that an attempt on the caller's node resumes from.
    pub(crate) async fn resume_plan_for(
        &self,
        node: NodeId,
        request: &GetResumePlanRequest,
    ) -> Result<GetResumePlanResponse, Refusal> {
        // An outdated state could name a copy that the caller has just reported as lost.
        let state = self.fresh_state(/* min_index */ LogIndex(0)).await?;
        let allocation = AllocationId(request.allocation_id);
        let is_assigned =
            state.nodes.get(node).is_some_and(|node| node.allocations.contains(&allocation));
        let plan = state.resume_plan(allocation).filter(|_| is_assigned);
        let mut plan = plan.ok_or_else(|| Refusal::not_found("assignment", allocation))?;
        let signed_attempt = survivors::signed_attempt(&state, allocation, node);
        if let Some((task, _)) = state.managed_task_of(allocation)
            && state.awaits_survivor_search(&state.jobs[task.job])
        {
            plan = ResumePlan::waiting(survivors::wait_reason(self, &state));
        } else if plan.checkpoint.is_none() && !plan.is_chosen_unavailable {
            // The task has no checkpoint of its own, but `checkpoint.from` may name another job's.
            plan = self.add_checkpoint_of_source_job(state, node, allocation, plan).await?;
        }
        Ok(GetResumePlanResponse { plan: ResumePlan { signed_attempt, ..plan }.to_payload()? })
    }

    /// Records the parts that a node has kept from before a restore.
    pub(crate) async fn record_surviving_parts(
        &self,
        node: NodeId,
        request: &ReportSurvivingPartsRequest,
    ) -> Result<ReportSurvivingPartsResponse, Refusal> {
        let records = Vec::<PartRecord>::from_payload(&request.records)?;
        if records.len() > SURVIVING_PARTS_MAX {
            let problem = format!("must have at most {SURVIVING_PARTS_MAX} entries");
            return Err(Refusal::invalid("records", &problem));
        }
        if !self.is_leader() {
            return Err(Refusal::unavailable("it is not the leader"));
        }
        let state = self.fresh_state(/* min_index */ LogIndex(0)).await?;
        let report = NodeReport { records, has_unsaved_parts: request.has_unsaved_parts };
        let obsolete = self.survivors.record_report(&state, node, report, self.env.wall_ms());
        Ok(ReportSurvivingPartsResponse { obsolete_parts: obsolete.to_payload()? })
    }

    /// Replies to a node's offer of a checkpoint whose attempt a restore has interrupted.
    pub(crate) async fn reply_to_part_offer(
        &self,
        node: NodeId,
        request: &OfferInterruptedPartRequest,
    ) -> Result<OfferInterruptedPartResponse, Refusal> {
        let offer = PartOffer::from_payload(&request.offer)?;
        if !self.is_leader() {
            return Err(Refusal::unavailable("it is not the leader"));
        }
        let state = self.fresh_state(/* min_index */ LogIndex(0)).await?;
        let reply = self.survivors.reply_to_offer(&state, node, &offer);
        Ok(OfferInterruptedPartResponse { reply: reply.to_payload()? })
    }

    /// Returns a presigned URL for one chunk of a part in the cluster's bucket: the chunk that
    /// contains the request's offset. `NotFound` means that this coordinator has no stub of the
    /// part (the local record of a copy whose data is in the bucket).
    pub(crate) async fn checkpoint_chunk_url(
        &self,
        request: &ReadCheckpointPartRequest,
    ) -> Result<String, Refusal> {
        let id = PartId::from_payload(&request.part)?;
        let state = self.local_or_fresh_state(|state| state.checkpoints.part(id).is_some()).await?;
        let no_stub_error = || Refusal::without_error_code(Code::NotFound, "it has no stub");
        let part = state.checkpoints.part(id).ok_or_else(no_stub_error)?;
        let label = checkpoint_copies::label_of(id, part, &request.manifest_hash);
        let copy = self.output_copies.describe_copy(label).await?;
        let object = copy
            .and_then(|(_, retention, _)| retention?.object)
            .filter(|object| object.manifest_hash == *request.manifest_hash)
            .ok_or_else(no_stub_error)?;
        let chunk_index = request.offset / yard_proto::BUCKET_CHUNK_BYTES;
        Ok(self.output_copies.bucket()?.download_url(&object.name, chunk_index).await?)
    }

    /// Streams this coordinator's copy of a part. `NotFound` means that it has no intact one.
    pub(crate) async fn stream_checkpoint_part(
        &self,
        request: ReadCheckpointPartRequest,
    ) -> Result<ResponseStream<ContentPiece>, Refusal> {
        let id = PartId::from_payload(&request.part)?;
        let state = self.fresh_state(/* min_index */ LogIndex(0)).await?;
        let no_copy_error = || Refusal::without_error_code(Code::NotFound, "it has no copy");
        let part = state.checkpoints.part(id).ok_or_else(no_copy_error)?;
        let label = checkpoint_copies::label_of(id, part, &request.manifest_hash);
        let copy = self.output_copies.open_copy(label).await?;
        let (_, reader) = copy
            .filter(|(manifest_hash, _)| *manifest_hash == *request.manifest_hash)
            .ok_or_else(no_copy_error)?;
        let len = if request.len == 0 { u64::MAX } else { request.len };
        let (size_bytes, range) =
            (reader.len(), request.offset..request.offset.saturating_add(len));
        let pieces = self.stream_archive(reader, range).map_err(read_error);
        Ok(Box::pin(pieces.map_ok(move |data| ContentPiece { data, size_bytes })))
    }
}

fn read_error(error: std::io::Error) -> Status {
    if error.kind() == std::io::ErrorKind::InvalidData {
        Status::not_found("its copy is damaged")
    } else {
        Status::unavailable(format!("cannot read its copy: {error}"))
    }
}

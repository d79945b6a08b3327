//! Files from a user for an attempt that runs, or for a volume. What the client sends goes to the
//! agent as it is, and its answers back.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::interactive::first_message;
use crate::api::jobs::files::response_stream;
use crate::api::shared::refusal::Refusal;
use crate::sessions::Answers;
use futures_util::StreamExt;
use std::future::ready;
use tonic::{Status, Streaming};
use yard_common::limits::LOG_READ_BYTES_MAX;
use yard_core::command::Interaction;
use yard_proto::internal::agent_data::What;
use yard_proto::internal::{FileWriteWant, MemberData, member_data};
use yard_proto::v1;
use yard_proto::v1::write_files_request::What as Input;

impl Api {
    /// Whoever writes files for a job acts as its owner: it is written down as any other visit.
    pub(crate) async fn write_job_files(
        &self,
        who: &ApiCaller,
        mut inputs: Streaming<v1::WriteFilesRequest>,
    ) -> Result<Answers<v1::WriteFilesResponse>, Refusal> {
        let Some(Input::Directory(place)) = first_message(&mut inputs).await?.what else {
            return Err(Refusal::invalid("directory", "must be the first message"));
        };
        let view = self.view(who, None).await?;
        let target = self.file_target(&view, &place).await?;
        target.check_agent(&view.state)?;
        let job = target.job();
        let needed = view.role_for_files(&place)?;
        if let Some((id, (_, assignment))) = job.zip(target.attempt()) {
            view.authorise_session(id)?;
            self.audit_session(who, id, assignment.task_index, Interaction::Exec).await?;
        }
        let (assignment, volume) = target.fields();
        let want = FileWriteWant { assignment, root: place.root, path: place.path, volume };
        let more = inputs.scan((), |(), input| ready(upload_messages(input)));
        let more: Answers<MemberData> = match job {
            // Whoever does not read the answers is not seen by the look at them.
            Some(id) => {
                let unwelcome = self.clone().until_session_revoked(who.clone(), id);
                Box::pin(more.take_until(Box::pin(unwelcome)))
            }
            None => {
                let revoked = self.clone().until_role_lost(who.clone(), needed);
                Box::pin(more.take_until(Box::pin(revoked)))
            }
        };
        let question = member_data::What::WriteFiles(want);
        let answer = self.ask_target_on(who, &target, question, more).await?;
        let parts = response_stream(answer, None, |what| match what {
            What::FileWritten(written) => Some(written),
            _ => None,
        });
        Ok(match job {
            Some(id) => self.while_session_allowed(who, id, parts),
            None => self.while_role_held(who, None, needed, parts),
        })
    }
}

/// What follows a question, as long as the client sends what can be taken.
fn upload_messages(
    input: Result<v1::WriteFilesRequest, Status>,
) -> Option<Result<MemberData, Status>> {
    let input = input.ok()?;
    let len = match &input.what {
        Some(Input::Data(data)) => data.len(),
        _ => 0,
    };
    let what = Some(member_data::What::FileInput(input));
    (len <= LOG_READ_BYTES_MAX).then_some(Ok(MemberData { what }))
}

//! Runs the action of a posted form once and to its end, and keeps its answer for a repetition.

use axum::http::response::Parts;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::VecDeque;
use tokio::sync::watch;
use yard_present::output::Tone;

/// The hidden field that identifies a submission. `portal.js` uses the same name.
pub(crate) const REQUEST_ID_FIELD: &str = "request_id";
/// The hidden field of a form with a password input. No page may repeat the values of such a form.
pub(crate) const CONFIDENTIAL_FIELD: &str = "confidential";
/// The limit on the running actions and the kept answers of a session, together.
const ENTRIES_MAX: usize = 16;
/// A larger answer is not kept. It is a form that is shown again, because nothing was changed.
const KEPT_BODY_BYTES_MAX: usize = 32 << 10;

/// A hash of a form's request id, URL and values. So a corrected form is another submission.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct SubmissionId(pub(crate) String);

#[derive(Clone)]
pub(crate) struct Answer {
    pub(crate) head: Parts,
    pub(crate) body: Bytes,
    /// The messages for the page to which the answer redirects.
    pub(crate) flash_messages: Vec<(Tone, String)>,
}

/// The recent submissions of one session, oldest first.
#[derive(Default)]
pub(crate) struct FormAnswers(Mutex<VecDeque<Entry>>);

struct Entry {
    id: Option<SubmissionId>,
    /// `None` while the action runs.
    answer: watch::Receiver<Option<Answer>>,
}

impl FormAnswers {
    /// Returns the answer to the submission `id`. Unless an earlier call has done so, first starts
    /// `action`, which continues even if this future is dropped. An action that has failed runs
    /// again. `None` if too many actions are running.
    pub(crate) async fn run_once(
        &self,
        id: Option<SubmissionId>,
        action: impl Future<Output = Answer> + Send + 'static,
    ) -> Option<Answer> {
        let mut receiver = self.find_or_start(id, action)?;
        let answer = receiver.wait_for(Option::is_some).await.ok()?;
        answer.clone()
    }

    fn find_or_start(
        &self,
        id: Option<SubmissionId>,
        action: impl Future<Output = Answer> + Send + 'static,
    ) -> Option<watch::Receiver<Option<Answer>>> {
        let mut entries = self.0.lock();
        entries.retain(|entry| {
            entry.answer.borrow().as_ref().is_none_or(|Answer { head, body, .. }| {
                let is_success = head.status.is_success() || head.status.is_redirection();
                entry.id.is_some() && is_success && body.len() <= KEPT_BODY_BYTES_MAX
            })
        });
        if let Some(first) = entries.iter().find(|entry| id.is_some() && entry.id == id) {
            return Some(first.answer.clone());
        }
        if entries.len() >= ENTRIES_MAX {
            let oldest_index = entries.iter().position(|entry| entry.answer.borrow().is_some())?;
            entries.remove(oldest_index);
        }
        let (sender, answer) = watch::channel(None);
        tokio::spawn(async move { sender.send_replace(Some(action.await)) });
        entries.push_back(Entry { id, answer: answer.clone() });
        Some(answer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::{Response, StatusCode};
    use futures_util::FutureExt;
    use std::future::{pending, ready};

    fn id(text: impl ToString) -> Option<SubmissionId> {
        Some(SubmissionId(text.to_string()))
    }

    fn answer(status: StatusCode) -> Answer {
        let (head, ()) = Response::builder().status(status).body(()).unwrap().into_parts();
        Answer { head, body: Bytes::new(), flash_messages: Vec::new() }
    }

    async fn status_of(answers: &FormAnswers, text: &str, status: StatusCode) -> StatusCode {
        answers.run_once(id(text), ready(answer(status))).await.unwrap().head.status
    }

    #[tokio::test]
    async fn an_action_outlives_its_request_and_answers_the_repetition() {
        let answers = FormAnswers::default();
        let (finish, has_finished) = tokio::sync::oneshot::channel();
        let action = async { answer(has_finished.await.unwrap()) };
        assert!(answers.run_once(id("a"), action).now_or_never().is_none());
        finish.send(StatusCode::SEE_OTHER).unwrap();
        for _ in 0..2 {
            assert_eq!(status_of(&answers, "a", StatusCode::OK).await, StatusCode::SEE_OTHER);
        }
    }

    #[tokio::test]
    async fn a_failed_action_runs_again() {
        let answers = FormAnswers::default();
        for status in [StatusCode::SERVICE_UNAVAILABLE, StatusCode::SEE_OTHER] {
            assert_eq!(status_of(&answers, "a", status).await, status);
        }
    }

    #[tokio::test]
    async fn only_a_finished_action_is_forgotten_for_a_new_one() {
        let answers = FormAnswers::default();
        status_of(&answers, "finished", StatusCode::OK).await;
        let starts = |index| answers.find_or_start(id(index), pending()).is_some();
        assert!((0..ENTRIES_MAX).all(starts) && !starts(ENTRIES_MAX) && starts(0));
    }
}

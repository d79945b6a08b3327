//! The handling that every posted form gets, whatever its route.
//!
//! - `html::layout` gives each form a request id, which is removed here before the handler runs.
//! - The handler starts only once the whole form has arrived, and finishes even if the browser
//!   disconnects. A repeated submission gets the answer of the first.
//! - An error keeps the user's input. `forms.js` posts the forms of dialogs and live pages, and
//!   shows an error at the input that [`WebError::field`] names. Any other form gets a page that
//!   can post it again, unless its handler shows the form with the error.

use crate::api::json_response;
use crate::error::{Result, WebError};
use crate::form_answers::{Answer, CONFIDENTIAL_FIELD, REQUEST_ID_FIELD, SubmissionId};
use crate::html::{banner, layout, with_inline_code};
use crate::sessions::{Session, sha256};
use crate::site::{self, Site};
use axum::body::{Body, to_bytes};
use axum::extract::{FromRequest, Request};
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use maud::html;
use serde_json::json;
use std::sync::Arc;
use url::form_urlencoded;
use yard_present::output::Tone;

/// The header with which `forms.js` asks for the result as JSON.
const SCRIPT_HEADER: &str = "yard-form";

/// A form that a signed-in user is posting.
pub(crate) struct PostedForm {
    session: Arc<Session>,
    relative_url: String,
    is_from_script: bool,
    /// Empty until the whole form has arrived.
    body: Bytes,
}

impl PostedForm {
    pub(crate) fn new(session: Arc<Session>, relative_url: &str, headers: &HeaderMap) -> Self {
        let is_from_script = headers.contains_key(SCRIPT_HEADER);
        PostedForm {
            session,
            relative_url: relative_url.into(),
            is_from_script,
            body: Bytes::new(),
        }
    }

    /// Passes the form to its handler, unless it repeats an earlier submission.
    pub(crate) async fn submit(&mut self, request: Request, next: Next) -> Result<Response> {
        let (mut head, body) = request.into_parts();
        self.body =
            Bytes::from_request(Request::from_parts(head.clone(), body), &()).await.map_err(
                |rejection| WebError::new(rejection.status(), "cannot receive the form", ""),
            )?;
        let fields = form_urlencoded::parse(&self.body)
            .filter(|(name, _)| name != REQUEST_ID_FIELD && name != CONFIDENTIAL_FIELD);
        let id = self.has_field(REQUEST_ID_FIELD).then(|| {
            let hash = sha256([self.relative_url.as_bytes(), b" ", &self.body].concat());
            SubmissionId(yard_runtime::digest::hex(&hash))
        });
        if let Some(id) = &id {
            head.extensions.insert(id.clone());
        }
        let body = form_urlencoded::Serializer::new(String::new()).extend_pairs(fields).finish();
        let session = Arc::clone(&self.session);
        let action = async move {
            let (head, body) = next.run(Request::from_parts(head, body.into())).await.into_parts();
            // A handler's page is in memory already, so reading it cannot fail.
            let body = to_bytes(body, usize::MAX).await.unwrap_or_default();
            let flash_messages = session.flash_messages.lock().clone();
            Answer { head, body, flash_messages }
        };
        let answer = self.session.form_answers.run_once(id, action).await.ok_or_else(|| {
            let message = "too many of your actions are still running";
            WebError::new(StatusCode::TOO_MANY_REQUESTS, message, "try again")
        })?;
        if let Some(location) = site::header(&answer.head.headers, "location") {
            // A page that the browser has abandoned may have taken the messages.
            *self.session.flash_messages.lock() = answer.flash_messages;
            if self.is_from_script {
                return Ok(json_response(&json!({ "location": location })));
            }
        }
        Ok(Response::from_parts(answer.head, Body::from(answer.body)))
    }

    /// The response to a failed submission. `None` if there is no input to show, or the user must
    /// sign in again.
    pub(crate) fn error_response(&self, site: &Site, error: &WebError) -> Option<Response> {
        if self.is_from_script {
            let (field, text) = error.field_and_text();
            // With an error status, the browser would log a mistyped value as a failed request.
            let problem = with_inline_code(&text).into_string();
            return Some(json_response(&json!({ "field": field, "problem": problem })));
        }
        if self.body.is_empty()
            || self.has_field(CONFIDENTIAL_FIELD)
            || error.status == StatusCode::UNAUTHORIZED
        {
            return None;
        }
        let body = html! {
            (banner(Tone::Bad, &error.message_with_fix()))
            form #resend .stack method="post" action=(self.relative_url) {
                @for (name, value) in form_urlencoded::parse(&self.body) {
                    input type="hidden" name=(name) value=(value);
                }
                p { "Your input is kept on this page, and you can send it again." }
                button.primary { "Try again" }
            }
            a.button href="./" { "Go to the overview" }
        };
        let title = error.status.canonical_reason().unwrap_or("Error");
        Some((error.status, layout::page_without_navigation(site, title, body)).into_response())
    }

    fn has_field(&self, field: &str) -> bool {
        form_urlencoded::parse(&self.body).any(|(name, _)| name == field)
    }
}

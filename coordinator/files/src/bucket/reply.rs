//! The responses of the services that issue credentials.
//!
//! **Invariant.** No error quotes a successful response, which contains secrets.

use super::transport::{root_cause, send};
use crate::limits::{BUCKET_CREDENTIALS_BYTES_MAX, BUCKET_ERROR_BYTES_MAX};
use http_body_util::{BodyExt, Limited};
use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;
use reqwest::RequestBuilder;
use serde_json::Value;
use std::time::Duration;
use zeroize::Zeroizing;

/// A successful response.
pub(super) struct Reply {
    pub(super) body: Zeroizing<String>,
    /// The name of the service, for errors.
    service: &'static str,
    /// The server's time, or the local time if the response has no `Date` header.
    date: Timestamp,
}

impl Reply {
    /// Sends a request to `service`. An error status is a failure.
    pub(super) async fn fetch(
        service: &'static str,
        request: RequestBuilder,
    ) -> Result<Reply, String> {
        let response = send(request).await.map_err(|error| {
            let host = error.url().map_or("", |url| url.authority());
            format!("cannot reach {service} at {host}: {}", root_cause(&error))
        })?;
        let (head, body) = http::Response::<reqwest::Body>::from(response).into_parts();
        let body = Limited::new(body, BUCKET_CREDENTIALS_BYTES_MAX).collect().await;
        let body = body.map_err(|error| format!("cannot read from {service}: {error}"))?.to_bytes();
        let body = Zeroizing::new(String::from_utf8_lossy(&body).trim().to_string());
        let date = head.headers.get(http::header::DATE);
        let date = date.and_then(|date| DateTimeParser::new().parse_timestamp(date).ok());
        let reply = Reply { body, service, date: date.unwrap_or_else(Timestamp::now) };
        if head.status.is_success() {
            return Ok(reply);
        }
        let message = (reply.xml("Message"))
            .or_else(|_| reply.json("error/message"))
            .or_else(|_| reply.json("error_description"))
            .unwrap_or_default();
        let message = &message[..message.floor_char_boundary(BUCKET_ERROR_BYTES_MAX)];
        let text = format!("{service} responds with {}: {message}", head.status);
        Err(text.trim_end_matches([':', ' ']).into())
    }

    /// The string or number at a path such as `a/b` in a JSON body.
    pub(super) fn json(&self, path: &str) -> Result<String, String> {
        let body: Value = serde_json::from_str(&self.body).unwrap_or_default();
        match body.pointer(&format!("/{path}")) {
            Some(Value::String(text)) => Ok(text.clone()),
            Some(Value::Number(number)) => Ok(number.to_string()),
            _ => Err(self.invalid(path)),
        }
    }

    /// The text of the first element with this name in an XML body. Entities are not decoded: the
    /// elements of credentials have none.
    pub(super) fn xml(&self, name: &str) -> Result<String, String> {
        let rest = self.body.split_once(&format!("<{name}>")).map(|(_, rest)| rest);
        let text = rest.and_then(|rest| rest.split_once('<')).map(|(text, _)| text.trim());
        text.map(String::from).ok_or_else(|| self.invalid(name))
    }

    /// The time until `expiry`, which is in RFC 3339 format or in Unix seconds. It is measured on
    /// the server's clock, so that a wrong local clock does not matter.
    pub(super) fn time_until(&self, expiry: &str) -> Result<Duration, String> {
        let seconds = expiry.parse::<Timestamp>().map(Timestamp::as_second).or(expiry.parse());
        let seconds: i64 = seconds.map_err(|_| self.invalid("expiry time"))?;
        let remaining_seconds = seconds.saturating_sub(self.date.as_second());
        Ok(Duration::from_secs(remaining_seconds.try_into().unwrap_or(0)))
    }

    pub(super) fn invalid(&self, field: &str) -> String {
        format!("the response of {} has no valid {field}", self.service)
    }
}

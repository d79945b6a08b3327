//! A metadata service: plain HTTP, a connection for each question, no proxy and no redirection.

use crate::limits::METADATA_BYTES_MAX;
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::header::{DATE, HOST};
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use std::net::SocketAddr;
use std::time::Duration;
use thiserror::Error;
use tokio::net::TcpStream;
use tokio::time::timeout;
use yard_agent_sys::{boot_ms, wall_ms};
use yard_common::spec::time::read_rfc3339;

/// How long an answer may take, unless a provider says otherwise.
pub(super) const ANSWER: Duration = Duration::from_secs(3);
/// From so much difference on, the clock of the service is believed and not the machine's: it tells
/// whole seconds.
const CLOCK_OFF_MS: u64 = 2_000;
const MONTHS: [&str; 12] =
    ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];

/// Why nothing was learnt.
#[derive(Debug, Error)]
pub(super) enum MetadataError {
    #[error("the metadata request timed out")]
    Late,
    #[error("cannot query the metadata service: {0}")]
    Exchange(Box<dyn std::error::Error + Send + Sync>),
    #[error("the metadata service returned {0}")]
    Status(StatusCode),
    #[error("invalid response from the metadata service: {0}")]
    Format(&'static str),
}

/// Where a service listens.
#[derive(Clone, Copy, Debug)]
pub(super) struct Metadata(pub(super) SocketAddr);

/// One question.
#[derive(Debug)]
pub(super) struct Question<'a> {
    pub(super) method: Method,
    pub(super) path: &'a str,
    /// Each provider wants one, which nobody sends by mistake.
    pub(super) header: (&'static str, &'a str),
    pub(super) body: String,
    pub(super) patience: Duration,
}

impl<'a> Question<'a> {
    pub(super) fn get(path: &'a str, header: (&'static str, &'a str)) -> Question<'a> {
        Question { method: Method::GET, path, header, body: String::new(), patience: ANSWER }
    }
}

/// A good answer.
#[derive(Debug)]
pub(super) struct Answer {
    pub(super) text: String,
    /// When it came, by the calendar and by the boot clock.
    wall_ms: u64,
    boot_ms: u64,
}

impl Answer {
    pub(super) fn json(&self) -> Result<Value, MetadataError> {
        serde_json::from_str(&self.text).map_err(|_| MetadataError::Format("not valid JSON"))
    }

    /// When a date comes, by the boot clock. One that cannot be read is now: rather too early.
    pub(super) fn comes_ms(&self, wall_ms: Option<u64>) -> u64 {
        self.boot_ms.saturating_add(wall_ms.unwrap_or(0).saturating_sub(self.wall_ms))
    }

    /// How long ago a date was.
    pub(super) fn ago_ms(&self, wall_ms: u64) -> u64 {
        self.wall_ms.saturating_sub(wall_ms)
    }
}

impl Metadata {
    pub(super) async fn ask(self, question: Question<'_>) -> Result<Answer, MetadataError> {
        let asked = timeout(question.patience, self.exchange(question)).await;
        let (status, date, body) =
            asked.map_err(|_| MetadataError::Late)?.map_err(MetadataError::Exchange)?;
        if status != StatusCode::OK {
            return Err(MetadataError::Status(status));
        }
        let own_ms = wall_ms();
        let wall_ms = date.filter(|ms| ms.abs_diff(own_ms) >= CLOCK_OFF_MS).unwrap_or(own_ms);
        let text = String::from_utf8_lossy(&body).trim().to_string();
        Ok(Answer { text, wall_ms, boot_ms: boot_ms() })
    }

    async fn exchange(
        self,
        Question { method, path, header, body, .. }: Question<'_>,
    ) -> Result<(StatusCode, Option<u64>, Bytes), Box<dyn std::error::Error + Send + Sync>> {
        let address = self.0.to_string();
        let host = address.strip_suffix(":80").unwrap_or(&address);
        let request = Request::builder().method(method).uri(path).header(HOST, host);
        let request = request.header(header.0, header.1).body(Full::new(Bytes::from(body)))?;
        let stream = TokioIo::new(TcpStream::connect(self.0).await?);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
        let answered = async move {
            let (head, body) = sender.send_request(request).await?.into_parts();
            let date = head.headers.get(DATE).and_then(|date| read_date(date.to_str().ok()?));
            let body = Limited::new(body, METADATA_BYTES_MAX).collect().await?;
            Ok((head.status, date, body.to_bytes()))
        };
        // What becomes of the connection shows in the answer.
        let carried = async {
            let _ = connection.await;
            std::future::pending().await
        };
        tokio::select! {
            answer = answered => answer,
            never = carried => never,
        }
    }
}

/// Milliseconds since 1970 of `Mon, 19 Sep 2016 18:29:47 GMT`, with or without its day of the week.
pub(super) fn read_date(text: &str) -> Option<u64> {
    let words: Vec<&str> = text.rsplit(',').next()?.split_whitespace().collect();
    let [day, month, year, time, "GMT"] = words[..] else { return None };
    let month = MONTHS.iter().position(|name| *name == month)? + 1;
    read_rfc3339(&format!("{year}-{month:02}-{day:0>2}T{time}Z"))
}

//! A fake cloud metadata service on loopback. It serves the responses that a test sets, but only to
//! clients that send the headers that the real service requires.
#![forbid(unsafe_code)]
#![allow(missing_docs)]

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

pub const AZURE_NAME_PATH: &str = "/metadata/instance/compute/name";
pub const AZURE_EVENTS_PATH: &str = "/metadata/scheduledevents";
pub const EC2_TOKEN_PATH: &str = "/latest/api/token";
pub const EC2_SPOT_PATH: &str = "/latest/meta-data/spot/instance-action";
pub const GCP_PREEMPTED_PATH: &str = "/computeMetadata/v1/instance/preempted";
pub const GCP_MAINTENANCE_PATH: &str = "/computeMetadata/v1/instance/maintenance-event";
/// The server's fixed clock, which is years behind the real time.
pub const SERVER_DATE: &str = "Mon, 11 Apr 2022 22:00:00 GMT";
/// A special response body: requests for its path never get a response.
pub const NEVER_RESPOND: &str = "hangs";

#[derive(Default)]
struct ServerState {
    /// The response body for each path.
    responses: BTreeMap<String, String>,
    /// Method, path and body of each request.
    requests: Vec<String>,
    /// The connections that get no response. They are held so that they stay open.
    unanswered_streams: Vec<TcpStream>,
}

/// The server, which runs until the test process exits.
pub struct MetadataServer {
    pub address: SocketAddr,
    state: Arc<Mutex<ServerState>>,
}

impl MetadataServer {
    /// Starts a server with these (path, response body) pairs.
    pub fn start(responses: &[(&str, &str)]) -> MetadataServer {
        let listener = TcpListener::bind("127.0.0.1:0").expect("loopback has a port");
        let address = listener.local_addr().expect("the listener is bound");
        let server = MetadataServer { address, state: Arc::default() };
        for (path, body) in responses {
            server.set_response(path, body);
        }
        let state = server.state.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // The client may have disconnected.
                let _ = serve_request(stream, &state);
            }
        });
        server
    }

    pub fn set_response(&self, path: &str, body: &str) {
        self.state
            .lock()
            .expect("the lock is not poisoned")
            .responses
            .insert(path.into(), body.into());
    }

    /// The requests so far that start with `prefix`. Each has the form `METHOD PATH BODY`.
    pub fn requests_with_prefix(&self, prefix: &str) -> Vec<String> {
        let state = self.state.lock().expect("the lock is not poisoned");
        state.requests.iter().filter(|request| request.starts_with(prefix)).cloned().collect()
    }
}

fn serve_request(mut stream: TcpStream, state: &Mutex<ServerState>) -> std::io::Result<()> {
    let mut reader = BufReader::new(stream.try_clone()?);
    let head_lines: Vec<String> =
        reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let find_header = |name: &str| {
        let mut headers = head_lines.iter().filter_map(|line| line.split_once(": "));
        headers.find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value)
    };
    let mut request_body =
        vec![0; find_header("Content-Length").and_then(|length| length.parse().ok()).unwrap_or(0)];
    reader.read_exact(&mut request_body)?;
    let mut request_line_parts = head_lines.first().map_or("", String::as_str).split([' ', '?']);
    let method = request_line_parts.next().unwrap_or("");
    let path = request_line_parts.next().unwrap_or("");
    let mut state = state.lock().expect("the lock is not poisoned");
    state.requests.push(format!("{method} {path} {}", String::from_utf8_lossy(&request_body)));
    // Each cloud requires its own headers. The arms are for Azure, Google Cloud, the EC2 token, and
    // all other EC2 paths.
    let (is_allowed, refusal_status) = match path.split('/').nth(1) {
        Some("metadata") => (
            find_header("Metadata") == Some("true") && head_lines[0].contains("?api-version="),
            400,
        ),
        Some("computeMetadata") => (find_header("Metadata-Flavor") == Some("Google"), 403),
        _ if path == EC2_TOKEN_PATH => {
            (method == "PUT" && find_header("X-aws-ec2-metadata-token-ttl-seconds").is_some(), 400)
        }
        _ => (
            find_header("X-aws-ec2-metadata-token")
                == state.responses.get(EC2_TOKEN_PATH).map(|token| &**token),
            401,
        ),
    };
    let (status, response_body) = match state.responses.get(path).cloned() {
        _ if !is_allowed => (refusal_status, String::new()),
        Some(response_body) if response_body == NEVER_RESPOND => {
            state.unanswered_streams.push(stream);
            return Ok(());
        }
        Some(response_body) => (200, response_body),
        None => (404, String::new()),
    };
    drop(state);
    let content_length = response_body.len();
    let response = format!(
        "HTTP/1.1 {status} -\r\nDate: {SERVER_DATE}\r\nContent-Length: {content_length}\r\n\r\n\
         {response_body}"
    );
    stream.write_all(response.as_bytes())
}

/// An Azure scheduled event of the type `kind` for the named VMs. `start_time` is `HH:MM:SS` on the
/// day of [`SERVER_DATE`], or empty if the event has started.
pub fn azure_event(kind: &str, vm_names: &[&str], start_time: &str, duration_s: i64) -> String {
    let (status, not_before) = match start_time {
        "" => ("Started", String::new()),
        start_time => ("Scheduled", SERVER_DATE.replace("22:00:00", start_time)),
    };
    format!(
        r#"{{"EventId": "id-{kind}", "EventType": "{kind}", "ResourceType": "VirtualMachine",
        "Resources": {vm_names:?}, "EventStatus": "{status}", "NotBefore": "{not_before}",
        "EventSource": "Platform", "DurationInSeconds": {duration_s}}}"#
    )
}

/// Azure's response with these events.
pub fn azure_events_response(events: &[String]) -> String {
    format!(r#"{{"DocumentIncarnation": 2, "Events": [{}]}}"#, events.join(","))
}

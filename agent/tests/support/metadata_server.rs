//! The metadata service of a cloud, on loopback: it answers what a test has put there, to those who
//! send the header that the real one wants.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

pub(crate) const AZURE_NAME: &str = "/metadata/instance/compute/name";
pub(crate) const AZURE_EVENTS: &str = "/metadata/scheduledevents";
pub(crate) const EC2_TOKEN: &str = "/latest/api/token";
pub(crate) const EC2_SPOT: &str = "/latest/meta-data/spot/instance-action";
pub(crate) const GCP_PREEMPTED: &str = "/computeMetadata/v1/instance/preempted";
pub(crate) const GCP_MAINTENANCE: &str = "/computeMetadata/v1/instance/maintenance-event";
/// What its clock says, always: it is years behind that of any machine.
pub(crate) const DATE: &str = "Mon, 11 Apr 2022 22:00:00 GMT";
/// An item that is never answered.
pub(crate) const HANGS: &str = "hangs";

#[derive(Default)]
struct Book {
    items: BTreeMap<String, String>,
    /// Method, path and body of each request.
    asked: Vec<String>,
    hanging: Vec<TcpStream>,
}

/// It serves until the process of the test ends.
pub(crate) struct MetadataServer {
    pub(crate) address: SocketAddr,
    book: Arc<Mutex<Book>>,
}

impl MetadataServer {
    pub(crate) fn start(items: &[(&str, &str)]) -> MetadataServer {
        let listener = TcpListener::bind("127.0.0.1:0").expect("loopback has a port");
        let address = listener.local_addr().expect("it is bound");
        let server = MetadataServer { address, book: Arc::default() };
        items.iter().for_each(|(path, text)| server.put(path, text));
        let book = server.book.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // Who asked may have gone.
                let _ = answer(stream, &book);
            }
        });
        server
    }

    pub(crate) fn put(&self, path: &str, text: &str) {
        self.book.lock().expect("nobody panics").items.insert(path.into(), text.into());
    }

    /// The requests so far that begin so: `POST /metadata/scheduledevents {...}`.
    pub(crate) fn asked(&self, begins: &str) -> Vec<String> {
        let book = self.book.lock().expect("nobody panics");
        book.asked.iter().filter(|one| one.starts_with(begins)).cloned().collect()
    }
}

fn answer(mut stream: TcpStream, book: &Mutex<Book>) -> std::io::Result<()> {
    let mut reader = BufReader::new(stream.try_clone()?);
    let head: Vec<String> =
        reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let header = |name: &str| {
        let mut all = head.iter().filter_map(|line| line.split_once(": "));
        all.find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value)
    };
    let mut body = vec![0; header("Content-Length").and_then(|n| n.parse().ok()).unwrap_or(0)];
    reader.read_exact(&mut body)?;
    let mut words = head.first().map_or("", String::as_str).split([' ', '?']);
    let (method, path) = (words.next().unwrap_or(""), words.next().unwrap_or(""));
    let mut book = book.lock().expect("nobody panics");
    book.asked.push(format!("{method} {path} {}", String::from_utf8_lossy(&body)));
    let (is_allowed, refusal) = match path.split('/').nth(1) {
        Some("metadata") => {
            (header("Metadata") == Some("true") && head[0].contains("?api-version="), 400)
        }
        Some("computeMetadata") => (header("Metadata-Flavor") == Some("Google"), 403),
        _ if path == EC2_TOKEN => {
            (method == "PUT" && header("X-aws-ec2-metadata-token-ttl-seconds").is_some(), 400)
        }
        _ => (header("X-aws-ec2-metadata-token") == book.items.get(EC2_TOKEN).map(|t| &**t), 401),
    };
    let (status, text) = match book.items.get(path).cloned() {
        _ if !is_allowed => (refusal, String::new()),
        Some(text) if text == HANGS => {
            book.hanging.push(stream);
            return Ok(());
        }
        Some(text) => (200, text),
        None => (404, String::new()),
    };
    drop(book);
    let len = text.len();
    let text =
        format!("HTTP/1.1 {status} -\r\nDate: {DATE}\r\nContent-Length: {len}\r\n\r\n{text}");
    stream.write_all(text.as_bytes())
}

/// An event of Azure for these machines, at a time of day on the day of [`DATE`]; without one it
/// has started.
pub(crate) fn azure_event(what: &str, machines: &[&str], time: &str, lasts_s: i64) -> String {
    let (status, not_before) = match time {
        "" => ("Started", String::new()),
        time => ("Scheduled", DATE.replace("22:00:00", time)),
    };
    format!(
        r#"{{"EventId": "id-{what}", "EventType": "{what}", "ResourceType": "VirtualMachine",
        "Resources": {machines:?}, "EventStatus": "{status}", "NotBefore": "{not_before}",
        "EventSource": "Platform", "DurationInSeconds": {lasts_s}}}"#
    )
}

/// Azure's answer with these events.
pub(crate) fn azure_events(all: &[String]) -> String {
    format!(r#"{{"DocumentIncarnation": 2, "Events": [{}]}}"#, all.join(","))
}

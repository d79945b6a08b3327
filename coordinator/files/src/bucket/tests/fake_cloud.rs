//! A fake of a cloud's metadata service, IAM service and storage, on one loopback port. It checks
//! which credential a request has and whether that has expired, but no signatures: those are
//! checked by the tests with real servers, and against Microsoft's SDK.

use data_encoding::{BASE64, HEXLOWER};
use jiff::{SignedDuration, Timestamp};
use parking_lot::{Mutex, MutexGuard};
use reqwest::Url;
use serde_json::json;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;

pub(super) const LIFETIME: Duration = Duration::from_secs(3_600);
/// The values of `identity` that the VM may assume or impersonate.
pub(super) const ROLE: &str = "arn:aws:iam::1:role/bucket";
pub(super) const SERVICE_ACCOUNT: &str = "bucket@p.iam.gserviceaccount.com";

pub(super) struct FakeCloud {
    pub(super) url: String,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
pub(super) struct State {
    /// How far the cloud's clock is ahead of the local one.
    pub(super) skew: SignedDuration,
    /// Whether the VM's own identity may use the bucket.
    pub(super) is_vm_allowed: bool,
    pub(super) is_metadata_down: bool,
    /// How many of the next requests are throttled, and their `Retry-After`.
    pub(super) throttled_count: usize,
    pub(super) retry_after_seconds: u64,
    /// The path and query of each request.
    pub(super) targets: Vec<String>,
    /// The expiry of each credential. A name begins with `vm`, `bucket` or `key`.
    credentials: BTreeMap<String, Instant>,
    pub(super) objects: BTreeMap<String, String>,
    /// How many more times the deletion of a key fails within a successful batch request to S3.
    pub(super) failing_deletions: BTreeMap<String, usize>,
}

struct Request {
    method: String,
    url: Url,
    headers: BTreeMap<String, String>,
    body: String,
}

/// The body of a successful response, or an error status.
type Outcome = Result<String, u16>;

impl FakeCloud {
    pub(super) fn start() -> FakeCloud {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        listener.set_nonblocking(true).unwrap();
        let listener = TcpListener::from_std(listener).unwrap();
        let cloud = FakeCloud { url, state: Arc::default() };
        let state = Arc::clone(&cloud.state);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, Arc::clone(&state)));
            }
        });
        cloud
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// The number of requests whose path or query contains `part`.
    pub(super) fn count(&self, part: &str) -> usize {
        self.state().targets.iter().filter(|request| request.contains(part)).count()
    }
}

async fn serve(stream: TcpStream, state: Arc<Mutex<State>>) -> Option<()> {
    let mut lines = BufReader::new(stream).lines();
    let first_line = lines.next_line().await.ok()??;
    let [method, target, _] = first_line.split(' ').collect::<Vec<_>>()[..] else { return None };
    let mut headers = BTreeMap::new();
    while let Some((name, value)) = lines.next_line().await.ok()??.split_once(": ") {
        headers.insert(name.to_lowercase(), value.to_string());
    }
    let mut stream = lines.into_inner();
    let mut body = vec![0; headers.get("content-length").map_or(0, |text| text.parse().unwrap())];
    stream.read_exact(&mut body).await.ok()?;
    let url = Url::parse(&format!("http://fake{target}")).unwrap();
    let body = String::from_utf8(body).unwrap();
    let request = Request { method: method.into(), url, headers, body };
    let response = {
        let mut cloud = state.lock();
        cloud.targets.push(target.into());
        let (status, body) = match cloud.respond(&request) {
            Ok(body) => (200, body),
            Err(status) => (status, "<Error><Message>Refused.</Message></Error>".into()),
        };
        let date = cloud.now().strftime("%a, %d %b %Y %H:%M:%S GMT");
        format!(
            "HTTP/1.1 {status} -\r\nconnection: close\r\ndate: {date}\r\nlast-modified: {date}\r\n\
             etag: \"1\"\r\nretry-after: {}\r\ncontent-length: {}\r\n\r\n{body}",
            cloud.retry_after_seconds,
            body.len()
        )
    };
    stream.write_all(response.as_bytes()).await.ok()
}

impl Request {
    fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(String::as_str)
    }

    fn query(&self, name: &str) -> Option<String> {
        self.url.query_pairs().find(|(key, _)| key == name).map(|(_, value)| value.into())
    }

    /// The name of the credential that the request has or that signed it.
    fn credential(&self) -> Option<String> {
        let header = self.header("x-amz-security-token");
        let header =
            header.or(self.header("authorization").and_then(|v| v.strip_prefix("Bearer ")));
        let google_signature = || {
            let bytes = HEXLOWER.decode(self.query("X-Goog-Signature")?.as_bytes()).ok()?;
            String::from_utf8(bytes).ok()
        };
        (header.map(String::from))
            .or(self.query("X-Amz-Security-Token"))
            .or(self.query("skoid"))
            .or_else(google_signature)
    }
}

impl State {
    fn now(&self) -> Timestamp {
        Timestamp::now() + self.skew
    }

    fn issue(&mut self, kind: &str, lifetime: Duration) -> String {
        let name = format!("{kind}{}", self.credentials.len());
        self.credentials.insert(name.clone(), Instant::now() + lifetime);
        name
    }

    fn respond(&mut self, request: &Request) -> Outcome {
        if self.throttled_count > 0 {
            self.throttled_count -= 1;
            return Err(if self.throttled_count.is_multiple_of(2) { 429 } else { 503 });
        }
        let path = request.url.path();
        if ["/latest/", "/metadata/", "/computeMetadata/"].iter().any(|p| path.starts_with(p)) {
            return self.metadata(request);
        }
        // A URL that is signed with an Azure account key names no credential.
        let is_signed_by_account =
            request.query("sig").is_some() && request.query("skoid").is_none();
        let name = request.credential().unwrap_or_default();
        let is_valid = self.credentials.get(&name).is_some_and(|end| Instant::now() < *end);
        require(is_valid || is_signed_by_account)?;
        let expiry = self.now() + LIFETIME;
        if request.body.contains("Action=AssumeRole") {
            require(name.starts_with("vm") && request.body.contains("role%2Fbucket&"))?;
            return Ok(format!(
                "<Credentials><AccessKeyId>id</AccessKeyId><SecretAccessKey>s</SecretAccessKey>\
                 <SessionToken>{}</SessionToken><Expiration>{expiry}</Expiration></Credentials>",
                self.issue("bucket", LIFETIME)
            ));
        }
        if path.ends_with(":generateAccessToken") {
            require(name.starts_with("vm") && path.contains(SERVICE_ACCOUNT))?;
            let token = self.issue("bucket", LIFETIME);
            return Ok(json!({"accessToken": token, "expireTime": expiry.to_string()}).to_string());
        }
        require(self.is_vm_allowed || !name.starts_with("vm"))?;
        self.storage(request)
    }

    fn metadata(&mut self, request: &Request) -> Outcome {
        if self.is_metadata_down {
            return Err(500);
        }
        let expiry = self.now() + LIFETIME;
        let path = request.url.path();
        if path == "/latest/api/token" {
            return require(request.method == "PUT").map(|()| "session".into());
        }
        let body = if path.starts_with("/latest/") {
            require(request.header("x-aws-ec2-metadata-token") == Some("session"))?;
            if !path.ends_with("/security-credentials/head") {
                return Ok("head\n".into());
            }
            let (token, expiry) = (self.issue("vm", LIFETIME), expiry.to_string());
            json!({"AccessKeyId": "id", "SecretAccessKey": "s", "Token": token,
                "Expiration": expiry})
        } else if path.starts_with("/metadata/") {
            require(request.header("metadata") == Some("true"))?;
            let is_for_storage = request.query("resource").unwrap() == "https://storage.azure.com/";
            let token = self.issue(if is_for_storage { "bucket" } else { "vm" }, LIFETIME);
            let expiry = expiry.as_second().to_string();
            json!({"access_token": token, "expires_in": "86400", "expires_on": expiry})
        } else {
            require(request.header("metadata-flavor") == Some("Google"))?;
            if path.ends_with("/email") {
                return Ok(SERVICE_ACCOUNT.into());
            }
            json!({"access_token": self.issue("vm", LIFETIME), "expires_in": LIFETIME.as_secs()})
        };
        Ok(body.to_string())
    }

    fn storage(&mut self, request: &Request) -> Outcome {
        let path = request.url.path();
        if path.ends_with(&format!("/{SERVICE_ACCOUNT}:signBlob")) {
            let signature = BASE64.encode(self.issue("key", LIFETIME).as_bytes());
            return Ok(json!({"signedBlob": signature}).to_string());
        }
        if request.query("comp").is_some_and(|name| name == "userdelegationkey") {
            let element = |name| request.body.split(['<', '>']).skip_while(|it| *it != name).nth(1);
            let (start, expiry) = (element("Start").unwrap(), element("Expiry").unwrap());
            let lifetime = expiry.parse::<Timestamp>().unwrap().duration_since(self.now());
            return Ok(format!(
                "<UserDelegationKey><SignedOid>{}</SignedOid><SignedTid>t</SignedTid>\
                 <SignedStart>{start}</SignedStart><SignedExpiry>{expiry}</SignedExpiry>\
                 <SignedService>b</SignedService><SignedVersion>v</SignedVersion>\
                 <Value>a2V5</Value></UserDelegationKey>",
                self.issue("key", lifetime.unsigned_abs())
            ));
        }
        // Azure has no tolerance for the start and the expiry of a URL and of its key.
        let time = |name| request.query(name).map(|text| text.parse::<Timestamp>().unwrap());
        require(["st", "skt"].into_iter().filter_map(time).all(|start| start <= self.now()))?;
        require(["se", "ske"].into_iter().filter_map(time).all(|end| self.now() < end))?;
        if request.method == "PUT" {
            self.objects.insert(path.into(), request.body.clone());
            return Ok(String::new());
        }
        if let Some(prefix) = request.query("prefix") {
            let keys = self.objects.keys().filter_map(|path| path.strip_prefix("/b/"));
            let entries = keys.filter(|key| key.starts_with(&prefix)).map(|key| {
                format!(
                    "<Contents><Key>{key}</Key><Size>1</Size>\
                     <LastModified>2020-01-01T00:00:00Z</LastModified></Contents>"
                )
            });
            return Ok(format!(
                "<ListBucketResult>{}</ListBucketResult>",
                String::from_iter(entries)
            ));
        }
        if request.query("delete").is_some() {
            let keys = request.body.split("<Key>").filter_map(|rest| rest.split_once("</Key>"));
            let results: String = keys.map(|(key, _)| self.delete(key)).collect();
            return Ok(format!("<DeleteResult>{results}</DeleteResult>"));
        }
        self.objects.get(path).cloned().ok_or(404)
    }

    /// Returns the key's entry in the response to a batch request.
    fn delete(&mut self, key: &str) -> String {
        if let Some(count @ 1..) = self.failing_deletions.get_mut(key) {
            *count -= 1;
            let cause = "<Code>SlowDown</Code><Message>Reduce your request rate.</Message>";
            return format!("<Error><Key>{key}</Key>{cause}</Error>");
        }
        self.objects.remove(&format!("/b/{key}"));
        format!("<Deleted><Key>{key}</Key></Deleted>")
    }
}

fn require(is_permitted: bool) -> Result<(), u16> {
    if is_permitted { Ok(()) } else { Err(403) }
}

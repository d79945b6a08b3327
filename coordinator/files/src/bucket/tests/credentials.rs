//! Tests of short-lived credentials, clock skew, throttling and addresses, with a fake cloud.

use super::fake_cloud::{FakeCloud, LIFETIME, ROLE, SERVICE_ACCOUNT};
use super::parse;
use crate::bucket::expiring::Expiring;
use crate::bucket::sas::{KeySource, SasSigner, SigningKey};
use crate::bucket::transport::Transport;
use crate::bucket::{AccessCheck, Bucket, BucketError, credentials_response, object_name};
use crate::env::SystemEnv;
use futures_util::future::{join, try_join_all};
use http::Method;
use jiff::SignedDuration;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::time::{self, Instant};
use yard_common::id::{ClusterId, Incarnation, JobId, MemberId, WorkspaceId};

const SCHEMES: [&str; 3] = ["s3", "az", "gs"];

/// The settings of a bucket in `cloud`, without its credentials.
fn location(scheme: &str, cloud: &FakeCloud) -> String {
    format!("url = '{scheme}://b'\nendpoint = '{}'\nallow_http = true\n", cloud.url)
}

/// The settings of a bucket that is used with an identity that can do nothing else.
fn with_identity(scheme: &str, cloud: &FakeCloud) -> String {
    let url = &cloud.url;
    let exchange = |identity| format!("iam_endpoint = '{url}'\nidentity = '{identity}'");
    let (choice, rest) = match scheme {
        "s3" => ("instance-role", exchange(ROLE)),
        "az" => ("managed-identity", "account = 'acct'".into()),
        _ => ("attached-service-account", exchange(SERVICE_ACCOUNT)),
    };
    let location = location(scheme, cloud);
    format!("{location}credentials = '{choice}'\nmetadata_endpoint = '{url}'\n{rest}\n")
}

/// The line of `credentials_file`, for a new file in `directory`.
fn key_file(directory: &tempfile::TempDir) -> String {
    let file = directory.path().join("key");
    yard_runtime::files::write_durably(&file, b"acct:c2VzYW1l", 0o600).unwrap();
    format!("credentials_file = {file:?}\n")
}

fn open(settings: &str) -> Bucket {
    let cluster: ClusterId = "1".repeat(32).parse().unwrap();
    Bucket::new(parse(settings).unwrap().unwrap(), cluster, Arc::new(SystemEnv))
}

/// Acts as a node, which has only URLs.
struct Node(reqwest::Client);

impl Node {
    fn new(bucket: &Bucket) -> Node {
        Node(Transport::new(bucket.settings.endpoint.as_ref()).unwrap().http)
    }

    async fn put(&self, url: String) -> u16 {
        self.0.put(url).body("chunk").send().await.unwrap().status().as_u16()
    }

    async fn upload_and_download(&self, bucket: &Bucket, chunk_index: u64) {
        let url = bucket.upload_url("o", chunk_index).await.unwrap();
        assert_eq!(self.put(url.clone()).await, 200, "{url}");
        let download = self.0.get(bucket.download_url("o", chunk_index).await.unwrap());
        assert_eq!(download.send().await.unwrap().text().await.unwrap(), "chunk");
    }
}

async fn write(bucket: &Bucket) -> Result<(), BucketError> {
    bucket.check_access(MemberId(1), AccessCheck::Write).await
}

/// Ages all credentials. The clock runs otherwise, since a paused one would skip to the timeouts.
async fn let_pass(duration: Duration) {
    time::pause();
    time::advance(duration).await;
    time::resume();
}

#[yard_test::needs("ca-certificates")]
#[tokio::test]
async fn an_upload_outlasts_its_credentials_even_with_a_wrong_clock() {
    for (scheme, skew_minutes) in SCHEMES.into_iter().flat_map(|it| [(it, -14), (it, 14)]) {
        let cloud = FakeCloud::start();
        cloud.state().skew = SignedDuration::from_mins(skew_minutes);
        let bucket = open(&with_identity(scheme, &cloud));
        let node = Node::new(&bucket);
        let first_url = bucket.upload_url("o", 0).await.unwrap();
        for chunk_index in 0..12 {
            // A URL that a node has just received must stay valid while the node uses it.
            let url = bucket.upload_url("o", chunk_index).await.unwrap();
            let_pass(Duration::from_secs(25 * 60)).await;
            assert_eq!(node.put(url).await, 200, "{scheme}, chunk {chunk_index}");
            node.upload_and_download(&bucket, chunk_index).await;
            write(&bucket).await.unwrap();
        }
        assert_eq!(node.put(first_url).await, 403, "{scheme}: the first credential has expired");
    }
}

#[yard_test::needs("ca-certificates")]
#[tokio::test]
async fn concurrent_urls_share_one_credential_and_one_delegation_key() {
    for (scheme, expected_request_count) in [("s3", 4), ("az", 2), ("gs", 2 + 64)] {
        let cloud = FakeCloud::start();
        let bucket = open(&with_identity(scheme, &cloud));
        try_join_all((0..64).map(|index| bucket.upload_url("o", index))).await.unwrap();
        assert_eq!(cloud.count("/"), expected_request_count, "{scheme}");
    }
}

#[yard_test::needs("ca-certificates")]
#[tokio::test]
async fn the_identity_of_the_vm_is_used_only_if_no_other_is_named() {
    for scheme in ["s3", "gs"] {
        let cloud = FakeCloud::start();
        cloud.state().is_vm_allowed = true;
        let settings = with_identity(scheme, &cloud);
        let bucket = open(settings.split("\nidentity").next().unwrap());
        Node::new(&bucket).upload_and_download(&bucket, 0).await;
        let other = settings.replace("role/bucket", "role/other").replace("bucket@", "other@");
        let error = write(&open(&other)).await.unwrap_err().to_string();
        assert!(error.ends_with("responds with 403 Forbidden: Refused."), "{error}");
    }
    let cloud = FakeCloud::start();
    write(&open(&(with_identity("az", &cloud) + "identity = '12-ab'"))).await.unwrap();
    assert_eq!(cloud.count("client_id=12-ab"), 1);
}

#[yard_test::needs("ca-certificates")]
#[tokio::test]
async fn a_metadata_outage_matters_only_once_the_credentials_have_expired() {
    let cloud = FakeCloud::start();
    let bucket = open(&with_identity("s3", &cloud));
    write(&bucket).await.unwrap();
    cloud.state().is_metadata_down = true;
    let_pass(LIFETIME * 3 / 4).await;
    for chunk_index in 0..3 {
        Node::new(&bucket).upload_and_download(&bucket, chunk_index).await;
    }
    assert_eq!(cloud.count("/api/token"), 2, "a failed renewal is not repeated immediately");
    let_pass(LIFETIME / 2).await;
    let error = bucket.upload_url("o", 0).await.unwrap_err().to_string();
    assert!(error.contains("the metadata service responds with 500"), "{error}");
    cloud.state().is_metadata_down = false;
    let_pass(Duration::from_secs(1)).await;
    Node::new(&bucket).upload_and_download(&bucket, 0).await;
}

#[tokio::test(start_paused = true)]
async fn a_renewal_that_hangs_does_not_delay_other_callers() {
    let cache = Expiring::new();
    cache.get(async { Ok((7, LIFETIME)) }).await.unwrap();
    time::advance(LIFETIME / 2).await;
    let started_at = Instant::now();
    let other = async { (cache.get(std::future::pending()).await, started_at.elapsed()) };
    let (first, (other, delay)) = join(cache.get(std::future::pending()), other).await;
    assert_eq!((*first.unwrap(), *other.unwrap(), delay), (7, 7, Duration::ZERO));
}

#[yard_test::needs("ca-certificates")]
#[tokio::test]
async fn the_socket_replaces_the_metadata_service_and_sends_no_credential_of_the_vm() {
    for scheme in SCHEMES {
        let (cloud, directory) = (FakeCloud::start(), tempfile::tempdir().unwrap());
        let socket = directory.path().join("socket");
        let without_socket = with_identity(scheme, &cloud);
        let bucket = open(&format!("{without_socket}credentials_socket = {socket:?}"));
        let error = write(&bucket).await.unwrap_err().to_string();
        assert!(error.contains("run `yard coordinator install`"), "{error}");
        assert_eq!(cloud.count("/"), 0, "there is no fallback");

        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        let serve_once = async |settings| {
            let (mut stream, _) = listener.accept().await.unwrap();
            let response = credentials_response(Ok(settings)).await;
            assert!(!response.contains("\"vm"), "{}", *response);
            stream.write_all(response.as_bytes()).await.unwrap();
        };
        let ((), result) = join(serve_once(open(&without_socket).settings), write(&bucket)).await;
        assert!(result.unwrap_err().to_string().contains("has no `bucket.credentials_socket`"));
        let node = Node::new(&bucket);
        for chunk_index in 0..2 {
            let transfer = node.upload_and_download(&bucket, chunk_index);
            join(serve_once(bucket.settings.clone()), transfer).await;
            let_pass(LIFETIME * 5).await;
        }
    }
}

#[yard_test::needs("ca-certificates")]
#[tokio::test]
async fn azure_accepts_urls_from_an_account_key_and_a_clock_that_is_ahead() {
    let (cloud, directory) = (FakeCloud::start(), tempfile::tempdir().unwrap());
    cloud.state().skew = SignedDuration::from_secs(-5);
    let bucket = open(&(location("az", &cloud) + &key_file(&directory)));
    Node::new(&bucket).upload_and_download(&bucket, 0).await;
}

/// The expected signatures are from `generate_blob_sas` of azure-storage-blob 12.19.1.
#[tokio::test]
async fn azure_signatures_equal_those_of_the_sdk() {
    let (start, end) = ("2027-01-01T00:00:00Z", "2027-01-01T03:00:00Z");
    let delegation = ["oid", "tid", start, end, "b", "2023-11-03"].map(String::from).to_vec();
    for (method, delegation, expected) in [
        (Method::PUT, Vec::new(), "NSXqIUtgHjDlYqjDuFXVxexOihD3G4VdL54QWzcgOio%3D"),
        (Method::GET, delegation, "xbRDef3b5J6bjG39rTHrk2uRK5Q5M9BaVOvhjhZNtSM%3D"),
    ] {
        let keys = KeySource::Account(Arc::new(SigningKey::new("c2VzYW1l", delegation).unwrap()));
        let (endpoint, account) = ("https://storage.test".into(), "acct".into());
        let signer = SasSigner { endpoint, account, container: "box".into(), keys };
        let expiry = "2027-01-01T01:00:00.7Z".parse().unwrap();
        let url = signer.sign(&method, &"a/b".into(), expiry).await.unwrap().to_string();
        assert!(url.starts_with("https://storage.test/box/a/b?se=2027-01-01T01%3A00%3A00Z&"));
        assert!(url.ends_with(&format!("&sig={expected}")), "{url}");
    }
}

#[yard_test::needs("ca-certificates")]
#[tokio::test]
async fn throttled_requests_are_repeated_but_not_before_retry_after() {
    let cloud = FakeCloud::start();
    let bucket = open(&with_identity("gs", &cloud));
    write(&bucket).await.unwrap();
    // The library alone would try four times.
    cloud.state().throttled_count = 4;
    write(&bucket).await.unwrap();
    cloud.state().throttled_count = 1;
    cloud.state().retry_after_seconds = 1;
    let started_at = Instant::now();
    bucket.upload_url("o", 0).await.unwrap();
    assert!(started_at.elapsed() >= Duration::from_secs(1));
}

/// Presigning with a key sends no request.
#[yard_test::needs("ca-certificates")]
#[tokio::test]
async fn a_virtual_hosted_url_has_the_bucket_in_its_host_name() {
    let directory = tempfile::tempdir().unwrap();
    let base = format!("url = 's3://b/p'\n{}", key_file(&directory));
    for (settings, expected) in [
        ("endpoint = 'https://s3.test:9000'", "https://s3.test:9000/b/p/"),
        ("endpoint = 'https://s3.test:9000'\nvirtual_hosted = true", "https://b.s3.test:9000/p/"),
        ("virtual_hosted = true", "https://b.s3.us-east-1.amazonaws.com/p/"),
    ] {
        let url = open(&format!("{base}{settings}")).upload_url("o", 0).await.unwrap();
        assert!(url.starts_with(expected), "{url}");
    }
}

#[test]
fn incomplete_unused_and_unsafe_settings_are_refused() {
    let metadata = "metadata_endpoint = 'http://127.0.0.1:1'";
    let role = format!("url = 's3://b'\ncredentials = 'instance-role'\n{metadata}");
    let key = "url = 's3://b'\ncredentials_file = '/k'";
    let azure = role.replace("s3:", "az:");
    for (text, expected) in [
        (role.replace(metadata, ""), "add metadata_endpoint"),
        (azure.replace("instance-role", "managed-identity"), "add account"),
        (azure, "write \"managed-identity\""),
        (format!("{role}\ncredentials_file = '/k'"), "do not use this setting"),
        (format!("{key}\n{metadata}"), "do not use this setting"),
        (format!("{role}\ncredentials_socket = '/s'"), "all permissions of the VM"),
        (format!("{role}\niam_endpoint = 'http://sts.test'"), "only over HTTPS"),
        (format!("{role}\nidentity = 'a?b'"), "not a valid name"),
        (format!("{key}\nvirtual_hosted = true\nendpoint = 'https://[::1]'"), "an IP address"),
        (format!("{key}\nvirtual_hosted = true").replace("s3:", "gs:"), "only S3"),
    ] {
        let error = parse(&text).unwrap_err();
        assert!(error.problems().len() == 1 && error.to_string().contains(expected), "{error}");
    }
}

#[yard_test::needs("ca-certificates")]
#[tokio::test]
async fn a_throttled_deletion_is_retried_and_a_failed_one_does_not_end_the_collection() {
    let cloud = FakeCloud::start();
    let bucket = open(&with_identity("s3", &cloud));
    let key = |job, chunk_index| {
        let name = object_name(Incarnation(1), WorkspaceId(1), JobId(job), &[3; 32]);
        bucket.chunk_path(&name, chunk_index).to_string()
    };
    for key in (1..=3).flat_map(|job| [key(job, 0), key(job, 1)]) {
        cloud.state().objects.insert(format!("/b/{key}"), "x".into());
    }
    cloud.state().failing_deletions = [(key(1, 0), usize::MAX), (key(2, 0), 2)].into();
    let listing = bucket.list_objects().await.unwrap();
    let collection = bucket.delete_garbage(&listing, Incarnation(1), |_| false).await.unwrap();
    assert_eq!((collection.deleted_count, collection.pinned_bytes), (2, 0));
    assert!(collection.failure.unwrap().to_string().contains("Reduce your request rate"));
    let remaining = bucket.list(&bucket.path("objects")).await.unwrap();
    assert_eq!(Vec::from_iter(remaining.iter().map(|it| it.location.to_string())), [key(1, 0)]);
}

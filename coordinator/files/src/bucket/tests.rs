//! Tests of the bucket's settings, and of the rules for deleting its objects. The tests with real
//! servers are in `integration/tests/cluster/bucket.rs`.

mod credentials;
mod fake_cloud;

use super::garbage::{DeletionRule, longest_gap_ms, owning_object};
use super::*;
use crate::limits::BUCKET_RESTORE_GRACE_MS;
use yard_runtime::config::{self, ConfigError};

fn parse(text: &str) -> Result<Option<BucketSettings>, ConfigError> {
    config::parse(text, "c.toml", |section| Some(BucketSettings::from_section(section)))
}

#[test]
fn deletion_depends_on_the_age_and_the_incarnation_of_an_object() {
    let object_from_incarnation =
        |incarnation| object_name(Incarnation(incarnation), WorkspaceId(1), JobId(7), &[3; 32]);
    let [earlier_object, current_object, later_object] = [1, 2, 3].map(object_from_incarnation);
    let rule =
        DeletionRule { incarnation: Incarnation(2), incarnation_age_ms: 0, delete_after_ms: 100 };
    assert!(rule.permits(&current_object, /* age_ms */ 100));
    assert!(!rule.permits(&current_object, /* age_ms */ 99), "its upload may be in progress");
    assert!(!rule.permits(&earlier_object, /* age_ms */ u64::MAX));
    let later_rule = DeletionRule { incarnation_age_ms: BUCKET_RESTORE_GRACE_MS, ..rule };
    assert!(later_rule.permits(&earlier_object, /* age_ms */ 100));
    assert!(!later_rule.permits(&later_object, /* age_ms */ u64::MAX));
    assert!(!later_rule.permits("images-of-someone-else", /* age_ms */ u64::MAX));
}

#[test]
fn only_entries_in_the_form_that_a_cluster_writes_belong_to_an_object() {
    let name = object_name(Incarnation(1), WorkspaceId(1), JobId(7), &[3; 32]);
    let is_owned = |relative_path: &str| {
        let entry = Path::from(format!("p/objects/{relative_path}"));
        owning_object(&Path::from("p/objects"), &entry).is_some()
    };
    assert!(is_owned(&format!("{name}/00000012")) && is_owned(&format!("{name}/damaged")));
    for suffix in ["", "/notes.txt", "/old/00000000", "/00000000.copy", "-copy/00000000"] {
        assert!(!is_owned(&format!("{name}{suffix}")), "{suffix}");
    }
    assert!(!is_owned("i1-images/00000000"));
}

#[test]
fn gaps_are_measured_between_consecutive_times() {
    assert_eq!(longest_gap_ms(vec![50, 0, 10, 55]), 40);
    assert_eq!(longest_gap_ms(vec![7]), 0);
}

#[test]
fn urls_name_a_service_a_bucket_and_a_prefix() {
    for text in ["s3://b", "az://container/a/b", "gs://my.bucket/yard"] {
        assert_eq!(format!("{text}/").parse::<BucketUrl>().unwrap().to_string(), text);
    }
    for text in ["", "b/prefix", "https://b", "s3://", "s3:///a", "s3://b/../a", "s3://k:s@b"] {
        assert!(text.parse::<BucketUrl>().is_err(), "{text}");
    }
}

#[test]
fn a_bucket_needs_credentials_and_an_encrypted_endpoint() {
    assert_eq!(parse("").unwrap(), None);
    let error = parse("url = 's3://b'").unwrap_err().to_string();
    assert!(error.contains("credentials_file"), "{error}");
    let text = "url = 's3://b'\ncredentials_file = '/k'\nendpoint = 'http://127.0.0.1:1/'\n";
    let error = parse(text).unwrap_err().to_string();
    assert!(error.contains("without encryption"), "{error}");
    let settings = parse(&format!("{text}allow_http = true")).unwrap().unwrap();
    assert_eq!(settings.endpoint.unwrap().0, "http://127.0.0.1:1");
}

#[yard_test::needs("ca-certificates")]
#[test]
fn an_invalid_credentials_file_is_named_but_not_quoted() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("key");
    yard_runtime::files::write_durably(&file, b"\"sesame\"", 0o600).unwrap();
    for scheme in ["s3", "az", "gs"] {
        let text = format!("url = '{scheme}://b'\ncredentials_file = '{}'", file.display());
        let error = client::build(&parse(&text).unwrap().unwrap()).err().unwrap().to_string();
        assert!(error.contains("/key must contain") && !error.contains("sesame"), "{error}");
    }
}

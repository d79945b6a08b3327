//! Reads backups of the formats that are no longer written. Version 0.2.0 wrote them, for a cluster
//! that existed only for this purpose. Format 2 adds a job with code, and format 3 a secret.

use super::*;
use yard_common::id::FeatureLevel;
use yard_core::feature::FEATURE_LEVEL_MAX;

const BACKUPS: [(u8, &[u8]); 3] = [
    (1, include_bytes!("format-1.backup")),
    (2, include_bytes!("format-2.backup")),
    (3, include_bytes!("format-3.backup")),
];

async fn verified_report(bytes: &[u8], level_max: FeatureLevel) -> Result<Report, BackupError> {
    let (_, report) = verify((bytes, Path::new("backup")), level_max, &mut |_| {}).await?;
    Ok(report)
}

#[tokio::test]
async fn state_code_and_sealing_keys_are_read() {
    for (format, bytes) in BACKUPS {
        let report = verified_report(bytes, FEATURE_LEVEL_MAX).await.unwrap();
        assert!(report.format == Some(format) && report.is_intact(), "{report:?}");
        assert_eq!(report.code_count, u64::from(format >= 2), "format {format}");
        let contents = open((Box::new(bytes), Path::new("backup")), FEATURE_LEVEL_MAX).unwrap();
        assert_eq!(contents.state.jobs.len(), usize::from(format >= 2), "format {format}");
        let keys = contents.decrypt_sealing_keys(b"correct horse").unwrap();
        assert_eq!(keys.len(), usize::from(format == 3), "format {format}");
    }
}

#[tokio::test]
async fn corruption_of_any_byte_is_detected() {
    for (format, bytes) in BACKUPS {
        for offset in 0..bytes.len() {
            let mut damaged = bytes.to_vec();
            damaged[offset] ^= 1;
            // A state of a higher level is not decoded, so only the checksums can find the damage.
            let result = verified_report(&damaged, FeatureLevel(0)).await;
            let is_intact = result.is_ok_and(|report| report.is_intact());
            assert!(!is_intact, "format {format}, byte {offset}");
        }
    }
}

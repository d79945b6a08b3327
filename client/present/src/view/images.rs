//! Images: those of a node, those of a job, and how far one has come.

use crate::json::{self, to_value};
use crate::output::{Listing, Row, column};
use crate::text;
use yard_proto::v1;

/// Characters of a bar.
const BAR: u64 = 20;

/// The images of nodes as a list.
pub fn list(images: &[(String, v1::NodeImage)], now_wall_ms: u64) -> Listing {
    let row = |(node, image): &(String, v1::NodeImage)| {
        let ago = text::duration(now_wall_ms.saturating_sub(image.used_wall_ms));
        let used = if image.in_use { "now".into() } else { format!("{ago} ago") };
        Row {
            cells: vec![
                node.clone(),
                text::harmless(&image.reference),
                image.digest.trim_start_matches("sha256:").chars().take(12).collect(),
                image.layers.to_string(),
                text::bytes(image.size_bytes),
                if image.preloaded { format!("{used}, preloaded") } else { used },
            ],
            value: to_value(json::NodeImage {
                node: node.clone(),
                reference: image.reference.clone(),
                digest: image.digest.clone(),
                layers: image.layers,
                size_bytes: image.size_bytes,
                used_wall_ms: image.used_wall_ms,
                in_use: image.in_use,
                preloaded: image.preloaded,
            }),
            name: image.reference.clone(),
            tones: Vec::new(),
        }
    };
    let columns = vec![
        column("NODE"),
        column("IMAGE"),
        column("DIGEST"),
        column("LAYERS").right(),
        column("SIZE").right(),
        column("USED"),
    ];
    Listing { kind: "Image", columns, rows: images.iter().map(row).collect() }
}

/// A warning for each image of a pool that some of its nodes cannot use.
pub fn pool_warnings(pool: &v1::Pool) -> Vec<String> {
    let warning = |status: &v1::PoolImageStatus| {
        text::harmless(&format!(
            "warning: the image {} of pool {} is unusable on {} of {}\n  {}: {}",
            status.reference,
            pool.name,
            status.failed_nodes,
            text::count(pool.nodes.into(), "node"),
            status.node,
            status.problem
        ))
    };
    pool.image_status.iter().filter(|status| status.failed_nodes > 0).map(warning).collect()
}

/// What a job has run, for people: the last first.
pub(super) fn line(digests: &[v1::ImageDigest]) -> String {
    let each = digests.iter().rev().map(|one| match digests.len() {
        1 => one.digest.clone(),
        _ => format!("{} from attempt {}", one.digest, one.first_attempt),
    });
    each.collect::<Vec<_>>().join("; before: ")
}

/// `[#######-------------] 3.1 of 8.2 GiB`.
pub fn progress(done_bytes: u64, total_bytes: u64) -> String {
    let filled = (done_bytes.saturating_mul(BAR) / total_bytes.max(1)).min(BAR) as usize;
    let bar = "#".repeat(filled) + &"-".repeat(BAR as usize - filled);
    let done = text::bytes(done_bytes);
    let total = text::bytes(total_bytes);
    let unit = total.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
    format!("[{bar}] {} of {total}", done.strip_suffix(unit).unwrap_or(&done))
}

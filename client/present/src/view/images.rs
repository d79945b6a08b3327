//! Container images: the nodes' cached images, warnings about a pool's images, a job's pinned
//! digests, and a progress bar for transfers.

use crate::json::{self, to_value};
use crate::output::{Listing, Row, column};
use crate::text;
use yard_proto::v1;

/// The width of a progress bar, in characters.
const BAR_WIDTH: u64 = 20;

/// The listing of cached images, from pairs of a node's name and an image.
pub fn listing(images: &[(String, v1::NodeImage)], now_wall_ms: u64) -> Listing {
    const SHORT_DIGEST_LEN: usize = 12;
    let to_row = |(node, image): &(String, v1::NodeImage)| {
        let last_used_at_wall_ms = image.used_wall_ms;
        let idle_time = text::duration(now_wall_ms.saturating_sub(last_used_at_wall_ms));
        let last_use = if image.in_use { "now".into() } else { format!("{idle_time} ago") };
        Row {
            cells: vec![
                node.clone(),
                text::sanitize(&image.reference),
                image.digest.trim_start_matches("sha256:").chars().take(SHORT_DIGEST_LEN).collect(),
                image.layers.to_string(),
                text::bytes(image.size_bytes),
                if image.preloaded { format!("{last_use}, preloaded") } else { last_use },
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
            // No cell is colored.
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
    Listing { kind: "Image", columns, rows: images.iter().map(to_row).collect() }
}

/// A warning for each of a pool's images that is unusable on some of the pool's nodes.
pub fn pool_warnings(pool: &v1::Pool) -> Vec<String> {
    let to_warning = |status: &v1::PoolImageStatus| {
        text::sanitize(&format!(
            "warning: the image {} of pool {} is unusable on {} of {}\n  {}: {}",
            status.reference,
            pool.name,
            status.failed_nodes,
            text::count(pool.nodes.into(), "node"),
            status.node,
            status.problem
        ))
    };
    pool.image_status.iter().filter(|status| status.failed_nodes > 0).map(to_warning).collect()
}

/// Lists the digests to which a job's image was pinned, newest first.
pub(super) fn describe_digests(digests: &[v1::ImageDigest]) -> String {
    let descriptions = digests.iter().rev().map(|pin| match digests.len() {
        1 => pin.digest.clone(),
        _ => format!("{} from attempt {}", pin.digest, pin.first_attempt),
    });
    descriptions.collect::<Vec<_>>().join("; before: ")
}

/// A progress bar with the transferred and the total size: `[#######-------------] 3.1 of 8.2GiB`.
pub fn progress_bar(done_bytes: u64, total_bytes: u64) -> String {
    let filled_width =
        (done_bytes.saturating_mul(BAR_WIDTH) / total_bytes.max(1)).min(BAR_WIDTH) as usize;
    let bar = "#".repeat(filled_width) + &"-".repeat(BAR_WIDTH as usize - filled_width);
    let done_size = text::bytes(done_bytes);
    let total_size = text::bytes(total_bytes);
    let unit = total_size.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
    format!("[{bar}] {} of {total_size}", done_size.strip_suffix(unit).unwrap_or(&done_size))
}

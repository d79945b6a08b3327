//! Chooses the source from which the next chunk of a part is requested.

use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Code, Status};
use yard_common::id::MemberId;
use yard_core::checkpoints::Holder;
use yard_runtime::digest::Hash;

/// The shortest and the longest time for which a source is not used after a failure.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(15);

/// A place outside this node that may have the part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Source {
    Peer(Holder),
    /// A node of the gang that downloads the part from durable storage for the others.
    Relay(Holder),
    Bucket,
    /// A coordinator, with its address.
    Coordinator(MemberId, String),
}

/// What to do about the next chunk.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Choice {
    Use(Source),
    WaitUntil(Instant),
    GiveUp,
}

/// The sources of one part, and how each has behaved.
pub(super) struct Sources {
    candidates: Vec<Candidate>,
    /// Rotates among equally good sources.
    turn: usize,
}

struct Candidate {
    source: Source,
    /// The archives of which it has no intact copy.
    lost_archives: BTreeSet<Hash>,
    /// Whether it has shown that it works from this node: it has delivered, or said that it is
    /// busy.
    is_proven: bool,
    /// How many times in a row it has failed.
    failure_count: u32,
    /// When it may be used again.
    retry_at: Option<Instant>,
    /// When its last failure was counted.
    failed_at: Option<Instant>,
    last_cause: Option<String>,
}

/// Whether a source cannot be reached, or has failed without saying that it is busy or has no copy.
pub(super) fn is_unavailable(failure: &Status) -> bool {
    !matches!(failure.code(), Code::NotFound | Code::ResourceExhausted)
}

impl Source {
    /// Lower is better. Nodes are fastest, and a coordinator has other work to do.
    fn cost(&self) -> u8 {
        match self {
            Source::Peer(_) | Source::Relay(_) => 0,
            Source::Bucket => 1,
            Source::Coordinator(..) => 2,
        }
    }

    /// How many failures in a row are waited out before a more expensive source is used. A relay
    /// began its download when this node began its own, and so should finish soon.
    fn tolerated_failure_count(&self) -> u32 {
        if matches!(self, Source::Relay(_)) { 5 } else { 1 }
    }

    pub(super) fn describe(&self, cause: &str) -> String {
        match self {
            Source::Peer(holder) | Source::Relay(holder) => {
                format!("node {}: {cause}", holder.name)
            }
            Source::Bucket => format!("direct download: {cause}"),
            Source::Coordinator(id, _) => format!("coordinator {id}: {cause}"),
        }
    }
}

impl Sources {
    /// `turn` should be random, so that the nodes of a gang do not all begin with one source.
    pub(super) fn new(sources: impl IntoIterator<Item = Source>, turn: u16) -> Sources {
        let to_candidate = |source| Candidate {
            source,
            lost_archives: BTreeSet::new(),
            is_proven: false,
            failure_count: 0,
            retry_at: None,
            failed_at: None,
            last_cause: None,
        };
        let mut candidates: Vec<Candidate> = sources.into_iter().map(to_candidate).collect();
        candidates.sort_by_key(|candidate| candidate.source.cost());
        Sources { candidates, turn: turn.into() }
    }

    /// Takes turns among the cheapest sources that work. After a single failure of a proven source,
    /// waits for it instead of using a more expensive one.
    pub(super) fn choose(&mut self, archive: &Hash, now: Instant) -> Choice {
        self.turn = self.turn.wrapping_add(1);
        let mut proven_retry_at: Option<Instant> = None;
        for group in self.candidates.chunk_by_mut(|a, b| a.source.cost() == b.source.cost()) {
            let usable = group.iter_mut().filter(|it| !it.lost_archives.contains(archive));
            let (mut ready, waiting): (Vec<_>, Vec<_>) =
                usable.partition(|candidate| candidate.retry_at <= Some(now));
            if let Some(index) = self.turn.checked_rem(ready.len()) {
                let chosen = &mut ready[index];
                // Only one request finds out whether a failed source works again.
                if chosen.failure_count > 0 {
                    chosen.retry_at = Some(now + chosen.retry_delay());
                }
                return Choice::Use(chosen.source.clone());
            }
            let proven = || waiting.iter().filter(|candidate| candidate.is_proven);
            let earliest = proven().filter_map(|candidate| candidate.retry_at);
            proven_retry_at = earliest.chain(proven_retry_at).min();
            if proven().any(|candidate| {
                candidate.failure_count <= candidate.source.tolerated_failure_count()
            }) {
                break;
            }
        }
        proven_retry_at.map_or(Choice::GiveUp, Choice::WaitUntil)
    }

    pub(super) fn record_success(&mut self, source: &Source) {
        if let Some(candidate) = self.find(source) {
            candidate.is_proven = true;
            candidate.failure_count = 0;
            candidate.retry_at = None;
        }
    }

    /// Records the failure of a request that began at `started_at`. Returns whether it shows for
    /// the first time that the source has lost the archive.
    ///
    /// `NotFound` means that the source has no intact copy of the archive, and `ResourceExhausted`
    /// that it is overloaded, and so worth waiting for.
    pub(super) fn record_failure(
        &mut self,
        (source, archive): (&Source, &Hash),
        failure: &Status,
        (started_at, now): (Instant, Instant),
    ) -> bool {
        let Some(candidate) = self.find(source) else { return false };
        candidate.last_cause = Some(source.describe(failure.message()));
        // A relay may not have finished its own download yet.
        if failure.code() == Code::NotFound && !matches!(source, Source::Relay(_)) {
            return candidate.lost_archives.insert(*archive);
        }
        candidate.is_proven |= !is_unavailable(failure);
        // Concurrent requests fail together, which counts once.
        if candidate.failed_at < Some(started_at) {
            candidate.failure_count += 1;
            candidate.failed_at = Some(now);
            candidate.retry_at = Some(now + candidate.retry_delay());
        }
        false
    }

    /// Whether no coordinator has an archive, which means that its durable copy is lost.
    pub(super) fn have_coordinators_lost(&self, archive: &Hash) -> bool {
        let is_coordinator = |it: &&Candidate| matches!(it.source, Source::Coordinator(..));
        self.candidates.iter().filter(is_coordinator).all(|it| it.lost_archives.contains(archive))
    }

    /// Why each source has last failed.
    pub(super) fn causes(&self) -> impl Iterator<Item = &str> {
        self.candidates.iter().filter_map(|candidate| candidate.last_cause.as_deref())
    }

    fn find(&mut self, source: &Source) -> Option<&mut Candidate> {
        self.candidates.iter_mut().find(|candidate| candidate.source == *source)
    }
}

impl Candidate {
    fn retry_delay(&self) -> Duration {
        let factor = 2u32.saturating_pow(self.failure_count.saturating_sub(1));
        RETRY_DELAY_MIN.saturating_mul(factor).min(RETRY_DELAY_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::NodeId;

    const ARCHIVE: Hash = [1; 32];

    fn peer(id: u32) -> Source {
        Source::Peer(Holder { node: NodeId(id), name: "n".into(), address: String::new(), port: 1 })
    }

    fn fail(sources: &mut Sources, source: &Source, failure: fn(String) -> Status, at: Instant) {
        sources.record_failure((source, &ARCHIVE), &failure("cause".into()), (at, at));
    }

    #[test]
    fn holders_take_turns_and_the_bucket_replaces_those_that_fail() {
        let now = Instant::now();
        let mut sources = Sources::new([Source::Bucket, peer(1), peer(2)], 1);
        let choices = [(); 3].map(|()| sources.choose(&ARCHIVE, now));
        assert_eq!(choices, [1, 2, 1].map(|id| Choice::Use(peer(id))));
        fail(&mut sources, &peer(1), Status::not_found, now);
        fail(&mut sources, &peer(2), Status::unavailable, now);
        assert_eq!(sources.choose(&ARCHIVE, now), Choice::Use(Source::Bucket));
        assert_eq!(sources.choose(&[2; 32], now), Choice::Use(peer(1)), "it has other archives");
        fail(&mut sources, &Source::Bucket, Status::unavailable, now);
        assert_eq!(sources.choose(&ARCHIVE, now), Choice::GiveUp);
    }

    #[test]
    fn a_throttling_bucket_is_awaited_with_backoff_and_probed_by_one_request() {
        let mut now = Instant::now();
        let mut sources = Sources::new([Source::Bucket], 0);
        for delay_ms in [250, 500, 1_000] {
            for _concurrent_request in 0..8 {
                fail(&mut sources, &Source::Bucket, Status::resource_exhausted, now);
            }
            let retry_at = now + Duration::from_millis(delay_ms);
            assert_eq!(sources.choose(&ARCHIVE, now), Choice::WaitUntil(retry_at));
            now = retry_at;
            assert_eq!(sources.choose(&ARCHIVE, now), Choice::Use(Source::Bucket));
            assert!(matches!(sources.choose(&ARCHIVE, now), Choice::WaitUntil(_)));
        }
        sources.record_success(&Source::Bucket);
        assert_eq!(sources.choose(&ARCHIVE, now), Choice::Use(Source::Bucket));
    }
}

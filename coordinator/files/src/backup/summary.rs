//! The summary of a backup, and its encoding.

use super::item::ItemKey;
use super::losses::{Losses, PrefixedLosses};
use minicbor::{Decode, Decoder, Encode, Encoder, decode, encode};
use std::collections::BTreeSet;

/// A backup's own list of its contents, written at its end. A reader compares the list with the
/// items that it finds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupSummary {
    /// The items that were written completely.
    pub items: BTreeSet<ItemKey>,
    /// The number of pages of the attempt history.
    pub attempt_page_count: u32,
    /// Whether code was left out on request.
    pub omits_code: bool,
    /// Data that should be in the backup, but could not be read.
    pub unreadable: Losses,
    /// Data that was left out on request, or that the coordinators were free to evict.
    pub omitted: Losses,
    /// The keys of the items in `unreadable`, as far as they are known.
    pub unreadable_items: BTreeSet<ItemKey>,
    /// Whether the backup may lack some copies, because a coordinator ran a version that could not
    /// list all its copies. Only the backups of earlier versions set this.
    pub has_incomplete_inventory: bool,
    /// The number of pages of the history database.
    pub database_page_count: u32,
}

/// A [`BackupSummary`] in the file. It has its losses twice: versions up to 0.26.0 write only the
/// prefixed ones, and skip the others when they read.
#[derive(Encode, Decode)]
struct StoredSummary {
    #[n(0)]
    items: BTreeSet<ItemKey>,
    #[n(1)]
    attempt_page_count: u32,
    #[n(2)]
    omits_code: bool,
    #[n(3)]
    prefixed_unreadable: PrefixedLosses,
    #[n(4)]
    prefixed_omitted: PrefixedLosses,
    #[n(5)]
    unreadable_items: BTreeSet<ItemKey>,
    #[n(6)]
    #[cbor(default)]
    has_incomplete_inventory: bool,
    #[n(7)]
    #[cbor(default)]
    database_page_count: u32,
    #[n(8)]
    unreadable: Option<Losses>,
    #[n(9)]
    omitted: Option<Losses>,
}

impl<C> Encode<C> for BackupSummary {
    fn encode<W: encode::Write>(
        &self,
        encoder: &mut Encoder<W>,
        context: &mut C,
    ) -> Result<(), encode::Error<W::Error>> {
        let stored = StoredSummary {
            items: self.items.clone(),
            attempt_page_count: self.attempt_page_count,
            omits_code: self.omits_code,
            prefixed_unreadable: (&self.unreadable).into(),
            prefixed_omitted: (&self.omitted).into(),
            unreadable_items: self.unreadable_items.clone(),
            has_incomplete_inventory: self.has_incomplete_inventory,
            database_page_count: self.database_page_count,
            unreadable: Some(self.unreadable.clone()),
            omitted: Some(self.omitted.clone()),
        };
        stored.encode(encoder, context)
    }
}

impl<'b, C> Decode<'b, C> for BackupSummary {
    fn decode(decoder: &mut Decoder<'b>, context: &mut C) -> Result<BackupSummary, decode::Error> {
        let stored = StoredSummary::decode(decoder, context)?;
        Ok(BackupSummary {
            items: stored.items,
            attempt_page_count: stored.attempt_page_count,
            omits_code: stored.omits_code,
            unreadable: stored.unreadable.unwrap_or_else(|| stored.prefixed_unreadable.into()),
            omitted: stored.omitted.unwrap_or_else(|| stored.prefixed_omitted.into()),
            unreadable_items: stored.unreadable_items,
            has_incomplete_inventory: stored.has_incomplete_inventory,
            database_page_count: stored.database_page_count,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::DataKind;
    use std::collections::BTreeMap;
    use yard_common::id::JobId;

    const KEPT: &str = "their data is in the bucket s3://b, which keeps it for this backup";
    const UNPROTECTED: &str = "their data is in the bucket, and is not protected from deletion";

    /// Losses by the number of their kind, and by their cause.
    type ReleasedLosses = BTreeMap<(u8, String), BTreeSet<JobId>>;

    /// The summary of version 0.26.0.
    #[derive(Debug, Default, PartialEq, Encode, Decode)]
    struct ReleasedSummary(
        #[n(0)] BTreeSet<ItemKey>,
        #[n(1)] u32,
        #[n(2)] bool,
        #[n(3)] ReleasedLosses,
        #[n(4)] ReleasedLosses,
        #[n(5)] BTreeSet<ItemKey>,
        #[n(6)] bool,
        #[n(7)] u32,
    );

    fn convert<T: for<'b> Decode<'b, ()>>(value: &impl Encode<()>) -> T {
        minicbor::decode(&minicbor::to_vec(value).unwrap()).unwrap()
    }

    #[test]
    fn summaries_are_exchanged_with_the_last_release() {
        let jobs = || BTreeSet::from([JobId(3)]);
        let mut summary = BackupSummary::default();
        summary.unreadable.add(DataKind::Checkpoints, "damaged", jobs());
        summary.omitted.add(DataKind::KeptInBucket, KEPT, jobs());
        summary.omitted.add(DataKind::Other, UNPROTECTED, jobs());
        let as_other = |cause: &str| ((5, cause.to_string()), jobs());
        let released = ReleasedSummary {
            3: [as_other("checkpoints: damaged")].into(),
            4: [as_other(KEPT), as_other(UNPROTECTED)].into(),
            ..ReleasedSummary::default()
        };
        assert_eq!(convert::<ReleasedSummary>(&summary), released);
        assert_eq!(convert::<BackupSummary>(&released), summary);
    }

    #[test]
    fn the_text_of_a_cause_does_not_change_its_kind() {
        let mut summary = BackupSummary::default();
        summary.unreadable.add(DataKind::Other, "checkpoints: not a directory", []);
        summary.omitted.add(DataKind::Outputs, KEPT, []);
        assert_eq!(convert::<BackupSummary>(&summary), summary);
    }
}

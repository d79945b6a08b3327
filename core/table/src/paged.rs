//! Records indexed by dense id (a small integer that is assigned in ascending order), in
//! reference-counted pages.
//!
//! There are three levels: a root of branches, branches of leaves, and leaves of records. A *page*
//! is a branch or a leaf. A change copies at most one leaf, one branch and the root's list of
//! branches, and each only if it is shared with a clone.
//!
//! A restore from a backup skips millions of ids. Such a gap is stored as a *hole*: a range of
//! branch numbers that takes no space in the root.

use super::OrderedMap;
use minicbor::decode::{Decoder, Error as DecodeError};
use minicbor::encode::{Encoder, Error as EncodeError, Write};
use minicbor::{Decode, Encode};
use std::marker::PhantomData;
use std::sync::Arc;
use yard_common::id::DenseId;

/// Records per leaf. Small, since a change to a shared leaf copies all of it.
const LEAF_LEN: usize = 16;
/// Leaves per branch.
const BRANCH_LEN: usize = 64;

/// A gap of at least this many branches is stored as a hole.
const HOLE_BRANCHES_MIN: usize = 64;

/// A range of branch numbers that the root omits.
#[derive(Clone, Copy, Debug)]
struct Hole {
    first_branch: usize,
    len: usize,
}

type Leaf<T> = [Option<T>; LEAF_LEN];
type Branch<T> = [Option<Arc<Leaf<T>>>; BRANCH_LEN];

/// Records indexed by dense id. The table assigns ids in ascending order, and never reuses one.
#[derive(Clone, Debug)]
pub struct Table<K, T> {
    root: Arc<Vec<Option<Arc<Branch<T>>>>>,
    /// Sorted by their first branch.
    holes: Arc<[Hole]>,
    /// The index of the next record that is added.
    next_index: usize,
    /// The number of records that are present.
    len: usize,
    key_type: PhantomData<K>,
}

/// Splits a record's index into its branch number, the index of its leaf in that branch, and the
/// index of its slot in that leaf.
fn locate(index: usize) -> (usize, usize, usize) {
    (index / (LEAF_LEN * BRANCH_LEN), index / LEAF_LEN % BRANCH_LEN, index % LEAF_LEN)
}

impl<K, T> Default for Table<K, T> {
    fn default() -> Self {
        let root = Arc::default();
        let holes = Arc::from([]);
        Table { root, holes, next_index: 0, len: 0, key_type: PhantomData }
    }
}

impl<K: DenseId, T: Clone> Table<K, T> {
    /// Number of records.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there is no record.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The id that the next [`Table::push`] returns.
    #[must_use]
    pub fn next_id(&self) -> K {
        K::from_index(self.next_index)
    }

    /// The record with this id.
    #[must_use]
    pub fn get(&self, id: K) -> Option<&T> {
        let (branch_number, leaf_index, slot_index) = locate(id.index());
        self.branch(branch_number)?[leaf_index].as_ref()?[slot_index].as_ref()
    }

    /// The position of a branch in the root; `None` if the branch is in a hole.
    fn root_position(&self, branch_number: usize) -> Option<usize> {
        let mut position = branch_number;
        for hole in self.holes.iter().take_while(|hole| hole.first_branch <= branch_number) {
            if branch_number - hole.first_branch < hole.len {
                return None;
            }
            position -= hole.len;
        }
        Some(position)
    }

    /// The number of the branch at a position in the root.
    fn branch_number_at(&self, position: usize) -> usize {
        let skip_hole = |branch_number: usize, hole: &Hole| {
            if branch_number >= hole.first_branch {
                branch_number + hole.len
            } else {
                branch_number
            }
        };
        self.holes.iter().fold(position, skip_hole)
    }

    fn branch(&self, branch_number: usize) -> Option<&Arc<Branch<T>>> {
        self.root.get(self.root_position(branch_number)?)?.as_ref()
    }

    /// Ensures that no id below this one is assigned from now on.
    pub fn skip_to(&mut self, id: K) {
        self.next_index = self.next_index.max(id.index());
    }

    /// The record with this id, mutably. First copies its pages if they are shared with a clone.
    #[must_use]
    pub fn get_mut(&mut self, id: K) -> Option<&mut T> {
        let (branch_number, leaf_index, slot_index) = locate(id.index());
        // Return early for a missing record, so that no page is copied.
        self.get(id)?;
        let position = self.root_position(branch_number)?;
        let branch = Arc::make_mut(&mut self.root).get_mut(position)?.as_mut()?;
        let leaf = Arc::make_mut(branch)[leaf_index].as_mut()?;
        Arc::make_mut(leaf)[slot_index].as_mut()
    }

    /// Whether there is a record with this id.
    #[must_use]
    pub fn contains(&self, id: K) -> bool {
        self.get(id).is_some()
    }

    /// Adds a record under a new id.
    pub fn push(&mut self, record: T) -> K {
        let id = self.next_id();
        self.append_at(self.next_index, record);
        id
    }

    /// Stores a record at `index`, which must not be below `next_index`. Used by `push` and by
    /// decoding.
    fn append_at(&mut self, index: usize, record: T) {
        assert!(
            index >= self.next_index,
            "record index {index} is below next_index {}",
            self.next_index
        );
        let (branch_number, leaf_index, slot_index) = locate(index);
        let gap_start = self.branch_number_at(self.root.len());
        // A large gap must become a hole, since empty entries in the root could exhaust memory.
        if branch_number >= gap_start + HOLE_BRANCHES_MIN {
            let hole = Hole { first_branch: gap_start, len: branch_number - gap_start };
            self.holes = self.holes.iter().copied().chain([hole]).collect();
        }
        let position =
            self.root_position(branch_number).expect("the new record's branch is after all holes");
        let root = Arc::make_mut(&mut self.root);
        if root.len() <= position {
            root.resize(position + 1, None);
        }
        let branch = root[position].get_or_insert_with(|| Arc::new([const { None }; BRANCH_LEN]));
        let leaf = Arc::make_mut(branch)[leaf_index]
            .get_or_insert_with(|| Arc::new([const { None }; LEAF_LEN]));
        Arc::make_mut(leaf)[slot_index] = Some(record);
        self.next_index = index + 1;
        self.len += 1;
    }

    /// Removes a record. Its id is not reused. Empty pages are freed.
    pub fn remove(&mut self, id: K) -> Option<T> {
        self.get(id)?;
        let (branch_number, leaf_index, slot_index) = locate(id.index());
        let position = self.root_position(branch_number)?;
        let root = Arc::make_mut(&mut self.root);
        let branch = Arc::make_mut(root[position].as_mut()?);
        let leaf = Arc::make_mut(branch[leaf_index].as_mut()?);
        let record = leaf[slot_index].take();
        self.len -= 1;
        if leaf.iter().all(Option::is_none) {
            branch[leaf_index] = None;
            if branch.iter().all(Option::is_none) {
                root[position] = None;
            }
        }
        record
    }

    /// All records in the order of their ids.
    pub fn iter(&self) -> impl Iterator<Item = (K, &T)> {
        self.iter_from(K::from_index(0))
    }

    /// The records from an id on, in order.
    pub fn iter_from(&self, first_id: K) -> impl Iterator<Item = (K, &T)> {
        let mut index = first_id.index();
        // The rest of the current leaf, beginning with the slot at `index`.
        let mut slots = <&[Option<T>]>::default();
        std::iter::from_fn(move || {
            loop {
                while let [slot, rest @ ..] = slots {
                    (index, slots) = (index + 1, rest);
                    if let Some(record) = slot {
                        return Some((K::from_index(index - 1), record));
                    }
                }
                (index, slots) = self.slots_from(index)?;
            }
        })
    }

    /// Finds the first slot at or after `index` whose leaf exists. Returns the index of that slot,
    /// and the leaf's slots from that one on.
    #[inline(never)]
    fn slots_from(&self, mut index: usize) -> Option<(usize, &[Option<T>])> {
        while index < self.next_index {
            let (branch_number, leaf_index, slot_index) = locate(index);
            let Some(position) = self.root_position(branch_number) else {
                let hole = self.holes.iter().rfind(|hole| hole.first_branch <= branch_number)?;
                index = (hole.first_branch + hole.len) * BRANCH_LEN * LEAF_LEN;
                continue;
            };
            index = match self.root.get(position)?.as_ref().map(|leaves| &leaves[leaf_index]) {
                Some(Some(slots)) => return Some((index, &slots[slot_index..])),
                // The leaf is absent, so continue at the next leaf.
                Some(None) => index - slot_index + LEAF_LEN,
                // The whole branch is absent, so continue at the next branch.
                None => (branch_number + 1) * BRANCH_LEN * LEAF_LEN,
            };
        }
        None
    }

    /// The records before an id, from the highest one down.
    pub fn iter_before(&self, end: K) -> impl Iterator<Item = (K, &T)> {
        let end = end.index();
        let branches = self.root.iter().enumerate().rev();
        branches
            .filter_map(|(position, branch)| {
                Some((self.branch_number_at(position), branch.as_ref()?))
            })
            .skip_while(move |(branch_number, _)| branch_number * BRANCH_LEN * LEAF_LEN >= end)
            .flat_map(|(branch_number, branch)| {
                let leaves = branch.iter().enumerate().rev();
                leaves.filter_map(move |(leaf_index, leaf)| {
                    Some(((branch_number * BRANCH_LEN + leaf_index) * LEAF_LEN, leaf.as_ref()?))
                })
            })
            .flat_map(|(leaf_start_index, leaf)| {
                let records = leaf.iter().enumerate().rev();
                records.filter_map(move |(slot_index, record)| {
                    Some((leaf_start_index + slot_index, record.as_ref()?))
                })
            })
            .skip_while(move |(index, _)| *index >= end)
            .map(|(index, record)| (K::from_index(index), record))
    }

    /// Calls `on_changed` with each id whose record may differ from that in `old_table`, an earlier
    /// version of this table: the id of every record in a leaf that the two versions do not share.
    /// Skipping a shared page costs one pointer comparison.
    pub fn for_each_changed_id(&self, old_table: &Table<K, T>, mut on_changed: impl FnMut(K)) {
        let mut new_position = 0;
        let mut old_position = 0;
        loop {
            let new_branch_number =
                (new_position < self.root.len()).then(|| self.branch_number_at(new_position));
            let old_branch_number = (old_position < old_table.root.len())
                .then(|| old_table.branch_number_at(old_position));
            let Some(branch_number) = new_branch_number.into_iter().chain(old_branch_number).min()
            else {
                return;
            };
            new_position += usize::from(new_branch_number == Some(branch_number));
            old_position += usize::from(old_branch_number == Some(branch_number));
            let new_branch = self.branch(branch_number);
            let old_branch = old_table.branch(branch_number);
            if is_same_page(new_branch, old_branch) {
                continue;
            }
            for leaf_index in 0..BRANCH_LEN {
                let new_leaf = new_branch.and_then(|branch| branch[leaf_index].as_ref());
                let old_leaf = old_branch.and_then(|branch| branch[leaf_index].as_ref());
                if is_same_page(new_leaf, old_leaf) {
                    continue;
                }
                for slot_index in 0..LEAF_LEN {
                    let has_record = |leaf: Option<&Arc<Leaf<T>>>| {
                        leaf.is_some_and(|slots| slots[slot_index].is_some())
                    };
                    if has_record(new_leaf) || has_record(old_leaf) {
                        on_changed(K::from_index(
                            (branch_number * BRANCH_LEN + leaf_index) * LEAF_LEN + slot_index,
                        ));
                    }
                }
            }
        }
    }
}

/// Whether both are the same page, or both absent.
fn is_same_page<T>(left: Option<&Arc<T>>, right: Option<&Arc<T>>) -> bool {
    match (left, right) {
        (Some(left), Some(right)) => Arc::ptr_eq(left, right),
        (None, None) => true,
        (Some(_), None) | (None, Some(_)) => false,
    }
}

impl<K: DenseId, T: Clone> std::ops::Index<K> for Table<K, T> {
    type Output = T;

    /// The record with this id.
    ///
    /// # Panics
    /// If there is none. Callers index only with ids that other tables refer to, so a missing
    /// record means that the tables are inconsistent.
    fn index(&self, id: K) -> &T {
        self.get(id).unwrap_or_else(|| panic!("no record {id}: tables disagree"))
    }
}

impl<K: DenseId, T: Clone> std::ops::IndexMut<K> for Table<K, T> {
    fn index_mut(&mut self, id: K) -> &mut T {
        self.get_mut(id).unwrap_or_else(|| panic!("no record {id}: tables disagree"))
    }
}

impl<C, K: DenseId, T: Clone + Encode<C>> Encode<C> for Table<K, T> {
    /// Encodes the table as `[next_index, [index, record, index, record, ..]]`.
    fn encode<W: Write>(
        &self,
        encoder: &mut Encoder<W>,
        ctx: &mut C,
    ) -> Result<(), EncodeError<W::Error>> {
        encoder.array(2)?.u64(self.next_index as u64)?.array(2 * self.len as u64)?;
        for (id, record) in self.iter() {
            encoder.u64(id.index() as u64)?;
            record.encode(encoder, ctx)?;
        }
        Ok(())
    }
}

impl<'b, C, K: DenseId, T: Clone + Decode<'b, C>> Decode<'b, C> for Table<K, T> {
    fn decode(decoder: &mut Decoder<'b>, ctx: &mut C) -> Result<Self, DecodeError> {
        let decode_error = DecodeError::message;
        let mut table = Table::default();
        if decoder.array()? != Some(2) {
            return Err(decode_error("a table is an array of two"));
        }
        let next_index = decoder.u64()? as usize;
        let item_count =
            decoder.array()?.ok_or_else(|| decode_error("a table must have a length"))?;
        for _ in 0..item_count / 2 {
            let index = decoder.u64()? as usize;
            if index < table.next_index || index >= next_index {
                return Err(decode_error(
                    "record ids of a table must rise and stay below the next",
                ));
            }
            table.append_at(index, T::decode(decoder, ctx)?);
        }
        table.next_index = next_index;
        Ok(table)
    }
}

/// Records that also have a unique name within the table.
#[derive(Clone, Debug)]
pub struct NamedTable<K, T> {
    records: Table<K, T>,
    ids_by_name: OrderedMap<Box<str>, K>,
}

impl<K, T> Default for NamedTable<K, T> {
    fn default() -> Self {
        NamedTable { records: Table::default(), ids_by_name: OrderedMap::default() }
    }
}

impl<K: DenseId, T: Clone> NamedTable<K, T> {
    /// Number of records.
    #[must_use]
    pub fn len(&self) -> usize {
        self.records.len()
    }

    /// Whether there is no record.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// The records by id.
    #[must_use]
    pub fn records(&self) -> &Table<K, T> {
        &self.records
    }

    /// The id of the record with this name, which is compared byte for byte.
    #[must_use]
    pub fn find(&self, name: &str) -> Option<K> {
        self.ids_by_name.get_by(|key| (**key).cmp(name)).copied()
    }

    /// The record with this id.
    #[must_use]
    pub fn get(&self, id: K) -> Option<&T> {
        self.records.get(id)
    }

    /// The record with this id, mutably.
    #[must_use]
    pub fn get_mut(&mut self, id: K) -> Option<&mut T> {
        self.records.get_mut(id)
    }

    /// Adds a record under a new id.
    ///
    /// # Panics
    /// If the name is taken. The caller must check that with [`NamedTable::find`].
    pub fn push(&mut self, name: &str, record: T) -> K {
        let id = self.records.push(record);
        let previous_id = self.ids_by_name.insert(name.into(), id);
        assert!(previous_id.is_none(), "name {name} given twice");
        id
    }

    /// Ensures that no id below this one is assigned from now on.
    pub fn skip_to(&mut self, id: K) {
        self.records.skip_to(id);
    }

    /// The id that the next [`NamedTable::push`] returns.
    #[must_use]
    pub fn next_id(&self) -> K {
        self.records.next_id()
    }

    /// Removes a record and frees its name.
    pub fn remove(&mut self, id: K, name: &str) -> Option<T> {
        let record = self.records.remove(id)?;
        let named_id = self.ids_by_name.remove(&Box::from(name));
        assert!(named_id == Some(id), "name {name} did not belong to {id}");
        Some(record)
    }

    /// All records in the order of their ids.
    pub fn iter(&self) -> impl Iterator<Item = (K, &T)> {
        self.records.iter()
    }

    /// All names with their ids, in the order of the names.
    pub fn names(&self) -> impl Iterator<Item = (&str, K)> {
        self.ids_by_name.iter().map(|(name, id)| (&**name, *id))
    }
}

impl<K: DenseId, T: Clone> std::ops::Index<K> for NamedTable<K, T> {
    type Output = T;

    fn index(&self, id: K) -> &T {
        &self.records[id]
    }
}

impl<K: DenseId, T: Clone> std::ops::IndexMut<K> for NamedTable<K, T> {
    fn index_mut(&mut self, id: K) -> &mut T {
        &mut self.records[id]
    }
}

impl<C, K: DenseId + Encode<C>, T: Clone + Encode<C>> Encode<C> for NamedTable<K, T> {
    fn encode<W: Write>(
        &self,
        encoder: &mut Encoder<W>,
        ctx: &mut C,
    ) -> Result<(), EncodeError<W::Error>> {
        encoder.array(2)?;
        self.records.encode(encoder, ctx)?;
        self.ids_by_name.encode(encoder, ctx)
    }
}

impl<'b, C, K: DenseId + Decode<'b, C>, T: Clone + Decode<'b, C>> Decode<'b, C>
    for NamedTable<K, T>
{
    fn decode(decoder: &mut Decoder<'b>, ctx: &mut C) -> Result<Self, DecodeError> {
        if decoder.array()? != Some(2) {
            return Err(DecodeError::message("a named table is an array of two"));
        }
        Ok(NamedTable {
            records: Decode::decode(decoder, ctx)?,
            ids_by_name: Decode::decode(decoder, ctx)?,
        })
    }
}

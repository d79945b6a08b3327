//! Compares the state's containers with simple reference implementations. Also checks that clones
//! are unaffected by later changes, and that the encoding round-trips.

use proptest::collection::vec;
use proptest::prelude::*;
use std::collections::BTreeMap;
use yard_common::id::{JobId, TaskRange};
use yard_core::table::{OrderedMap, RunLengthMap, Table};

/// An operation on a container. The `u16` is a key, and the `u8` a value. `Table` assigns its own
/// ids, so its test uses the `u16` only as a source of random choices.
#[derive(Clone, Debug)]
enum Operation {
    Put(u16, u8),
    Remove(u16),
    SaveClone,
}

fn any_operations() -> impl Strategy<Value = Vec<Operation>> {
    let operation = prop_oneof![
        4 => (0..600u16, any::<u8>()).prop_map(|(key, value)| Operation::Put(key, value)),
        3 => (0..600u16).prop_map(Operation::Remove),
        1 => Just(Operation::SaveClone),
    ];
    vec(operation, 0..1500)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn an_ordered_map_behaves_like_a_btreemap(
        operations in any_operations(),
        start in 0..600u16,
        end in 0..600u16,
    ) {
        let mut map = OrderedMap::default();
        let mut reference = BTreeMap::new();
        let mut clones = Vec::new();
        for operation in operations {
            match operation {
                Operation::Put(key, value) => {
                    prop_assert_eq!(map.insert(key, value), reference.insert(key, value));
                }
                Operation::Remove(key) => prop_assert_eq!(map.remove(&key), reference.remove(&key)),
                Operation::SaveClone => clones.push((map.clone(), reference.clone())),
            }
            prop_assert_eq!(map.len(), reference.len());
        }
        clones.push((map, reference));
        for (map, reference) in clones {
            prop_assert!(map.iter().eq(reference.iter()));
            if start <= end {
                prop_assert!(map.range(start..end).eq(reference.range(start..end)));
                prop_assert!(map.range(start..=end).eq(reference.range(start..=end)));
            }
            prop_assert_eq!(map.get(&start), reference.get(&start));
            prop_assert_eq!(map.floor(&start), reference.range(..=start).next_back());
            prop_assert_eq!(map.first(), reference.first_key_value());
            prop_assert_eq!(map.last(), reference.last_key_value());
            let bytes = minicbor::to_vec(&map).unwrap();
            let decoded: OrderedMap<u16, u8> = minicbor::decode(&bytes).unwrap();
            prop_assert!(decoded.iter().eq(reference.iter()));
        }
    }

    #[test]
    fn a_table_behaves_like_a_btreemap(operations in any_operations(), start_choice in 0..600u64) {
        let mut table: Table<JobId, u8> = Table::default();
        let mut reference = BTreeMap::new();
        let mut clones = Vec::new();
        for operation in operations {
            match operation {
                Operation::Put(choice, value) => {
                    // Occasionally skip ids. The gaps range from none to far larger than the table.
                    if choice % 50 == 0 {
                        table.skip_to(JobId(table.next_id().0 + u64::from(choice) * 5_000));
                    }
                    reference.insert(table.push(value), value);
                }
                Operation::Remove(choice) => {
                    let existing_id = reference.keys().nth(usize::from(choice) % 60).copied();
                    let id = existing_id.unwrap_or(JobId(u64::from(choice)));
                    prop_assert_eq!(table.get(id), reference.get(&id));
                    prop_assert_eq!(table.remove(id), reference.remove(&id));
                }
                Operation::SaveClone => clones.push((table.clone(), reference.clone())),
            }
        }
        for (old_table, old_reference) in &clones {
            let old_entries = old_table.iter().map(|(id, value)| (id, *value));
            prop_assert!(old_entries.eq(old_reference.clone()));
            let mut changed_ids = Vec::new();
            table.for_each_changed_id(old_table, |id| changed_ids.push(id));
            for id in reference.keys().chain(old_reference.keys()) {
                let is_unchanged = reference.get(id) == old_reference.get(id);
                prop_assert!(is_unchanged || changed_ids.contains(id));
            }
        }
        // Iterate from an existing id, or from one in a gap.
        let existing_id = reference.keys().nth(start_choice as usize % 60);
        let base_id = existing_id.map_or(start_choice, |id| id.0);
        let forward_offset = start_choice % 3 * 1_000;
        let backward_offset = start_choice % 7;
        let start = JobId((base_id + forward_offset).saturating_sub(backward_offset));
        let entries_before_start = table.iter_before(start).map(|(id, value)| (id, *value));
        let expected_before_start = reference.range(..start).rev().map(|(id, value)| (*id, *value));
        prop_assert!(entries_before_start.eq(expected_before_start));
        for id in reference.keys() {
            prop_assert_eq!(table.get(*id), reference.get(id));
        }
        let entries_from_start = table.iter_from(start).map(|(id, value)| (id, *value));
        prop_assert!(entries_from_start.eq(reference.split_off(&start)));
        let bytes = minicbor::to_vec(&table).unwrap();
        let decoded: Table<JobId, u8> = minicbor::decode(&bytes).unwrap();
        prop_assert!(decoded.iter().eq(table.iter()));
        prop_assert_eq!(decoded.next_id(), table.next_id());
    }

    #[test]
    fn a_run_length_map_behaves_like_a_plain_vector(
        first in 0..5u32,
        len in 1..60u32,
        updates in vec((0..60u32, 1..60u32, 0..4u8), 0..60),
        (query_first, query_len) in (0..70u32, 1..70u32),
    ) {
        let range = TaskRange { first, len };
        let mut run_map = RunLengthMap::new(range, 0u8);
        let mut reference = vec![0u8; len as usize];
        for (start_choice, count, value) in updates {
            let start = first + start_choice % len;
            let end = (start + count).min(range.end());
            run_map.set(TaskRange::between(start, end), value);
            reference[(start - first) as usize..(end - first) as usize].fill(value);
            let boundary_count = reference.windows(2).filter(|pair| pair[0] != pair[1]).count();
            prop_assert_eq!(run_map.run_count(), boundary_count + 1, "equal neighbors are merged");
        }
        for index in 0..70u32 {
            let offset = index.checked_sub(first);
            let expected = offset.and_then(|offset| reference.get(offset as usize));
            prop_assert_eq!(run_map.get(index), expected);
        }
        let query = TaskRange { first: query_first, len: query_len };
        let mut actual = Vec::new();
        for (run, value) in run_map.within(query) {
            for index in run.indices() {
                actual.push((index, *value));
            }
        }
        let expected: Vec<_> =
            query.indices().filter_map(|index| Some((index, *run_map.get(index)?))).collect();
        prop_assert_eq!(actual, expected);
        let bytes = minicbor::to_vec(&run_map).unwrap();
        let decoded: RunLengthMap<u8> = minicbor::decode(&bytes).unwrap();
        prop_assert!(decoded.iter().eq(run_map.iter()));
    }
}

//! Task shapes (the nodes and resources that one task requests), interned by content: equal shapes
//! share one id.

use crate::job::TaskShape;
use crate::table::{OrderedMap, Shared, Table};
use minicbor::{Decode, Encode};
use yard_common::id::TaskShapeId;

/// The task shapes of all jobs and allocations in the state.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub struct TaskShapeTable {
    #[n(0)]
    records: Table<TaskShapeId, InternedShape>,
    #[n(1)]
    by_content: OrderedMap<Shared<TaskShape>, TaskShapeId>,
}

#[derive(Clone, Debug, Encode, Decode)]
struct InternedShape {
    #[n(0)]
    shape: Shared<TaskShape>,
    /// The number of jobs and allocations that use the shape.
    #[n(1)]
    reference_count: u64,
}

impl TaskShapeTable {
    /// The shape with this id.
    ///
    /// # Panics
    /// If the shape is no longer in use.
    #[must_use]
    pub fn get(&self, id: TaskShapeId) -> &Shared<TaskShape> {
        &self.records[id].shape
    }

    /// The shape with this id, if it is still in use.
    #[must_use]
    pub fn try_get(&self, id: TaskShapeId) -> Option<&Shared<TaskShape>> {
        self.records.get(id).map(|interned| &interned.shape)
    }

    /// All shapes with their reference counts.
    pub fn iter(&self) -> impl Iterator<Item = (TaskShapeId, &Shared<TaskShape>, u64)> {
        self.records.iter().map(|(id, interned)| (id, &interned.shape, interned.reference_count))
    }

    /// All shapes in the order of their content.
    pub(super) fn iter_sorted_by_content(
        &self,
    ) -> impl Iterator<Item = (&Shared<TaskShape>, TaskShapeId)> {
        self.by_content.iter().map(|(shape, id)| (shape, *id))
    }

    /// Interns a shape, increments its reference count, and returns its id.
    pub fn intern(&mut self, shape: &TaskShape) -> TaskShapeId {
        if let Some(id) =
            self.by_content.get_by(|stored_shape| (**stored_shape).cmp(shape)).copied()
        {
            self.records[id].reference_count += 1;
            return id;
        }
        let shape = Shared::from(shape.clone());
        let id = self.records.push(InternedShape { shape: shape.clone(), reference_count: 1 });
        self.by_content.insert(shape, id);
        id
    }

    /// Increments the reference count of a shape that is in use.
    pub(crate) fn add_reference(&mut self, id: TaskShapeId) {
        self.records[id].reference_count += 1;
    }

    /// Decrements the reference count, and removes the shape when it reaches 0.
    pub(crate) fn release(&mut self, id: TaskShapeId) {
        let interned = &mut self.records[id];
        interned.reference_count -= 1;
        if interned.reference_count == 0 {
            let shape = interned.shape.clone();
            self.records.remove(id);
            self.by_content.remove(&shape);
        }
    }
}

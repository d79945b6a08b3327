//! The resource requests of tasks, interned by content: equal requests share one id.
//!
//! A request's type is `Shape`. It is unrelated to the shapes of managed pools, which are machine
//! types.

use crate::job::Shape;
use crate::table::{Ordered, Shared, Table};
use minicbor::{Decode, Encode};
use yard_common::id::ShapeId;

/// The resource requests of all jobs and allocations in the state.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub struct Shapes {
    #[n(0)]
    records: Table<ShapeId, Interned>,
    #[n(1)]
    by_content: Ordered<Shared<Shape>, ShapeId>,
}

#[derive(Clone, Debug, Encode, Decode)]
struct Interned {
    #[n(0)]
    shape: Shared<Shape>,
    /// The number of jobs and allocations that use the shape.
    #[n(1)]
    users: u64,
}

impl Shapes {
    /// The shape with this id.
    ///
    /// # Panics
    /// If the shape is no longer in use.
    #[must_use]
    pub fn get(&self, id: ShapeId) -> &Shared<Shape> {
        &self.records[id].shape
    }

    /// The shape with this id, if it is still in use.
    #[must_use]
    pub fn find(&self, id: ShapeId) -> Option<&Shared<Shape>> {
        self.records.get(id).map(|interned| &interned.shape)
    }

    /// All shapes with their reference counts.
    pub fn iter(&self) -> impl Iterator<Item = (ShapeId, &Shared<Shape>, u64)> {
        self.records.iter().map(|(id, interned)| (id, &interned.shape, interned.users))
    }

    /// All shapes in the order of their content.
    pub(super) fn by_content(&self) -> impl Iterator<Item = (&Shared<Shape>, ShapeId)> {
        self.by_content.iter().map(|(shape, id)| (shape, *id))
    }

    /// Interns a shape, increments its reference count, and returns its id.
    pub fn acquire(&mut self, shape: &Shape) -> ShapeId {
        if let Some(id) = self.by_content.get_by(|probe| (**probe).cmp(shape)).copied() {
            self.records[id].users += 1;
            return id;
        }
        let shape = Shared::from(shape.clone());
        let id = self.records.push(Interned { shape: shape.clone(), users: 1 });
        self.by_content.insert(shape, id);
        id
    }

    /// Increments the reference count of a shape that is in use.
    pub(crate) fn share(&mut self, id: ShapeId) {
        self.records[id].users += 1;
    }

    /// Decrements the reference count, and removes the shape when it reaches 0.
    pub(crate) fn release(&mut self, id: ShapeId) {
        let interned = &mut self.records[id];
        interned.users -= 1;
        if interned.users == 0 {
            let shape = interned.shape.clone();
            self.records.remove(id);
            self.by_content.remove(&shape);
        }
    }
}

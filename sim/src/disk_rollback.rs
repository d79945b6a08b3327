//! Rollback of a machine's disk to an earlier time: a restored backup, a volume of a container, a
//! snapshot of a virtual disk. Nothing runs there meanwhile, and the kernel goes on.

use crate::machine::Power;
use crate::machine_faults::Kind;
use crate::world::World;
use yard_common::id::{BootId, Sequence};
use yard_core::agent::PersistentState;

/// One of so many writes of an agent is copied.
const COPY_ONE_OF: u64 = 40;

impl World {
    /// Now and then somebody copies what an agent has on disk. It has written what it is about to
    /// do, and not done it.
    pub fn keep_copy(&mut self, at: usize) {
        if self.rng_faults.below(COPY_ONE_OF) == 0 {
            let machine = &mut self.machines[at];
            machine.copy = Some(machine.disk.clone());
        }
    }

    /// The copy takes the place of what is there. Not while the agent has something to tell: what
    /// nobody has heard nobody can know once it is gone. Nor if it has told nothing since: then it
    /// has done nothing, and obeys the last sets once more.
    pub fn put_back(&mut self, at: usize) {
        let machine = &self.machines[at];
        let is_told = machine.disk.outbox.is_empty()
            && machine.shims.iter().all(|(id, shim)| {
                let known = machine.disk.records.get(id);
                known.is_some_and(|record| record.started == shim.started)
            });
        let usable = is_told && machine.power == Power::On;
        let copy = machine.copy.clone().filter(|copy| usable && copy.last < machine.disk.last);
        let Some(copy) = copy else { return };
        self.note(|_| format!("the disk of machine {at} is put back"));
        self.crash_agent(at);
        self.end_everything(at);
        let machine = &mut self.machines[at];
        machine.noted.clear();
        machine.disk = copy;
    }

    /// The agent has found out, and begins without memory.
    pub fn begin_anew(&mut self, at: usize, heard: Sequence) {
        self.reached("agent found its disk older than the truth");
        self.delay_hello(at);
        self.machines[at].agent = None;
        self.end_everything(at);
        let machine = &mut self.machines[at];
        machine.begun_anew += 1;
        machine.noted.clear();
        let boot = BootId::from_u128(u128::from(machine.boot));
        machine.disk = PersistentState::new(boot, machine.disk.fence, heard);
        self.start_agent(at);
    }

    /// No process of the machine is left, and no record of any shim.
    fn end_everything(&mut self, at: usize) {
        self.truth.hit(at, Kind::Boot);
        let ids: Vec<_> = self.machines[at].shims.keys().copied().collect();
        for id in ids {
            self.end_processes(at, id, None);
        }
        self.machines[at].shims.clear();
    }
}

//! Health readings of a GPU.

use super::recovery::Recovery;

/// Whether the driver answered for a GPU.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// It did.
    Yes,
    /// It says that the GPU is lost.
    Lost,
    /// It says something else.
    Failed(String),
    /// It has not answered in time.
    Hung,
}

/// A PCI link: lanes and generation, as they are and as they could be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Link {
    /// Lanes now. They may fall while a GPU is idle, to save power.
    pub width: u32,
    /// Lanes that GPU and slot have.
    pub width_max: u32,
    /// Generation now. It falls likewise.
    pub generation: u32,
    /// Generation that GPU and slot have.
    pub generation_max: u32,
}

/// What one look at a GPU, or at one MIG instance, showed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reading {
    /// UUID of the device.
    pub uuid: String,
    /// Whether there was an answer. Without one the rest says nothing.
    pub answer: Answer,
    /// Memory in bytes.
    pub memory_bytes: u64,
    /// Memory that is in use, in bytes.
    pub used_bytes: u64,
    /// Whether the kernel hands its memory out as it does that of the machine (Grace): then it
    /// keeps pages of processes that have ended.
    pub is_system_memory: bool,
    /// How busy it is; 0 also where the driver does not say.
    pub busy_percent: u32,
    /// Errors of its memory since the driver was loaded that could not be corrected.
    pub uncorrected: u64,
    /// Whether a repair of its memory waits for a reset.
    pub reset_due: bool,
    /// Whether a repair of its memory failed.
    pub repair_failed: bool,
    /// What the driver says that it needs.
    pub recovery: Recovery,
    /// Its link, where that is known.
    pub link: Option<Link>,
    /// What slows it down beyond what it is built for, for people; empty: nothing.
    pub slowed_by: String,
    /// Whether the driver lists processes.
    pub lists_processes: bool,
    /// Processes on it.
    pub processes: Vec<u32>,
    /// Those of them that belong to no attempt.
    pub foreign: Vec<u32>,
}

impl Reading {
    /// A GPU that answered, with nothing on it.
    #[must_use]
    pub fn clean(uuid: &str, memory_bytes: u64) -> Reading {
        Reading {
            uuid: uuid.to_string(),
            answer: Answer::Yes,
            memory_bytes,
            used_bytes: 0,
            is_system_memory: false,
            busy_percent: 0,
            uncorrected: 0,
            reset_due: false,
            repair_failed: false,
            recovery: Recovery::None,
            link: None,
            slowed_by: String::new(),
            lists_processes: true,
            processes: Vec::new(),
            foreign: Vec::new(),
        }
    }

    /// Whether much of the memory is in use, and nobody uses it. Drivers keep some for themselves.
    #[must_use]
    pub fn is_dirty(&self) -> bool {
        const OWN_BYTES: u64 = 1 << 30;
        let is_known = self.lists_processes && !self.is_system_memory;
        let is_much = self.used_bytes > OWN_BYTES + self.memory_bytes / 50;
        is_known && self.processes.is_empty() && is_much
    }

    /// Its link, if it has fewer lanes than it could have while the GPU works. An idle one gives
    /// lanes up to save power.
    #[must_use]
    pub fn narrow_link(&self) -> Option<Link> {
        const WORKS_PERCENT: u32 = 10;
        let works = self.busy_percent >= WORKS_PERCENT;
        self.link.filter(|link| works && link.width > 0 && link.width < link.width_max)
    }
}

//! The global allocator of every program that links this crate.
//!
//! mimalloc is faster than glibc's allocator, but uses 4 MiB from its first allocation on. That
//! suits a coordinator, but not a short command or a thousand shims. Since they are all one
//! executable, a process starts with the system allocator and may call [`use_mimalloc`].
//!
//! **Invariant:** a block is resized and freed by the allocator that returned it.
#![allow(unsafe_code)]

use libmimalloc_sys as mi;
use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicBool, Ordering};

#[global_allocator]
static ALLOCATOR: Switchable = Switchable;

/// Never reset. A thread that receives a block also observes the value that was read when the block
/// was allocated.
static USES_MIMALLOC: AtomicBool = AtomicBool::new(false);

/// Serves all further allocations of this process from mimalloc.
pub fn use_mimalloc() {
    USES_MIMALLOC.store(true, Ordering::Relaxed);
}

fn is_from_mimalloc(block: *const u8) -> bool {
    // SAFETY: this only looks the address up in mimalloc's page map.
    USES_MIMALLOC.load(Ordering::Relaxed) && unsafe { mi::mi_any_heap_contains(block.cast()) }
}

struct Switchable;

// SAFETY: both allocators meet the trait's contract, and each gets only its own blocks back.
unsafe impl GlobalAlloc for Switchable {
    // SAFETY: the caller guarantees a valid layout.
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: both allocators accept any such layout.
        unsafe {
            if USES_MIMALLOC.load(Ordering::Relaxed) {
                mi::mi_malloc_aligned(layout.size(), layout.align()).cast()
            } else {
                System.alloc(layout)
            }
        }
    }

    // SAFETY: the caller guarantees a valid layout.
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: both allocators accept any such layout.
        unsafe {
            if USES_MIMALLOC.load(Ordering::Relaxed) {
                mi::mi_zalloc_aligned(layout.size(), layout.align()).cast()
            } else {
                System.alloc_zeroed(layout)
            }
        }
    }

    // SAFETY: the caller guarantees a live block of this layout.
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the block is passed to the allocator that returned it.
        unsafe {
            if is_from_mimalloc(block) {
                mi::mi_realloc_aligned(block.cast(), size, layout.align()).cast()
            } else {
                System.realloc(block, layout, size)
            }
        }
    }

    // SAFETY: the caller guarantees a live block of this layout.
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the block is passed to the allocator that returned it.
        unsafe {
            if is_from_mimalloc(block) {
                mi::mi_free(block.cast());
            } else {
                System.dealloc(block, layout);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Copy, Debug, PartialEq)]
    #[repr(align(4096))]
    struct Page(u8);

    #[test]
    fn blocks_stay_with_their_allocator() {
        // Up to the sizes that get a mapping of their own. Zeroed pages stay untouched.
        let allocate = || {
            let bytes: Vec<_> = (0..=30).map(|power| vec![0u8; 1 << power]).collect();
            (bytes, vec![Page(7)])
        };
        let before = allocate();
        use_mimalloc();
        for ((bytes, mut pages), expected) in [(before, false), (allocate(), true)] {
            for block in bytes {
                assert_eq!(is_from_mimalloc(block.as_ptr()), expected, "{}", block.len());
                assert_eq!(block.last(), Some(&0));
            }
            pages.resize(1_000, Page(8));
            assert_eq!(pages[..2], [Page(7), Page(8)]);
            assert!(pages.as_ptr().is_aligned());
            assert_eq!(is_from_mimalloc(pages.as_ptr().cast()), expected);
            std::thread::spawn(move || drop(pages)).join().unwrap();
        }
    }
}
